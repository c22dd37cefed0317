"""Measures what a scrape costs Redis, and what metrics and traces cost a worker."""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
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

TASKS, QUEUES, WORKERS, CHANNELS = 1_000_000, 3_000, 1_000, 1_000
DRAIN, ROUNDS, SCRAPES = 20_000, 5, 5


def monitoring(server: BenchmarkServer) -> Figures:
    """All figures of this module."""
    return scrape(server) | drain(server)


def scrape(server: BenchmarkServer, tasks: int = TASKS, queues: int = QUEUES) -> Figures:
    """Scrapes a large fleet. Its workers are copies of a real one's entry in Redis."""
    longest, took = [], []
    with (
        connect(server.url) as client,
        ProcessGroup() as processes,
        redis.Redis.from_url(server.url) as plain,
    ):
        _fill(client, tasks, queues)
        url = f"http://127.0.0.1:{(port := free_ports(1)[0])}/metrics"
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
            longest.append(max(one["duration"] for one in plain.slowlog_get(100_000)) / 1000)
        plain.config_set("slowlog-log-slower-than", 10_000)
    server.flush()
    return {
        "scrape of a large fleet: longest call, ms": median(longest),
        "scrape of a large fleet: whole, ms": median(took),
        "scrape of a large fleet: series": sum(line[:1] != "#" for line in page.splitlines()),
    }


def _fill(client: Client, tasks: int, queues: int) -> None:
    root, execute = keys.root(client.namespace, 0), client.engine.execute
    run_times = RunTimesFile(1)
    with worker(client.engine.address.with_shards, run_times):
        info = wait_until(
            lambda: [one.info for one in client.workers.list() if one.info["agents"]] or None,
            "a worker",
        )[0]
    run_times.close()
    for number in range(WORKERS):
        execute(0, "ZADD", keys.workers(root), clock.now_ms(), f"worker-{number}")
        execute(0, "SET", keys.worker(root, f"worker-{number}"), json.dumps(info))
    for number in range(queues):
        names = (f"job-{at % 5}" for at in range(-(-tasks // queues)))
        client.tasks.enqueue_many([(name, {}) for name in sorted(names)], queue=f"queue-{number}")
    with client.bus.subscribe("orders.*", group="billing"):
        client.bus.publish_many([(f"orders.{number}", 1) for number in range(CHANNELS)])


def _get(url: str) -> str | None:
    with suppress(OSError), urlopen(url, timeout=60) as response:  # noqa: S310 - our own address
        return str(response.read().decode())
    return None


def drain(server: BenchmarkServer, tasks: int = DRAIN, rounds: int = ROUNDS) -> Figures:
    """Drains tasks that do nothing: plainly, while scraped each second, and traced; in turns."""
    rates: dict[str, list[float]] = {"plain": [], "metrics": [], "traced": [], "1 % traced": []}
    with _receiver() as endpoint:
        traced = {"OTEL_EXPORTER_OTLP_ENDPOINT": endpoint}
        sampled = {"OTEL_TRACES_SAMPLER": "traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0.01"}
        for _ in range(rounds):
            rates["plain"].append(_drain(server, tasks, {}))
            with _scraping(port := free_ports(1)[0]):
                rates["metrics"].append(
                    _drain(server, tasks, {"COORDQ_WORKER_HEALTH_PORT": str(port)})
                )
        for _ in range(min(2, rounds)):
            rates["traced"].append(_drain(server, tasks, traced))
            rates["1 % traced"].append(_drain(server, tasks, traced | sampled))
    plain, with_metrics, all_traced, some_traced = map(median, rates.values())
    return {
        "drain without monitoring /s": plain,
        "drain with metrics : without": with_metrics / plain,
        "drain with all tasks traced : without": all_traced / plain,
        "drain with 1 % traced : without": some_traced / plain,
        "tracing adds to a task, us": 1e6 / all_traced - 1e6 / plain,
    }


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

    def scrape_each_second() -> None:
        while not done.wait(1):
            _get(f"http://127.0.0.1:{port}/metrics")

    thread = threading.Thread(target=scrape_each_second)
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
