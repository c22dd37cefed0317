"""Lets a worker or a supervisor look for lost writes. See `coordq.engine.data_loss`."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.tick import until_tick
from coordq.errors import CoordqError

PAUSE_S: Final = 1.0
PAUSE_MAX_S: Final = 16.0

_log = logging.getLogger("coordq")


def start(engine: AsyncEngine, tasks: BackgroundTasks, *, name: str) -> None:
    """Starts a loop for each shard, so that one that is down does not hold up the others."""
    engine.loss_detector.process_name = name
    engine.loss_detector.start_watching(engine.shards)
    for shard in range(engine.shards):
        tasks.keep_running(partial(_watch, engine, shard))


async def _watch(engine: AsyncEngine, shard: int) -> None:
    pause_s = PAUSE_S
    had_marked = False
    while True:
        try:
            has_marked = await check_shard(engine, shard)
        except CoordqError as error:  # the heartbeat reports an outage of Redis
            _log.debug("shard %d is checked for lost writes later: %s", shard, error)
        else:
            # One process is enough to write the marks, so the rest of a large fleet asks rarely.
            # That one keeps its pace after a single miss, since its last mark may have been late.
            pause_s = PAUSE_S if has_marked or had_marked else min(2 * pause_s, PAUSE_MAX_S)
            had_marked = has_marked
        await asyncio.sleep(until_tick(pause_s))


async def check_shard(engine: AsyncEngine, shard: int) -> bool:
    """Checks a shard once, and returns whether this has added a mark."""
    # The first call does not wait for replicas, since a loss must be reported without them too.
    has_marked = await engine.check_data_loss(shard, marking=True)
    if engine.durability.is_on:
        await engine.run(engine.loss_detector.check(shard, durable=True, confirmed=True))
    return has_marked
