"""Keeps waiting runs in memory for a while, so that they resume without a replay.

A cached run gives up its claim as any waiting task does, and with it its slot and its limits. Only
the handler's coroutine stays in memory. If this process claims the task again in time, the run
*resumes* with the new claim. Otherwise it is *evicted*: its wait raises `Suspended` after all, and
the task is replayed later. This is similar to Temporal's workflow cache.

See lua/run_cache/lib/reservation.lua for how the task returns to this process.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.ids import shard_of
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import SMALL_PAGE, Call, chunks
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError
from coordq.work.journal import run_cache_calls as calls
from coordq.work.journal.run_cache_calls import WaitAnswer
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.control_exceptions import Suspended

WAIT_MAX_S: Final = 10.0
"""How long a waiting run stays cached.

This is short, because the handler may be holding a lock that another task needs.
"""
UNWIND_MAX_S: Final = 30.0
"""How long to wait for a handler to exit after it was evicted from the run cache.

Both the task's next run and a draining worker wait for this. The task's own timeout does not apply,
because an evicted run has no claim.
"""
RENEW_S: Final = 0.5
CALL_TIMEOUT_S: Final = 2.0
"""The timeout for the run cache's Redis calls.

Redis reserves a cached run's task for this process only briefly. A later reply would be useless,
because the reservation would have expired.
"""
_POLL_S: Final = 0.01

_log: Final = logging.getLogger("coordq.worker")


@dataclass(slots=True)
class CachedRun:
    """A suspended run, which is kept in memory until it resumes or has unwound."""

    claim: Claim
    task: asyncio.Task[Any]
    """The asyncio task in which the handler runs."""
    wait: Suspended
    take_claim: Callable[[Claim, WaitAnswer], bool]
    """Resumes the run under a new claim. Returns False if the run cannot resume."""
    resumes: asyncio.Future[bool] = field(default_factory=asyncio.Future)
    since: float = field(default_factory=clock.monotonic)
    evicted_at: float | None = None

    def evict(self) -> None:
        """Makes the handler's wait raise `Suspended`, so that the handler unwinds."""
        if self.evicted_at is None:
            self.evicted_at = clock.monotonic()
        if not self.resumes.done():
            self.resumes.set_result(False)

    @property
    def is_stuck(self) -> bool:
        """Whether the handler is still running long after eviction, as with a bare `except:`."""
        return self.evicted_at is not None and clock.monotonic() - self.evicted_at > UNWIND_MAX_S

    async def unwind(self) -> None:
        """Evicts the run, and waits until its handler has ended or is stuck."""
        self.evict()
        while not self.task.done() and not self.is_stuck:
            await asyncio.wait([self.task], timeout=RENEW_S)


@dataclass(eq=False, repr=False)
class RunCache:
    """The cached runs of one child process.

    Args:
        size: The maximum number of cached runs.
        active_claims: The keys of the claims whose outcomes Redis does not have yet.
        end_claim: Commits a claim's outcome while its handler stays suspended in memory.
    """

    engine: AsyncEngine
    size: int
    active_claims: Container[str]
    end_claim: Callable[[Claim, TaskOutcome], None]
    _runs: dict[str, CachedRun] = field(default_factory=dict, init=False)
    """The cached runs, by task ID."""
    _has_runs: asyncio.Event = field(default_factory=asyncio.Event, init=False)

    def admits(self, wait_s: float) -> bool:
        """Returns whether the cache would accept a run that will wait for at least `wait_s`."""
        # When the cache is full, reject new runs instead of evicting the oldest. The oldest run is
        # usually the next to resume.
        return len(self._runs) < self.size and wait_s < WAIT_MAX_S

    async def keep(self, run: CachedRun, outcome: TaskOutcome) -> bool:
        """Commits the outcome that suspends a task, and keeps its run in memory.

        Returns True when the run resumes, or False when it is evicted.
        """
        self._runs[run.claim.id] = run
        self._has_runs.set()
        outcome.is_cached = True
        self.end_claim(run.claim, outcome)
        return await run.resumes

    def has(self, task_id: str) -> bool:
        """Returns whether the task has a cached run, or an evicted run that has not ended yet."""
        return task_id in self._runs

    async def resume(self, claim: Claim) -> CachedRun | None:
        """Resumes the task's cached run under a new claim, and returns the run.

        Returns None if there is no cached run, or if the run cannot continue. In the second case
        the run is ended first, so that the task can be replayed.
        """
        run = self._runs.get(claim.id)
        if run is None:
            return None
        if _is_same_call(run.claim, claim):
            answer = await self._ask(calls.read_answer(run.claim.key))
            claim = _with_inputs_of(run.claim, claim)
            if answer is not None and not run.resumes.done() and run.take_claim(claim, answer):
                del self._runs[claim.id]
                run.claim = claim
                run.resumes.set_result(True)
                return run
        await run.unwind()
        return None

    async def remove(self, claim: Claim, *, has_clean_up: bool) -> None:
        """Removes a run whose handler has ended, so that other workers may claim the task."""
        run = self._runs[claim.id]
        # Make sure that the run is marked as evicted. It may not be yet, if another asyncio task
        # has ended the handler.
        run.evict()
        try:
            while claim.key in self.active_claims:  # noqa: ASYNC110 - only if it is evicted at once
                await asyncio.sleep(_POLL_S)
            cancellation = run.wait.cancellation
            call = calls.evict(claim.key, has_clean_up=has_clean_up, cancellation=cancellation)
            await self._ask(call)
        finally:
            del self._runs[claim.id]

    def drain(self) -> None:
        """Evicts all runs, and stops accepting new runs."""
        self.size = 0
        for run in self._runs.values():
            run.evict()

    async def wait_until_empty(self) -> None:
        """Waits, after `drain`, until all runs have unwound."""
        for run in list(self._runs.values()):
            await run.unwind()

    async def maintain(self) -> None:
        """Keeps the tasks of cached runs reserved for this process, until cancelled.

        Periodically renews the reservations in Redis, and evicts the runs that have waited for
        `WAIT_MAX_S`.
        """
        # Renew each shard in its own asyncio task, so that an unresponsive shard does not delay the
        # others.
        renewals = BackgroundTasks()
        try:
            while await self._has_runs.wait():
                await asyncio.sleep(RENEW_S)
                self._renew_or_evict(renewals)
                if not self._runs:
                    self._has_runs.clear()
        finally:
            renewals.cancel()

    def _renew_or_evict(self, renewals: BackgroundTasks) -> None:
        # Keep these loops out of `maintain`. That method never returns, so its loop variables would
        # keep the last runs and their arguments in memory.
        for page in self._pages_to_renew():
            renewals.start(self._renew(page))
        for run in self._runs.values():
            if clock.monotonic() - run.since >= WAIT_MAX_S:
                run.evict()

    def _pages_to_renew(self) -> list[list[CachedRun]]:
        by_shard: dict[int, list[CachedRun]] = {}
        for task_id, run in self._runs.items():
            # Skip a run whose suspension has not been committed yet. Redis reserves the task for
            # this process only at that commit, so there is no reservation to renew.
            is_reserved = run.claim.key not in self.active_claims
            if is_reserved and not run.is_stuck:
                by_shard.setdefault(shard_of(task_id), []).append(run)
        return [page for runs in by_shard.values() for page in chunks(runs, SMALL_PAGE)]

    async def _renew(self, runs: list[CachedRun]) -> None:
        by_key = {run.claim.key: run for run in runs}
        leaving = await self._ask(calls.renew(list(by_key)))
        for key in by_key if leaving is None else leaving:
            by_key[key].evict()

    async def _ask[T](self, call: Call[T]) -> T | None:
        """Sends a Redis call, and returns None if it fails.

        A failure is harmless, because the task is then replayed instead of resumed from memory.
        """
        with suppress(CoordqError, TimeoutError), skip_replica_wait():
            async with asyncio.timeout(CALL_TIMEOUT_S):
                return await self.engine.run(call)
        _log.debug("%s has failed, so cached runs are replayed", call.script)
        return None


def _is_same_call(earlier: Claim, claim: Claim) -> bool:
    """Returns whether a cached run that had the claim `earlier` may continue under `claim`.

    It may not if the task was stopped, held, retried by hand or replaced while it waited.
    """
    if claim.stop_reason or claim.is_held or claim.attempt != earlier.attempt:
        return False
    return claim.spec == earlier.spec and claim.args == (earlier.stored_args or earlier.args)


def _with_inputs_of(earlier: Claim, claim: Claim) -> Claim:
    """Returns a copy of `claim` with the arguments, state, journal and secrets of `earlier`."""
    return replace(
        claim,
        args=earlier.args,
        stored_args=earlier.stored_args,
        saved_state=earlier.saved_state,
        journal=earlier.journal,
        secret_names=earlier.secret_names,
        secret_defaults=earlier.secret_defaults,
        secrets=earlier.secrets,
    )
