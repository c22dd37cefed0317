"""Ends the work of a child: waits for its handlers or stops them, and gives up its claims."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.ids import shard_of
from coordq.base.subprocesses import kill_left_by
from coordq.engine.call import SMALL_PAGE, chunks
from coordq.engine.durability import skip_replica_wait
from coordq.work.process import exit_deadline
from coordq.work.process.redis_outages import last_call
from coordq.work.tasks.calls.finish import finish
from coordq.work.tasks.calls.heartbeat import release
from coordq.work.worker import ipc
from coordq.work.worker.child.claiming.task_consumer import LAST_CLAIM_S
from coordq.work.worker.child.parts import ChildParts
from coordq.work.worker.child.running.stop_reasons import SHUTDOWN
from coordq.work.worker.settings import claimant_names
from coordq.work.worker.shared_claim_table import ClaimPhase

ORPHAN_S: Final = 0.7
"""How long a child whose parent has died waits for its cancelled handlers."""
CANCELLED_S: Final = 3.0
"""How long a child that is told to stop waits for its cancelled handlers to end by themselves."""
FINALLY_S: Final = 2.0
"""How much longer it waits for their `finally` blocks, after interrupting their threads.

Both waits must end well before `shutdown.STOP_S`, when the parent kills the child.
"""
LAST_COMMIT_S: Final = 0.5
"""How long a child that stops waits for Redis to store the outcomes of its last runs."""
END_HOOKS_S: Final = 15.0
"""How long to wait for a run's clean-up after giving up on its unresponsive thread.

The clean-up closes the run's dependencies and calls its hooks.
"""
INTERRUPTED_EXIT_S: Final = 30.0
"""How long after interrupting its threads a child is forced to exit.

The limit is needed because interrupting a thread can deadlock the process.
"""
POLL_S: Final = 0.05

_log = logging.getLogger("coordq.worker")


class ChildDrain:
    """Drains one child.

    Args:
        has_own_process: False if the child is a thread in the process of a test.
    """

    def __init__(self, parts: ChildParts, *, has_own_process: bool) -> None:
        self._parts = parts
        self._has_own_process = has_own_process
        self.is_orphan = False
        """Whether the parent has died."""

    async def run(self, stop_requested: asyncio.Event, *, shares_slots: bool) -> None:
        """Stops claiming, lets handlers finish or cancels them, and releases remaining claims."""
        parts = self._parts
        for consumer in parts.consumers:
            consumer.drain()
        parts.runner.cache.drain()
        if parts.messages:
            parts.messages.drain()
        # Release the claimed tasks that have not started, unless this child is handing its slots
        # over to a replacement, as it does at `max_tasks`. With `max_tasks=1`, each new child could
        # otherwise claim the same task, reach its limit and release the task again.
        if not shares_slots:
            parts.runner.cancel_all(SHUTDOWN, where=lambda active: active.waiting)
        emptied: asyncio.Future[bool] = BackgroundTasks.start_awaited(self._wait_until_empty())
        stopping: asyncio.Future[bool] = BackgroundTasks.start_awaited(stop_requested.wait())
        await asyncio.wait({emptied, stopping}, return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        if not emptied.done():
            await self._stop_handlers(emptied)
        if not emptied.done() or not emptied.result():
            emptied.cancel()
            await self._give_up_claims()

    async def _stop_handlers(self, emptied: asyncio.Future[bool]) -> None:
        """Cancels all handlers, and interrupts the threads that keep running."""
        parts = self._parts
        threads = parts.executor.threads
        parts.runner.cancel_all(SHUTDOWN)
        if parts.messages:
            parts.messages.cancel_all(SHUTDOWN)

        def has_nothing_to_wait_for() -> bool:
            stuck = threads.stuck_keys()
            return emptied.done() or (bool(stuck) and parts.running_keys() <= stuck)

        await _wait_until(has_nothing_to_wait_for, ORPHAN_S if self.is_orphan else CANCELLED_S)
        if not self._has_own_process:
            # An interrupted handler might never release a lock that the test needs.
            threads.stop_waiting()
        if self._has_own_process and threads.interrupt():
            await self._wait_for_interrupted_threads()
        elif not self.is_orphan:
            await _wait_until(has_nothing_to_wait_for, FINALLY_S)
        if not parts.runner.withholds_outcomes:
            await asyncio.wait({emptied}, timeout=LAST_COMMIT_S)

    async def _wait_for_interrupted_threads(self) -> None:
        """Gives the runs of interrupted threads time to end, and then gives up on the threads."""
        parts = self._parts
        threads = parts.executor.threads
        exit_deadline.set_after(INTERRUPTED_EXIT_S)
        # Kill the subprocesses, to unblock any thread that is waiting for one.
        await self.kill_subprocesses()
        if await _wait_until(lambda: not parts.running_keys(), FINALLY_S):
            return
        if self.is_orphan:
            threads.stop_waiting()
            return
        # Some handler threads could not be stopped. Keep their tasks claimed until this process has
        # exited, so that no other worker runs them at the same time.
        parts.runner.withholds_outcomes = True
        if parts.messages:
            parts.messages.withhold_settlements()
        stuck = threads.stuck_keys()
        threads.stop_waiting()
        await _wait_until(lambda: stuck.isdisjoint(parts.running_keys()), END_HOOKS_S)

    async def _give_up_claims(self) -> None:
        """Hands the remaining claims to the parent, which ends them once this process exits."""
        parts = self._parts
        calls = parts.messages.withheld_calls() if parts.messages else []
        given_up = {key: await parts.executor.give_up(key) for key in list(parts.slots.active)}
        for key, active in parts.slots.active.items():
            # Mark the claim as not running, so that the parent does not blame its task for this
            # exit.
            parts.slots.set_phase(active, ClaimPhase.WAITING)
            outcome = active.outcome or given_up.get(key)
            if outcome:
                calls.append(finish(shard_of(active.claim.id), [outcome], release=parts.release))
        for call in calls:
            parts.parent.send({"event": "call-after-exit", "call": ipc.dump_call(call)})
        if self.is_orphan:
            await self.kill_subprocesses()
        # Normally the parent releases the child's claims after the child exits. The child must
        # release them itself in two cases:
        # - The parent has died.
        # - The child knows of no claims, so the parent will release nothing. Redis may still have
        #   granted a claim whose reply was lost.
        if self.is_orphan or not parts.slots.active:
            await self._release_rest()

    async def _wait_until_empty(self) -> bool:
        """Waits until the child holds no claims.

        Returns False if Redis may have granted a claim whose reply never arrived.
        """
        parts = self._parts
        closed = [await consumer.wait_until_drained() for consumer in parts.consumers]
        closed.append(await self._wait_for_slots())
        await parts.runner.cache.wait_until_empty()
        if parts.messages:
            await parts.messages.wait_until_empty()
        return all(closed)

    async def _wait_for_slots(self) -> bool:
        """Waits until all slots are free, and returns True.

        Slots may stay reserved for a claim call that Redis never answers. If only such slots remain
        for `LAST_CLAIM_S`, this gives up and returns False.
        """
        while True:
            held_claims = bool(self._parts.slots.active)
            try:
                async with asyncio.timeout(LAST_CLAIM_S):
                    await self._parts.slots.wait_until_empty()
            except TimeoutError:
                if not held_claims and not self._parts.slots.active:
                    return False
            else:
                return True

    async def _release_rest(self) -> None:
        """Releases the remaining claims, including any whose reply from Redis was lost."""
        parts = self._parts
        members = list(parts.slots.active)
        claimants = claimant_names(parts.name)

        async def release_all() -> None:
            for shard in range(parts.engine.shards):
                on_shard = [member for member in members if shard_of(member) == shard]
                # Call `release` at least once, even with an empty list. Redis may have granted
                # claims whose reply never arrived, and those must be released too.
                for page in list(chunks(on_shard, SMALL_PAGE)) or [[]]:
                    await parts.engine.run(release(shard, page, claimants=claimants))

        with skip_replica_wait():  # A missing replica would use up the time for the last call.
            await last_call(release_all(), f"{len(members)} claims could not be released", log=_log)

    async def kill_subprocesses(self) -> None:
        """Kills the subprocesses of the handlers, unless they may belong to a test."""
        if self._has_own_process:
            await kill_left_by(os.getpid())


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Polls a condition for up to `timeout_s`, and returns whether it became true."""
    deadline = clock.monotonic() + timeout_s
    while not condition() and clock.monotonic() < deadline:  # noqa: ASYNC110 - only at the exit
        await asyncio.sleep(POLL_S)
    return condition()
