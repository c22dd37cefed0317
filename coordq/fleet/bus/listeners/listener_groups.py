"""Builds the consumer groups for a process's listeners, and finds the listener for a message.

If no listener in this process accepts or can parse a message, the message may be meant for another
version of the code. The listeners of all recent versions are registered in Redis.

Each listener has a *fingerprint*, which is a hash of its name, kind, patterns and message schema.
To pass a message on, a worker returns it to Redis with the fingerprint of a suitable listener.
Redis then delivers the message to a worker that has this listener.

The code calls the fingerprint `route`. It is unrelated to task routes and semantic routing.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Final

from coordq.base import clock
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import CHANNEL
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
from coordq.work.worker.child.claiming.rerouter import listener_route

PROCESS_GROUP: Final = ":"
"""The separator in `<group>:<process>`, the group name of a listener with `fanout=True`."""
GROUP_NAME_MAX: Final = 100
GAP_TOPIC: Final = "bus.gap"
"""The topic of the notice that tells a listener that it has missed events.

Redis does not store the notice, so it cannot be handed back for later delivery.
"""


class ListenerGroups:
    """The consumer groups of one child process.

    Args:
        process: The child's name, which stays the same after a restart.
    """

    def __init__(self, engine: AsyncEngine, listeners: Iterable[Listener], *, process: str) -> None:
        self._engine = engine
        self.listeners: dict[str, list[Listener]] = {}
        """The listeners of each group, by group name."""
        self.routes: dict[str, str] = {}
        """Maps each listener's name to its fingerprint (see `listener_route`)."""
        for listener in listeners:
            self.listeners.setdefault(_group_name(listener, process), []).append(listener)
            self.routes[listener.name] = listener_route(listener)
        self.settings = [_group(name, members) for name, members in self.listeners.items()]
        self.versions = [self._version(group) for group in self.settings]
        self.max_deliveries: dict[str, int] = {}
        """Each group's `max_deliveries`, as stored in Redis when this process joined the group.

        0 means that each listener's own limit applies.
        """
        self.own_listener = lru_cache(maxsize=4096)(self._own_listener)
        self._locks: dict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._live: dict[tuple[int, str, bool], tuple[float, list[list[RegisteredListener]]]] = {}
        """Caches the request time and result of `get_listeners`, by the arguments of that call."""

    def _version(self, group: ConsumerGroup) -> GroupVersion:
        registered = [
            RegisteredListener(self.routes[listener.name], listener.kind, listener.patterns)
            for listener in self.listeners[group.name]
        ]
        return group_version(
            group, registered, explicit_settings(self._explicit_settings(group.name))
        )

    def _explicit_settings(self, group: str) -> dict[str, object]:
        """Returns the settings that the listeners of a group have given explicitly."""
        settings: dict[str, object] = {}
        for listener in self.listeners[group]:
            settings.update(listener.explicit_settings)
        return settings

    def adopt_max_deliveries(self, group: str, amount: int) -> None:
        """Uses the `max_deliveries` stored in Redis for a group, unless a listener sets its own."""
        if "max_deliveries" not in self._explicit_settings(group):
            self.max_deliveries[group] = amount

    def _own_listener(self, group: str, channel: str, kind: str) -> Listener | None:
        """Returns this process's listener for a message to `group`, or None if none matches."""
        return _listener_for(self.listeners[group], group, channel, kind)

    async def other_route(
        self, shard: int, group: str, message: Message, *, tried: Collection[str]
    ) -> str:
        """Finds a listener in any code version that accepts a message and is not in `tried`.

        Returns that listener's fingerprint, or "" if there is none.

        Versions whose workers stopped recently are included, since they may be restarting. If the
        message expects a reply, only running versions count, so that the sender gets an error
        instead of waiting for a stopped worker.

        Concurrent calls share one Redis request. Raises CoordqError.
        """
        asked_s = clock.monotonic()
        can_wait = not message.reply_to
        key = shard, group, can_wait
        async with self._locks[shard]:
            requested_s, versions = self._live.get(key, (-math.inf, []))
            # Ask Redis, unless a concurrent call has sent the same request since this call began.
            # An older result could miss a listener that has just registered.
            if requested_s <= asked_s:
                requested_s = clock.monotonic()
                versions = await self._engine.run(get_listeners(shard, group, restarting=can_wait))
                self._live[key] = requested_s, versions
        for listeners in versions:
            listener = _listener_for(listeners, group, message.channel, message.kind)
            if listener and listener.route not in tried:
                return listener.route
        return ""


def _listener_for[L: (Listener, RegisteredListener)](
    listeners: Sequence[L], group: str, channel: str, kind: str
) -> L | None:
    """Returns the listener that should handle a message, or None if there is none.

    A mailbox message is matched by its kind. Any other message is matched by its topic.
    """
    if group[0] == CHANNEL.MAILBOX:
        return find_listener(listeners, kind)
    for listener in listeners:
        for pattern in listener.patterns:
            if matches(pattern, channel):
                return listener
    return listeners[0] if listeners and channel == GAP_TOPIC else None


def _group_name(listener: Listener, process: str) -> str:
    """Returns the name of a listener's group. With `fanout`, each process has its own group."""
    if not listener.fanout:
        return listener.group
    process_part = "".join(letter if letter.isalnum() else "-" for letter in process)
    name = f"{listener.group}{PROCESS_GROUP}{process_part}"
    if len(name) <= GROUP_NAME_MAX:
        return name
    suffix = PROCESS_GROUP + sha256(name.encode()).hexdigest()[:16]
    return name[: GROUP_NAME_MAX - len(suffix)] + suffix


def _group(name: str, members: Sequence[Listener]) -> ConsumerGroup:
    """Builds a consumer group by combining the patterns and settings of its listeners."""
    return ConsumerGroup(
        name,
        tuple(dict.fromkeys(pattern for listener in members for pattern in listener.patterns)),
        visibility_s=max(listener.visibility_s for listener in members),
        max_deliveries=max(listener.max_deliveries for listener in members),
        ordered=any(listener.ordered for listener in members),
        ephemeral=any(listener.fanout for listener in members),
    )
