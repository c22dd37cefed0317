"""Benchmarks topologies and circuit breakers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import Figures
from coordq import Client, connect, connect_async
from coordq.base import clock
from coordq.errors import BreakerOpen
from coordq.fleet.topology.access import AccessView
from coordq.fleet.topology.factory import make_topology
from coordq.fleet.topology.validate import check_topology

AGENTS: Final = 1_000
ASKED: Final = 200_000
CALLS: Final = 20_000
REPORTS: Final = 2_000
LEARNERS: Final = 10
KINDS: Final = ("mesh", "tree", "groups")


class _Broken(Exception):
    """The error of the guarded call."""


def _fail() -> None:
    raise _Broken


def breakers(server: BenchmarkServer) -> Figures:
    """Measures a topology of 1,000 agents, and closed, failing and open breakers."""
    figures = _topology()
    with connect(server.url) as client:
        figures |= _set(client) | _breaker(client)
    figures["breaker: known to 10 other clients after, ms"] = asyncio.run(_learned_ms(server.url))
    server.flush()
    return figures


def _names() -> list[str]:
    return [f"agent-{number}" for number in range(AGENTS)]


def _topology() -> Figures:
    figures: Figures = {}
    names = _names()
    for kind in KINDS:
        start = clock.monotonic()
        topology = check_topology(make_topology(kind, names))
        figures[f"topology of 1,000, {kind}: make and check, ms"] = _ms(start)
        start = clock.monotonic()
        view = AccessView(1, topology)
        figures[f"topology of 1,000, {kind}: compile, ms"] = _ms(start)
        pairs = [(names[index % AGENTS], names[index * 7 % AGENTS]) for index in range(ASKED)]
        start = clock.monotonic()
        for sender, other in pairs:
            view.can_send(sender, other)
        spent_s = clock.monotonic() - start
        figures[f"topology of 1,000, {kind}: can_send, us"] = spent_s / ASKED * 1e6
    return figures


def _ms(start: float) -> float:
    return (clock.monotonic() - start) * 1000


def _set(client: Client) -> Figures:
    start = clock.monotonic()
    client.topology.set("mesh", _names())
    set_ms = _ms(start)
    start = clock.monotonic()
    client.topology.view(max_age=0)
    return {
        "topology of 1,000, mesh: set, ms": set_ms,
        "topology of 1,000, mesh: fetch anew, ms": _ms(start),
    }


def _breaker(client: Client) -> Figures:
    def succeed() -> None:
        with client.breakers.guard("good"):
            pass

    def fail() -> None:
        try:
            with client.breakers.guard("bad"):
                _fail()
        except (_Broken, BreakerOpen):
            pass

    client.breakers.close("bad")
    closed_us = _each_us(succeed, CALLS)
    failed_us = _each_us(fail, REPORTS)
    client.breakers.open("bad")
    return {
        "breaker: guard a call, closed, us": closed_us,
        "breaker: tell of a failure, us": failed_us,
        "breaker: refuse a call, open, us": _each_us(fail, CALLS),
    }


def _each_us(call: Callable[[], None], times: int) -> float:
    start = clock.monotonic()
    for _ in range(times):
        call()
    return (clock.monotonic() - start) / times * 1e6


async def _learned_ms(url: str) -> float:
    """From the failure that opens the breaker until the slowest of ten busy clients stops calling.

    Each client makes a hundred calls a second.
    """
    opened_s = [float("inf")]

    async def learner() -> float:
        async with connect_async(url) as client:
            while True:
                try:
                    async with client.breakers.guard("spread"):
                        await asyncio.sleep(0.01)
                except BreakerOpen:
                    return clock.monotonic() - opened_s[0]

    async with connect_async(url) as client:
        await client.breakers.set("spread", failure_rate=0)
        learners = [asyncio.create_task(learner()) for _ in range(LEARNERS)]
        await asyncio.sleep(1.5)
        for _ in range(5):
            opened_s[0] = clock.monotonic()  # others may learn of the last failure sooner
            try:
                async with client.breakers.guard("spread"):
                    _fail()
            except _Broken:
                pass
        took_s = await asyncio.gather(*learners)
    return max(took_s) * 1000
