"""The ASGI application: a card and a JSON-RPC endpoint for each agent."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from a2a.server.context import ServerCallContext
from a2a.server.routes import (
    DefaultServerCallContextBuilder,
    create_agent_card_routes,
    create_jsonrpc_routes,
)
from a2a.types import AgentCard
from a2a.utils.constants import AGENT_CARD_WELL_KNOWN_PATH
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp

from coordq.base.names import check_name
from coordq.client import AsyncClient
from coordq.errors import AgentNotFound, CoordqError, InvalidInput, InvalidOption
from coordq.interfaces.a2a.handler import AgentRequestHandler, find_agent, no_such_agent
from coordq.interfaces.a2a.model import make_card, make_public_card
from coordq.interfaces.http_server import AccessMiddleware, AccessRules, error_response
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.reporting import log_call, public_error
from coordq.interfaces.policy.tokens import LOCAL_CALLER, Caller

PUBLIC_PATHS: Final = f"*/agents/*{AGENT_CARD_WELL_KNOWN_PATH}"
VALUES_MAX: Final = 20_000
"""The SDK needs seconds for the values that fit into a request, and serves nobody meanwhile."""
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
    endpoints = _Endpoints(client, served, check_name("queue", queue))
    routes = [
        Route("/", endpoints.index),
        Route(AGENT_CARD_WELL_KNOWN_PATH, endpoints.card),
        Route("/agents/{agent}" + AGENT_CARD_WELL_KNOWN_PATH, endpoints.card),
        Route("/agents/{agent}", endpoints.call, methods=["POST"]),
        Route("/agents/{agent}/", endpoints.call, methods=["POST"]),
    ]
    handlers = dict.fromkeys((CoordqError, PermissionError, ClientDisconnect), _error_page)
    app = Starlette(routes=routes, exception_handlers=handlers)
    return app if access is None else AccessMiddleware(app, access, public_paths=PUBLIC_PATHS)


class _ContextBuilder(DefaultServerCallContextBuilder):
    def build(self, request: Request) -> ServerCallContext:
        context = super().build(request)
        context.state.update(agent=request.path_params["agent"], policy=request.state.policy)
        context.state["url"] = _url(request, request.path_params["agent"])
        return context


class _Endpoints:
    def __init__(self, client: AsyncClient, served: set[str] | None, queue: str) -> None:
        self._client = client
        self._served = served
        handler = AgentRequestHandler(client, queue)
        (route,) = create_jsonrpc_routes(handler, "/", _ContextBuilder(), enable_v0_3_compat=True)
        self._dispatch = route.endpoint

    async def index(self, request: Request) -> Response:
        """Returns the URL of each agent, by its name."""
        names = await self._names(self._policy(request))
        return JSONResponse({name: _url(request, name) for name in names})

    async def card(self, request: Request) -> Response:
        """Returns the card of an agent. At the root, that of the only agent."""
        if request.scope.get("coordq.caller") is None:
            return await self._public_card(request)
        policy = self._policy(request)
        needs_token = policy.caller is not LOCAL_CALLER
        name = request.path_params.get("agent")
        if name is None:
            names = await self._names(policy)
            name = names[0] if len(names) == 1 else ""
        agent, skills = await find_agent(policy, self._check_served(name))
        card = make_card(agent, skills, _url(request, name), needs_token=needs_token)
        return await _card_response(request, card)

    async def _public_card(self, request: Request) -> Response:
        """Tells a client how to log in. Every name gets one, so it does not say which exist."""
        name = request.path_params.get("agent")
        if name is None:  # the card at the root would give a name away
            raise PermissionError
        card = make_public_card(check_name("agent", name), _url(request, name))
        # Cards of A2A 0.3 must have the field, and protobuf leaves out an empty list.
        card.skills.add(id="unlisted", name="unlisted", description=card.description, tags=[name])
        return await _card_response(request, card)

    async def call(self, request: Request) -> Response:
        """Answers a JSON-RPC request. It stops waiting for a task when the caller hangs up."""
        request.state.policy = self._policy(request)
        self._check_served(request.path_params["agent"])
        if await _count_values(request) > VALUES_MAX:
            text = f"A request may have {VALUES_MAX:,} JSON values. Send large data as text."
            log_call(request.state.policy.caller, "an agent", "payload-too-large")
            return error_response(413, "payload-too-large", text)
        async with asyncio.TaskGroup() as group:
            answer = group.create_task(self._dispatch(request))
            hangup = group.create_task(_hangup(request))
            await asyncio.wait((answer, hangup), return_when=asyncio.FIRST_COMPLETED)
            answer.cancel()
            hangup.cancel()
        response: Response = Response() if answer.cancelled() else answer.result()
        if hasattr(response, "ping_interval"):  # a stream, for which the SDK has no such option
            response.ping_interval = PING_S
        return response

    def _policy(self, request: Request) -> CallerPolicy:
        return CallerPolicy(
            self._client,
            _require_caller(request),
            serves_outside_agents=True,
            named_agents=self._served or (),
        )

    async def _names(self, policy: CallerPolicy) -> list[str]:
        agents = await self._client.agents.list()
        names = [agent.name for agent in agents if policy.may_see_agent(agent)]
        return [name for name in names if self._served is None or name in self._served]

    def _check_served(self, name: str) -> str:
        if not name or (self._served is not None and name not in self._served):
            raise AgentNotFound(no_such_agent(name), name=name)
        return name


async def _card_response(request: Request, card: AgentCard) -> Response:
    (route,) = create_agent_card_routes(card, cache_control="private, max-age=60")
    response: Response = await route.endpoint(request)
    response.headers["Vary"] = "Authorization"
    return response


def _require_caller(request: Request) -> Caller:
    """Returns the caller that the middleware has accepted. Raises PermissionError without one."""
    caller = request.scope.get("coordq.caller")
    if not isinstance(caller, Caller):
        raise PermissionError
    return caller


async def _count_values(request: Request) -> int:
    try:
        values = [await request.json()]
    except (ValueError, RecursionError):  # the SDK says what is wrong
        return 0
    count = 0
    while values and count <= VALUES_MAX:
        value = values.pop()
        count += 1
        if isinstance(value, dict | list):
            values += value.values() if isinstance(value, dict) else value
    return count


async def _hangup(request: Request) -> None:
    await request.receive()  # after the body, the only message is http.disconnect


def _url(request: Request, name: str) -> str:
    """Ends with a slash, since clients resolve the path of the card against it as browsers do."""
    path = f"{request.scope.get('root_path', '')}/agents/{name}/"
    return str(request.url.replace(path=path, query=""))


def _error_page(request: Request, error: Exception) -> Response:
    if isinstance(error, AgentNotFound | InvalidInput):  # these would name other agents
        name = request.path_params.get("agent", "")
        log_call(request.scope.get("coordq.caller"), "an agent", "agent-not-found", agent=name)
        return error_response(404, "agent-not-found", no_such_agent(name))
    if isinstance(error, CoordqError):
        return error_response(503, error.code, public_error(error).message)
    return error_response(401, "invalid-token", "The request is not authenticated.")
