"""Acquires and releases permits for steps that have limits, for all runs in one process.

A step that cannot start waits in line under a *ticket*. When its turn comes, Redis *invites* the
ticket. The process polls for invitations, and the invited step requests its permit again.

A step's calls reach Redis in order, even if its handler is cancelled in the meantime. Otherwise a
permit could be granted after it was released.
"""

from __future__ import annotations

import asyncio
import contextvars
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.call import Call, chunks
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError
from coordq.work.limits import step_calls as calls
from coordq.work.limits.step_calls import Granted, Pause, StepRequest, StepWait
from coordq.work.tasks.calls.claim import ClaimLike

POLL_S: Final = 0.025
"""How often a process asks Redis whether any of its waiting steps may request a permit again."""


class StepPermits:
    """Implements `PermitsProtocol`.

    Args:
        send: Sends a call, and retries while Redis is unreachable.
        record: Charges a run's spending to its task's limits.
        count_exclusive: See `Executor.count_exclusive_step`.
    """

    def __init__(
        self,
        send: Callable[[Call[Any]], Coroutine[Any, Any, Any]],
        record: Callable[[ClaimLike], Awaitable[None]],
        count_exclusive: Callable[[ClaimLike, int], None],
    ) -> None:
        self._send = send
        self._count_exclusive = count_exclusive
        self._exclusive: dict[str, ClaimLike] = {}
        """The claim of each step that holds the only permit of a limit, by permit."""
        self._record = record
        self._process = secrets.token_hex(8)
        self._tasks = BackgroundTasks()
        self._asking: dict[str, asyncio.Future[Any]] = {}
        """The request that is in flight for each permit."""
        self._listeners: dict[str, Callable[[], object]] = {}
        """The callback that wakes each step waiting for a permit, keyed by `StepRequest.ticket`."""
        self._poller: asyncio.Future[None] | None = None
        self._is_closed = False

    async def ask(
        self, claim: ClaimLike, request: StepRequest, on_turn: Callable[[], object]
    ) -> StepWait | None:
        """Requests a permit for a step, and returns None if it is granted.

        If the step must wait, returns a `StepWait`. `on_turn` is then called when the step should
        ask again.
        """
        self._listeners[request.ticket] = on_turn
        call = self._send(calls.start_step(request, self._process))
        asking = contextvars.Context().run(BackgroundTasks.start_awaited, call)
        self._asking[request.permit] = asking
        answer: Granted | StepWait = await asyncio.shield(asking)
        del self._asking[request.permit]
        if isinstance(answer, StepWait):
            if self._poller is None or self._poller.done():
                self._poller = self._start(self._poll())
            return answer
        self._listeners.pop(request.ticket, None)
        if answer.is_exclusive:
            self._exclusive[request.permit] = claim
            self._count_exclusive(claim, 1)
        return None

    def give_back(
        self, claim: ClaimLike, request: StepRequest, spent: Mapping[str, float], pause: Pause
    ) -> asyncio.Future[None]:
        """Releases a permit in the background."""
        self._end_exclusive(request)

        async def record_and_release() -> None:
            if any(need.is_of_holder for need in request.needs):
                # Ignore errors, because the total spending is sent again with the step's outcome.
                with suppress(CoordqError):
                    # Record the step's spending before releasing its permit. Otherwise the limiter
                    # would briefly count the spent units as available.
                    await self._record(claim)
            await self._send(calls.end_step(request, spent, pause))

        return self._start(record_and_release())

    def withdraw(self, request: StepRequest) -> asyncio.Future[None]:
        """Ends the wait of a step that will not start, in the background."""
        self._listeners.pop(request.ticket, None)
        self._end_exclusive(request)
        asking = self._asking.pop(request.permit, None)

        async def withdraw_after_answer() -> None:
            if asking is not None:
                with suppress(CoordqError):
                    await asking
            await self._send(calls.withdraw_step(request))

        return self._start(withdraw_after_answer())

    def _end_exclusive(self, request: StepRequest) -> None:
        if claim := self._exclusive.pop(request.permit, None):
            self._count_exclusive(claim, -1)

    def park(self, requests: Sequence[StepRequest]) -> asyncio.Future[None]:
        """Lets the steps of a suspended run keep their places in the lines for permits.

        The Redis call is sent in the background.
        """
        fence = requests[0].fence
        tickets = [request.ticket for request in requests]
        for ticket in tickets:
            self._listeners.pop(ticket, None)

        async def park_all() -> None:
            for page in chunks(tickets, calls.PARK_PAGE):
                await self._send(calls.park_steps(fence, page))

        return self._start(park_all())

    async def close(self, timeout_s: float) -> None:
        """Waits up to `timeout_s` for all permits to be released."""
        self._listeners.clear()
        await self._tasks.wait(timeout_s)
        self._is_closed = True
        await self._tasks.close()

    def _start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        # Use an empty context, so that the asyncio task does not count as part of the handler.
        task = contextvars.Context().run(self._tasks.start, work)
        if self._is_closed:
            # A step has outlived its worker, whose connections are closing. A timer in Redis
            # releases the permit instead, as it does after a crash.
            task.cancel()
        return task

    async def _poll(self) -> None:
        while self._listeners:
            await asyncio.sleep(POLL_S)
            # Errors can be ignored: a waiting step also retries by itself, and then sees any
            # persistent error.
            with suppress(CoordqError), skip_replica_wait():
                for ticket in await self._send(calls.poll_steps(self._process)):
                    if on_turn := self._listeners.get(ticket):
                        on_turn()
