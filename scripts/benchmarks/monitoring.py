"""Measures what a scrape costs Redis, and what metrics and traces cost a worker."""

from __future__ import annotations

import json
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from statistics import median
from urllib.request import urlopen

import redis

from benchmarks.processes import ProcessGroup, wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.sentinel import free_ports
from benchmarks.tasks import Figures, enqueue
from benchmarks.workers import RunTimesFile, drain_rate, worker
from coordq import Client, connect
from coordq.base import clock
from coordq.engine import keys

TASKS = 1_000_000
QUEUES = 3_000
WORKERS = 1_000
CHANNELS = 1_000
DRAIN = 20_000
ROUNDS = 7
SCRAPES = 5
SCRAPE_EVERY_S = 5
"""Three times as often as in scripts/deploy/prometheus."""
HEALTH_PORT = "COORDQ_WORKER_HEALTH_PORT"


def monitoring(server: BenchmarkServer) -> Figures:
    """All figures of this module."""
    return scrape(server) | drain(server)


def scrape(server: BenchmarkServer, tasks: int = TASKS, queues: int = QUEUES) -> Figures:
    """Scrapes a large fleet. Its workers are copies of a real one's entry in Redis."""
    longest = []
    took = []
    with (
        connect(server.url) as client,
        ProcessGroup() as processes,
        redis.Redis.from_url(server.url) as plain,
    ):
        _fill(client, tasks, queues)
        url = _page(port := free_ports(1)[0])
        words = ("metrics", "--port", str(port), "--url", server.url)
        processes.start("metrics", [sys.executable, "-m", "coordq", *words])
        page = wait_until(lambda: _get(url), "coordq metrics answers")
        assert f'coordq_workers{{state="running"}} {WORKERS}.0' in page
        plain.config_set("slowlog-log-slower-than", 100)
        plain.config_set("slowlog-max-len", 100_000)
        for _ in range(SCRAPES):
            plain.slowlog_reset()
            began = clock.monotonic()
            _get(url)
            took.append((clock.monotonic() - began) * 1000)
            longest.append(max(entry["duration"] for entry in plain.slowlog_get(100_000)) / 1000)
        plain.config_set("slowlog-log-slower-than", 10_000)
    server.flush()
    return {
        "scrape of a large fleet: longest call, ms": median(longest),
        "scrape of a large fleet: whole, ms": median(took),
        "scrape of a large fleet: series": sum(line[:1] != "#" for line in page.splitlines()),
    }


def _fill(client: Client, tasks: int, queues: int) -> None:
    root = keys.root(client.namespace, 0)
    execute = client.engine.execute
    run_times = RunTimesFile(1)
    with worker(client.engine.address.with_shards, run_times):
        info = wait_until(
            lambda: (
                [worker.info for worker in client.workers.list() if worker.info["agents"]] or None
            ),
            "a worker",
        )[0]
    run_times.close()
    for number in range(WORKERS):
        execute(0, "ZADD", keys.workers(root), clock.now_ms(), f"worker-{number}")
        execute(0, "SET", keys.worker(root, f"worker-{number}"), json.dumps(info))
    for number in range(queues):
        names = (f"job-{index % 5}" for index in range(-(-tasks // queues)))
        client.tasks.enqueue_many([(name, {}) for name in sorted(names)], queue=f"queue-{number}")
    with client.bus.subscribe("orders.*", group="billing"):
        client.bus.publish_many([(f"orders.{number}", 1) for number in range(CHANNELS)])


def _page(port: int) -> str:
    return f"http://127.0.0.1:{port}/metrics"


def _get(url: str) -> str | None:
    with suppress(OSError), urlopen(url, timeout=60) as response:  # noqa: S310 - our own address
        return str(response.read().decode())
    return None


def drain(server: BenchmarkServer, tasks: int = DRAIN, rounds: int = ROUNDS) -> Figures:
    """Drains tasks that do nothing: plainly, traced, and while scraped."""
    with _receiver() as endpoint:
        traced = {"OTEL_EXPORTER_OTLP_ENDPOINT": endpoint}
        sampled = {"OTEL_TRACES_SAMPLER": "traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0.01"}
        plain, all_traced, some_traced = (
            _drain(server, tasks, variables) for variables in ({}, traced, traced | sampled)
        )
    return {
        "drain without monitoring /s": plain,
        "drain with metrics : without": median(_race(server, tasks) for _ in range(rounds)),
        "drain with all tasks traced : without": all_traced / plain,
        "drain with 1 % traced : without": some_traced / plain,
        "tracing adds to a task, us": 1e6 / all_traced - 1e6 / plain,
    }


def _race(server: BenchmarkServer, tasks: int) -> float:
    """Returns the speed of a scraped worker as a share of a plain one's.

    A shared machine's speed varies by more than metrics cost, so the two run at the same time, and
    on the same processor.
    """
    with ExitStack() as stack:
        port = free_ports(1)[0]
        racers = []
        for name, variables in (("plain", {}), ("scraped", {HEALTH_PORT: str(port)})):
            url = f"{server.url}?ns={name}"
            client = stack.enter_context(connect(url))
            client.queues.pause("default")
            enqueue(client, tasks)
            run_times = stack.enter_context(closing(RunTimesFile(tasks)))
            with _one_processor():
                stack.enter_context(worker(url, run_times, variables=variables))
            racers.append((client, run_times))
        wait_until(lambda: "task_runs_total{" in (_get(_page(port)) or "") or None, "a scrape")
        for client, _ in racers:
            client.queues.resume("default")
        stack.enter_context(_scraping(port))
        moments = [[moment for moment, _ in run_times.wait_for(tasks)] for _, run_times in racers]
    server.flush()
    begin = max(map(min, moments))
    end = min(map(max, moments))
    plain, scraped = (sum(begin < moment <= end for moment in ends) for ends in moments)
    return scraped / plain


@contextmanager
def _one_processor() -> Iterator[None]:
    """Processes that start in the block stay on one processor. Only Linux can do that."""
    if sys.platform != "linux":
        yield
        return
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def _drain(server: BenchmarkServer, tasks: int, variables: dict[str, str]) -> float:
    run_times = RunTimesFile(tasks)
    with connect(server.url) as client:
        enqueue(client, tasks)
    with worker(server.url, run_times, variables=variables):
        rate = drain_rate(run_times.wait_for(tasks), 1)
    run_times.close()
    server.flush()
    return rate


@contextmanager
def _scraping(port: int) -> Iterator[None]:
    done = threading.Event()

    def scrape_regularly() -> None:
        pause_s = 1  # so that even a short drain is scraped
        while not done.wait(pause_s):
            _get(_page(port))
            pause_s = SCRAPE_EVERY_S

    thread = threading.Thread(target=scrape_regularly)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


class _Discarding(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(200)
        self.end_headers()


@contextmanager
def _receiver() -> Iterator[str]:
    """Runs a receiver of OTLP that throws the spans away, and yields its address."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Discarding) as receiver:
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{receiver.server_port}"
        receiver.shutdown()
