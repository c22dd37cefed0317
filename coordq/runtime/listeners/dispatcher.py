"""Decides which message is handled next, and how many are at a time.

Most message handlers take microseconds, less than creating an asyncio task costs. So one task
handles message after message as long as none of them waits. When one does, another task goes on
with the others, up to as many as the child may handle at once. A task takes another message only if
the last handler left it as it was: not cancelled, and without new context variables. Between tasks
the event loop talks to Redis.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextvars import Context, copy_context
from typing import TYPE_CHECKING, Any, Final

from coordq import clock
from coordq.background_tasks import BackgroundTasks
from coordq.blocking_waits import allow_blocking_waits

if TYPE_CHECKING:
    from coordq.runtime.listeners.message_claim import MessageClaim
    from coordq.runtime.listeners.shard_consumer import ShardConsumer
    from coordq.work.handlers.listener import Listener

AHEAD_S: Final = 0.1
"""Messages are taken ahead for so many seconds, at the recent pace."""
AHEAD_MAX: Final = 400
TURN_S: Final = 0.004
"""After so long a task gives way to the event loop."""

Handle = Callable[["ShardConsumer", "MessageClaim"], Coroutine[Any, Any, bool]]


class _ListenerQueue:
    """The waiting messages of one listener, and how many are being handled."""

    __slots__ = ("is_ready", "listener", "running", "waiting")

    def __init__(self, listener: Listener) -> None:
        self.listener = listener
        self.waiting: deque[tuple[ShardConsumer, MessageClaim]] = deque()
        self.running = 0
        self.is_ready = False
        """It is in the queue of those that may start a message."""

    @property
    def may_start(self) -> bool:
        most = self.listener.concurrency
        return bool(self.waiting) and (most is None or self.running < most)


class MessageDispatcher:
    """Starts the handlers of messages, one listener after the other.

    handle: called with a message; false if its asyncio task must not be used again. on_room: called
    when more messages may be taken. slots: how many messages are handled at once.
    """

    def __init__(
        self,
        listeners: Iterable[Listener],
        *,
        handle: Handle,
        on_room: Callable[[], None],
        slots: int,
    ) -> None:
        self.running: dict[str, ShardConsumer] = {}
        """By member: who received the message that is being handled."""
        self._queues = {one.name: _ListenerQueue(one) for one in listeners}
        self._handle = handle
        self._on_room = on_room
        self._slots = slots
        self._ready: deque[_ListenerQueue] = deque()
        """Listeners that may start a message, the next one first."""
        self._waiting = 0
        self._mean_s = 0.0
        """How long a message takes, as a moving average."""
        with allow_blocking_waits():  # a listener holds no slot that a task needs
            self._context: Context = copy_context()
        self._tasks = BackgroundTasks()
        self._launch_scheduled = False

    @property
    def busy(self) -> bool:
        """Whether messages are waiting or being handled."""
        return bool(self.running) or self._waiting > 0

    def room(self) -> int:
        """How many more messages may be taken: free slots, and some ahead."""
        ahead = AHEAD_MAX if not self._mean_s else int(self._slots * AHEAD_S / self._mean_s)
        most = self._slots + min(AHEAD_MAX, ahead)
        return max(0, most - len(self.running) - self._waiting)

    def add(self, consumer: ShardConsumer, one: MessageClaim) -> None:
        """Queue a message. Call `start_ready` after the last one."""
        queue = self._queues[one.listener.name]
        queue.waiting.append((consumer, one))
        self._waiting += 1
        self._update_ready(queue)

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
        if not self._launch_scheduled and self._ready and len(self.running) < self._slots:
            self._launch_scheduled = True
            asyncio.get_running_loop().call_soon(self._launch)

    def _launch(self) -> None:
        self._launch_scheduled = False
        if self._ready and len(self.running) < self._slots:
            self._tasks.start(self._work(), context=self._context.copy())
            self.start_ready()  # runs after that task's first step: takes over if it has to wait

    async def _work(self) -> None:
        """Handle one message after the other, as long as that is quick."""
        task = asyncio.current_task()
        assert task is not None
        began = now = clock.monotonic()
        again = True
        while again and now - began < TURN_S and (queue := self._next()) is not None:
            consumer, one = queue.waiting.popleft()
            self._waiting -= 1
            queue.running += 1
            self._update_ready(queue)
            self.running[one.key] = consumer
            try:
                again = await self._handle(consumer, one) and self._is_clean(task)
            finally:
                queue.running -= 1
                del self.running[one.key]
                self._update_ready(queue)
            before, now = now, clock.monotonic()
            took_s = now - before
            self._mean_s = took_s if not self._mean_s else 0.9 * self._mean_s + 0.1 * took_s
        self.start_ready()
        self._on_room()

    def _next(self) -> _ListenerQueue | None:
        """The queue whose turn it is."""
        if len(self.running) >= self._slots:
            return None
        while self._ready:
            queue = self._ready.popleft()
            queue.is_ready = False
            if queue.may_start:
                return queue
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
