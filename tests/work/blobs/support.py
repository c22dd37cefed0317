"""Large values, and what tests do to the index of blobs."""

from __future__ import annotations

from coordq import Client
from coordq.base.clock import now_ms
from coordq.engine import keys
from coordq.work.tasks.blobs._sync.api import sweep

LARGE = "é" + "x" * 1_200_000


def tracked(client: Client) -> list[str]:
    """The names of the blobs that Redis knows."""
    key = keys.root(client.namespace, 0) + "blobs"
    return [name.decode() for name in client.engine.execute(0, "ZRANGE", key, 0, -1)]


def let_time_pass(client: Client, *, holds_too: bool = True, days: int = 9) -> None:
    """Makes all blobs due for a check, and acts as if their holds had expired `days` ago."""
    hold = f"0 {now_ms() - days * 86_400_000}"
    root = keys.root(client.namespace, 0)
    for name in tracked(client):
        if holds_too:
            client.engine.execute(0, "HSET", root + "blob-holds", name, hold)
        client.engine.execute(0, "ZADD", root + "blobs", 1, name)


def sweep_later(client: Client, *, holds_too: bool = True, days: int = 9) -> None:
    """Sweeps as a worker would some time from now."""
    let_time_pass(client, holds_too=holds_too, days=days)
    sweep(client.engine, 0)


def expire(client: Client, task_id: str) -> None:
    """Lets the record of a task expire, of which Redis tells nobody."""
    client.engine.execute(0, "PEXPIREAT", keys.task(keys.root(client.namespace, 0), task_id), 1)
