"""Measures a producer and a default worker whose Redis is 20 ms away."""

from __future__ import annotations

import subprocess
import sys
from typing import Final

from benchmarks.realistic.deployment import Deployment
from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import Figures
from chaos.system.process_tree import environment

ANSWER_S: Final = 2.0
TOKENS_PER_S: Final = 150
STREAMS: Final = 16
CHILDREN: Final = 200
LATER_CALLS: Final = 10
_PRODUCER: Final = """
import sys
from benchmarks.realistic.application import echo
for _ in range(int(sys.argv[1])):
    echo.delay()
"""


def _producer_round_trips(deployment: Deployment, calls: int) -> int:
    """Returns the round trips of a new process that calls `delay` so many times."""
    before = deployment.round_trips()
    command = [sys.executable, "-P", "-c", _PRODUCER, str(calls)]
    subprocess.run(command, env=environment(COORDQ_URL=deployment.url), check=True)
    return deployment.round_trips() - before


def _producer(server: BenchmarkServer) -> Figures:
    with Deployment(server, is_distant=True) as deployment:
        _producer_round_trips(deployment, 1)  # as in production, Redis has the scripts already
        first = _producer_round_trips(deployment, 1)
        later = _producer_round_trips(deployment, 1 + LATER_CALLS) - first
    return {
        "round trips of the first delay": first,
        "round trips of a later delay": later / LATER_CALLS,
    }


def _worker(server: BenchmarkServer) -> Figures:
    answer = {"seconds": ANSWER_S, "chunks": round(ANSWER_S * TOKENS_PER_S)}
    with Deployment(server, is_distant=True) as deployment:
        deployment.client.tasks.enqueue_many([("answer", answer)] * STREAMS)
        own_connections = deployment.connections()
        deployment.start_worker()
        deployment.drain()
        # A worker keeps the connections that it has opened.
        connections = deployment.connections() - own_connections
        began, ended = deployment.run("answer", **answer)
        slowdown = (ended - began) / ANSWER_S
        one_by_one_s = deployment.run("time_spawns", children=CHILDREN, gathered=False)
        gathered_s = deployment.run("time_spawns", children=CHILDREN, gathered=True)
    return {
        f"connections of a worker with {STREAMS} streams": connections,
        f"20 ms away: answer of {TOKENS_PER_S} tokens /s, time : the model's": slowdown,
        f"20 ms away: {CHILDREN} spawns one by one, s": one_by_one_s,
        f"20 ms away: {CHILDREN} spawns gathered, s": gathered_s,
    }


def network(server: BenchmarkServer) -> Figures:
    """Counts round trips and connections, and times a streamed answer and many spawns."""
    return _producer(server) | _worker(server)
