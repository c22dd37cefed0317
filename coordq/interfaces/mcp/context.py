"""What a tool knows of its caller, and what the server keeps alive for a client over stdio."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeVar

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.clock import monotonic
from coordq.errors import AgentNotFound, CoordqError, InvalidArguments, StaleClaim, TaskCancelled
from coordq.fleet.agents.calls import reserve_name
from coordq.fleet.agents.directory import EXTERNAL
from coordq.interfaces.mcp import names
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.tokens import permission_denied

if TYPE_CHECKING:
    from coordq.client import AsyncClient
    from coordq.fleet.agents.directory import AgentView
    from coordq.interfaces.policy.tokens import Caller
    from coordq.work.claims.api import AsyncClaimedTask

T = TypeVar("T")
STDIO_LEASE_S: Final = 30.0
HTTP_LEASE_S: Final = 600.0
"""The defaults for claims, and for how long an agent stays online after its last sign of life."""
POLL_S: Final = 0.5
CLOSE_S: Final = 1.5
"""Clients kill a server that has not exited two seconds after the end of its input."""

_log = logging.getLogger("coordq.mcp")


class StdioSession:
    """Renews the claims and registrations of the one client of a process, until that client ends.

    Over HTTP there is no such object: the server cannot tell whether a client is still there.
    """

    def __init__(self, agent: str) -> None:
        self.agent = agent
        """The name for calls that give none."""
        self.claims: dict[str, AsyncClaimedTask] = {}
        """The tasks that the client holds, by their tokens."""
        self.owner = names.new_stdio_owner()
        self._agents: set[str] = set()
        self._renewals = BackgroundTasks()

    def keep_claim(self, task: AsyncClaimedTask, lease_s: float) -> None:
        """Renews a claim until it ends in any way."""

        async def keep() -> None:
            await _repeat(task.beat, lease_s / 3)
            self.claims.pop(task.token, None)

        if task.token not in self.claims:
            self.claims[task.token] = task
            self._renewals.start(keep())

    def is_online(self, agent: str) -> bool:
        """Returns whether this client acts as an agent."""
        return agent in self._agents

    def keep_online(self, client: AsyncClient, agent: str) -> None:
        """Sends the heartbeats of an agent, and keeps its name reserved."""

        async def renew() -> None:
            await names.reserve(client, agent, self.owner, STDIO_LEASE_S)
            await client.agents.heartbeat(agent)

        async def keep() -> None:
            await _repeat(renew, STDIO_LEASE_S / 3)
            self._agents.discard(agent)

        if agent not in self._agents:
            self._agents.add(agent)
            self._renewals.start(keep())

    async def close(self, client: AsyncClient) -> None:
        """Gives back the claimed tasks. If Redis is away, their leases expire instead."""
        await self._renewals.close()
        releases = [task.release() for task in self.claims.values()]
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                leaving = [self._leave(client, agent) for agent in self._agents]
                await asyncio.gather(*releases, *leaving, return_exceptions=True)

    async def _leave(self, client: AsyncClient, agent: str) -> None:
        # This raises if another client has got the name while this process was suspended.
        await names.reserve(client, agent, self.owner, STDIO_LEASE_S)
        await client.agents.unregister(agent)
        await client.engine.run(reserve_name(agent, self.owner, 0))


async def _repeat(renew: Callable[[], Awaitable[object]], every_s: float) -> None:
    """Calls `renew` until there is nothing left to renew; the client hears why at its next call."""
    while True:
        await asyncio.sleep(every_s)
        try:
            await renew()
        except (StaleClaim, TaskCancelled, AgentNotFound):
            return
        except CoordqError as error:
            if error.code == "name-in-use":
                return
            _log.warning("a lease was not renewed, and may expire: %s", error)


@dataclass(frozen=True, slots=True)
class ToolContext:
    """The first argument of every tool."""

    client: AsyncClient
    caller: Caller
    session: StdioSession | None
    cancelled: asyncio.Event
    """Set when the client has given up on the call. The tool must then take nothing for it."""
    after_answer: AsyncExitStack
    """Closed when the tool has returned: for what cannot be undone if the client cancels."""
    claimable: Collection[str] = ()
    """The tasks of workers that the operator lets clients claim."""
    holders: list[str] = field(default_factory=list)
    """Gets the agent of the claim that the call names, since such a call has no `agent`."""

    @property
    def policy(self) -> CallerPolicy:
        """What the caller may do. Tasks are started and read only through it."""
        return CallerPolicy(self.client, self.caller, serves_outside_agents=True)

    async def wait_for(self, take: Callable[[float], Awaitable[T]], wait_s: float) -> T:
        """Calls `take` with short waits, until it has something, or the time or the call ends."""
        deadline = monotonic() + wait_s
        while True:
            taken = await take(min(POLL_S, max(0, deadline - monotonic())))
            if taken or monotonic() >= deadline or self.cancelled.is_set():
                return taken

    @property
    def lease_s(self) -> float:
        """The default lease of this transport."""
        return STDIO_LEASE_S if self.session else HTTP_LEASE_S

    def agent_name(self, agent: str) -> str:
        """Returns the name of the calling agent, or "" if it has none. Raises Refused."""
        if self.caller.is_shared:
            return agent or (self.session.agent if self.session else "")
        if agent not in {"", self.caller.name}:
            raise permission_denied(
                f"This token belongs to agent {self.caller.name!r}, and cannot act for "
                f"{agent!r:.80}. Use the token of that agent."
            )
        return self.caller.name

    async def own_name(self, agent: str) -> str:
        """Like `agent_name`, but also refuses a stated name that is known to be somebody else's."""
        name = self.agent_name(agent)
        session = self.session
        if name == self.agent_name("") or (session and session.is_online(name)):
            return name
        has_other_name = bool(session and session.agent)
        if has_other_name or await names.is_taken(self.client, name, self._owner):
            raise permission_denied(
                f"This client cannot act for agent {name!r:.80}. Give the name that you registered."
            )
        return name

    @property
    def _owner(self) -> str:
        if self.session:
            return self.session.owner
        return names.SHARED_OWNER if self.caller.is_shared else names.TOKEN_OWNER

    @asynccontextmanager
    async def registering(self, name: str, *, resume: bool) -> AsyncIterator[None]:
        """Reserves a name, and frees it if the registration fails. Raises Refused (name-in-use)."""
        owner = names.new_shared_owner() if self._owner == names.SHARED_OWNER else self._owner
        resume = resume or name == self.agent_name("")  # as its token or --me says
        was_free = await names.reserve(self.client, name, owner, self.lease_s, resume=resume)
        try:
            with suppress(AgentNotFound):  # programs register agents without reserving names
                is_online = (await self.client.agents.get(name)).state == EXTERNAL
                if is_online and was_free and not resume:
                    raise names.name_in_use(name, can_resume=True)
            yield
        except CoordqError:
            if was_free:
                await self.client.engine.run(reserve_name(name, owner, 0))
            raise

    async def heartbeat(self, name: str) -> None:
        """Keeps an agent online, and its name reserved. Raises AgentNotFound and Refused."""
        await self.client.agents.heartbeat(name)
        # With a shared token, the name in a call is all that tells one client from another.
        await names.reserve(self.client, name, self._owner, self.lease_s, resume=not self.session)
        if self.session:
            self.session.keep_online(self.client, name)

    async def registered(self, agent: str) -> AgentView:
        """Returns the profile of the calling agent, and keeps it online.

        Raises InvalidArguments, AgentNotFound, and Refused for an agent that workers host.
        """
        if not (name := self.agent_name(agent)):
            raise InvalidArguments("Call agent_register first, and give that name as `agent`.")
        try:
            await self.heartbeat(name)
        except AgentNotFound:
            raise AgentNotFound(
                f"There is no agent {name!r}. Call agent_register first.", name=name
            ) from None
        return await self.client.agents.get(name)
