"""Serves the dashboard from a Django project, under WSGI or ASGI."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

from asgiref.sync import async_to_sync
from django.http import HttpRequest, HttpResponse
from django.urls import get_script_prefix, include, path
from django.views.decorators.csrf import csrf_exempt

from coordq.errors import RedisUnreachable
from coordq.integrations.django import get_client
from coordq.interfaces.dashboard.app import User, create_app

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Scope

    from coordq._sync.client import Client

_log = logging.getLogger("coordq.dashboard")


def dashboard_urls(
    *,
    authorize: Callable[[HttpRequest], User | HttpResponse | Awaitable[User | HttpResponse]],
    client: Callable[[], Client] = get_client,
    read_only: bool = False,
) -> tuple[Any, str | None, str | None]:
    """Returns the URLs of the dashboard, to be given to `path` with a route that ends in a slash.

    The first page has the name `coordq:dashboard`.

    `authorize` is called after your middleware has run, so it can use the session, permissions and
    the ORM. The dashboard works under WSGI and ASGI, and serves its own static files. To show
    another namespace, pass `client=functools.cache(lambda: coordq.connect(url))`. See `create_app`
    for what your application has to check.

    Args:
        authorize: A function or coroutine function that receives Django's `HttpRequest`, for each
            request. It returns the name of the user, or a false value to reject the request. To let
            a user look but not act, it returns `Caller(name, can_write=False)`. It can also
            deny access with an `HttpResponse`, such as a redirect to the login page.
        client: A function that returns a client from `coordq.connect`, the same one each time. It
            is called for each request. The default uses the setting `COORDQ`.
        read_only: Whether all actions are hidden and rejected.
    """
    app_for = lru_cache(1)(partial(create_app, authorize=_user_in_scope, read_only=read_only))

    # The view is sync, because Django rejects async views in projects with ATOMIC_REQUESTS.
    @csrf_exempt  # The dashboard has its own CSRF check, `is_from_own_page`.
    def view(request: HttpRequest, page_path: str = "", **_: object) -> HttpResponse:
        scope = _scope(request, page_path)
        user: object = authorize(request)
        if inspect.isawaitable(user):
            user = async_to_sync(_awaited)(user)
        if isinstance(user, HttpResponse):
            is_from_open_page = {"Hx-Request", "X-Coordq-Version"} & set(request.headers)
            if not is_from_open_page:
                return user
            # This is a background request from an open page. Deny it instead of redirecting, or the
            # browser would insert the login form into that page.
            user = None
        scope["coordq.user"] = user
        try:
            app = app_for(client())
        except RedisUnreachable as error:
            _log.warning("The dashboard cannot connect: %s", error)
            text = "Redis is not reachable. This page keeps trying."
            return HttpResponse(text, "text/plain", 503, headers={"Refresh": "2"})
        return async_to_sync(_respond)(app, scope, request.body)

    return include(([path("", view, name="dashboard"), path("<path:page_path>", view)], "coordq"))


def _user_in_scope(request: Any) -> Any:
    return request.scope["coordq.user"]


async def _awaited(user: Awaitable[object]) -> object:
    return await user


def _scope(request: HttpRequest, page_path: str) -> Scope:
    """Builds the ASGI scope for a Django request. Raises DisallowedHost for an invalid host."""
    prefix = get_script_prefix()[:-1] + request.path_info.removesuffix(page_path).rstrip("/")
    headers = {name.lower(): text for name, text in request.headers.items()}
    headers["host"] = request.get_host()
    return {
        "type": "http",
        "method": request.method,
        "scheme": request.scheme,
        "root_path": prefix,
        "path": f"{prefix}/{page_path}",
        "query_string": request.GET.urlencode().encode(),
        "headers": [(name.encode(), text.encode()) for name, text in headers.items()],
    }


async def _respond(app: ASGIApp, scope: Scope, body: bytes) -> HttpResponse:
    """Runs the application for one request, and collects its answer."""
    incoming: asyncio.Queue[Message] = asyncio.Queue()
    incoming.put_nowait({"type": "http.request", "body": body})
    response = HttpResponse()

    async def send(message: Message) -> None:
        response.status_code = message.get("status", response.status_code)
        for name, value in message.get("headers", ()):
            response[name.decode()] = value
        response.write(message.get("body", b""))

    await app(scope, incoming.get, send)
    return response
