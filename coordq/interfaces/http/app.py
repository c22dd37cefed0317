"""The ASGI application, in which Starlette routes requests to the endpoints."""

from __future__ import annotations

from functools import partial
from typing import Any, cast

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.routing import Route
from starlette.types import ASGIApp

from coordq.client import AsyncClient
from coordq.errors import InvalidOption
from coordq.interfaces.http import endpoints
from coordq.interfaces.http.model import APIRequest
from coordq.interfaces.http.problems import problem_response
from coordq.interfaces.http_server import HEALTH_PATH, HEALTHY, AccessMiddleware, AccessRules


def create_app(client: AsyncClient, *, access: AccessRules | None) -> ASGIApp:
    """Returns the HTTP API as an ASGI application, which can be mounted under any path.

    It has the operations of `coordq api`. Requests without a valid token or caller get 401.

    Args:
        client: From `coordq.connect_async`. The application does not close it.
        access: The tokens and host names that are accepted. With None, your own middleware has to
            put a `Caller` into `scope["coordq.caller"]`, and requests without one are rejected.

    Raises:
        InvalidOption: The client is not async, or `access` has no token.
    """
    if not isinstance(cast("object", client), AsyncClient):
        message = "The HTTP API needs a client from `await coordq.connect_async()`."
        raise InvalidOption(message, option="client")
    if access is not None and not access.tokens:
        raise InvalidOption(
            "Without a token, everybody who reaches your application could run tasks. Give "
            "AccessRules({token: Caller(name, can_write=True)}).",
            option="access",
        )
    routes = [Route(HEALTH_PATH, HEALTHY, methods=["GET"])]
    for method, path, operation in endpoints.ROUTES:
        routes.append(Route(path, partial(_answer, client, operation), methods=[method]))
    app = Starlette(routes=routes, exception_handlers={HTTPException: _no_such_operation})
    app.router.redirect_slashes = False
    return app if access is None else AccessMiddleware(app, access, problem_response)


async def _answer(client: AsyncClient, operation: endpoints.Operation, request: Request) -> ASGIApp:
    return await endpoints.answer(client, operation, APIRequest(request.scope, request.receive))


async def _no_such_operation(_request: Request, error: Any) -> Any:
    message = "There is no operation with this method and path. /openapi.json lists them."
    return problem_response(error.status_code, "not-found", message, error.headers)
