"""Receives a worker's commands through Redis: cancel a task, drain, stop, dump the stacks.

Commands arrive at once, but may be lost. A lost cancellation is only delayed, since the next full
heartbeat reports it as well.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from coordq.engine import keys
from coordq.engine.call import Call
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError
from coordq.work.worker.ipc import parse

if TYPE_CHECKING:  # The sync client imports this module, and must not load the async engine.
    from coordq.engine.async_engine import AsyncEngine

COMMAND_TTL_MS: Final = 60_000
BLOCK_S: Final = 20.0
RETRY_S: Final = 0.5

_log = logging.getLogger("coordq.worker")


async def listen(
    engine: AsyncEngine, shard: int, *, worker: str, handle: Callable[[dict[str, Any]], None]
) -> None:
    """Calls `handle` with each command that arrives on one shard, until cancelled."""
    key = keys.inbox(keys.root(engine.namespace, shard), worker)
    async with await engine.dedicated(shard) as connection:
        while True:
            try:
                # Do not wait for replicas: a timeout would drop a command that was already popped.
                with skip_replica_wait():
                    reply = await connection.block("BLPOP", key, timeout_s=BLOCK_S)
            except CoordqError:
                await asyncio.sleep(RETRY_S * random.uniform(0.5, 1.5))
                continue
            if reply is None:
                continue
            _key, command = reply
            message = parse(command)
            if message is None:
                _log.warning("ignored a command that is not a JSON object: %.80r", command)
                continue
            try:
                handle(message)
            except Exception:  # noqa: BLE001 - one bad command must not end the process
                _log.exception("ignored a command that failed: %.80r", command)


def reply_inbox_name(command_id: str) -> str:
    """Returns the name of the inbox in which the sender of a command waits for replies."""
    return f"order.{command_id}"


def reply_to_command(command_id: str, message: dict[str, Any]) -> Call[int]:
    """Returns the call that replies to a command. Its result is the number of unread replies."""
    text = json.dumps(message, separators=(",", ":"))
    return Call("spawner/reply_to_command", 0, (command_id, text, COMMAND_TTL_MS), int)
