"""Decides which message is handled next, and how many are at a time.

Most message handlers take microseconds, less than creating an asyncio task costs. So one task
handles message after message as long as none of them waits. When one does, another task goes on
with the others, up to as many as the child may handle at once. A task takes another message only if
the last handler left it as it was: not cancelled, and without new context variables. Between tasks
the event loop talks to Redis.

A child takes what it can start now, and a little more only for listeners that have proved quick.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager
from contextvars import Context, copy_context
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.blocking_waits import allow_blocking_waits, report_waits_to
from coordq.fleet.bus.calls.receive import EVENTS, SUSPECT

if TYPE_CHECKING:
    from coordq.fleet.bus.listeners.message_claim import MessageClaim
    from coordq.fleet.bus.listeners.shard_consumer import ShardConsumer
    from coordq.work.handlers.listener import Listener

AHEAD_S: Final = 0.1
"""Messages are taken ahead for so many seconds, at the recent pace."""
AHEAD_MAX: Final = 400
STALE_PREFETCH_S: Final = 0.5
"""Prefetched messages that have not started after so many seconds are given back."""
CHUNKS: Final = 4
"""Free slots are filled in so many calls, as for tasks, so that other children get a share."""
BLOCKED_MAX: Final = 128
"""A listener gets no more messages while so many of its runs wait for room or for an answer."""
TURN_S: Final = 0.004
"""After so long a task gives way to the event loop."""

Handle = Callable[["ShardConsumer", "MessageClaim"], Coroutine[Any, Any, bool]]


def _prefetch_size(slots: int, mean_s: float) -> int:
    """How many messages to prefetch; none while they are slow, or their pace is unknown."""
    return min(AHEAD_MAX, int(slots * AHEAD_S / mean_s)) if 0 < mean_s < AHEAD_S else 0


class _ListenerQueue:
    """The waiting messages of one listener, and how many are being handled."""

    __slots__ = (
        "alone",
        "blocked",
        "in_predecessors",
        "is_ready",
        "mean_s",
        "most",
        "running",
        "slots",
        "waiting",
    )

    def __init__(self, listener: Listener, slots: int) -> None:
        self.most = listener.concurrency or slots + BLOCKED_MAX
        self.slots = min(slots, self.most)
        self.waiting: deque[tuple[ShardConsumer, MessageClaim]] = deque()
        self.running = 0
        self.in_predecessors = 0
        """How many of the running ones are in older children which this one replaces."""
        self.blocked = 0
        """How many of the running ones wait for room or for an answer, and so hold no slot."""
        self.alone: MessageClaim | None = None
        """The suspect that is running."""
        self.mean_s = 0.0
        """How long a message takes, as a moving average; 0 before the first."""
        self.is_ready = False
        """It is in the queue of those that may start a message."""

    @property
    def suspect_is_next(self) -> bool:
        return bool(self.waiting) and self.waiting[0][1].entry.received.suspicion == SUSPECT

    @property
    def may_start(self) -> bool:
        if not self.waiting or self.running >= self.most or self.alone is not None:
            return False
        return (
            self.running == self.blocked or self.waiting[0][1].entry.received.suspicion != SUSPECT
        )

    @property
    def wanted_slots(self) -> int:
        """How many messages wait for nothing but a slot, or a short time for their listener."""
        if not self.may_start:
            return 0
        return min(
            len(self.waiting), self.most - self.running + _prefetch_size(self.slots, self.mean_s)
        )

    def room(self) -> int:
        if not self.running and not self.waiting:  # most are idle, and every call asks them all
            return self.slots + _prefetch_size(self.slots, self.mean_s)
        if self.alone is not None or self.suspect_is_next or self.blocked >= BLOCKED_MAX:
            return 0
        free = min(self.most, self.slots + self.blocked) - self.running
        return max(0, free + _prefetch_size(self.slots, self.mean_s) - len(self.waiting))


class MessageDispatcher:
    """Starts the handlers of messages, one listener after the other.

    handle: called with a message; false if its asyncio task must not be used again. on_room: called
    when more messages may be taken. slots: how many messages are handled at once. suspect_lock:
    shared with the tasks of the child.
    """

    def __init__(
        self,
        listeners: Iterable[Listener],
        *,
        handle: Handle,
        on_room: Callable[[], None],
        slots: int,
        suspect_lock: asyncio.Lock | None = None,
    ) -> None:
        self.running: dict[str, ShardConsumer] = {}
        """By member: who received the message that is being handled."""
        self._queues = {one.name: _ListenerQueue(one, slots) for one in listeners}
        self._handle = handle
        self._on_room = on_room
        self._slots = self._free_slots = slots
        self._ready: deque[_ListenerQueue] = deque()
        """Listeners that may start a message, the next one first."""
        self._waiting = 0
        self._blocked: set[MessageClaim] = set()
        self._suspect_lock = suspect_lock or asyncio.Lock()
        self._suspect: tuple[MessageClaim, Callable[[], None]] | None = None
        """The message that holds the lock, and what to call when it lets go."""
        self._mean_s = 0.0
        """How long a message takes, as a moving average."""
        with allow_blocking_waits():  # a listener holds no slot that a task needs
            self._first_context = copy_context()
        self._tasks = BackgroundTasks()
        self._launch_scheduled = False

    @cached_property
    def _context(self) -> Context:
        """What handlers start with; made on the event loop."""
        self._first_context.run(report_waits_to, self._count_wait)
        return self._first_context

    @property
    def busy(self) -> bool:
        """Whether messages are waiting or being handled."""
        return bool(self.running) or self._waiting > 0

    def room(self) -> int:
        """How many messages the next call may take: a part of the free slots, and some ahead."""
        queues = self._queues.values()
        free = self._free_slots - sum(queue.wanted_slots for queue in queues if queue.waiting)
        room = min(free, -(-self._slots // CHUNKS)) + _prefetch_size(self._slots, self._mean_s)
        return room if room > 0 and any(queue.room() for queue in queues) else 0

    def room_of(self, listener: Listener) -> int:
        """How many more messages a listener may get, if the child has room for them."""
        return self._queues[listener.name].room()

    def slots_in_use(self) -> dict[str, int]:
        """How many slots each listener takes in this process."""
        return {
            name: queue.running - queue.blocked - queue.in_predecessors
            for name, queue in self._queues.items()
        }

    def set_held_by_predecessors(self, slots: Mapping[str, int]) -> None:
        """Count the `slots_in_use` of older children as if their messages ran here."""
        for name, queue in self._queues.items():
            change = slots.get(name, 0) - queue.in_predecessors
            queue.in_predecessors += change
            queue.running += change
            self._free_slots -= change
            self._update_ready(queue)
        self.start_ready()

    def add(self, consumer: ShardConsumer, one: MessageClaim) -> None:
        """Queue a message, a critical one before the others. Call `start_ready` after the last."""
        queue = self._queues[one.listener.name]
        self._waiting += 1
        if one.message.priority != "critical":
            queue.waiting.append((consumer, one))
        else:
            at = len(queue.waiting)
            while at and queue.waiting[at - 1][1].message.priority != "critical":
                at -= 1
            queue.waiting.insert(at, (consumer, one))
        self._update_ready(queue)

    def _count_wait(self, claim: MessageClaim, change: int, _queue: str) -> None:
        claim.waits += change
        self.set_waiting(claim, waiting=claim.waits > 0)

    def set_waiting(self, claim: MessageClaim, *, waiting: bool) -> None:
        """Note that a handler waits for room or for an answer, and holds no slot, or goes on.

        It still counts for the `concurrency` of its listener. It goes on at once, also without a
        free slot. A suspect that has waited does not run alone any more.
        """
        if claim.key not in self.running or waiting == (claim in self._blocked):
            return
        queue = self._queues[claim.listener.name]
        if not waiting:
            self._blocked.remove(claim)
            queue.blocked -= 1
            self._free_slots -= 1
            return
        self._blocked.add(claim)
        queue.blocked += 1
        self._free_slots += 1
        if queue.alone is claim:
            queue.alone = None
            self._release_suspect(claim)
        self._update_ready(queue)
        self.start_ready()
        self._on_room()

    @asynccontextmanager
    async def lock_for_suspect(
        self, one: MessageClaim, on_end: Callable[[], None]
    ) -> AsyncIterator[None]:
        """Wait until no other suspect runs in the worker. on_end: called when others may again."""
        await self._suspect_lock.acquire()
        self._suspect = one, on_end
        try:
            yield
        finally:
            self._release_suspect(one)

    def _release_suspect(self, one: MessageClaim) -> None:
        if self._suspect is not None and self._suspect[0] is one:
            self._suspect[1]()
            self._suspect = None
            self._suspect_lock.release()

    def remove_stale_prefetch(self) -> Iterator[tuple[ShardConsumer, MessageClaim]]:
        """Remove and yield the waiting messages of listeners that are slower than expected.

        A suspect that is next stays. So do events, several of which are settled as one.
        """
        now = clock.monotonic()
        for queue in self._queues.values():
            if not queue.waiting or now - queue.waiting[0][1].entry.taken_s < STALE_PREFETCH_S:
                continue
            kept = deque([queue.waiting.popleft()] if queue.suspect_is_next else [])
            for consumer, one in queue.waiting:
                if one.entry.received.place[0] == EVENTS:
                    kept.append((consumer, one))
                else:
                    queue.mean_s = self._mean_s = STALE_PREFETCH_S
                    self._waiting -= 1
                    yield consumer, one
            queue.waiting = kept

    def _update_ready(self, queue: _ListenerQueue) -> None:
        if not queue.is_ready and queue.may_start:
            queue.is_ready = True
            self._ready.append(queue)

    def clear(self) -> Iterator[tuple[ShardConsumer, MessageClaim]]:
        """Remove and yield all messages that have not been started."""
        for queue in self._queues.values():
            while queue.waiting:
                self._waiting -= 1
                yield queue.waiting.popleft()

    def start_ready(self) -> None:
        """Start what may start, in the next iteration of the event loop."""
        if not self._launch_scheduled and self._ready and self._free_slots > 0:
            self._launch_scheduled = True
            asyncio.get_running_loop().call_soon(self._launch)

    def _launch(self) -> None:
        self._launch_scheduled = False
        if self._ready and self._free_slots > 0:
            self._tasks.start(self._work(), context=self._context.copy())
            self.start_ready()  # runs after that task's first step: takes over if it has to wait

    async def _work(self) -> None:
        """Handle one message after the other, as long as that is quick."""
        task = asyncio.current_task()
        assert task is not None
        began = now = clock.monotonic()
        again = True
        while again and now - began < TURN_S and (started := self._start_next()) is not None:
            queue, consumer, one = started
            try:
                again = await self._handle(consumer, one) and self._is_clean(task)
            finally:
                if queue.blocked:
                    self.set_waiting(one, waiting=False)
                if queue.alone is one:
                    queue.alone = None
                queue.running -= 1
                self._free_slots += 1
                del self.running[one.key]
                self._update_ready(queue)
            before, now = now, clock.monotonic()
            took_s = now - before
            self._mean_s = took_s if not self._mean_s else 0.9 * self._mean_s + 0.1 * took_s
            queue.mean_s = took_s if not queue.mean_s else 0.9 * queue.mean_s + 0.1 * took_s
        self.start_ready()
        self._on_room()

    def _start_next(self) -> tuple[_ListenerQueue, ShardConsumer, MessageClaim] | None:
        """Give a slot to the first message of the queue whose turn it is."""
        if self._free_slots <= 0:
            return None
        while self._ready:
            queue = self._ready.popleft()
            queue.is_ready = False
            if queue.may_start:
                consumer, one = queue.waiting.popleft()
                self._waiting -= 1
                self._free_slots -= 1
                queue.running += 1
                if one.entry.received.suspicion == SUSPECT:
                    queue.alone = one
                self._update_ready(queue)
                self.running[one.key] = consumer
                return queue, consumer, one
        return None

    def _is_clean(self, task: asyncio.Task[Any]) -> bool:
        """Whether a handler has left its task as it was, so that another message can use it."""
        try:
            return copy_context() == self._context and not task.cancelling()
        except Exception:  # noqa: BLE001 - the user's variables may not be comparable
            return False

    async def wait_until_idle(self) -> None:
        """Wait until all handlers that have begun have ended."""
        while self._tasks:
            await self._tasks.wait()
