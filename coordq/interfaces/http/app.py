"""The ASGI application: its routes, and what every request goes through."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, cast

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp

from coordq.client import AsyncClient
from coordq.errors import CoordqError, InvalidOption
from coordq.interfaces.http import endpoints
from coordq.interfaces.http.problems import problem_response, response_for
from coordq.interfaces.http_server import (
    HEALTH_PATH,
    AccessMiddleware,
    AccessRules,
    health_response,
)
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.reporting import log_call
from coordq.interfaces.policy.tokens import Caller, permission_denied

Operation = Callable[[CallerPolicy, Request], Awaitable[Response]]

_ROUTES: Final[tuple[tuple[str, str, Operation], ...]] = (
    ("POST", "/tasks/{name}", endpoints.enqueue),
    ("GET", "/tasks/{id}", endpoints.get),
    ("GET", "/tasks/{id}/stream", endpoints.stream),
    ("POST", "/tasks/{id}/cancel", endpoints.cancel),
    ("POST", "/tasks/{id}/approve", endpoints.approve),
    ("POST", "/tasks/{id}/reject", endpoints.reject),
    ("POST", "/tasks/{id}/signals/{name}", endpoints.signal_task),
    ("POST", "/signals/{name}", endpoints.signal),
    ("GET", "/openapi.json", endpoints.openapi),
)


def create_app(client: AsyncClient, *, access: AccessRules | None) -> ASGIApp:
    """Returns the HTTP API as an ASGI application, which can be mounted under any path.

    Args:
        client: From `coordq.connect_async`. The application does not close it.
        access: The tokens and host names that are accepted. With None, your own middleware has to
            put a `Caller` into `scope["coordq.caller"]`, and requests without one are refused.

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
    routes = [Route(HEALTH_PATH, _health)]
    for method, path, operation in _ROUTES:
        routes.append(Route(path, partial(_answer, client, operation), methods=[method]))
    app = Starlette(routes=routes, exception_handlers={HTTPException: _no_such_operation})
    app.router.redirect_slashes = False
    return app if access is None else AccessMiddleware(app, access, problem_response)


async def _answer(client: AsyncClient, operation: Operation, request: Request) -> Response:
    """Runs an operation for the request's caller, logs it, and answers its errors."""
    caller = request.scope.get("coordq.caller")
    if not isinstance(caller, Caller):
        log_call(None, operation.__name__, "invalid-token")
        message = "The request is not authenticated."
        return problem_response(401, "invalid-token", message, {"WWW-Authenticate": "Bearer"})
    outcome = "ok"
    try:
        _refuse_forms(request)
        response = await operation(CallerPolicy(client, caller), request)
    except ClientDisconnect:
        return Response(status_code=400)
    except Exception as error:  # noqa: BLE001 - it is logged under an id
        outcome = error.code if isinstance(error, CoordqError) else "bug"
        response = response_for(error)
    log_call(caller, operation.__name__, outcome, **request.path_params)
    return response


def _refuse_forms(request: Request) -> None:
    """Prevents CSRF where an application knows its callers by a cookie.

    A page of another site can send a POST, but not one of the type JSON unless CORS allows it.
    """
    is_from_page = request.method == "POST" and "origin" in request.headers
    media_type, _, _ = request.headers.get("content-type", "").partition(";")
    if is_from_page and media_type.strip().lower() != "application/json":
        raise permission_denied("A web page has to send `Content-Type: application/json`.")


async def _health(_request: Request) -> Response:
    return health_response()


async def _no_such_operation(_request: Request, error: Any) -> Response:
    message = "There is no operation with this method and path. /openapi.json lists them."
    return problem_response(error.status_code, "not-found", message, error.headers)
