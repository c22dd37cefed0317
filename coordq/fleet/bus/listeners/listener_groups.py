"""The consumer groups of a child's listeners, and the search for the listener of a message.

A message that no listener of this child takes, or can read, may be meant for another version of
the code. The listeners of all recent versions are registered in Redis.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Final, TypeVar

from coordq.base import clock
from coordq.engine.async_engine import AsyncEngine
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, explicit_settings
from coordq.fleet.bus.calls.listener_registry import (
    GroupVersion,
    RegisteredListener,
    get_listeners,
    group_version,
)
from coordq.fleet.bus.model import Message
from coordq.work.handlers.listener import Listener, find_listener
from coordq.work.handlers.topics import matches
from coordq.work.worker.executor.rerouter import listener_route

PROCESS_GROUP: Final = ":"
"""Separates the group of a fan-out listener from the process, each of which has its own group."""
GROUP_NAME_MAX: Final = 100
GAP_TOPIC: Final = "bus.gap"
"""Tells listeners of events that some were missed. It is not stored, so it cannot be deferred."""

L = TypeVar("L", Listener, RegisteredListener)


class ListenerGroups:
    """The groups of one child. process: its name, which is the same after a restart."""

    def __init__(self, engine: AsyncEngine, listeners: Iterable[Listener], *, process: str) -> None:
        self._engine = engine
        self.listeners: dict[str, list[Listener]] = {}
        """By group."""
        self.routes: dict[str, str] = {}
        """By the name of a listener."""
        for one in listeners:
            self.listeners.setdefault(_group_name(one, process), []).append(one)
            self.routes[one.name] = listener_route(one)
        self.settings = [_group(name, members) for name, members in self.listeners.items()]
        self.versions = [self._version(one) for one in self.settings]
        self.max_deliveries: dict[str, int] = {}
        """By group: what was set for it when this child joined; 0: those of its listeners count."""
        self.own_listener = lru_cache(maxsize=4096)(self._own_listener)
        self._locks: dict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._live: dict[tuple[int, str, bool], tuple[float, list[list[RegisteredListener]]]] = {}
        """By shard and group: when its versions were requested, and their listeners."""

    def _version(self, group: ConsumerGroup) -> GroupVersion:
        registered = [
            RegisteredListener(self.routes[one.name], one.kind, one.patterns)
            for one in self.listeners[group.name]
        ]
        return group_version(group, registered, explicit_settings(self._named(group.name)))

    def _named(self, group: str) -> dict[str, object]:
        return dict(item for one in self.listeners[group] for item in one.explicit_settings.items())

    def adopt_max_deliveries(self, group: str, amount: int) -> None:
        """Use what was set for a group, unless one of its listeners names its own."""
        if "max_deliveries" not in self._named(group):
            self.max_deliveries[group] = amount

    def _own_listener(self, group: str, channel: str, kind: str) -> Listener | None:
        """The listener of this child that takes a message of a group."""
        return _listener_for(self.listeners[group], group, channel, kind)

    async def other_route(
        self, shard: int, group: str, message: Message, *, tried: Collection[str]
    ) -> str:
        """The route of a live listener that takes a message and was not tried; "" without one.

        A message also waits for a version that may be restarting; a question does not, since its
        sender can be told. Calls at the same time share one request. Raises CoordqError.
        """
        asked = clock.monotonic()
        can_wait = not message.reply_to
        key = shard, group, can_wait
        async with self._locks[shard]:
            if key not in self._live or self._live[key][0] <= asked:
                began = clock.monotonic()
                self._live[key] = (
                    began,
                    await self._engine.run(get_listeners(shard, group, restarting=can_wait)),
                )
        found = (
            _listener_for(one, group, message.channel, message.kind) for one in self._live[key][1]
        )
        return next((one.route for one in found if one and one.route not in tried), "")


def _listener_for(listeners: Sequence[L], group: str, channel: str, kind: str) -> L | None:
    if group[0] == "@":
        return find_listener(listeners, kind)
    for one in listeners:
        for pattern in one.patterns:
            if matches(pattern, channel):
                return one
    return listeners[0] if listeners and channel == GAP_TOPIC else None


def _group_name(one: Listener, process: str) -> str:
    if not one.fanout:
        return one.group
    own = "".join(letter if letter.isalnum() else "-" for letter in process)
    name = f"{one.group}{PROCESS_GROUP}{own}"
    if len(name) <= GROUP_NAME_MAX:
        return name
    end = PROCESS_GROUP + sha256(name.encode()).hexdigest()[:16]
    return name[: GROUP_NAME_MAX - len(end)] + end


def _group(name: str, members: Sequence[Listener]) -> ConsumerGroup:
    """The group of some listeners, with settings that suit all of them."""
    return ConsumerGroup(
        name,
        tuple(dict.fromkeys(pattern for one in members for pattern in one.patterns)),
        visibility_s=max(one.visibility_s for one in members),
        max_deliveries=max(one.max_deliveries for one in members),
        ordered=any(one.ordered for one in members),
        ephemeral=any(one.fanout for one in members),
    )
