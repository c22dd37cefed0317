"""Deletes expired flows and surplus results. Workers do it, as a fleet may have no supervisor."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError
from coordq.work.jobs.calls import expire_logs
from coordq.work.tasks.calls.maintenance import trim_results

EVERY_S: Final = 60.0
PAGE_PAUSE_S: Final = 0.02
"""The pause between two pages of deletions, which lets Redis serve other clients."""

_log = logging.getLogger("coordq.worker")


async def run(engine: AsyncEngine) -> None:
    """Cleans up once a minute, until cancelled."""
    while True:
        await asyncio.sleep(EVERY_S)
        await delete_expired(engine)


async def delete_expired(engine: AsyncEngine) -> None:
    """Deletes the flows whose `ttl` is over, old results and old logs of jobs, in pages."""
    from coordq.work.flows.status.calls import cleanup  # Imported here to keep worker startup fast.

    for shard in range(engine.shards):
        try:
            # Repeat while more flows have already expired, which `due_in_ms == 0` indicates.
            while (await engine.run(cleanup(shard))).due_in_ms == 0:  # noqa: ASYNC110
                await asyncio.sleep(PAGE_PAUSE_S)
            while await engine.run(trim_results(shard)):  # noqa: ASYNC110
                await asyncio.sleep(PAGE_PAUSE_S)
            while await engine.run(expire_logs(shard)):  # noqa: ASYNC110
                await asyncio.sleep(PAGE_PAUSE_S)
        except CoordqError as error:  # the heartbeat reports an outage of Redis
            _log.debug("cannot delete expired flows and results, will retry: %s", error)
