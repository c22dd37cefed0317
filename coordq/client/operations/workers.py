"""Commands to live workers, shared by both clients."""

from __future__ import annotations

import json
from typing import Final

from coordq.client.operations.operation import Operation, RedisCommand
from coordq.client.operations.queues import read_stats
from coordq.engine import keys
from coordq.errors import NotFound

INBOX_TTL_S: Final = 60
"""A command that no worker has fetched by then was for a worker that is gone."""


def send_command(namespace: str, shards: int, worker: str, command: str) -> Operation[None]:
    """Puts a command into the inbox of a live worker. Raises NotFound (worker-not-found)."""
    stats = yield from read_stats(shards)
    if all(live.name != worker for live in stats.workers):
        names = ", ".join(live.name for live in stats.workers) or "none"
        raise NotFound(
            f"No live worker is called {worker!r}; alive: {names}.",
            code="worker-not-found",
            worker=worker,
        )
    inbox = keys.inbox(keys.root(namespace, 0), worker)
    yield RedisCommand(0, ("RPUSH", inbox, json.dumps({"do": command})))
    yield RedisCommand(0, ("EXPIRE", inbox, INBOX_TTL_S))
