"""Logs messages from Lua scripts, for example about tasks that failed outside any worker.

Scripts append messages to a list, and the worker or supervisor that pops a message logs it. See
lua/lib/script_log.lua.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from coordq.base.json_fields import parse_object
from coordq.base.terminal import printable
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.engine.tick import until_tick
from coordq.errors import CoordqError
from coordq.work.process.logs import TASK_LOGGER

EVERY_S: Final = 4.0
PAGE: Final = 200
_FIELDS: Final = ("task_id", "task_name", "queue", "reason")


async def run(engine: AsyncEngine) -> None:
    """Logs new messages until it is cancelled."""
    while True:
        await asyncio.sleep(until_tick(EVERY_S))
        await flush(engine)


async def flush(engine: AsyncEngine) -> None:
    """Logs the messages of all shards."""
    logger = logging.getLogger(TASK_LOGGER)
    for shard in range(engine.shards):
        root = keys.root(engine.namespace, shard)
        key = keys.script_log(root)
        losses_key = keys.script_log_losses(root)
        try:
            if not await engine.execute(shard, "EXISTS", key, losses_key):
                continue
            _write_losses(logger, await engine.execute_text(shard, "ZPOPMIN", losses_key, PAGE))
            while page := await engine.execute_text(shard, "LPOP", key, PAGE):
                for text in page:
                    _write(logger, text)
        # Log at debug level only, because the heartbeat already reports Redis outages.
        except CoordqError as error:
            logger.debug("cannot read the script log of shard %d, will retry: %s", shard, error)


def _write(logger: logging.Logger, text: str) -> None:
    entry = parse_object(text)
    fields: dict[str, object] = {name: entry[name] for name in _FIELDS if name in entry}
    logger.error("%s", printable(str(entry.get("message", text))), extra=fields)


def _write_losses(logger: logging.Logger, reply: list[str]) -> None:
    for line, count in chunks(reply, 2):
        owner, _, what = line.partition("\t")
        logger.warning("%s", printable(f"{owner} has lost its {float(count):.0f} oldest {what}"))
