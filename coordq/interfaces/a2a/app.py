"""The ASGI application: a card and a JSON-RPC endpoint for each agent."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from a2a.server.context import ServerCallContext
from a2a.server.routes import (
    DefaultServerCallContextBuilder,
    create_agent_card_routes,
    create_jsonrpc_routes,
)
from a2a.utils.constants import AGENT_CARD_WELL_KNOWN_PATH
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp

from coordq.base.names import check_name
from coordq.client import AsyncClient
from coordq.errors import AgentNotFound, CoordqError, InvalidInput, InvalidOption
from coordq.interfaces.a2a.handler import AgentRequestHandler, no_such_agent
from coordq.interfaces.a2a.model import make_card
from coordq.interfaces.http_server import (
    LOCAL_CALLER,
    AccessMiddleware,
    AccessRules,
    Caller,
    error_response,
)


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
        queue: The queue of the tasks that callers start.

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
    return app if access is None else AccessMiddleware(app, access)


class _ContextBuilder(DefaultServerCallContextBuilder):
    def build(self, request: Request) -> ServerCallContext:
        context = super().build(request)
        context.state.update(agent=request.path_params["agent"], caller=_require_caller(request))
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
        _require_caller(request)
        return JSONResponse({name: _url(request, name) for name in await self._names()})

    async def card(self, request: Request) -> Response:
        """Returns the card of an agent. At the root, that of the only agent."""
        needs_token = _require_caller(request) is not LOCAL_CALLER
        name = request.path_params.get("agent")
        if name is None:
            names = await self._names()
            name = names[0] if len(names) == 1 else ""
        agent = await self._client.agents.get(self._check_served(name))
        card = make_card(agent, _url(request, name), needs_token=needs_token)
        (route,) = create_agent_card_routes(card, cache_control="private, max-age=60")
        response: Response = await route.endpoint(request)
        return response

    async def call(self, request: Request) -> Response:
        """Answers a JSON-RPC request. It stops waiting for a task when the caller hangs up."""
        _require_caller(request)
        self._check_served(request.path_params["agent"])
        await request.body()
        async with asyncio.TaskGroup() as group:
            answer = group.create_task(self._dispatch(request))
            hangup = group.create_task(_hangup(request))
            await asyncio.wait((answer, hangup), return_when=asyncio.FIRST_COMPLETED)
            answer.cancel()
            hangup.cancel()
        return Response() if answer.cancelled() else answer.result()

    async def _names(self) -> list[str]:
        names = [agent.name for agent in await self._client.agents.list()]
        return [name for name in names if self._served is None or name in self._served]

    def _check_served(self, name: str) -> str:
        if not name or (self._served is not None and name not in self._served):
            raise AgentNotFound(no_such_agent(name), name=name)
        return name


def _require_caller(request: Request) -> Caller:
    """Returns the caller that the middleware has accepted. Raises PermissionError without one."""
    caller = request.scope.get("coordq.caller")
    if not isinstance(caller, Caller):
        raise PermissionError
    return caller


async def _hangup(request: Request) -> None:
    await request.receive()  # after the body, the only message is http.disconnect


def _url(request: Request, name: str) -> str:
    path = f"{request.scope.get('root_path', '')}/agents/{name}"
    return str(request.url.replace(path=path, query=""))


def _error_page(request: Request, error: Exception) -> Response:
    if isinstance(error, AgentNotFound | InvalidInput):  # these would name other agents
        name = request.path_params.get("agent", "")
        return error_response(404, "agent-not-found", no_such_agent(name))
    if isinstance(error, CoordqError):
        return error_response(503, error.code, error.message)
    return error_response(401, "invalid-token", "The request is not authenticated.")
