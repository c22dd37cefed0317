"""Receives a worker's commands through Redis: cancel a task, drain, stop, dump the stacks.

They arrive at once, but may be lost. A cancel that is lost comes late, not never: the next full
heartbeat tells of it as well.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from typing import Final

from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError
from coordq.runtime.worker.ipc import Message, parse

BLOCK_S: Final = 20.0
RETRY_S: Final = 0.5

_log = logging.getLogger("coordq.worker")


async def listen(
    engine: AsyncEngine, shard: int, *, worker: str, handle: Callable[[Message], None]
) -> None:
    """Pass the commands that arrive on one shard to `handle`, for ever."""
    connection = await engine.dedicated(shard)
    key = keys.inbox(keys.root(engine.namespace, shard), worker)
    try:
        while True:
            try:
                reply = await connection.block("BLPOP", key, timeout_s=BLOCK_S)
            except CoordqError:
                await asyncio.sleep(RETRY_S * random.uniform(0.5, 1.5))
                continue
            if reply is None:
                continue
            message = parse(reply[1])
            if message is None:
                _log.warning("ignored a command that is not a JSON object: %.80r", reply[1])
                continue
            try:
                handle(message)
            except Exception:  # noqa: BLE001 - one bad command must not end the process
                _log.exception("ignored a command that failed: %.80r", reply[1])
    finally:
        await connection.close()
