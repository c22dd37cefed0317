"""Decides which message is handled next, and limits how many are handled concurrently.

Each of a worker's child processes has one dispatcher. `MessageConsumer` adds the messages, and
provides the function that handles them. The process only fetches messages that it can start now,
plus a small prefetch for fast listeners.

Most listeners finish in microseconds, which is less than the cost of creating an asyncio task. One
asyncio task therefore handles messages in sequence until a listener waits for something. Another
asyncio task then continues with the remaining messages, up to the concurrency limit.

An asyncio task is only reused if the previous listener neither cancelled it nor changed its context
variables. Each asyncio task ends after a few milliseconds, so that the event loop can talk to
Redis.

A *suspect* is a message that may cause crashes, because processes crashed while they held it. A
listener does not run suspects beside its other messages, so that a suspect is not blamed for a
crash that a new message causes. `SuspectTurns` decides when each suspect starts.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextvars import Context, copy_context
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.handler_state import allow_blocking_waits, report_waits_to
from coordq.fleet.bus.calls.receive import EVENTS, SUSPECT
from coordq.fleet.bus.listeners.message_claim import MessageClaim

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim
    from coordq.fleet.bus.listeners.shard_consumer import ShardConsumer
    from coordq.work.handlers.listener import Listener

PREFETCH_S: Final = 0.1
"""How many seconds' worth of messages to prefetch, based on recent handling times."""
PREFETCH_MAX: Final = 400
STALE_PREFETCH_S: Final = 0.5
"""A prefetched message that has not started within this many seconds is returned to Redis."""
CHUNKS: Final = 4
"""One fetch fills at most 1/CHUNKS of the slots, so that other processes also get messages."""
BLOCKED_MAX: Final = 128
"""The maximum number of a listener's runs that may be waiting before it gets no new messages.

A run may wait for a reply, or for room in a full channel.
"""
TIME_SLICE_S: Final = 0.004
"""How long one asyncio task may keep handling messages before it yields to the event loop."""

Handle = Callable[["ShardConsumer", "MessageClaim"], Coroutine[Any, Any, bool]]


def _prefetch_size(slots: int, mean_s: float) -> int:
    """Returns how many messages to prefetch, or 0 if handlers are slow or not yet measured."""
    if not 0 < mean_s < PREFETCH_S:
        return 0
    return min(PREFETCH_MAX, int(slots * PREFETCH_S / mean_s))


class _ListenerQueue:
    """The waiting messages of one listener, and how many are being handled."""

    __slots__ = (
        "blocked",
        "in_predecessors",
        "is_ready",
        "max_running",
        "mean_s",
        "running",
        "slots",
        "suspects",
        "waiting",
    )

    def __init__(self, listener: Listener, slots: int) -> None:
        self.max_running = listener.concurrency or slots + BLOCKED_MAX
        self.slots = min(slots, self.max_running)
        self.waiting: deque[tuple[ShardConsumer, MessageClaim]] = deque()
        self.running = 0
        self.in_predecessors = 0
        """How many of this listener's messages are running in the worker's old child processes.

        Old child processes finish their messages while they are being replaced. `running` includes
        this count.
        """
        self.blocked = 0
        """How many running messages wait on a full channel or a reply, and so hold no slot."""
        self.suspects: set[MessageClaim] = set()
        """The running messages that are suspected of causing crashes, and have not blocked."""
        self.mean_s = 0.0
        """The moving average of the time to handle a message, or 0 before the first message."""
        self.is_ready = False
        """Whether this listener is in the dispatcher's `_ready` queue."""

    @property
    def suspect_is_next(self) -> bool:
        if not self.waiting:
            return False
        _, claim = self.waiting[0]
        return claim.entry.received.suspicion == SUSPECT

    @property
    def may_start(self) -> bool:
        """Whether the first waiting message may start, given a free slot."""
        if not self.waiting or self.running >= self.max_running:
            return False
        if not self.suspect_is_next:
            return not self.suspects
        return self.running == self.blocked + len(self.suspects)

    @property
    def wanted_slots(self) -> int:
        """The number of slots that this listener could use now or very soon."""
        if not self.may_start:
            return 0
        startable = self.max_running - self.running
        return min(len(self.waiting), startable + _prefetch_size(self.slots, self.mean_s))

    def room(self) -> int:
        """Returns how many more messages this listener may be given."""
        if not self.running and not self.waiting:  # Fast path, since most listeners are idle.
            return self.slots + _prefetch_size(self.slots, self.mean_s)
        is_held_up = self.waiting and (self.suspects or self.suspect_is_next) and not self.may_start
        if is_held_up or self.blocked >= BLOCKED_MAX:
            return 0
        free = min(self.max_running, self.slots + self.blocked) - self.running
        return max(0, free + _prefetch_size(self.slots, self.mean_s) - len(self.waiting))


class MessageDispatcher:
    """Starts queued messages, serving the listeners in round-robin order.

    Args:
        handle: Handles a message. Returns False if the asyncio task must not be reused.
        on_room: Called when there is capacity for more messages.
        slots: How many messages may be handled concurrently.
    """

    def __init__(
        self,
        listeners: Iterable[Listener],
        *,
        handle: Handle,
        on_room: Callable[[], None],
        slots: int,
    ) -> None:
        self.running: dict[str, MessageClaim] = {}
        """The claims of the running messages, by key."""
        self._queues = {listener.name: _ListenerQueue(listener, slots) for listener in listeners}
        self._handle = handle
        self._on_room = on_room
        self._slots = self._free_slots = slots
        self._ready: deque[_ListenerQueue] = deque()
        """The listeners that may start a message, in the order in which they get a slot."""
        self._waiting = 0
        self._blocked: set[MessageClaim] = set()
        self._mean_s = 0.0
        """The moving average of the time to handle a message, across all listeners."""
        # Allow listeners to block on a task's result, which task handlers may not do. Listeners
        # have their own slots, so a waiting listener cannot keep the task from running.
        with allow_blocking_waits():
            self._first_context = copy_context()
        self._tasks = BackgroundTasks()
        self._launch_scheduled = False

    @cached_property
    def _context(self) -> Context:
        """The `contextvars` context that listeners start with.

        The first access to this cached property must happen on the event loop, because
        `report_waits_to` looks up the running loop.
        """
        self._first_context.run(report_waits_to, self._count_wait)
        return self._first_context

    @property
    def busy(self) -> bool:
        """Whether messages are waiting or being handled."""
        return bool(self.running) or self._waiting > 0

    def room(self) -> int:
        """Returns how many messages to fetch next.

        This is the number of free slots, capped at 1/CHUNKS of all slots, plus the number of
        messages to prefetch.
        """
        queues = self._queues.values()
        free = self._free_slots - sum(queue.wanted_slots for queue in queues if queue.waiting)
        chunk = math.ceil(self._slots / CHUNKS)
        room = min(free, chunk) + _prefetch_size(self._slots, self._mean_s)
        if room > 0 and any(queue.room() for queue in queues):
            return room
        return 0

    def room_of(self, listener: Listener) -> int:
        """Returns how many more messages a listener can accept, ignoring other listeners' load."""
        return self._queues[listener.name].room()

    def slots_in_use(self) -> dict[str, int]:
        """Returns how many slots each listener takes in this process."""
        return {
            name: queue.running - queue.blocked - queue.in_predecessors
            for name, queue in self._queues.items()
        }

    def set_held_by_predecessors(self, slots: Mapping[str, int]) -> None:
        """Counts the slots still used by the child processes that this process is replacing.

        `slots` maps each listener's name to the number of messages that the old processes are still
        handling. These messages count towards this process's concurrency limits.
        """
        for name, queue in self._queues.items():
            change = slots.get(name, 0) - queue.in_predecessors
            queue.in_predecessors += change
            queue.running += change
            self._free_slots -= change
            self._update_ready(queue)
        self.start_ready()

    def add(self, consumer: ShardConsumer, claim: MessageClaim) -> None:
        """Queues a message for its listener. Messages with critical priority go first.

        After adding a batch of messages, call `start_ready`.
        """
        queue = self._queues[claim.listener.name]
        self._waiting += 1
        if claim.message.priority != "critical":
            queue.waiting.append((consumer, claim))
        else:
            position = len(queue.waiting)
            for _, earlier in reversed(queue.waiting):
                if earlier.message.priority == "critical":
                    break
                position -= 1
            queue.waiting.insert(position, (consumer, claim))
        self._update_ready(queue)

    def _count_wait(self, claim: CurrentClaim, change: int, _queue: str) -> None:
        """Counts a listener's active waits, such as for a reply, and updates its slot use.

        `change` is 1 when a wait starts, and -1 when a wait ends.
        """
        assert isinstance(claim, MessageClaim)
        claim.waits += change
        self.set_waiting(claim, waiting=claim.waits > 0)

    def set_waiting(self, claim: MessageClaim, *, waiting: bool) -> None:
        """Frees a listener's slot when it starts to wait, and retakes the slot afterwards.

        A listener may wait for a reply, or for room in a full channel. Meanwhile it still counts
        towards its own `concurrency` limit. When the wait ends, the listener resumes immediately,
        even if no slot is free.

        If the listener's message is suspected of causing crashes, it stops holding up other
        messages once the wait begins.
        """
        was_waiting = claim in self._blocked
        if claim.key not in self.running or waiting == was_waiting:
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
        queue.suspects.discard(claim)
        self._update_ready(queue)
        self.start_ready()
        self._on_room()

    def remove_stale_prefetch(self) -> Iterator[tuple[ShardConsumer, MessageClaim]]:
        """Removes and yields prefetched messages that have waited too long for a slow listener.

        The caller hands them back to Redis. A message suspected of causing crashes is kept if it is
        next in line. Events are kept too, because they share a stream entry and cannot be handed
        back separately.
        """
        now = clock.monotonic()
        for queue in self._queues.values():
            if not queue.waiting:
                continue
            _, first = queue.waiting[0]
            if now - first.entry.taken_s < STALE_PREFETCH_S:
                continue
            kept: deque[tuple[ShardConsumer, MessageClaim]] = deque()
            if queue.suspect_is_next:
                kept.append(queue.waiting.popleft())
            for consumer, claim in queue.waiting:
                if claim.entry.received.place[0] == EVENTS:
                    kept.append((consumer, claim))
                else:
                    # This message waited too long, so stop prefetching. To do that, pretend that
                    # messages take long to handle, since only fast listeners prefetch. Prefetching
                    # resumes once fast runs have lowered the average again.
                    queue.mean_s = self._mean_s = STALE_PREFETCH_S
                    self._waiting -= 1
                    yield consumer, claim
            queue.waiting = kept

    def _update_ready(self, queue: _ListenerQueue) -> None:
        """Puts a listener in line for a slot, if it may start a message."""
        if not queue.is_ready and queue.may_start:
            queue.is_ready = True
            self._ready.append(queue)

    def clear(self) -> Iterator[tuple[ShardConsumer, MessageClaim]]:
        """Removes and yields all messages that have not been started."""
        for queue in self._queues.values():
            while queue.waiting:
                self._waiting -= 1
                yield queue.waiting.popleft()

    def start_ready(self) -> None:
        """Schedules ready messages to start in the next iteration of the event loop."""
        if not self._launch_scheduled and self._ready and self._free_slots > 0:
            self._launch_scheduled = True
            asyncio.get_running_loop().call_soon(self._launch)

    def _launch(self) -> None:
        self._launch_scheduled = False
        if self._ready and self._free_slots > 0:
            self._tasks.start(self._work(), context=self._context.copy())
            # Schedule another launch. The new asyncio task handles messages one by one, so if its
            # listener awaits something, a second task must pick up the remaining messages.
            self.start_ready()

    async def _work(self) -> None:
        """Handles queued messages one after another in this asyncio task, for up to TIME_SLICE_S.

        Stops early if the task cannot be reused, for example because a listener changed a context
        variable.
        """
        task = asyncio.current_task()
        assert task is not None
        began = now = clock.monotonic()
        is_reusable = True
        while is_reusable and now - began < TIME_SLICE_S:
            started = self._start_next()
            if started is None:
                break
            queue, consumer, claim = started
            try:
                is_reusable = await self._handle(consumer, claim) and self._is_clean(task)
            finally:
                if queue.blocked:
                    self.set_waiting(claim, waiting=False)
                if queue.suspects:
                    queue.suspects.discard(claim)
                queue.running -= 1
                self._free_slots += 1
                del self.running[claim.key]
                self._update_ready(queue)
            before = now
            now = clock.monotonic()
            took_s = now - before
            self._mean_s = took_s if not self._mean_s else 0.9 * self._mean_s + 0.1 * took_s
            queue.mean_s = took_s if not queue.mean_s else 0.9 * queue.mean_s + 0.1 * took_s
        self.start_ready()
        self._on_room()

    def _start_next(self) -> tuple[_ListenerQueue, ShardConsumer, MessageClaim] | None:
        """Gives a slot to the first message of the queue whose turn it is."""
        if self._free_slots <= 0:
            return None
        while self._ready:
            queue = self._ready.popleft()
            queue.is_ready = False
            if queue.may_start:
                consumer, claim = queue.waiting.popleft()
                self._waiting -= 1
                self._free_slots -= 1
                queue.running += 1
                if claim.entry.received.suspicion == SUSPECT:
                    queue.suspects.add(claim)
                self._update_ready(queue)
                if queue.suspects:  # The next suspects have been held up for the same reason.
                    self.start_ready()
                self.running[claim.key] = claim
                return queue, consumer, claim
        return None

    def _is_clean(self, task: asyncio.Task[Any]) -> bool:
        """Returns whether an asyncio task can be reused to run another listener.

        The task must not have been cancelled, and its context variables must be unchanged.
        """
        try:
            return copy_context() == self._context and not task.cancelling()
        except Exception:  # noqa: BLE001 - the user's variables may not be comparable
            return False

    async def wait_until_idle(self) -> None:
        """Waits until all handlers that have begun have ended."""
        while self._tasks:
            await self._tasks.wait()
