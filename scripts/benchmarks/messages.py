"""Shared by benchmarks of messages: publishing, reading in parallel, and the raw limit of Redis."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable
from statistics import quantiles
from typing import Any, Final

from benchmarks.raw_redis import RawClient
from coordq import Client
from coordq.base import clock

BATCH: Final = 500
READ: Final = 100
"""How many messages a consumer receives at once."""
TOPIC: Final = "bench.topic"
_PAYLOAD: Final = "x" * 100
_SPAWN: Final = multiprocessing.get_context("spawn")

Span = tuple[float, float, int]
"""When reading began and ended, and how many messages were read."""


def body(number: int, **more: object) -> dict[str, object]:
    """The body of a message."""
    return {"i": number, "payload": _PAYLOAD, **more}


def publish_batches(client: Client, amount: int) -> float:
    """Publishes messages in batches; returns the seconds that it took."""
    start = clock.monotonic()
    for first in range(0, amount, BATCH):
        numbers = range(first, min(first + BATCH, amount))
        client.bus.publish_many([(TOPIC, body(number)) for number in numbers])
    return clock.monotonic() - start


def rate_of(read: Callable[[Any], Span], source: Any, processes: int) -> float:
    """Returns how many messages a second so many processes read together."""
    with _SPAWN.Pool(processes) as pool:
        spans = pool.map(read, [(source, number) for number in range(processes)], chunksize=1)
    seen = [span for span in spans if span[2]]
    return sum(span[2] for span in seen) / (
        max(span[1] for span in seen) - min(span[0] for span in seen)
    )


def _read_raw(arguments: tuple[int, int]) -> Span:
    port, number = arguments
    raw = RawClient(port)
    try:
        return raw.take_all("raw:s", "g", f"c{number}", READ)
    finally:
        raw.close()


def raw_rate(raw: RawClient, port: int, amount: int) -> float:
    """Returns how many entries a second two processes read and delete with redis-py alone."""
    raw.fill_stream("raw:s", "g", amount)
    return rate_of(_read_raw, port, 2)


def cpu_us(before_s: float, after_s: float, amount: int) -> float:
    """The CPU time for each item, in microseconds."""
    return (after_s - before_s) / amount * 1e6


def quantile(values: list[float], percent: int) -> float:
    """The value that is larger than so many percent of the values."""
    return quantiles(values, n=100)[percent - 1]
