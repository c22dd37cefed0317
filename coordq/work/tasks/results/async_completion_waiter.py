"""Waits for tasks and flows to end, using asyncio. A "subject" is a task ID or flow ID."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import Final
from uuid import uuid4

from coordq.base import handler_state, inline
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.clock import monotonic
from coordq.base.ids import shard_of
from coordq.base.untrusted_data import read_each
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import BLOCK_S, blocking, chunks
from coordq.errors import NotFound, RedisUnreachable, UnrecognizedData
from coordq.work.tasks.results.completion import CompletionKind, UnreadNotifications
from coordq.work.tasks.results.handler_waits import check_may_block, new_cycle_detector

CHECK_EVERY_S: Final = 10.0
"""How often to poll Redis even while notifications keep arriving, as a failover may lose some."""
type _Wait[T] = Callable[[float | None], Awaitable[T]]
type _Waiting[T] = dict[str, list[asyncio.Future[T]]]


class AsyncCompletionWaiter[T]:
    """Reads this client's reply list while any caller is waiting, on one connection per shard.

    When a task ends, Redis pushes its record onto the reply list of every client waiting for it.
    """

    def __init__(self, engine: AsyncEngine, kind: CompletionKind[T]) -> None:
        self.reply_to = uuid4().hex[:12]
        self._engine = engine
        self._kind = kind
        self._waiting: dict[int, _Waiting[T]] = {}
        self._listeners: dict[int, asyncio.Task[None]] = {}
        self._tasks = BackgroundTasks()
        self._closed = False
        self._unread = UnreadNotifications()

    def subscription(self, task_id: str, *, is_new: bool) -> str:
        """Returns the reply list for the enqueue of a task, or "" if no wait is expected."""
        return self.reply_to if self._unread.subscribe(task_id, is_new=is_new) else ""

    async def wait(self, subject: str, timeout: float | None) -> T:
        """Waits until a task or flow has ended, and returns it.

        Raises NotFound, WaitTimeout, RedisUnreachable.
        """
        if inline.runner is not None and timeout != 0:
            await inline.runner.before_wait_async(self._engine, self._kind, subject, timeout)
        with self._expect(subject, listen=timeout is None or timeout > 0) as wait:
            ended = None
            if not self._unread.can_skip_look_up(subject, timeout):
                (ended,) = await self._engine.run(self._kind.watch([subject], self.reply_to))
            if ended is not None:
                self._unread.note_direct_read(subject)
            elif timeout is None or timeout > 0:
                await check_may_block(self._engine, self._kind.noun, subject)
                self._unread.note_wait(subject, timeout)
            return await wait(timeout) if ended is None else ended

    def expect(self, subject: str) -> AbstractContextManager[_Wait[T]]:
        """Starts listening for a task or flow to end, and yields a function that waits for it.

        Raises RedisUnreachable if the client is closed.
        """
        return self._expect(subject, listen=True)

    @contextmanager
    def _expect(self, subject: str, *, listen: bool) -> Iterator[_Wait[T]]:
        if self._closed:
            raise _closed(self._kind.noun, subject)
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        shard = shard_of(subject)
        waiting = self._waiting.setdefault(shard, {})
        waiting.setdefault(subject, []).append(future)
        if listen and shard not in self._listeners:
            self._listeners[shard] = self._tasks.start(self._listen(shard))
        try:
            yield partial(self._receive, subject, future)
        except BaseException:
            self._unread.note_abandoned_wait()
            raise
        finally:
            futures = waiting.get(subject, [])
            if future in futures:
                futures.remove(future)
            if not futures:
                waiting.pop(subject, None)

    async def _receive(self, subject: str, future: asyncio.Future[T], timeout: float | None) -> T:
        try:
            async with asyncio.timeout(timeout) as limit:
                with handler_state.waiting():
                    detector = new_cycle_detector(self._engine)
                    while detector and not future.done():
                        await asyncio.wait([future], timeout=detector.block_s(BLOCK_S))
                        if not future.done():
                            await detector.check([subject])
                    return await future
        except TimeoutError as error:
            if not limit.expired():
                raise
            raise self._kind.too_late(subject, timeout or 0) from error

    async def _listen(self, shard: int) -> None:
        waiting = self._waiting[shard]
        key = keys.reply_list(keys.root(self._engine.namespace, shard), self.reply_to)
        check_at = monotonic() + CHECK_EVERY_S
        try:
            while waiting:
                # Borrow from the pool, since a lone task's wait would otherwise have to connect.
                reply = await self._engine.execute(
                    shard, "BLPOP", key, blocking(BLOCK_S), timeout_s=BLOCK_S
                )
                ends = read_each("completion", self._kind.read, [reply[1:]]) if reply else []
                if ends:
                    await self._deliver(waiting, *ends[0])
                if not ends or monotonic() >= check_at:
                    await self._check(waiting)
                    check_at = monotonic() + CHECK_EVERY_S
        except Exception as error:  # noqa: BLE001 - those who wait raise it
            _fail(waiting, list(waiting), error)
        finally:
            del self._listeners[shard]

    async def _deliver(self, waiting: _Waiting[T], subject: str, ended: T) -> None:
        self._unread.note_notification(subject, ended)
        if self._unread.may_include(subject) and subject in waiting:
            # Read the current record, because the notification may be left over from an earlier
            # wait, and the task may have been retried since. If the record is gone or unreadable,
            # use the notification anyway.
            with suppress(NotFound, UnrecognizedData):
                await self._look_up(waiting, [subject])
                return
        _resolve(waiting, subject, ended)

    async def _check(self, waiting: _Waiting[T]) -> None:
        """Polls Redis for everything being awaited, because a failover can lose notifications."""
        for ids in chunks(list(waiting), self._kind.at_once):
            try:
                await self._look_up(waiting, ids)
            except NotFound, UnrecognizedData:
                for subject in ids:
                    await self._look_up_one(waiting, subject)

    async def _look_up(self, waiting: _Waiting[T], ids: Sequence[str]) -> None:
        while ids:
            watched = await self._engine.run(self._kind.watch(ids, self.reply_to))
            for subject, ended in zip(ids, watched, strict=False):
                if ended is not None:
                    self._unread.note_direct_read(subject)
                    _resolve(waiting, subject, ended)
            ids = ids[len(watched) :]

    async def _look_up_one(self, waiting: _Waiting[T], subject: str) -> None:
        try:
            await self._look_up(waiting, [subject])
        except (NotFound, UnrecognizedData) as error:
            _fail(waiting, [subject], error)

    async def close(self) -> None:
        """Stops listening. Callers that are still waiting get RedisUnreachable."""
        self._closed = True
        await self._tasks.close()
        for waiting in self._waiting.values():
            for subject in list(waiting):
                _fail(waiting, [subject], _closed(self._kind.noun, subject))


def _resolve[T](waiting: _Waiting[T], subject: str, ended: T) -> None:
    for future in waiting.pop(subject, []):
        if not future.done():
            future.set_result(ended)


def _fail[T](waiting: _Waiting[T], ids: Sequence[str], error: Exception) -> None:
    for subject in ids:
        for future in waiting.pop(subject, []):
            if not future.done():
                future.set_exception(error)


def _closed(noun: str, subject: str) -> RedisUnreachable:
    return RedisUnreachable(
        f"The client is closed and no longer waits for {noun} {subject}, which continues.",
        id=subject,
    )
