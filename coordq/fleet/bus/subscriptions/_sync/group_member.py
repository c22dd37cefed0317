# Generated from ../group_member.py by scripts/generate: do not edit.
"""Makes a subscription's Redis calls to join, receive from and leave its consumer group."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final, Literal
from uuid import uuid4

from coordq.engine.call import Call
from coordq.engine.sync_engine import Engine
from coordq.errors import NotFound, suppress_errors
from coordq.fleet.bus._sync import operations
from coordq.fleet.bus._sync.stand_ins import StandInTracker
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.listener_registry import register_listeners, subscription_version
from coordq.fleet.bus.calls.receive import ReceiveResult, Settlement, ack_and_receive

HEARTBEAT_S: Final = 2.0
_log = logging.getLogger("coordq")


class GroupMember:
    """Manages a subscription's group membership: joining, fetching, heartbeats and leaving.

    Args:
        named: The settings that this subscription overrides in an existing group, from
            `explicit_settings`.
    """

    def __init__(
        self, engine: Engine, group: ConsumerGroup, consumer: str, named: Sequence[int]
    ) -> None:
        self._engine = engine
        self.group = group
        """The consumer group. After `join`, it has the settings stored in Redis."""
        self.consumer = consumer
        self.shards = engine.shards
        self.stand_ins = StandInTracker(engine, [group.name])
        self._requested = group
        self._named = named
        self._adds_patterns = bool(group.patterns) and not group.ephemeral
        """Whether this member contributes its patterns to a group shared with other consumers."""
        self._owns_group = group.ephemeral
        self._joined: set[int] = set()
        """The shards on which this consumer has already called `ack_and_receive`."""

    def join(self) -> None:
        """Creates the group, or applies the patterns and settings given to `subscribe`."""
        requested = self._requested
        if self._adds_patterns:
            for shard in range(self.shards):
                self._register(shard, "join")
        else:
            operations.add_group(self._engine, requested, only_new=True)
        if not self._owns_group:
            view = operations.group(self._engine, requested.name, first_shard_only=True)
            self.group = view.group

    def receive(self, shard: int, limit: int, settled: Sequence[Settlement] = ()) -> ReceiveResult:
        """Sends acks and nacks, and fetches up to `limit` messages.

        Raises NotFound (group-not-found).
        """
        if limit and self.stand_ins.is_stale:
            self.stand_ins.update()
        taken = self._engine.run(self._call(shard, limit, settled))
        self._joined.add(shard)
        if self.group.name in taken.missing_groups:
            name = self.group.name
            if not self._owns_group:
                raise NotFound(
                    f"Group {name!r} was deleted, was idle for too long, or Redis has lost its "
                    "data. Its messages are gone. Subscribe again for new ones.",
                    code="group-not-found",
                    group=name,
                )
            _log.warning(
                "subscription %s was silent for too long and may have missed messages", name
            )
            self._joined.discard(shard)
            self.join()
        return taken

    def heartbeat(self) -> None:
        """Sends a heartbeat, which also wakes another consumer if messages are waiting."""
        for shard in range(self.shards):
            self.receive(shard, 0)
            if self._adds_patterns:
                self._register(shard, "renew")

    def leave(self) -> None:
        """Hands all of this consumer's messages back to the group, and leaves the group.

        This includes messages from a fetch whose reply never arrived. An ephemeral group is
        deleted.
        """
        owned = self._owns_group
        self._owns_group = False
        # Clearing `_joined` makes the calls below set `is_first_call`. That flag tells Redis to
        # release all messages held under this consumer's name.
        self._joined.clear()
        for shard in range(self.shards):
            self._engine.run(self._call(shard, 0, ()))
            if self._adds_patterns:
                self._register(shard, "leave")
        if owned:
            with suppress_errors("group-not-found"):
                operations.delete_group(self._engine, self.group.name)

    def _register(self, shard: int, action: Literal["join", "renew", "leave"]) -> None:
        """Starts, renews or ends the registration of this member's patterns on one shard."""
        version = subscription_version(self._requested)
        named = self._named if action == "join" else ()
        self._engine.run(register_listeners(shard, self.consumer, version, action, named))

    def _call(self, shard: int, limit: int, settled: Sequence[Settlement]) -> Call[ReceiveResult]:
        # A stand-in also reads the mailboxes of absent agents. When fetching (`limit` > 0), include
        # only the agents that are absent now. In other calls, also include agents that have
        # returned, because we may still hold messages of theirs that `leave` must release.
        others = self.stand_ins.replaced if limit else self.stand_ins.ever_replaced
        return ack_and_receive(
            shard,
            self.consumer,
            [self.group.name, *others],
            limit=limit,
            nonce=uuid4().hex,
            settlements=settled,
            is_first_call=shard not in self._joined,
            prefetch=True,
        )
