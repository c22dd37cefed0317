"""Wakes an idle consumer, either on a publisher's notification or after a periodic check.

An idle consumer blocks with BZPOPMIN on sorted sets called *markers*. A publisher adds a member,
called a *wake-up*, which unblocks one consumer. There are three kinds of markers:

- `<group>` announces new messages for a group.
- `<group>|<fingerprint>` announces messages set aside for one listener (see `listener_groups.py`).
- `|<consumer>` lets a consumer interrupt its own wait.

A consumer without capacity puts the wake-up back for another consumer. It then ignores that marker
until it has capacity again.

A wake-up is lost if the consumer that took it crashes, so the waiter also checks for messages every
few seconds. That check uses plain Redis commands, which are cheaper than the receive script.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine, DedicatedConnection
from coordq.errors import CoordqError
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, wants_events
from coordq.fleet.bus.calls.receive import ListenerLimits, extend_visibility
from coordq.fleet.bus.subscriptions.prefetch_buffer import EVENTS_EVERY_S

BLOCK_S: Final = 2.0
BLOCK_MAX_S: Final = 6.0
"""The upper limit on one blocking wait for messages.

A wait lasts a third of the shortest visibility timeout, clamped between BLOCK_S and this value.
"""
MARKER_MS: Final = 60_000
HEARTBEAT_S: Final = 20.0
"""The heartbeat interval of an idle consumer. After a silent minute, a consumer counts as dead."""


class WakeupWaiter:
    """Waits for new-message notifications on one shard. Call `enable` after each empty fetch.

    Args:
        room: Returns how many more messages the consumer can accept.
        room_of: Returns how many more messages each listener of a group can accept, keyed by
            listener fingerprint (see `listener_groups.py`).
        on_wakeup: Called when there may be messages.
        on_refusal: Awaited when Redis rejects a command.
    """

    def __init__(
        self,
        shard: int,
        *,
        engine: AsyncEngine,
        consumer: str,
        groups: Sequence[ConsumerGroup],
        room: Callable[[], int],
        room_of: Callable[[str], dict[str, int]],
        on_wakeup: Callable[[], None],
        on_refusal: Callable[[CoordqError], Awaitable[None]],
    ) -> None:
        self._shard = shard
        self._engine = engine
        self._consumer = consumer
        self._names = tuple(group.name for group in groups)
        self._reads_events = any(wants_events(group) for group in groups)
        visibility_s = min(group.visibility_s for group in groups)
        self._block_s = max(BLOCK_S, min(BLOCK_MAX_S, visibility_s / 3))
        self._room = room
        self._room_of = room_of
        self._ignored: set[str] = set()
        """The sorted sets that BZPOPMIN does not watch, because their group or listener is full."""
        self._woken_group = ""
        self._on_wakeup = on_wakeup
        self._on_refusal = on_refusal
        self._enabled = asyncio.Event()
        self._last_contact_s = 0.0
        """When the consumer last contacted Redis, in monotonic seconds."""
        self._connection: DedicatedConnection | None = None
        self._tasks = BackgroundTasks()

    async def open(self) -> None:
        """Opens a dedicated connection and starts watching for wake-ups."""
        self._connection = await self._engine.dedicated(self._shard)
        self.watch()

    def watch(self, others: Sequence[str] = ()) -> None:
        """Starts or restarts waiting for messages to the consumer's groups and to `others`.

        `others` are the mailboxes of absent agents that this consumer stands in for.
        """
        self.stop()
        if self._connection is not None:
            self._tasks.keep_running(
                partial(self._watch, self._connection, (*self._names, *others))
            )

    def stop(self) -> None:
        """Stops waiting, so that notifications of new messages go to other consumers."""
        self._tasks.cancel()

    async def close(self) -> None:
        """Stops waiting, and closes the connection."""
        await self._tasks.close()
        if self._connection is not None:
            await self._connection.close()

    def enable(self) -> None:
        """Resumes waiting for wake-ups. Called when a fetch has found no more messages."""
        self._last_contact_s = clock.monotonic()
        self._enabled.set()

    def disable(self) -> None:
        """Pauses waiting for wake-ups. Called when a fetch is about to start."""
        self._enabled.clear()

    def take_woken_group(self) -> str:
        """Returns the group of the last wake-up once, and then an empty string."""
        group, self._woken_group = self._woken_group, ""
        return group

    @property
    def ignores_markers(self) -> bool:
        """Whether the waiter has stopped watching a group or listener, because it was full."""
        return bool(self._ignored)

    def resume(self, limits: ListenerLimits) -> bool:
        """Resumes watching the groups and listeners that were full and now have capacity.

        Returns True if there are any. The caller must then interrupt the current BZPOPMIN, which
        does not include their keys.
        """
        if not self._ignored:
            return False
        resumed = self._ignored & {name for name, room in _markers(limits).items() if room}
        self._ignored -= resumed
        return bool(resumed)

    async def _watch(self, connection: DedicatedConnection, names: Sequence[str]) -> None:
        """Waits for new messages to these groups while enabled, and calls `on_wakeup` each time."""
        root = keys.root(self._engine.namespace, self._shard)
        limits = {group: self._room_of(group) for group in names}
        markers = {bus_keys.marker(root, name).encode(): name for name in _markers(limits)}
        interrupt = bus_keys.marker(root, f"|{self._consumer}")
        block_s = EVENTS_EVERY_S if self._reads_events else self._block_s
        while True:
            await self._enabled.wait()
            watched = self._watched(markers)
            try:
                timeout_s = block_s * random.uniform(0.9, 1.0)
                wakeup = await connection.block(
                    "BZPOPMIN", interrupt, *watched, timeout_s=timeout_s
                )
                if wakeup is None:
                    if not await self._may_have_messages(connection, root, names):
                        continue
                else:
                    key, member, score = wakeup
                    if key not in markers:
                        # No message has arrived. The consumer interrupted its own wait, in order to
                        # start a new wait on a different set of keys.
                        continue
                    self._woken_group = markers[key].partition("|")[0]
                    if not self._has_room(markers[key]):
                        # Put the wake-up back for another consumer.
                        put_back = ("ZADD", key, score, member)
                        await connection.attempt(put_back, ("PEXPIRE", key, MARKER_MS))
            except CoordqError as error:
                await self._on_refusal(error)
            self._on_wakeup()

    def _watched(self, markers: dict[bytes, str]) -> Iterable[bytes]:
        if not self._ignored:
            return markers
        return [key for key, name in markers.items() if name not in self._ignored]

    def _has_room(self, marker: str) -> bool:
        """Returns whether the consumer has capacity for the messages that `marker` announces.

        A marker is the sorted set that wakes the consumers of one group or listener. If only that
        group or listener is full, and not the whole process, this method also stops watching the
        marker. `resume` starts watching it again.
        """
        if not self._room():
            return False
        group = marker.partition("|")[0]
        if not _markers({group: self._room_of(group)}).get(marker):
            self._ignored.add(marker)
        return marker not in self._ignored

    async def _may_have_messages(
        self, connection: DedicatedConnection, root: str, names: Sequence[str]
    ) -> bool:
        """Checks cheaply whether a fetch is worthwhile.

        Returns True if there may be messages, or if one of the consumer's groups has been deleted.
        Always returns True for a consumer of events, because the check cannot detect new events.
        """
        if self._reads_events:
            return True
        if clock.monotonic() - self._last_contact_s > HEARTBEAT_S:
            await connection.run(extend_visibility(self._shard, self._consumer, ()))
            self._last_contact_s = clock.monotonic()
        message_keys = [
            key(root, name) for name in names for key in (bus_keys.unread_index, bus_keys.in_flight)
        ]
        read_groups = ("HMGET", bus_keys.groups(root), *self._names)
        replies = await connection.attempt(
            read_groups, ("EXISTS", bus_keys.announcements(root), *message_keys)
        )
        if replies is None:
            return True
        stored_groups, existing_keys = replies
        return None in stored_groups or existing_keys > 0


def _markers(limits: ListenerLimits) -> dict[str, int]:
    """Maps each sorted set that announces new messages to how many messages we can accept.

    There is one set for each listener, and one for each consumer group. A group's number is the
    highest among its listeners.
    """
    markers = {}
    for group, routes in limits.items():
        markers[group] = max(routes.values())
        for route, room in routes.items():
            markers[f"{group}|{route}"] = room
    return markers
