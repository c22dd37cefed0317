"""Registers the agents of one worker, and removes them when the worker ends.

It writes when a child has loaded its agents, when the worker has rejoined the fleet, and at the
end. The heartbeats report what the agents do meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from coordq.base.background_tasks import wait_for_event
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError, InvalidInput
from coordq.fleet.agents.calls import clear_hosted_agents, set_hosted_agents
from coordq.fleet.agents.model import AgentProfile, make_profile
from coordq.work.process.redis_outages import RefusalBackoff, last_call

CHECK_S: Final = 1.0
"""How often it checks whether the worker has rejoined the fleet."""

_log = logging.getLogger("coordq.worker")


class AgentRegistrar:
    """Keeps the registry of agents up to date for one worker."""

    def __init__(self, engine: AsyncEngine, *, worker: str, incarnation: Callable[[], int]) -> None:
        self._engine = engine
        self._worker = worker
        self._incarnation = incarnation
        self._agents: dict[str, AgentProfile] = {}
        self._registered: tuple[int, dict[str, AgentProfile]] = (0, {})
        """The incarnation (how often the worker has joined) and the agents that Redis has."""
        self._changed = asyncio.Event()
        self.has_tried = asyncio.Event()
        """Set when Redis has first stored or refused the agents."""

    def update(self, profiles: Iterable[Mapping[str, Any]]) -> None:
        """Takes over the agents of a child that has loaded them: their profiles as JSON."""
        self._agents = dict(_read_profiles(profiles))
        self._changed.set()

    async def run(self) -> None:
        """Registers the agents whenever they or the incarnation have changed, for ever."""
        backoff = RefusalBackoff(_log)
        while True:
            await wait_for_event(self._changed, CHECK_S)
            self._changed.clear()
            while (current := (self._incarnation(), self._agents)) != self._registered:
                try:
                    await self._register(self._agents)
                except CoordqError as error:
                    await backoff.pause("registering the agents", error)
                else:
                    self._registered = current
                    backoff.reset()

    async def _register(self, agents: dict[str, AgentProfile]) -> None:
        """Stores the agents. A full registry is logged, and not tried again."""
        if not agents:
            return
        try:
            changed = await self._engine.run(set_hosted_agents(self._worker, agents))
        finally:
            self.has_tried.set()
        if changed < 0:
            _log.error("the registry of agents is full: coordq agent unregister NAME --forget")

    async def unregister(self) -> None:
        """Removes the worker from all agents, because it ends. Waits for a moment only."""
        _, registered_agents = self._registered
        if registered_agents:
            call = self._engine.run(clear_hosted_agents(self._worker))
            with skip_replica_wait():  # if a failover loses this, it is as if the worker had died
                await last_call(call, "the worker's agents could not be unregistered", log=_log)


def _read_profiles(profiles: Iterable[Mapping[str, Any]]) -> Iterable[tuple[str, AgentProfile]]:
    """Yields names and profiles. An invalid profile is reduced, so that the worker goes on."""
    for profile in profiles:
        name = str(profile["name"])
        fields = {key: value for key, value in profile.items() if key != "name"}
        try:
            yield name, make_profile(name, **fields)
        except InvalidInput as error:
            _log.error("an agent is registered without its invalid metadata: %s", error)
            yield (
                name,
                AgentProfile(role=fields["role"], capabilities=frozenset(fields["capabilities"])),
            )
