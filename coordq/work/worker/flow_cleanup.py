"""Deletes expired flows, which would otherwise fill the Redis of a fleet without a supervisor."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError

EVERY_S: Final = 60.0
PAGE_PAUSE_S: Final = 0.02
"""The pause between two pages of deletions, which lets Redis serve other clients."""

_log = logging.getLogger("coordq.worker")


async def run(engine: AsyncEngine) -> None:
    """Deletes expired flows once a minute, until cancelled."""
    while True:
        await asyncio.sleep(EVERY_S)
        await delete_expired(engine)


async def delete_expired(engine: AsyncEngine) -> None:
    """Deletes all flows whose `ttl` is over, a page at a time."""
    from coordq.work.flows.status.calls import cleanup  # Imported here to keep worker startup fast.

    for shard in range(engine.shards):
        try:
            # Repeat while more flows have already expired, which `due_in_ms == 0` indicates.
            while (await engine.run(cleanup(shard))).due_in_ms == 0:  # noqa: ASYNC110
                await asyncio.sleep(PAGE_PAUSE_S)
        except CoordqError as error:  # the heartbeat reports an outage of Redis
            _log.debug("cannot delete expired flows, will retry: %s", error)
