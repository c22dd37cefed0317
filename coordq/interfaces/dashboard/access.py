"""Decides who may use the dashboard, and keeps other sites from using it through a browser."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from typing import Final
from urllib.parse import parse_qsl

from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from coordq.interfaces.dashboard.rendering import TEMPLATES
from coordq.interfaces.http_server import error_response
from coordq.interfaces.open_requests import OpenRequests
from coordq.interfaces.policy.reporting import log_call
from coordq.interfaces.policy.tokens import Caller, CallersByDigest

LOGIN_BYTES_MAX: Final = 16 << 10
"""The maximum number of bytes of a login form that are parsed.

Anyone can post this form, so parsing large forms would let anyone slow down the server.
"""
SECURITY_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    # Django 5.2's cache middleware ignores "no-store", but respects "private".
    "Cache-Control": "private, no-store",
}
_NOT_VALID: Final = (
    "This token is not valid. The token of a printed link ends when the dashboard is restarted."
)
_TOO_RESTRICTED: Final = (
    "This token is limited to a tenant or to some tasks, but the dashboard shows all tasks. "
    "Use a token without such limits."
)


def is_from_own_page(request: Request) -> bool:
    """Returns whether a request came from the dashboard's own pages. This is the CSRF check.

    Following OWASP's CSRF cheat sheet, there are two conditions:

    1. The `HX-Request` header is present. A form on another site cannot set headers.
    2. `Sec-Fetch-Site`, or else `Origin`, does not indicate another site. This stops scripts on
       other sites, which can set headers if the host application allows CORS.
    """
    headers = request.headers
    if "hx-request" not in headers:
        return False
    if "sec-fetch-site" in headers:
        return headers["sec-fetch-site"] == "same-origin"
    origin = headers.get("origin", "")
    _, _, origin_host = origin.partition("://")
    return origin != "null" and origin_host in {"", headers.get("host")}


def uses_tokens(request: Request) -> bool:
    """Returns whether `coordq dashboard` serves a request, and not an application with logins."""
    return "coordq.caller" in request.scope


def refusal(request: Request, problem: str = "") -> Response:
    """Returns the page for a visitor without access, which may ask for a token."""
    prefix = request.scope.get("root_path", "")
    page = TEMPLATES.get_template("refused.html")
    text = page.render(prefix=prefix, by_token=uses_tokens(request), problem=problem)
    return HTMLResponse(text, 403, SECURITY_HEADERS)


class TokenLogin:
    """Exchanges a token for a cookie, and recognizes that cookie afterwards.

    Browsers send a cookie to all ports of a host. The cookie's name therefore includes the port, so
    that two dashboards do not overwrite each other's cookie. The cookie holds only a digest of the
    token, so that a server on another port does not learn the token.

    Args:
        link_tokens: The tokens that are also accepted in a URL. Proxies may log URLs, so all other
            tokens must be entered in the login form.
    """

    def __init__(
        self, tokens: Mapping[str, Caller], port: int, link_tokens: Collection[str] = ()
    ) -> None:
        # The cookie contains the token's digest. Look callers up by a hash of that digest, so that
        # a timing attack on the lookup cannot reveal a valid cookie.
        self._callers = CallersByDigest(tokens, lambda token: _digest(_digest(token)))
        self._in_links = {_digest(_digest(token)) for token in link_tokens}
        self._cookie = f"coordq-dashboard-{port}"

    def authorize(self, request: Request) -> Caller | None:
        """Returns the caller that the request's cookie identifies, or None."""
        return self._callers.find(self._digest_of(request))

    def _digest_of(self, request: Request) -> str:
        return _digest(request.cookies.get(self._cookie, ""))

    def wrap(self, app: ASGIApp, max_open_requests: int | None = None) -> ASGIApp:
        """Wraps `app` in middleware that handles logins and limits open requests."""
        open_requests = OpenRequests(self._callers, max_open_requests, error_response)

        async def with_login(scope: Scope, receive: Receive, send: Send) -> None:
            answer = await self._log_in(Request(scope, receive))
            await (answer or app)(scope, receive, send)

        async def bounded(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] == "http":
                digest = self._digest_of(Request(scope))
                await open_requests.run(digest, with_login, scope, receive, send)
            else:
                await app(scope, receive, send)

        return bounded

    async def _log_in(self, request: Request) -> Response | None:
        """Handles signing in, by form or link, and signing out. Returns None for other requests."""
        cookie_path = request.scope.get("root_path") or "/"
        if request.method == "POST" and request.url.path.endswith("/sign-out"):
            if not is_from_own_page(request):
                return refusal(request)
            signed_out = Response(None, 200, SECURITY_HEADERS | {"HX-Refresh": "true"})
            signed_out.delete_cookie(self._cookie, cookie_path)
            return signed_out
        if request.method == "POST" and not request.url.path.endswith("/actions"):
            body = (await request.body())[:LOGIN_BYTES_MAX]
            form = dict(parse_qsl(body.decode(errors="replace")))
            value = _digest(form.get("token", "").strip())
        else:
            value = _digest(request.query_params.get("token", "").strip())
            if _digest(value) not in self._in_links:
                return None
        caller = self._callers.find(_digest(value))
        log_call(caller, "login", "ok" if caller else "invalid-token")
        if caller is None:
            return refusal(request, _NOT_VALID)
        if caller.is_restricted:
            return refusal(request, _TOO_RESTRICTED)
        url = request.url.remove_query_params("token")
        # Prevent an open redirect: browsers treat //name as another host.
        target = "/" + url.path.lstrip("/\\")
        if url.query:
            target += f"?{url.query}"
        response = RedirectResponse(target, 303, SECURITY_HEADERS)
        is_secure = "https" in {url.scheme, request.headers.get("x-forwarded-proto")}
        response.set_cookie(
            self._cookie, value, path=cookie_path, httponly=True, samesite="lax", secure=is_secure
        )
        return response


def _digest(text: str) -> str:
    return hashlib.sha256(f"dashboard {text}".encode(errors="replace")).hexdigest()
