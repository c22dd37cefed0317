"""The ASGI application: a card and a JSON-RPC endpoint for each agent, served by the SDK."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Collection, Iterator
from contextlib import aclosing, contextmanager, suppress
from functools import partial
from typing import Any, Final, NoReturn

from a2a import types as a2a
from a2a.server import routes as sdk
from a2a.server.context import ServerCallContext
from a2a.server.events import Event
from a2a.server.request_handlers import RequestHandler
from a2a.utils import errors as a2a_errors
from a2a.utils import task as task_utils
from a2a.utils.constants import AGENT_CARD_WELL_KNOWN_PATH
from a2a.utils.constants import DEFAULT_LIST_TASKS_PAGE_SIZE as PAGE_SIZE
from a2a.utils.proto_utils import validate_proto_required_fields
from google.protobuf.json_format import MessageToDict, ParseDict, SerializeToJsonError
from sse_starlette import EventSourceResponse
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp

from coordq.base.names import check_name
from coordq.client import AsyncClient
from coordq.errors import AgentNotFound, CoordqError, InvalidInput, InvalidOption
from coordq.interfaces import http_server
from coordq.interfaces.a2a import model
from coordq.interfaces.a2a.calls import Owner
from coordq.interfaces.a2a.model import A2AFailure, A2AObject
from coordq.interfaces.a2a.operations import NO_PUSH, AgentOperations, ServedAgents
from coordq.interfaces.http_server import AccessMiddleware, AccessRules, error_response
from coordq.interfaces.policy.reporting import code_of, log_call, public_error

PUBLIC_PATHS: Final = f"*/agents/*{AGENT_CARD_WELL_KNOWN_PATH}"
PING_S: Final = 2
"""The keep-alive interval. The SDK's client drops a stream after five seconds of silence."""
_SDK_LOGGERS: Final = ("a2a.server.routes.jsonrpc_dispatcher", "a2a.compat.v0_3.jsonrpc_adapter")


def create_app(
    client: AsyncClient,
    *,
    access: AccessRules | None,
    agents: Collection[str] | None = None,
    queue: str = "default",
) -> ASGIApp:
    """Returns an ASGI application that serves each registered agent at `/agents/<name>`.

    Args:
        client: From `coordq.connect_async`. The application does not close it.
        access: The tokens and host names that are accepted. With None, your own middleware has to
            check each request, and put a `Caller` into `scope["coordq.caller"]`.
        agents: The names of the agents to serve. By default, all agents are served, including those
            that register later.
        queue: The queue of the tasks that callers start, unless a task declares its own.

    Raises:
        InvalidInput: The client is not async, or a name is not valid.
    """
    if not isinstance(client, AsyncClient) or isinstance(agents, str):
        raise InvalidOption("create_app takes a client of connect_async, and a list of agents.")
    served = None if agents is None else {check_name("agent", name) for name in agents}
    endpoints = _Endpoints(ServedAgents(client, served), check_name("queue", queue))
    for name in _SDK_LOGGERS:
        logging.getLogger(name).addFilter(_is_not_about_parsing)
    routes = [
        Route("/", endpoints.index),
        Route(AGENT_CARD_WELL_KNOWN_PATH, endpoints.card),
        Route("/agents/{agent}" + AGENT_CARD_WELL_KNOWN_PATH, endpoints.card),
        Route("/agents/{agent}", endpoints.call, methods=["POST"]),
        Route("/agents/{agent}/", endpoints.call, methods=["POST"]),
    ]
    errors = (CoordqError, PermissionError, ClientDisconnect)
    app = Starlette(routes=routes, exception_handlers=dict.fromkeys(errors, _error_page))
    return app if access is None else AccessMiddleware(app, access, public_paths=PUBLIC_PATHS)


def _is_not_about_parsing(record: logging.LogRecord) -> bool:
    """Drops the SDK's traceback for a malformed request, whose caller gets the error."""
    return not str(record.msg).startswith(("Failed to validate", "Failed to parse"))


class _ContextBuilder(sdk.DefaultServerCallContextBuilder):
    def build(self, request: Request) -> ServerCallContext:
        context = super().build(request)
        owner = request.state.owner
        context.state.update(owner=owner, url=_url(request, owner.agent))
        return context


class _Endpoints:
    def __init__(self, agents: ServedAgents, queue: str) -> None:
        self._agents = agents
        handler = _SDKHandler(queue)
        routes = sdk.create_jsonrpc_routes(handler, "/", _ContextBuilder(), enable_v0_3_compat=True)
        self._dispatch = routes[0].endpoint

    async def index(self, request: Request) -> Response:
        """Returns a mapping from agent names to their URLs."""
        names = await self._agents.visible_to(request.scope.get("coordq.caller"))
        return JSONResponse({name: _url(request, name) for name in names})

    async def card(self, request: Request) -> Response:
        """Returns an agent's A2A card.

        If the server has only one agent, that card is also served under the root path.
        """
        caller = request.scope.get("coordq.caller")
        name = request.path_params.get("agent")
        card = await self._agents.card(caller, name, partial(_url, request))
        message = ParseDict(card, a2a.AgentCard())
        (route,) = sdk.create_agent_card_routes(message, cache_control="private, max-age=60")
        response: Response = await route.endpoint(request)
        response.headers["Vary"] = "Authorization"
        return response

    async def call(self, request: Request) -> ASGIApp:
        """Answers a JSON-RPC request. It stops waiting for a task when the caller hangs up."""
        policy = self._agents.policy(request.scope.get("coordq.caller"))
        request.state.owner = Owner(self._agents.check_served(request.path_params["agent"]), policy)
        with suppress(ValueError, RecursionError):  # The SDK reports invalid JSON itself.
            if model.has_too_many_values(await request.json()):
                log_call(policy.caller, "an agent", "payload-too-large")
                return error_response(413, "payload-too-large", model.TOO_MANY_VALUES)
        response = await http_server.run_until_disconnect(request.receive, self._dispatch(request))
        # Set the SSE ping interval on the response, because the SDK has no option for it.
        if isinstance(response, EventSourceResponse):
            response.ping_interval = PING_S
        return response or Response()


class _SDKHandler(RequestHandler):
    """Forwards requests from the A2A SDK to `AgentOperations`.

    Each method expects the request's `owner` (its caller and agent) and `url` in `context.state`.
    """

    def __init__(self, queue: str) -> None:
        self._queue = queue

    async def on_message_send(self, params: Any, context: ServerCallContext) -> a2a.Task:
        with self._request(params, context) as agent:
            return _to_sdk_task(await agent.send(_json(params)), params.configuration)

    async def on_message_send_stream(
        self, params: Any, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        with self._request(params, context) as agent:
            async with aclosing(agent.stream(_json(params))) as events:
                yield _to_sdk_task(
                    (await anext(events))["task"], getattr(params, "configuration", None)
                )
                async for event in events:
                    update = ParseDict(event, a2a.StreamResponse())
                    yield getattr(update, update.WhichOneof("payload"))

    on_subscribe_to_task = on_message_send_stream

    async def on_get_task(self, params: Any, context: ServerCallContext) -> a2a.Task:
        with self._request(params, context) as agent:
            with_history = _json(params).get("historyLength") != 0
            return _to_sdk_task(await agent.get(params.id, with_history=with_history), params)

    async def on_cancel_task(self, params: Any, context: ServerCallContext) -> a2a.Task:
        with self._request(params, context) as agent:
            return _to_sdk_task(await agent.cancel(params.id), None)

    async def on_list_tasks(self, params: Any, context: ServerCallContext) -> a2a.ListTasksResponse:
        with self._request(params, context) as agent:
            size = params.page_size if params.HasField("page_size") else PAGE_SIZE
            task_utils.validate_page_size(size)
            cursor = task_utils.decode_list_tasks_cursor(params.page_token)
            if params.page_token and not cursor:
                raise A2AFailure("The pageToken does not come from a previous page.")
            after = cursor.sort_key()[1:] if cursor else None
            since = params.status_timestamp_after.ToMilliseconds()
            page, last = await agent.list_page(_json(params), size, since_ms=since, after=after)
            tasks = [_to_sdk_task(task, params) for task in page.pop("tasks")]
            response: a2a.ListTasksResponse = ParseDict(page, a2a.ListTasksResponse(tasks=tasks))
            if last:
                cursor = task_utils.ListTasksCursor(*last)
                response.next_page_token = task_utils.encode_list_tasks_cursor(cursor)
            return response

    async def _refuse_push(self, params: Any, context: ServerCallContext) -> NoReturn:
        raise a2a_errors.PushNotificationNotSupportedError(NO_PUSH)

    on_create_task_push_notification_config = on_get_task_push_notification_config = _refuse_push
    on_list_task_push_notification_configs = on_delete_task_push_notification_config = _refuse_push

    async def on_get_extended_agent_card(self, params: Any, context: ServerCallContext) -> Any:
        with self._request(params, context) as agent:
            return ParseDict(await agent.extended_card(context.state["url"]), a2a.AgentCard())

    @contextmanager
    def _request(self, params: Any, context: ServerCallContext) -> Iterator[AgentOperations]:
        """Validates and logs a request, and converts coordq's errors to SDK errors."""
        owner = context.state["owner"]
        method = type(params).__name__.removesuffix("Request")
        outcome = "ok"
        try:
            operations = AgentOperations(owner, method, self._queue)
            validate_proto_required_fields(params)
            if hasattr(settings := getattr(params, "configuration", params), "history_length"):
                task_utils.validate_history_length(settings)
            yield operations
        except a2a_errors.A2AError as error:
            outcome = type(error).__name__
            raise
        except Exception as error:  # noqa: BLE001 - the SDK would send its text to the caller
            failure = model.failure_for(error, owner.agent)
            outcome = failure.kind if failure is error else code_of(error)
            raise getattr(a2a_errors, failure.kind)(str(failure), failure.data) from None
        finally:
            about = {"id": params.id} if hasattr(params, "id") else {}
            log_call(owner.policy.caller, method, outcome, agent=owner.agent, **about)


def _json(params: Any) -> A2AObject:
    try:
        return dict(MessageToDict(params))
    except SerializeToJsonError, ValueError:
        raise A2AFailure("A request's numbers must be finite. Send others as strings.") from None


def _to_sdk_task(shown: A2AObject, settings: task_utils.HistoryLengthConfig | None) -> a2a.Task:
    return task_utils.apply_history_length(ParseDict(shown, a2a.Task()), settings)


def _url(request: Request, name: str) -> str:
    """Returns an agent's URL.

    The URL ends with a slash, so that the agent card's relative path can be resolved against it.
    """
    path = f"{request.scope.get('root_path', '')}/agents/{name}/"
    return str(request.url.replace(path=path, query=""))


def _error_page(request: Request, error: Exception) -> Any:
    # Reply with a generic 404, because the error's own message may reveal the names of other
    # agents.
    if isinstance(error, AgentNotFound | InvalidInput):
        name = request.path_params.get("agent", "")
        log_call(request.scope.get("coordq.caller"), "an agent", "agent-not-found", agent=name)
        return error_response(404, "agent-not-found", model.no_such_agent(name))
    if isinstance(error, CoordqError):
        return error_response(503, error.code, public_error(error).message)
    return error_response(401, "invalid-token", "The request is not authenticated.")
