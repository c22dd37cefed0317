"""What a tool knows of its caller, and what the server keeps alive for a client over stdio."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeVar

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.clock import monotonic
from coordq.errors import (
    AgentNotFound,
    CoordqError,
    InvalidArguments,
    Refused,
    StaleClaim,
    TaskCancelled,
)

if TYPE_CHECKING:
    from coordq.client import AsyncClient
    from coordq.fleet.agents.directory import AgentView
    from coordq.interfaces.http_server import Caller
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
        self._agents: set[str] = set()
        self._renewals = BackgroundTasks()

    def keep_claim(self, task: AsyncClaimedTask, lease_s: float) -> None:
        """Renews a claim until it ends in any way."""

        async def keep() -> None:
            await _repeat(task.beat, lease_s / 3)
            self.claims.pop(task.token, None)

        self.claims[task.token] = task
        self._renewals.start(keep())

    def keep_online(self, client: AsyncClient, agent: str) -> None:
        """Sends the heartbeats of an agent."""

        async def keep() -> None:
            await _repeat(lambda: client.agents.heartbeat(agent), STDIO_LEASE_S / 3)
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
                leaving = map(client.agents.unregister, self._agents)
                await asyncio.gather(*releases, *leaving, return_exceptions=True)


async def _repeat(renew: Callable[[], Awaitable[object]], every_s: float) -> None:
    """Calls `renew` until there is nothing left to renew; the client hears why at its next call."""
    while True:
        await asyncio.sleep(every_s)
        try:
            await renew()
        except (StaleClaim, TaskCancelled, AgentNotFound):
            return
        except CoordqError as error:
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
            raise Refused(
                f"This token belongs to agent {self.caller.name!r}, and cannot act for "
                f"{agent!r:.80}. Use the token of that agent.",
                code="permission-denied",
            )
        return self.caller.name

    async def registered(self, agent: str) -> AgentView:
        """Returns the profile of the calling agent, and keeps it online.

        Raises InvalidArguments, AgentNotFound, and Refused for an agent that workers host.
        """
        if not (name := self.agent_name(agent)):
            raise InvalidArguments("Call agent_register first, and give that name as `agent`.")
        try:
            await self.client.agents.heartbeat(name)
        except AgentNotFound:
            raise AgentNotFound(
                f"There is no agent {name!r}. Call agent_register first.", name=name
            ) from None
        if self.session:
            self.session.keep_online(self.client, name)
        return await self.client.agents.get(name)
