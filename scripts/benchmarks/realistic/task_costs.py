"""Measures the CPU time of empty tasks: in a worker by its settings, and in Redis by their kind."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from benchmarks.realistic.deployment import Deployment
from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import PAYLOAD, Figures
from coordq import Client, Flow

BACKLOG: Final = 10_000
TASKS: Final = 3_000
LONE_TASKS: Final = 300
KEYS: Final = 100
GROUP_SIZE: Final = 10
"""The tasks of one flow, and the children of one parent."""
SETTINGS: Final = {
    "def": ("echo",),
    "def, no log line": ("echo", "--no-log-tasks"),
    "async def": ("echo_async",),
    "async def, no log line, 100 at once": ("echo_async", "--no-log-tasks", "--concurrency=100"),
}
"""A task, and the options of its worker."""


def _worker_us(server: BenchmarkServer, python: str, task: str, *options: str) -> float:
    """Returns a worker's CPU time for one task of a backlog."""
    with Deployment(server) as deployment:
        deployment.start_worker(*options, python=python)
        deployment.run(task)
        deployment.client.queues.pause("default")
        deployment.client.tasks.enqueue_many([(task, {"value": PAYLOAD})] * BACKLOG)
        with deployment.measure(BACKLOG) as used:
            deployment.client.queues.resume("default")
            deployment.drain()
    return used.worker_cpu_us


def worker_cpu(server: BenchmarkServer, other_python: str | None = None) -> Figures:
    """Measures a default worker and tuned ones, and perhaps those of another checkout."""
    figures = {}
    for name, words in SETTINGS.items():
        title = f"worker CPU per task, {name}, us"
        figures[title] = _worker_us(server, sys.executable, *words)
        if other_python:
            figures[f"{title}: other"] = _worker_us(server, other_python, *words)
    return figures


def _in_bulk(options_for_key: Callable[[int], Any], client: Client, amount: int) -> None:
    options = [options_for_key(number % KEYS) for number in range(amount)]
    client.tasks.enqueue_many([("echo_async", {}, one) for one in options])


def _alone(client: Client, amount: int) -> None:
    for _ in range(amount):
        client.tasks.enqueue("echo_async")
        time.sleep(0.005)  # by then the worker is idle again


def _in_flows(client: Client, amount: int) -> None:
    chain = Flow("chain")
    node = chain.task("echo_async")
    for _ in range(GROUP_SIZE - 1):
        node = chain.task("echo_async", {"value": node})
    for _ in range(amount // GROUP_SIZE):
        client.flows.run(chain)


def _as_children(client: Client, amount: int) -> None:
    client.tasks.enqueue_many([("parent", {"children": GROUP_SIZE})] * (amount // GROUP_SIZE))


_KINDS: Final[dict[str, Callable[[Client, int], None]]] = {
    "plain": partial(_in_bulk, lambda _: {}),
    "with a tenant": partial(_in_bulk, lambda key: {"tenant": f"tenant-{key}"}),
    "with a keyed limit": partial(_in_bulk, lambda key: {"limits": [f"user:{key}"]}),
    "with an ordered key": partial(_in_bulk, lambda key: {"limits": [f"account:{key}"]}),
    "in a flow": _in_flows,
    "child": _as_children,
    "plain, alone": _alone,
}


def kinds(server: BenchmarkServer) -> Figures:
    """Measures Redis's CPU time for each kind of task, from enqueue to end, on a default worker."""
    costs_us = {}
    with Deployment(server) as deployment:
        deployment.start_worker()
        deployment.client.limits.set("user", concurrency=1)
        deployment.client.limits.set("account", ordered=True)
        for kind, enqueue in _KINDS.items():
            enqueue(deployment.client, GROUP_SIZE)  # loads the scripts
            deployment.drain()
            amount = LONE_TASKS if enqueue is _alone else TASKS
            with deployment.measure(amount) as used:
                enqueue(deployment.client, amount)
                deployment.drain()
            costs_us[kind] = used.redis_cpu_us
    figures = {f"Redis CPU per task, {kind}, us": cost for kind, cost in costs_us.items()}
    return figures | {"Redis CPU, child : plain": costs_us["child"] / costs_us["plain"]}
