"""Check that a fleet works in peace on a machine that is far too busy.

--workers workers with two children each run tasks that compute, two supervisors watch them, and
beside them --hogs processes (two for each core by default) burn CPU for --minutes. No process dies,
so every event that says otherwise is wrong: a suspect, dead or flapping worker, a partition, an
outage, an expired lease, another leader. The exit code is 1 when there is one.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import Counter

import coordq
from benchmarks.processes import ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import Figure, as_goal_table, describe_machine
from coordq.base import clock
from coordq.fleet.supervisor.calls import get_leader
from coordq.work.tasks.events.model import Event

FAILURES = (
    *(
        "worker-suspect",
        "worker-dead",
        "worker-flapping",
        "worker-rejoined",
        "partition-detected",
        "redis-outage",
        "leader-isolated",
        "partition-healed",
    ),
    *("read-only", "lease-expired", "crashed", "stale-outcome", "repaired"),
)
MIN_READY = 200
BATCH = 200
READ_EVERY_S = 1.0
HOG = "while True: pass"
AGENT = """
import time
from coordq import Agent

agent = Agent("calm")

def burn(seconds):
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass

@agent.task
def compute(seconds: float) -> None:
    burn(seconds)

@agent.task
async def block(seconds: float) -> None:
    burn(seconds)
"""


class FailureReader:
    """Reads events as they come, and keeps those that report a failure."""

    def __init__(self, client: coordq.Client) -> None:
        self.kinds: Counter[str] = Counter()
        self.reported: list[Event] = []
        self._client = client
        self._position = str(clock.now_ms())

    def read_new(self) -> None:
        """Reads what has happened since the last call."""
        for event in self._client.events(after=self._position):
            self._position = event.at
            self.kinds[event.kind] += 1
            if event.kind in FAILURES:
                self.reported.append(event)


def enqueue_more(client: coordq.Client) -> None:
    """Enqueues more tasks when few are left."""
    queued = {queue.name: queue.ready for queue in client.queues.list()}
    if queued.get("default", 0) < MIN_READY:
        items = [("compute" if index % 2 else "block", {"seconds": 0.05}) for index in range(BATCH)]
        client.tasks.enqueue_many(items)


def start_fleet(
    options: argparse.Namespace,
    server: BenchmarkServer,
    processes: ProcessGroup,
    client: coordq.Client,
) -> None:
    """Starts all processes, and waits until they serve."""
    processes.write("agent.py", AGENT)
    for index in range(2):
        processes.supervisor(f"s{index}", server.url, "--leader-lease", options.leader_lease)
    for index in range(options.workers):
        words = ("--zone", f"zone-{index % 2}", "--processes", "2", "--concurrency", "4")
        processes.worker(f"w{index}", server.url, "agent.py", *words)
    wait_until(lambda: len(client.engine.run(get_leader()).supervisors) == 2, "supervisors")
    wait_until(
        lambda: (
            sum(bool(worker.info["agents"]) for worker in client.workers.list()) == options.workers
        ),
        "all workers serve",
        within_s=120,
    )
    for index in range(options.hogs):
        processes.start(f"hog{index}", [sys.executable, "-I", "-S", "-c", HOG])


def run(
    options: argparse.Namespace, server: BenchmarkServer
) -> tuple[FailureReader, dict[str, float]]:
    """Runs everything; returns the events, and how busy the machine was."""
    load_averages = []
    with ProcessGroup() as processes, coordq.connect(server.url, redis_timeout=60) as client:
        start_fleet(options, server, processes, client)
        enqueue_more(client)
        reader = FailureReader(client)
        done = client.queues.get("default").succeeded
        until = clock.monotonic() + options.minutes * 60
        while clock.monotonic() < until:
            enqueue_more(client)
            reader.read_new()
            load_averages.append(os.getloadavg()[0])
            time.sleep(READ_EVERY_S)
        reader.read_new()
        load = {
            "load": sum(load_averages) / len(load_averages),
            "tasks": client.queues.get("default").succeeded - done,
        }
        client.queues.purge("default")
    return reader, load


def main() -> int:
    """Watches and prints; returns the exit code."""
    cores = os.cpu_count() or 1
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--workers", type=int, default=6)
    parser.add_argument("--hogs", type=int, default=2 * cores, help="processes that burn CPU")
    parser.add_argument("--leader-lease", default="3s", help="that of the supervisors")
    options = parser.parse_args()
    end_on_signals()
    with BenchmarkServer() as server:
        facts = describe_machine(server.version)
        reader, load = run(options, server)
    facts |= {
        "fleet": f"{options.workers} workers of 2 children, 2 supervisors, {options.hogs} hogs"
    }
    facts |= {"leader's lease": options.leader_lease}
    facts |= {"minutes": options.minutes, "load on average": f"{load['load']:.1f}"}
    rows = [
        Figure("tasks done", load["tasks"]),
        *(Figure(f"events: {kind}", reader.kinds[kind], 0) for kind in FAILURES),
        Figure("events: elected", reader.kinds["leader-elected"], 0),
    ]
    print(as_goal_table(facts, rows))
    for event in reader.reported[:50]:
        print(f"  {event.at} {event.kind} {event.subject}: {event.detail}")
    return 1 if any(row.meets_goal is False for row in rows) else 0
