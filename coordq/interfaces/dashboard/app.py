"""The dashboard's ASGI application, which authorizes requests, renders pages and runs actions."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, cast
from urllib.parse import parse_qsl

from markupsafe import Markup
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from coordq._sync.client import Client
from coordq.engine.durability import skip_replica_wait
from coordq.errors import (
    CoordqError,
    InvalidInput,
    InvalidOption,
    NotFound,
    OutcomeUnknown,
    RedisUnreachable,
)
from coordq.interfaces.dashboard.access import (
    SECURITY_HEADERS,
    is_from_own_page,
    refusal,
    uses_tokens,
)
from coordq.interfaces.dashboard.cache import ReadCache
from coordq.interfaces.dashboard.fields import FIELD_PREFIX
from coordq.interfaces.dashboard.page import UNKNOWN_OUTCOME, Page, Params, Question, Visit
from coordq.interfaces.dashboard.pages import ACTIONS, NAVIGATION, PAGES
from coordq.interfaces.dashboard.rendering import TEMPLATES, digest
from coordq.interfaces.http_server import MAX_BODY_BYTES
from coordq.interfaces.policy.reporting import log_call
from coordq.interfaces.policy.tokens import Caller
from coordq.interfaces.text_format import json_text

FIRST_BYTE_S: Final = 0.12
"""How long the server waits for a page's content before it starts to respond.

If the content is not ready by then, only the layout is sent, and the browser fetches the content
separately.
"""
ANSWER_S: Final = 4.0
"""How long an update waits for its content before reporting that Redis is slow."""
THREADS: Final = 16
_STATUS: Final = {RedisUnreachable: 503, NotFound: 404, InvalidInput: 400, CoordqError: 409}

User = Caller | str | None
Authorize = Callable[[Any], User | Awaitable[User]]

_log = logging.getLogger("coordq.dashboard")


def create_app(client: Client, *, authorize: Authorize, read_only: bool = False) -> Starlette:
    """Returns the dashboard as an ASGI application, which can be mounted under any path.

    FastAPI does not apply your dependencies to a mounted application, so `authorize` has to do the
    whole check. The dashboard protects itself against cross-site requests, but your application has
    to check the host name, for example with `TrustedHostMiddleware`. To keep a log of who did what,
    enable the level INFO for the logger `coordq.dashboard`.

    A user who may act can start your tasks with any arguments. The task of a shell agent is an
    exception. To allow it, return `Caller(name, can_write=True, tasks=["*", "shell"])`.

    Args:
        client: A client from `coordq.connect`. The dashboard calls it in threads of its own, so it
            does not block your event loop.
        authorize: A function or coroutine function that receives Starlette's `Request`, for each
            request. It returns the name of the user, or None to reject the request. To let a user
            look but not act, it returns `Caller(name, can_write=False)`. A `Caller` answers
            approvals only with `can_approve=True`.
        read_only: Whether all actions are hidden and rejected.

    Raises:
        InvalidOption: The client was not created by `coordq.connect`.
    """
    if not isinstance(cast("object", client), Client):
        message = "The dashboard needs a client from `coordq.connect()`, even in async code."
        raise InvalidOption(message, option="client")
    site = _Dashboard(client, authorize, read_only=read_only)
    static = StaticFiles(packages=[("coordq.interfaces.dashboard", "static")])
    actions = Route("/actions", site.act, methods=["POST"])
    pages = [Route(page.path, partial(site.show, page)) for page in PAGES]
    return Starlette(routes=[Mount("/static", static), actions, *pages])


@dataclass(frozen=True, slots=True)
class _Content:
    """A page's rendered content without the layout, or the body of a JSON page."""

    text: str
    status: int = 200
    version: str = ""


class _Dashboard:
    def __init__(self, client: Client, authorize: Authorize, *, read_only: bool) -> None:
        self._client = client
        self._authorize = authorize
        self._read_only = read_only
        self._cache = ReadCache()
        self._threads = ThreadPoolExecutor(THREADS, "coordq-dashboard")

    async def _visit(self, request: Request) -> Visit | None:
        """Authorizes a request and returns its `Visit`, or None if access is denied."""
        user = await run_in_threadpool(self._authorize, request)
        user = await user if inspect.isawaitable(user) else user
        if not user:
            return None
        if not isinstance(cast("object", user), Caller | str):
            message = f"`authorize` returned {user!r:.80}. Return the user's name, or None."
            raise InvalidOption(message, option="authorize")
        caller = Caller(user, can_write=True, can_approve=True) if isinstance(user, str) else user
        # The dashboard shows data of all tenants and tasks, so restricted tokens are rejected.
        if caller.is_restricted:
            log_call(caller, "the dashboard", "permission-denied")
            return None
        prefix = request.scope.get("root_path", "")
        return Visit(
            self._client,
            self._cache,
            prefix,
            path=request.scope["path"].removeprefix(prefix),
            params=Params(request.query_params),
            can_write=caller.can_write and not self._read_only,
            user=caller.name,
            can_approve=caller.can_approve and not self._read_only,
            listed_tasks=caller.tasks or (),
        )

    async def show(self, page: Page, request: Request) -> Response:
        """Sends a whole page, or only its content when an open page asks for an update.

        An open page sends the version of the content that it shows. The status 204 tells the page
        to keep that content: nothing has changed, or Redis has not answered.
        """
        shown_version = request.headers.get("x-coordq-version")
        if (visit := await self._visit(request)) is None:
            return refusal(request)
        key = (visit.prefix, visit.path, *visit.params.items(), visit.can_write, visit.can_approve)
        # The cached content is shared by all users.
        shared_visit = replace(visit, user="", listed_tasks=())
        load = partial(_load, page, shared_visit)
        future = self._cache.get(key, load, page.keep_s, self._threads)
        is_whole = shown_version is None and page.template is not None
        patience_s = FIRST_BYTE_S if is_whole else ANSWER_S
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.wrap_future(future), patience_s)
        content = future.result() if future.done() else None
        if is_whole:
            body = Markup(content.text) if content else None  # noqa: S704 - from our templates
            shown = {"page": page, "navigation": NAVIGATION, "content": content, "body": body}
            text = _render("layout.html", visit=visit, by_token=uses_tokens(request), **shown)
            return _html(text, content.status if content else 200)
        if content is None or content.status == _STATUS[RedisUnreachable]:
            state = "unreachable" if content else "slow"
            status = 503 if shown_version is None else 204
            return Response(None, status, SECURITY_HEADERS | {"X-Coordq-Redis": state})
        if content.version == shown_version:
            return Response(None, 204, SECURITY_HEADERS)
        return Response(
            content.text.encode(errors="backslashreplace"),
            content.status if shown_version is None else 200,
            SECURITY_HEADERS | {"X-Coordq-Version": content.version},
            "text/html" if page.template else "application/json",
        )

    async def act(self, request: Request) -> Response:
        """Runs the action that a form names, or returns its confirmation dialog first."""
        visit = await self._visit(request)
        if visit is None or not is_from_own_page(request):
            _log.warning("An action without a user, or from another site, was rejected.")
            text = "You may not change anything here, or the request came from another site."
            return _html(_render("feedback.html", problem=text), 403)
        size = request.headers.get("content-length", "")
        if not size.isdecimal() or int(size) > MAX_BODY_BYTES:
            return PlainTextResponse("The form is too large.", 413, SECURITY_HEADERS)
        form = Params(parse_qsl((await request.body()).decode(errors="replace")))
        if form["action"] not in ACTIONS:
            return PlainTextResponse("There is no such action.", 400, SECURITY_HEADERS)
        is_approval = ACTIONS[form["action"]].is_approval
        if not (visit.can_approve if is_approval else visit.can_write):
            _log.warning("%r may not %s: permission-denied", visit.user, form["action"])
            text = f"You may not {'approve or reject' if is_approval else 'change'} anything here."
            return _html(_render("feedback.html", problem=text), 403)
        return _html(await run_in_threadpool(_act, replace(visit, params=form)))


@skip_replica_wait()
def _load(page: Page, visit: Visit) -> _Content:
    """Loads and renders a page's content, or an error message if loading fails."""
    template = page.template
    try:
        context = page.load(visit)
        text = _render(template, visit=visit, **context) if template else json_text(context)
        status = 200
    except Exception as error:  # noqa: BLE001 - it is logged and shown
        status = next((code for kind, code in _STATUS.items() if isinstance(error, kind)), 500)
        is_ours = isinstance(error, CoordqError)
        if not is_ours:
            _log.exception("The page %r could not be shown.", visit.path)
        context = {"error": str(error) if is_ours else "The dashboard's log says what went wrong."}
        text = json_text(context)
        if template:
            text = _render("error.html", visit=visit, status=status, **context)
    return _Content(text, status, digest(text))


def _act(visit: Visit) -> str:
    """Handles a dashboard action, and returns its confirmation dialog, result or error as HTML."""
    name = visit.params["action"]
    action = ACTIONS[name]
    # A task's arguments may be secret, so they are neither logged nor repeated by a dialog.
    params = {key: text for key, text in visit.params.items() if not key.startswith(FIELD_PREFIX)}
    facts = {key: text for key, text in params.items() if key not in {"action", "confirmed"}}
    try:
        if action.ask and not visit.params["confirmed"] and (question := action.ask(visit)):
            return _render_dialog(visit, params, question)
        try:
            outcome = action.run(visit)
        except (RedisUnreachable, OutcomeUnknown) as error:
            _log.warning(
                "%r may or may not have done %s %.2000r: %r", visit.user, name, facts, error.message
            )
            return _render("feedback.html", problem=f"{UNKNOWN_OUTCOME} {error.message}")
        finally:
            visit.cache.clear()
    except CoordqError as error:
        _log.warning("%r could not %s %.2000r: %r", visit.user, name, facts, error.message)
        return _render("feedback.html", problem=error.message)
    if isinstance(outcome, Question):
        _log.warning("%r could not %s %.2000r: %r", visit.user, name, facts, outcome.problem)
        return _render_dialog(visit, params, outcome)
    _log.info("%r did %s %.2000r: %r", visit.user, name, facts, str(outcome))
    return _render("feedback.html", outcome=outcome)


def _render_dialog(visit: Visit, params: dict[str, str], question: Question) -> str:
    template = "feedback.html" if question.fields is None else "task_form.html"
    return _render(template, visit=replace(visit, params=Params(params)), question=question)


def _render(template: str, **context: Any) -> str:
    return TEMPLATES.get_template(template).render(context)


def _html(text: str, status: int = 200) -> Response:
    return HTMLResponse(text.encode(errors="backslashreplace"), status, SECURITY_HEADERS)
