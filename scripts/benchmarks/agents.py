"""Benchmarks the agent registry with 1,000 agents, and balancers when some agents answer slowly."""

from __future__ import annotations

import heapq
import json
import random
from collections.abc import Callable
from statistics import median, quantiles
from time import thread_time
from typing import Any, Final

from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import Figures
from coordq import Client, connect
from coordq.base import clock
from coordq.fleet.agents import calls
from coordq.fleet.agents.balancers.model import BalancerCandidate
from coordq.fleet.agents.balancers.strategies import KINDS, make_balancer
from coordq.fleet.agents.model import make_profile
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat

AGENTS: Final = 1_000
WORKERS: Final = 50
ROLES = 10
CAPABILITIES = 7
CALLS: Final = 2_000
ARRIVALS: Final = 30_000
FAST_MS = 10.0
SLOW_MS = 50.0
FAST = 8
SLOW = 2
USE: Final = 0.6
"""The load, as a share of what all agents could do."""


def agents(server: BenchmarkServer) -> Figures:
    """Measures a full registry, and 30,000 calls to ten agents of which two are slow."""
    with connect(server.url) as client:
        figures = _registered(client) | _looks(client)
    server.flush()
    return figures | _tails()


def _hosted(worker: int) -> list[int]:
    return list(range(worker, AGENTS, WORKERS))


def _registered(client: Client) -> Figures:
    """50 workers send heartbeats and register 20 agents each."""
    took_s = 0.0
    for worker in range(WORKERS):
        numbers = _hosted(worker)
        name = f"worker-{worker}"
        info: dict[str, Any] = {
            "worker": name,
            "zone": f"zone-{worker % 5}",
            "slots": 64,
            "running": worker,
            "agents": [{"name": _name(number), "role": "", "tasks": ["job"]} for number in numbers],
            "by_agent": {_name(number): _done(number) for number in numbers},
        }
        request = HeartbeatRequest(name, (), json.dumps(info).encode(), lease_ms=600_000)
        client.engine.run(heartbeat(0, request))
        profiles = {
            _name(number): make_profile(
                _name(number),
                role=f"role-{number % ROLES}",
                capabilities=["http", f"skill-{number % CAPABILITIES}"],
                tasks=["job"],
                interests=f"orders of district {number}",
            )
            for number in numbers
        }
        began = clock.monotonic()
        client.engine.run(calls.set_hosted_agents(name, profiles))
        took_s += clock.monotonic() - began
    return {"agents: register 1,000 on 50 workers, ms": took_s * 1000}


def _name(number: int) -> str:
    return f"agent-{number}"


def _done(number: int) -> dict[str, int]:
    return {
        "running": number % 3,
        "succeeded": 10 * (number % 13),
        "failed": number % 4,
        "worked_ms": 1000 * (1 + number % 17),
    }


def _looks(client: Client) -> Figures:
    queries: dict[str, Callable[[], object]] = {
        "find by role": lambda: client.agents.find(role="role-3"),
        "find by words": lambda: client.agents.find(text="orders district 77", limit=10),
        "find among all": lambda: client.agents.find(task="job", limit=10),
        "recommend by skill": lambda: client.agents.recommend(capabilities=["skill-3"], limit=5),
        "recommend among all": lambda: client.agents.recommend("job", limit=5),
    }
    figures: Figures = {}
    for name, call in queries.items():
        call()
        cpu_s = thread_time()
        times = [_ms(call) for _ in range(CALLS)]
        figures[f"agents, 1,000: {name}, p50, ms"] = median(times)
        figures[f"agents, 1,000: {name}, p99, ms"] = quantiles(times, n=100)[-1]
        figures[f"agents, 1,000: {name}, CPU, ms"] = (thread_time() - cpu_s) / CALLS * 1000
    return figures


def _ms(call: Callable[[], object]) -> float:
    began = clock.monotonic()
    call()
    return (clock.monotonic() - began) * 1000


def _tails() -> Figures:
    """Simulates response times including the queue; the speed of the machine has no influence."""
    figures: Figures = {}
    for kind in KINDS:
        times = waits(kind)
        cut = quantiles(times, n=100)
        figures[f"balance, 2 of 10 slow: {kind}, p50, ms"] = median(times)
        figures[f"balance, 2 of 10 slow: {kind}, p99, ms"] = cut[-1]
    return figures


class _FakeClock:
    """A clock that the simulation sets."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


def waits(kind: str, *, arrivals: int = ARRIVALS, seed: int = 1) -> list[float]:
    """Simulates random arrivals and service times; returns the ms that each call took."""
    rng = random.Random(seed)
    now = _FakeClock()
    balancer = make_balancer(kind, clock=now, warm_up_s=0, rng=random.Random(seed))
    mean_ms = {f"fast-{n}": FAST_MS for n in range(FAST)} | {
        f"slow-{n}": SLOW_MS for n in range(SLOW)
    }
    candidates = [BalancerCandidate(name) for name in mean_ms]
    rate = USE * sum(1000 / ms for ms in mean_ms.values())
    free_at = dict.fromkeys(mean_ms, 0.0)
    running = list[tuple[float, str, float]]()
    times = []
    arrived = 0.0
    for _ in range(arrivals):
        arrived += rng.expovariate(rate)
        while running and running[0][0] <= arrived:
            now.now, name, took_ms = heapq.heappop(running)
            balancer.record_call(name, ms=took_ms)
        now.now = arrived
        options = balancer.pick(candidates)
        assert options is not None
        end = max(arrived, free_at[options]) + rng.expovariate(1000 / mean_ms[options])
        free_at[options] = end
        times.append((end - arrived) * 1000)
        heapq.heappush(running, (end, options, times[-1]))
    return times
