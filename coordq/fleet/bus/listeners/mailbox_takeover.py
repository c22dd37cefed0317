"""Keeps track of the absent agents that the agents of a child replace, and of the topology.

Both are read every two seconds or so. The mailboxes of absent agents are read as well, and messages
that the topology forbids are refused.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine import agent_keys, keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import CHANNEL
from coordq.errors import CoordqError
from coordq.fleet.agents.calls import read_stand_ins, resolve_stand_ins
from coordq.fleet.bus.channel import mailbox
from coordq.fleet.bus.model import Message
from coordq.fleet.topology.current import TopologyCache

CHECK_S: Final = 2.0
"""How soon a stand-in begins to read the mailbox of an absent agent."""


class StandInTracker:
    """Follows stand-ins and the topology, if the child has mailboxes.

    Args:
        mailboxes: Those of its own agents.
        on_change: Called with the others that it reads as well.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        mailboxes: Collection[str],
        *,
        on_change: Callable[[Iterable[str]], None],
    ) -> None:
        self._engine = engine
        self._mailboxes = mailboxes
        self._on_change = on_change
        self._replaced: dict[str, str] = {}
        """Mailbox of an absent agent -> ours, whose agent replaces it now."""
        self._ever_replaced: dict[str, str] = {}
        """The same for all since the start: messages taken for them may still be handled."""
        self._topology = TopologyCache(engine)
        self._tasks = BackgroundTasks()

    async def update_topology(self) -> None:
        """Reads the topology, if it has changed."""
        if self._mailboxes:
            await self._topology.compare(clock.monotonic())

    def start(self) -> None:
        """Starts to follow changes."""
        if self._mailboxes:
            self._tasks.keep_running(self._watch)

    async def close(self) -> None:
        """Stops following changes."""
        await self._tasks.close()

    def own_group(self, group: str) -> str:
        """Returns the stand-in's mailbox for an absent agent's, and else `group` itself."""
        return self._ever_replaced.get(group, group)

    def rejection_reason(self, group: str, message: Message) -> str:
        """Returns why the topology forbids this message for this group; "" if it does not."""
        is_for_an_agent = (
            message.channel[0] in {CHANNEL.MAILBOX, CHANNEL.BROADCAST}
            and group[0] == CHANNEL.MAILBOX
        )
        if not message.sender or not is_for_an_agent:
            return ""
        view = self._topology.view
        if message.topology_version > view.version:
            return ""  # a newer topology than ours has allowed it
        decision = view.can_deliver(message.sender, group[1:], message.topology_version)
        return "" if decision else f"topology-denied: {decision.reason}"

    async def _watch(self) -> None:
        while True:
            with suppress(CoordqError):
                await self._update()
            await asyncio.sleep(CHECK_S * random.uniform(0.9, 1.1))

    async def _update(self) -> None:
        """Reads the topology and the stand-ins, and calls `on_change` if ours have changed."""
        root = keys.root(self._engine.namespace, 0)
        stand_ins = agent_keys.stand_ins(root)
        keys_exist = await self._engine.execute(0, "EXISTS", stand_ins, keys.topology(root))
        if not keys_exist and not self._replaced and not self._topology.view.version:
            return  # as in most fleets: one command is enough to see it
        await self.update_topology()
        known = read_stand_ins(await self._engine.execute(0, "HGETALL", stand_ins))
        replaced = {
            mailbox(name): mailbox(stand_in)
            for name, stand_in in resolve_stand_ins(known).items()
            if mailbox(stand_in) in self._mailboxes and mailbox(name) not in self._mailboxes
        }
        if replaced != self._replaced:
            self._replaced = replaced
            self._ever_replaced |= replaced
            self._on_change(replaced)
