"""Benchmarks flows: their cost beside plain tasks, and the delay between nodes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import pairwise
from statistics import quantiles

from benchmarks.direct_calls import BATCH, run_all, script_us
from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import PAYLOAD, Figures, enqueue
from benchmarks.workers import RunTimesFile, worker
from coordq import Node, connect
from coordq.base import clock
from coordq.work.flows.flow import Flow

TASKS = 10_000
STAGES = 100
JOINS = (1_000, 10_000)
NODES = 1_000
_WARM = 50


def _args(number: int) -> dict[str, object]:
    return {"i": number, "payload": PAYLOAD}


def fan() -> Flow:
    """A hundred stages: 99 parallel tasks, and one that follows them and precedes the next 99."""
    flow = Flow("fan")
    after: list[Node] = []
    for stage in range(STAGES):
        first = stage * TASKS // STAGES
        rest = range(first, first + TASKS // STAGES - 1)
        nodes = [flow.task("noop", _args(number), after=after) for number in rest]
        after = [flow.task("noop", _args(first), after=nodes)]
    return flow


def chain(length: int) -> Flow:
    """Tasks one after the other."""
    flow = Flow("chain")
    after: list[Node] = []
    for number in range(length):
        after = [flow.task("noop", _args(number), after=after)]
    return flow


def join(parents: int) -> Flow:
    """Many tasks, and one that follows all of them."""
    flow = Flow("join")
    flow.task("noop", _args(0), after=[flow.task("noop", _args(n)) for n in range(parents)])
    return flow


def _plain_us(server: BenchmarkServer, at_once: int) -> float:
    """Returns the time in scripts for a plain task: enqueued in bulk, claimed and finished."""
    with connect(server.url) as client:

        def work() -> None:
            enqueue(client, TASKS)
            assert len(run_all(client, at_once)) == TASKS

        spent = script_us(server, work) / TASKS
    server.flush()
    return spent


def _flow(
    server: BenchmarkServer, build: Callable[[], Flow], tasks: int, at_once: int
) -> tuple[float, float, float]:
    """Returns the seconds to submit a flow, and the us in scripts for a task: submit, run."""
    with connect(server.url) as client:
        before = server.script_us()
        start = clock.monotonic()
        client.flows.run(build())
        submit_s = clock.monotonic() - start
        submitted = server.script_us()
        assert len(run_all(client, at_once)) == tasks, "some were lost, or wait for ever"
        worked = server.script_us()
    server.flush()
    return submit_s, (submitted - before) / tasks, (worked - submitted) / tasks


def _compare(
    server: BenchmarkServer, name: str, build: Callable[[], Flow], at_once: int
) -> Figures:
    plain = _plain_us(server, at_once)
    submit_s, submit_us, work_us = _flow(server, build, TASKS, at_once)
    return {
        f"build and submit {name}, s": submit_s,
        f"{name}: scripts per task to submit, us": submit_us,
        f"{name}: scripts per task, us": submit_us + work_us,
        f"{name}: scripts per plain task, us": plain,
        f"{name}: scripts' time added : plain": (submit_us + work_us) / plain - 1,
    }


def _per_parent_us(server: BenchmarkServer, parents: int) -> float:
    """Returns the time in scripts for one parent of a join, from its claim to its end."""
    _, _, work_us = _flow(server, partial(join, parents), parents + 1, BATCH)
    return work_us


def _latency_ms(server: BenchmarkServer) -> list[float]:
    """Returns the time from the start of each node of a chain to the start of the next one."""
    run_times = RunTimesFile(NODES)
    try:
        with connect(server.url) as client, worker(server.url, run_times):
            client.tasks.run("noop", {"i": 0}, wait_timeout=30)
            client.flows.run(chain(NODES))
            moments = [moment for moment, _ in run_times.wait_for(NODES)]
    finally:
        run_times.close()
    server.flush()
    return [(late - early) * 1000 for early, late in pairwise(moments)]


def flows(server: BenchmarkServer) -> Figures:
    """Measures a fan and a chain of 10,000 tasks, joins of two sizes, and nodes of a chain."""
    figures = _compare(server, "a fan of 100 x 100", fan, BATCH)
    figures |= _compare(server, "a chain of 10,000", partial(chain, TASKS), 1)
    few, many = map(partial(_per_parent_us, server), JOINS)
    cuts = quantiles(_latency_ms(server)[_WARM:], n=100)
    return figures | {
        f"join of {JOINS[0]:,}: scripts per parent, us": few,
        f"join of {JOINS[1]:,}: scripts per parent, us": many,
        "join: per parent, 10,000 : 1,000": many / few,
        "chain, node to node p50, ms": cuts[49],
        "chain, node to node p99, ms": cuts[98],
    }
