"""Helpers for the tests of causal order."""

from __future__ import annotations

from coordq import Client

LONG_TIMEOUT = 600.0
"""A timeout that no test reaches."""


def sharded(url: str, shards: int) -> str:
    """The same URL with a number of shards."""
    return f"{url}{'&' if '?' in url else '?'}shards={shards}"


def now_ms(client: Client) -> int:
    """The current time by Redis's clock."""
    seconds, micros = client.engine.execute(0, "TIME")
    return int(seconds) * 1000 + int(micros) // 1000


def visibility_deadlines(client: Client) -> list[float]:
    """The times at which the in-flight messages of group g are redelivered."""
    key = f"cq:{{{client.namespace}.0}}:bus:in-flight:g"
    return [
        float(score) for score in client.engine.execute(0, "ZRANGE", key, 0, -1, "WITHSCORES")[1::2]
    ]
