"""Measure the round trips of the HTTP API beside those of the Python client.

Redis, one worker and `coordq api` are processes on this machine. Calls are made one at a time, on
one connection, and the ways take turns, so that all of them meet the same load.
The task does nothing.
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from statistics import median, quantiles
from typing import Final
from uuid import uuid4

import coordq
from benchmarks.processes import ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import describe_machine, markdown_table
from coordq.base import clock

AGENT: Final = """
from coordq import Agent

agent = Agent("bench")

@agent.task
async def echo(text: str) -> str:
    return text
"""
ARGS: Final = {"text": "hello"}
TOKEN: Final = uuid4().hex
WARM_UP_ROUNDS: Final = 20


def post(connection: HTTPConnection, *, waits: bool, has_key: bool) -> None:
    """Enqueues the task over HTTP."""
    headers = {"Authorization": f"Bearer {TOKEN}"}
    if has_key:
        headers["Idempotency-Key"] = uuid4().hex
    path = "/tasks/echo?wait=60" if waits else "/tasks/echo"
    connection.request("POST", path, json.dumps({"args": ARGS}).encode(), headers)
    answer = json.load(connection.getresponse())
    assert ("result" if waits else "state") in answer, answer


def measure(ways: Mapping[str, Callable[[], object]], rounds: int) -> dict[str, str]:
    """Returns the median and the 95th percentile of each way."""
    times_ms: dict[str, list[float]] = {name: [] for name in ways}
    for number in range(-WARM_UP_ROUNDS, rounds):
        for name, call in ways.items():
            began = clock.monotonic()
            call()
            if number >= 0:
                times_ms[name].append((clock.monotonic() - began) * 1000)
    return {
        name: f"{median(times):.2f} ({quantiles(times, n=20)[-1]:.2f})"
        for name, times in times_ms.items()
    }


def compare(client: coordq.Client, connection: HTTPConnection, rounds: int) -> list[str]:
    """Returns the lines of the table."""
    rows = []
    for label, waits in (("Enqueue and get the result", True), ("Enqueue", False)):
        ways = {
            "Python client": partial(
                client.tasks.run if waits else client.tasks.enqueue, "echo", ARGS
            ),
            "HTTP API": partial(post, connection, waits=waits, has_key=False),
            "With an Idempotency-Key": partial(post, connection, waits=waits, has_key=True),
        }
        rows.append([label, *measure(ways, rounds).values()])
    return markdown_table([["Median (p95) in ms", *ways], *rows])


def main() -> int:
    """Measures and prints; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=1000, help="calls of each kind")
    rounds = parser.parse_args().rounds
    end_on_signals()
    with (
        BenchmarkServer() as server,
        ProcessGroup() as processes,
        coordq.connect(server.url) as client,
    ):
        for name, fact in describe_machine(server.version).items():
            print(f"{name}: {fact}")
        processes.env["COORDQ_TOKEN"] = TOKEN
        processes.write("bench.py", AGENT)
        processes.worker("worker", server.url, "bench.py", "--processes", "1")
        api = processes.coordq("api", server.url, "api", "--port", "0")
        address = wait_until(lambda: re.search(r"http://(\S+)\n", api.log_tail()), "the API")
        wait_until(client.catalog.names, "the worker")
        with closing(HTTPConnection(address[1])) as connection:
            print("", *compare(client, connection, rounds), sep="\n")
    return 0
