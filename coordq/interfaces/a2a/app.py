"""The ASGI application: a card and a JSON-RPC endpoint for each agent."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Any, Final

from a2a.server import routes as sdk
from a2a.server.context import ServerCallContext
from a2a.types import AgentCard
from a2a.utils.constants import AGENT_CARD_WELL_KNOWN_PATH
from google.protobuf.json_format import ParseDict
from sse_starlette import EventSourceResponse
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp

from coordq.base.names import check_name
from coordq.client import AsyncClient
from coordq.errors import AgentNotFound, CoordqError, InvalidInput, InvalidOption
from coordq.interfaces.a2a.calls import Owner
from coordq.interfaces.a2a.handler import AgentRequestHandler
from coordq.interfaces.a2a.model import VALUES_MAX, has_too_many_values, no_such_agent
from coordq.interfaces.a2a.operations import ServedAgents
from coordq.interfaces.http_server import (
    AccessMiddleware,
    AccessRules,
    error_response,
    until_hangup,
)
from coordq.interfaces.policy.reporting import log_call, public_error

PUBLIC_PATHS: Final = f"*/agents/*{AGENT_CARD_WELL_KNOWN_PATH}"
PING_S: Final = 2
"""The SDK's client gives up on a stream after five seconds of silence."""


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
        agents: The names of the agents to serve. Default: all, also those that register later.
        queue: The queue of the tasks that callers start, unless a task declares its own.

    Raises:
        InvalidInput: The client is not async, or a name is not valid.
    """
    if not isinstance(client, AsyncClient) or isinstance(agents, str):
        raise InvalidOption("create_app takes a client of connect_async, and a list of agents.")
    served = None if agents is None else {check_name("agent", name) for name in agents}
    endpoints = _Endpoints(ServedAgents(client, served), check_name("queue", queue))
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


class _ContextBuilder(sdk.DefaultServerCallContextBuilder):
    def build(self, request: Request) -> ServerCallContext:
        context = super().build(request)
        owner = request.state.owner
        context.state.update(owner=owner, url=_url(request, owner.agent))
        return context


class _Endpoints:
    def __init__(self, agents: ServedAgents, queue: str) -> None:
        self._agents = agents
        handler = AgentRequestHandler(queue)
        routes = sdk.create_jsonrpc_routes(handler, "/", _ContextBuilder(), enable_v0_3_compat=True)
        self._dispatch = routes[0].endpoint

    async def index(self, request: Request) -> Response:
        """Returns the URL of each agent, by its name."""
        names = await self._agents.visible_to(request.scope.get("coordq.caller"))
        return JSONResponse({name: _url(request, name) for name in names})

    async def card(self, request: Request) -> Response:
        """Returns the card of an agent. At the root, that of the only agent."""
        caller = request.scope.get("coordq.caller")
        name = request.path_params.get("agent")
        card = ParseDict(await self._agents.card(caller, name, partial(_url, request)), AgentCard())
        (route,) = sdk.create_agent_card_routes(card, cache_control="private, max-age=60")
        response: Response = await route.endpoint(request)
        response.headers["Vary"] = "Authorization"
        return response

    async def call(self, request: Request) -> ASGIApp:
        """Answers a JSON-RPC request. It stops waiting for a task when the caller hangs up."""
        policy = self._agents.policy(request.scope.get("coordq.caller"))
        request.state.owner = Owner(self._agents.check_served(request.path_params["agent"]), policy)
        with suppress(ValueError, RecursionError):  # the SDK says what is wrong with the JSON
            if has_too_many_values(await request.json()):
                text = f"A request may have {VALUES_MAX:,} JSON values. Send large data as text."
                log_call(policy.caller, "an agent", "payload-too-large")
                return error_response(413, "payload-too-large", text)
        response: Response | None = await until_hangup(request.receive, self._dispatch(request))
        if isinstance(response, EventSourceResponse):  # the SDK has no such option
            response.ping_interval = PING_S
        return response or Response()


def _url(request: Request, name: str) -> str:
    """Ends with a slash, since clients resolve the path of the card against it as browsers do."""
    path = f"{request.scope.get('root_path', '')}/agents/{name}/"
    return str(request.url.replace(path=path, query=""))


def _error_page(request: Request, error: Exception) -> Any:
    if isinstance(error, AgentNotFound | InvalidInput):  # these would name other agents
        name = request.path_params.get("agent", "")
        log_call(request.scope.get("coordq.caller"), "an agent", "agent-not-found", agent=name)
        return error_response(404, "agent-not-found", no_such_agent(name))
    if isinstance(error, CoordqError):
        return error_response(503, error.code, public_error(error).message)
    return error_response(401, "invalid-token", "The request is not authenticated.")
