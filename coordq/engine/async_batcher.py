"""Sends the items of concurrent callers to Redis in shared calls.

A *lane* groups the items that may share a call; see `BatchCalls.lane`. While a lane has items, one
background task sends them in order.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Hashable
from functools import partial
from typing import TYPE_CHECKING

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.clock import monotonic
from coordq.base.handler_state import current_claims
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE, PAGE_BYTES, BatchCalls
from coordq.engine.deadline import Deadline
from coordq.engine.redis_errors import ConnectionLost
from coordq.errors import RedisUnreachable

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim

type _Entry[T, R] = tuple[T, asyncio.Future[R], float]
"""An item, the future of its result, and when it was added."""


class AsyncBatcher[T, R]:
    """Collects the items that arrive while a call is in flight, and sends them in the next call.

    An idle client sends immediately, and a busy client sends up to 500 items per call. There is no
    batching delay.
    """

    def __init__(self, engine: AsyncEngine, calls: BatchCalls[T, R]) -> None:
        self._engine = engine
        self._calls = calls
        self._lanes: dict[Hashable, deque[_Entry[T, R]]] = {}
        self._senders = BackgroundTasks()
        self._claims: list[CurrentClaim] = []
        """The claims of the task handlers whose items are waiting to be sent.

        The engine reads `current_claims` to tell whether a call comes from a handler. Batches are
        sent by a background task, so that task sets `current_claims` to this list.
        """

    def add(self, item: T) -> asyncio.Future[R]:
        """Adds an item to the next batch that it can join, and returns a future for its result."""
        future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        entry = (item, future, monotonic())
        for claim in current_claims.get():
            self._claims.append(claim)
            future.add_done_callback(partial(self._forget_claim, claim))
        lane = self._calls.lane(item)
        pending = self._lanes.get(lane)
        if pending is None:
            pending = self._lanes[lane] = deque([entry])
            self._senders.start(self._send_lane(lane, pending))
        else:
            pending.append(entry)
        return future

    def _forget_claim(self, claim: CurrentClaim, _future: asyncio.Future[R]) -> None:
        self._claims.remove(claim)

    async def _send_lane(self, lane: Hashable, pending: deque[_Entry[T, R]]) -> None:
        """Sends the pending items with one batching key (`lane`), in order, until none are left."""
        current_claims.set(self._claims)
        outage = None
        while pending:
            batch = self._take_batch(pending)
            if not batch:
                continue
            if outage:
                outage = await self._send_after_outage(batch, outage)
            else:
                outage = await self._send(batch)
        del self._lanes[lane]

    def _take_batch(self, pending: deque[_Entry[T, R]]) -> list[_Entry[T, R]]:
        """Removes and returns the oldest entries, until they fill one call by cost or by size."""
        batch: list[_Entry[T, R]] = []
        size = 0
        cost = 0
        while pending and cost < PAGE and size < PAGE_BYTES:
            entry = pending.popleft()
            item, future, _ = entry
            if future.cancelled():
                continue  # The caller was cancelled before the item was sent.
            size += self._calls.size(item)
            if batch:
                previous_item, _, _ = batch[-1]
                cost += self._calls.redis_cost(item, previous_item)
            else:
                cost = 1
            batch.append(entry)
        return batch

    async def _send(
        self, batch: list[_Entry[T, R]], deadline: Deadline | None = None
    ) -> BaseException | None:
        """Sends a batch. Returns the error if Redis could not be reached."""
        try:
            call = self._calls.many([item for item, _, _ in batch])
            results = await self._engine.run(call, deadline)
        except BaseException as error:  # noqa: BLE001 - each caller raises it
            for _, future, _ in batch:
                _fail(future, error)
            was_retried = isinstance(error.__cause__, ConnectionLost)
            is_outage = was_retried or isinstance(error, RedisUnreachable)
            return error if is_outage else None
        for (_, future, _), result in zip(batch, results, strict=True):
            if not future.done():
                future.set_result(result)
        return None

    async def _send_after_outage(
        self, batch: list[_Entry[T, R]], outage: BaseException
    ) -> BaseException | None:
        """Sends items that were queued while the previous call was failing to reach Redis.

        The time spent queued counts toward each item's timeout. Each caller fails at its own
        deadline, and the call keeps trying until the latest of these deadlines.
        """
        timeout_s = self._engine.call_timeout_s
        if timeout_s == math.inf:
            return await self._send(batch)
        loop = asyncio.get_running_loop()
        in_time = []
        longest_s = 0.0
        for item, future, added_at in batch:
            left_s = added_at + timeout_s - monotonic()
            if left_s > 0:
                in_time.append((item, future, added_at))
                longest_s = max(longest_s, left_s)
                loop.call_later(left_s, _fail, future, outage)
            else:
                _fail(future, outage)
        if not in_time:
            return outage
        return await self._send(in_time, Deadline(longest_s))

    async def close(self) -> None:
        """Waits until everything is sent."""
        await self._senders.wait()


def _fail[R](future: asyncio.Future[R], error: BaseException) -> None:
    if not future.done():
        future.set_exception(error)
