"""Runs workers for the application, with Redis near or far, and measures what they use."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Any, Final

from benchmarks.processes import BenchmarkProcess, ProcessGroup, wait_until
from benchmarks.realistic import application
from benchmarks.redis_server import BenchmarkServer, tree_cpu_seconds
from chaos.system.proxy_client import ProxyClient
from coordq import connect
from coordq.engine.schema import read_info

TIMEOUT_S: Final = 600.0
ROUND_TRIP_S: Final = 0.02
_ROUTE: Final = "distant"


@dataclass(slots=True)
class ResourceUse:
    """What the workers and Redis have used for one unit of work, such as a task or a chunk."""

    worker_cpu_us: float = 0.0
    redis_cpu_us: float = 0.0
    script_calls: float = 0.0


class Deployment(ExitStack):
    """Workers and a client on one server, which is emptied when the block ends.

    With `is_distant`, processes reach it through a proxy that delays each reply by 20 ms. The
    benchmark's own client is always near.
    """

    def __init__(self, server: BenchmarkServer, *, is_distant: bool = False) -> None:
        super().__init__()
        self._server = server
        self._workers: list[BenchmarkProcess] = []
        self.callback(server.flush)
        self.client = self.enter_context(connect(server.url, redis_timeout=TIMEOUT_S))
        self.processes = self.enter_context(ProcessGroup())
        self.url = server.url
        if is_distant:
            self._proxy = self.enter_context(closing(ProxyClient(self.processes.folder)))
            (port,) = self._proxy.open(_ROUTE, [server.port])
            self._proxy.delay_replies(_ROUTE, ROUND_TRIP_S)
            self.url = f"redis://127.0.0.1:{port}/0"
        self.callback(self.processes.kill_all)

    def start_worker(self, *options: str, agents: str = application.__file__) -> BenchmarkProcess:
        """Starts a worker that has default settings apart from `options`, and logs to a file."""
        command = [sys.executable, "-P", "-m", "coordq", "worker", agents, *options]
        worker = self.processes.start(f"worker-{len(self._workers)}", [*command, "--url", self.url])
        self._workers.append(worker)
        return worker

    def run(self, task: str, **arguments: object) -> Any:
        """Runs a task, and returns its result."""
        return self.client.tasks.run(task, arguments, wait_timeout=TIMEOUT_S)

    def wait_for_idle_processes(self, amount: int, *, within_s: float = 60.0) -> None:
        """Returns once so many worker processes wait for tasks."""
        command = self._server.raw.command

        def count() -> int:
            return sum(command("ZCARD", key) for key in command("KEYS", "*}:idle:*"))

        wait_until(lambda: count() >= amount, f"{amount} processes are idle", within_s=within_s)

    def drain(self) -> None:
        """Returns once all tasks have succeeded."""

        def is_drained() -> bool:
            time.sleep(0.1)  # asking more often would add to the measured work of Redis
            queue = self.client.queues.get("default")
            assert not queue.failed, self._workers[0].log_tail()
            return queue.succeeded == queue.enqueued

        wait_until(is_drained, "all tasks have succeeded", within_s=TIMEOUT_S)

    @contextmanager
    def measure(self, units: float) -> Iterator[ResourceUse]:
        """Yields a record that is filled in after the block, which does so many units of work."""
        used = ResourceUse()
        workers_before_s = self._worker_cpu_s()
        before = self._server.snapshot()
        yield used
        after = self._server.snapshot()
        used.worker_cpu_us = (self._worker_cpu_s() - workers_before_s) / units * 1e6
        used.redis_cpu_us = (after.cpu_s - before.cpu_s) / units * 1e6
        used.script_calls = (after.script_calls - before.script_calls) / units

    def _worker_cpu_s(self) -> float:
        return sum(tree_cpu_seconds(worker.pid) for worker in self._workers)

    def connections(self) -> int:
        """Returns how many connections Redis has, including those of the benchmark."""
        return int(read_info(self._server.raw.command("INFO", "clients"))["connected_clients"])

    def round_trips(self) -> int:
        """Returns how many round trips the processes of a distant deployment have made."""
        return self._proxy.round_trips(_ROUTE)
