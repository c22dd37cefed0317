"""Monitors Redis for lost writes, evicted keys and clock steps (sudden jumps of its clock).

Workers and supervisors periodically write a *mark* to each shard. A mark that later goes missing
shows that Redis has lost writes. See `coordq.engine.data_loss` for the details.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import Final

from coordq.base import features
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call, paged
from coordq.engine.data_loss import ClockStep
from coordq.engine.durability import skip_replica_wait
from coordq.engine.tick import until_tick
from coordq.errors import CoordqError
from coordq.work.process.snapshot_keeper import SnapshotKeeper

PAUSE_S: Final = 1.0
PAUSE_MAX_S: Final = 16.0
"""The longest pause between two checks of a shard.

It must be shorter than `CLOCK.GAP_MIN_MS`, or the pause would look like a jump of Redis's clock.
"""
LAST_MARK_S: Final = 0.5

_log = logging.getLogger("coordq")


def start(engine: AsyncEngine, tasks: BackgroundTasks, *, name: str) -> None:
    """Starts one monitoring loop per shard, so that an unreachable shard blocks no other shard."""
    engine.loss_detector.process_name = name
    engine.loss_detector.start_watching(engine.shards)
    snapshots = SnapshotKeeper(engine, tasks)
    for shard in range(engine.shards):
        tasks.keep_running(partial(_watch, engine, shard, snapshots))


async def _watch(engine: AsyncEngine, shard: int, snapshots: SnapshotKeeper) -> None:
    pause_s = PAUSE_S
    had_marked = False
    while True:
        snapshots.look(shard)
        try:
            has_marked = await check_shard(engine, shard)
        # Log at debug level only, because the heartbeat already reports Redis outages.
        except CoordqError as error:
            _log.debug("cannot check shard %d for lost writes, will retry: %s", shard, error)
        else:
            # Check less often if another process is monitoring the shard too. A check writes a
            # marker only if there is no recent marker. After one check without a write, that marker
            # may still be our own. After two in a row, it is probably another process's.
            pause_s = PAUSE_S if has_marked or had_marked else min(2 * pause_s, PAUSE_MAX_S)
            had_marked = has_marked
        await asyncio.sleep(until_tick(pause_s))


async def check_shard(engine: AsyncEngine, shard: int) -> bool:
    """Checks whether a shard has lost writes, for example in a failover.

    A check can leave a marker in Redis. If a later check does not find that marker, writes were
    lost. Returns whether this check wrote a new marker.
    """
    # The first call does not wait for replicas, so a loss is reported even if they are down.
    has_marked = await check_and_follow_clock(engine, shard)
    if engine.durability.is_waiting(shard):
        is_strict = engine.durability.is_strict
        await engine.run(engine.loss_detector.check(shard, durable=is_strict, confirmed=True))
    return has_marked


async def check_and_follow_clock(engine: AsyncEngine, shard: int) -> bool:
    """Checks a shard for lost writes, and adjusts its timers if Redis's clock has jumped.

    Does not wait for replicas. Returns whether the check wrote a new marker, by which later checks
    detect lost writes.
    """
    watch = engine.loss_detector.clock
    has_marked = await engine.check_data_loss(shard, marking=True)
    if shard in watch.ahead_ms:
        # By comparison with its own clock, this process has noticed that Redis's clock jumped
        # forward. Run the data loss check again, to tell its script the size of the jump.
        await engine.check_data_loss(shard)
    step = watch.steps.pop(shard, None)
    if step is None:
        return has_marked
    # Do not wait for replicas. If a failover loses the timer adjustment, it is simply repeated.
    with skip_replica_wait():
        if step.step_ms < 0:
            await _replan_schedules(engine, shard, step)
        await engine.run(move_timers(shard, step))
    return has_marked


async def _replan_schedules(engine: AsyncEngine, shard: int, step: ClockStep) -> None:
    if await engine.execute(shard, "EXISTS", keys.schedules(keys.root(engine.namespace, shard))):
        with features.loading:
            from coordq.work.schedules.clock_steps import replan
        await replan(engine, shard, step)


def move_timers(shard: int, step: ClockStep) -> Call[None]:
    """Shifts leases and timers by the size of a clock jump, and marks the jump as handled."""
    return paged("engine/move_timers", shard, (step.from_ms, step.step_ms), lambda _: None)


async def add_last_marks(engine: AsyncEngine) -> None:
    """Records a clean shutdown, so that a later Redis restart does not raise a data loss alert."""
    is_strict = engine.durability.is_strict
    # Give up quickly, so that the exit is not delayed. At worst, a later Redis restart is reported
    # as a possible data loss.
    with suppress(CoordqError, TimeoutError), skip_replica_wait():
        async with asyncio.timeout(LAST_MARK_S):
            await engine.run_many(
                engine.loss_detector.check(shard, durable=is_strict, is_last=True)
                for shard in range(engine.shards)
            )
