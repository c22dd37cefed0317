"""Holds a listener's paid call to its budgets and limits, as a step does for a task.

The call waits in the same lines as steps. A listener has no lease from which Redis could tell that
it has crashed, so its process renews a key of its own; see lua/limits/lib/step_limits.lua.
"""

from __future__ import annotations

import asyncio
import contextvars
import secrets
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.handler_state import waiting
from coordq.base.ids import new_id
from coordq.errors import CoordqError, InvalidInput
from coordq.work.limits.model import LIMITS_SHARD
from coordq.work.limits.step_calls import Pause, StepNeed, StepRequest
from coordq.work.replay.steps.step_limits import ASK_AGAIN_S, TICK_MAX_S
from coordq.work.tasks.options.table import PRIORITIES

if TYPE_CHECKING:
    from coordq.work.tasks.calls.claim import ClaimLike
    from coordq.work.worker.child.backend.context_backend import ContextBackend

RENEWAL_S: Final = 2.0
_WHAT: Final = "A model call"


class PaidListenerCall:
    """One paid call of a listener. Its methods run on the worker's event loop.

    Args:
        limiters: The names of the limits, encoded as Redis stores them.
    """

    def __init__(self, backend: ContextBackend, claim: ClaimLike, limiters: Sequence[str]) -> None:
        self._backend = backend
        self._claim = claim
        self._limiters = limiters
        self._request: StepRequest | None = None
        """The request for a permit, until it is given back."""
        self._renewal = BackgroundTasks()

    async def begin(self, estimate: float, raise_if_cancelled: Callable[[], None]) -> None:
        """Waits until the call may be sent. Pair with `end`.

        Raises:
            BudgetExceeded: A budget of the message is used up.
        """
        await self._backend.check_budget(self._claim, _WHAT)
        if not self._limiters:
            return
        holder = new_id(LIMITS_SHARD)
        ticket, permit = (secrets.token_hex(8) + holder for _ in range(2))
        priority = PRIORITIES.index(self._claim.spec.priority)
        request = StepRequest(ticket, permit, self._claim.name, estimate, "", priority)
        self._request = request
        contextvars.Context().run(self._renewal.start, self._renew(holder))
        try:
            if await self._acquire(request, raise_if_cancelled):
                await self._backend.check_budget(self._claim, _WHAT)
        except BaseException:
            self._request = None
            self._backend.permits.withdraw(request)
            raise

    async def _acquire(self, request: StepRequest, raise_if_cancelled: Callable[[], None]) -> bool:
        """Returns whether the call had to wait for its permit."""
        invited = asyncio.Event()
        has_waited = False
        with ExitStack() as lent_slot:
            while not await self._ask(request, invited.set):
                if not has_waited:
                    lent_slot.enter_context(waiting())
                has_waited = True
                # A call in a thread gets no CancelledError, so it has to look.
                for _ in range(round(ASK_AGAIN_S / TICK_MAX_S)):
                    raise_if_cancelled()
                    with suppress(TimeoutError):
                        await asyncio.wait_for(invited.wait(), TICK_MAX_S)
                        break
                invited.clear()
        return has_waited

    async def _ask(self, request: StepRequest, on_turn: Callable[[], None]) -> bool:
        request.needs = [StepNeed(limiter, request.cost) for limiter in self._limiters]
        try:
            return await self._backend.permits.ask(self._claim, request, on_turn) is None
        except InvalidInput as error:
            if "quota" not in error.facts or error.facts["quota"] >= request.cost:
                raise
            request.cost = error.facts["quota"]  # The estimate may simply be too high.
        return await self._ask(request, on_turn)

    async def _renew(self, holder: str) -> None:
        while self._request is not None:
            await asyncio.sleep(RENEWAL_S)
            if not self._backend.is_running(self._claim.key):
                await self.end(None, 0)  # The listener has left a streamed answer open.
            elif self._request is not None:
                with suppress(CoordqError):
                    await self._backend.renew_holder(holder)

    async def end(self, tokens: float | None, pause_s: float) -> None:
        """Gives the permit back, and records the listener's spending.

        Args:
            tokens: What the call has used. With None, the limits keep the estimate.
            pause_s: How long the provider has asked all callers to wait.
        """
        request, self._request = self._request, None
        if request is not None:
            spent = {} if tokens is None else dict.fromkeys(self._limiters, tokens)
            pause = Pause(self._limiters[0], pause_s) if pause_s else Pause()
            await asyncio.shield(
                self._backend.permits.give_back(self._claim, request, spent, pause)
            )
        with suppress(CoordqError):  # The background sender will retry.
            await self._backend.spending.record(self._claim)
