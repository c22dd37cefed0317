"""Keeps a handler in memory during a short wait, so that it can continue without a replay.

The worker's side of this is in `worker/child/running/run_cache.py`.

A cached run has no claim, so it must not start steps, spawns or waits. Its `Scope` is therefore
closed, as if the wait had already raised `Suspended`. To evict the run from the cache, the worker
only has to raise that exception.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.work.replay.inspection.loop_watch import current_watch
from coordq.work.tasks.calls.claim import Claim

if TYPE_CHECKING:
    from coordq.work.journal.model import Entry
    from coordq.work.journal.run_cache_calls import WaitAnswer
    from coordq.work.replay.run import DurableRun
    from coordq.work.tasks.control_exceptions import Suspended

_IMMUTABLE: Final = (str, bytes, int, float, enum.Enum, type(None))


class InMemoryWaits:
    """Keeps one run in the worker's run cache during a wait, and resumes it afterwards."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self.has_begun_to_unwind = False
        """Whether the exception that suspends the run has been raised anywhere in the handler.

        If so, the run cannot resume from memory and must be replayed.
        """
        self._take_answer: Callable[[Entry | None], bool] | None = None

    def may_wait(self, wait_s: float) -> bool:
        """Returns whether the worker would cache the run for a wait of at least `wait_s`."""
        # Do not use the run cache for a wait outside the handler, such as in middleware. The cache
        # needs to know the run's asyncio tasks and timers, and those are tracked only while the
        # handler runs.
        if not current_watch().is_handler_running:
            return False
        run = self._run
        if run.workspace is not None:
            return False  # The folder's lock would stop other local workers from resuming the task.
        is_ending = run.is_stopped or run.scope.is_closed or run.requested_arguments is not None
        return not is_ending and run.backend.may_cache(run.claim, wait_s)

    async def wait(self, reason: Suspended, take_answer: Callable[[Entry | None], bool]) -> bool:
        """Gives up the claim, and waits in the run cache.

        Returns True if the run has resumed, and False if it must end and be replayed later.

        Args:
            reason: The wait or step retry that suspends the task.
            take_answer: Called on resuming with the journal entry for the wait's outcome, if there
                is one. It returns whether the run expected that entry.
        """
        run = self._run
        run.scope.close_for(reason)
        self._take_answer = take_answer
        try:
            await run.writer.flush()
            return await run.backend.wait_in_cache(run.claim)
        except asyncio.CancelledError:
            # Cancel the handler's other asyncio tasks. The run will not resume, and nothing else
            # would cancel them.
            if run.scope.is_closed:
                asyncio.get_running_loop().call_soon(run.cancel_branches)
            raise
        finally:
            self._take_answer = None

    def resume(self, claim: Claim, answer: WaitAnswer) -> bool:
        """Resumes the cached run under a new claim. Returns False if it needs a replay instead."""
        run = self._run
        if self.has_begun_to_unwind or self._take_answer is None:
            return False
        # Do not resume if the handler has ended meanwhile. That can happen if the wait is in a
        # background asyncio task.
        if not run.watch.is_handler_running or not self._take_answer(answer.entry):
            return False
        run.claim = claim
        run.writer.continue_with(claim)
        run.began_at = clock.monotonic()
        run.checkpoints.saved = replace(run.checkpoints.saved, has_open_waits=answer.has_open_waits)
        run.scope.reopen()
        return True


def can_be_repeated(call: partial[Any], context_type: type) -> bool:
    """Returns whether all of a step's inputs are immutable, so it can be retried without a replay.

    A failed attempt may have changed a mutable input, for example by consuming a stream. Only a
    replay can recreate that input.
    """
    function = call.func
    # Only a plain function can be called again without a replay. In the failed attempt, a method
    # may have modified its object, and a closure may have modified the handler's variables.
    if not isinstance(function, FunctionType) or function.__closure__:
        return False
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    arguments = [*call.args, *call.keywords.values(), *defaults]
    return all(isinstance(value, (*_IMMUTABLE, context_type)) for value in arguments)
