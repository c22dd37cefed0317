"""Measures what a full channel loses, and how long its critical messages wait."""

from __future__ import annotations

import multiprocessing
import time
from typing import Any, Final

from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import PAYLOAD, Figures, quantile
from coordq import connect
from coordq.base import clock

TOPIC: Final = "bench.topic"
OVERFLOW_S: Final = 60.0
BOUND: Final = 100_000
BOUND_BYTES: Final = 8 * 1024 * 1024
SLOW_S: Final = 0.02
_SPAWN = multiprocessing.get_context("spawn")


def _flood(arguments: tuple[str, float]) -> int:
    """Publishes as fast as possible; returns the number of messages."""
    url, seconds = arguments
    amount = 0
    end = clock.monotonic() + seconds
    with connect(url) as client:
        while clock.monotonic() < end:
            items = [(TOPIC, {"payload": PAYLOAD}) for _ in range(100)]
            amount += len(client.bus.publish_many(items, timeout=None))
    return amount


def _alarm(arguments: tuple[str, float]) -> int:
    """Publishes a critical message every 50 ms; returns their number."""
    url, seconds = arguments
    amount = 0
    end = clock.monotonic() + seconds
    with connect(url) as client:
        while clock.monotonic() < end:
            client.bus.publish(TOPIC, {"at": clock.monotonic()}, priority="critical")
            amount += 1
            time.sleep(0.05)
    return amount


def overflow(server: BenchmarkServer) -> Figures:
    """Two processes fill a channel whose consumer is ten times slower, until everything is read."""
    waits: list[float] = []
    read = 0
    peak = 0
    with connect(server.url) as client, client.bus.subscribe("bench.*", group="g") as messages:
        client.bus.set_channel_capacity("**", max_entries=BOUND, max_bytes=BOUND_BYTES)
        empty = server.snapshot().memory
        with _SPAWN.Pool(2) as pool:
            flood = pool.apply_async(_flood, ((server.url, OVERFLOW_S),))
            alarm = pool.apply_async(_alarm, ((server.url, OVERFLOW_S),))
            done: list[Any] = []
            while True:
                busy = not (flood.ready() and alarm.ready())
                done = messages.receive_many(20, 1.0, ack=done)
                now = clock.monotonic()
                waits += [now - delivery.body["at"] for delivery in done if "at" in delivery.body]
                read += len(done)
                if busy:
                    peak = max(peak, server.snapshot().memory)
                    time.sleep(SLOW_S)
                elif not done:
                    break
            sent = flood.get() + alarm.get()
    server.flush()
    return {
        "bus: overflow, lost of what was published": sent - read,
        "bus: overflow, published": sent,
        "bus: overflow, Redis memory : bound": (peak - empty) / BOUND_BYTES,
        "bus: overflow, critical p99, ms": quantile(waits, 99) * 1000,
    }
