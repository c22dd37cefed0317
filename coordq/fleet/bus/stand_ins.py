"""The stand-in and topology rules for reading mailboxes, shared by workers and subscriptions.

A *stand-in* is an agent that replaces an absent agent, and also reads that agent's mailbox.
Messages stay in the original mailbox, so nothing has to move when an agent leaves or returns.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from coordq.base.clock import monotonic
from coordq.base.untrusted_data import count_or_zero
from coordq.engine import agent_keys, keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import CHANNEL
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.calls.queries import LEFT_TO_STAND_IN, SENT_BY_STAND_IN
from coordq.fleet.bus.calls.receive import ReceivedEntry
from coordq.fleet.bus.channel import BROADCAST, mailbox, shard_of_channel
from coordq.fleet.bus.model import Message, is_addressed_to
from coordq.fleet.supervisor import cache_invalidation
from coordq.fleet.topology.access import can_deliver
from coordq.fleet.topology.current import TopologyCache, get_stand_ins

CHECK_S: Final = 2.0
"""How often a consumer checks which absent agents it must stand in for."""


class StandInTracker:
    """Tracks which absent agents a consumer stands in for, and caches the topology.

    Args:
        groups: The consumer's groups. If none of them is a mailbox, nothing is read from Redis.
    """

    def __init__(self, engine: AsyncEngine, groups: Collection[str]) -> None:
        self._engine = engine
        self.mailboxes = {group for group in groups if group[0] == CHANNEL.MAILBOX}
        self.replaced: dict[str, str] = {}
        """Maps each absent agent's mailbox to the mailbox of its stand-in in this consumer."""
        self.ever_replaced: dict[str, str] = {}
        """Maps an absent agent's mailbox to its stand-in's mailbox.

        Unlike in `replaced`, an entry remains after the agent has returned, because this consumer
        may still be handling that agent's messages.
        """
        self._created_ms: dict[str, int] = {}
        """When each of this consumer's mailboxes began to receive broadcasts.

        Only the mailboxes of agents that stand in for an absent agent are included.
        """
        self._topology = TopologyCache(engine)
        self._updated_s = float("-inf")

    @property
    def is_stale(self) -> bool:
        """Whether it is time for `update`."""
        if not self.mailboxes:
            return False
        has_changed = cache_invalidation.TOPOLOGY.changed_since(self._updated_s)
        return has_changed or monotonic() - self._updated_s >= CHECK_S

    async def update(self) -> None:
        """Reads the topology and the stand-ins."""
        now_s = monotonic()
        replaced = {
            mailbox(name): mailbox(stand_in)
            for name, stand_in in (await self._read(now_s)).items()
            if mailbox(stand_in) in self.mailboxes and mailbox(name) not in self.mailboxes
        }
        for own in set(replaced.values()).difference(self._created_ms):
            self._created_ms[own] = await self._read_created_ms(own)
        self._updated_s = now_s
        if replaced == self.replaced:
            return
        # Invalidate this process's topology caches, so that a new stand-in can immediately send to
        # the peers of the agent that it replaces.
        with cache_invalidation.TOPOLOGY.changing():
            self.replaced = replaced
            self.ever_replaced |= replaced

    async def _read(self, now_s: float) -> dict[str, str]:
        """Refreshes the cached topology, and maps each absent agent to the agent replacing it."""
        root = keys.root(self._engine.namespace, 0)
        names = agent_keys.stand_ins(root), keys.topology(root)
        if not await self._engine.execute(0, "EXISTS", *names) and not self._topology.view.version:
            return {}  # Most fleets have no stand-ins and no topology.
        view = await self._topology.compare(now_s)
        return view.stand_ins if view.topology else await get_stand_ins(self._engine)

    async def _read_created_ms(self, group: str) -> int:
        shard = shard_of_channel(BROADCAST, self._engine.shards)
        key = bus_keys.group_counters(keys.root(self._engine.namespace, shard), group)
        return count_or_zero(await self._engine.execute(shard, "HGET", key, "complete_since"))

    def own_group(self, group: str) -> str:
        """Maps an absent agent's mailbox to its stand-in's mailbox. Other groups are unchanged."""
        return self.ever_replaced.get(group, group)

    def drop_reason(self, received: ReceivedEntry, message: Message) -> str:
        """Returns a reason to drop a broadcast, or "" to deliver it.

        This concerns a stand-in that reads an absent agent's mailbox. The stand-in should not get a
        broadcast that it sent itself, or a second copy of a broadcast that also reached its own
        mailbox.
        """
        own = self.own_group(received.group)
        if own == received.group or message.channel != BROADCAST:
            return ""
        if message.sender == own[1:]:
            return SENT_BY_STAND_IN
        published_ms, _, _ = received.entry_id.partition("-")
        is_requeued = received.place[1] == CHANNEL.ONE_GROUP
        if is_requeued or int(published_ms) < self._created_ms[own]:
            # Deliver the broadcast, because the stand-in has no copy of its own. The broadcast was
            # requeued only for the absent agent, or is older than the stand-in's mailbox.
            return ""
        if is_addressed_to(message, own[1:]) and not self.return_reason(own, message):
            return f"{LEFT_TO_STAND_IN}:{own}"
        return ""

    def return_reason(self, group: str, message: Message) -> str:
        """Returns why the current topology forbids delivering a message, or "" if it allows it.

        A topology change normally does not affect messages that were already sent. They are only
        rejected if the change was made with in_flight="return".
        """
        if group[0] != CHANNEL.MAILBOX or message.channel not in {group, BROADCAST}:
            return ""
        view = self._topology.view
        decision = can_deliver(view, message.sender, group[1:], message.topology_version)
        return "" if decision else f"topology-denied: {decision.reason}"
