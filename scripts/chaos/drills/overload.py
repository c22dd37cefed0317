"""Give workers a backlog while Redis gets a small share of a core, as a throttled instance does.

Each agent makes one long model call, so their outcomes arrive in a burst. The drill runs the agents
as tasks, and then as listeners of messages. The fleet may get slow, but must keep the agents that
it has started.

The exit code is 1 unless all agents end, with at most 1 % of the model calls repeated.
"""

from __future__ import annotations

import argparse
import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import coordq
from benchmarks.processes import ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import Figure, print_verdicts
from chaos.planted_bugs import PlantedBug, copy_code
from coordq.base import clock

KINDS: Final = ("tasks", "messages")
PERIOD_S: Final = 0.1
"""Redis is stopped and continued once in this time, as by the CPU quota of a container."""
START_S: Final = 120
BUGS: Final = {
    # Under load, a worker and Redis often list different claims, because calls are on their way.
    "difference-stops-all": PlantedBug(
        "coordq/work/worker/claim_comparison.py",
        "lost &= claims_now.keys()",
        "lost = set(claims_now) if in_redis != claims.keys() else set()",
        frozenset(),
    )
}
APP: Final = """
import asyncio
from pathlib import Path
from coordq import Agent, Context

agent = Agent("drill")
FOLDER = Path(__file__).parent

def note(event: str, number: int) -> None:
    with open(FOLDER / event, "a") as file:
        print(number, file=file)

async def model(number: int) -> None:
    note("asked", number)
    await asyncio.sleep({call_s})

@agent.task
async def job(ctx: Context, number: int) -> None:
    await ctx.step("model", model, number)
    note("ended", number)

@agent.on("jobs", visibility_timeout={visibility_s})
async def listen(ctx: Context, body: int) -> None:
    await model(body)
    for _ in range(3):  # about as much work for Redis as a task causes
        await ctx.client.tasks.enqueue("report", {{"number": body}}, queue="unserved")
    note("ended", body)
"""


@dataclass(frozen=True, slots=True)
class DrillSettings:
    """The size of the fleet, and how far Redis is throttled. Times are seconds."""

    workers: int
    slots: int
    share: float
    lease_s: float
    timeout_s: float

    @property
    def agents(self) -> int:
        """One agent for each slot."""
        return self.workers * self.slots


def read_numbers(file: Path) -> list[str]:
    """Returns the numbers of the agents that have noted an event."""
    return file.read_text().split() if file.exists() else []


def start_workers(
    client: coordq.Client, url: str, processes: ProcessGroup, settings: DrillSettings
) -> None:
    """Starts the workers, with the times of the default settings scaled to the lease."""
    text = APP.format(call_s=3 * settings.lease_s, visibility_s=3 * settings.lease_s)
    processes.write("app.py", text)
    options = (
        "--concurrency",
        str(settings.slots),
        "--heartbeat-interval",
        f"{settings.lease_s / 5}s",
    )
    for number in range(settings.workers):
        processes.worker(f"worker-{number}", url, "app.py", *options)

    def all_serve() -> bool:
        serving = [view for view in client.workers.list() if view.typed_info.agents]
        return len(serving) == settings.workers

    wait_until(all_serve, "the workers serve", within_s=START_S)


def throttle_for_a_second(pid: int, share: float) -> None:
    """Lets a process run for only a share of the next second."""
    try:
        for _ in range(round(1 / PERIOD_S)):
            os.kill(pid, signal.SIGCONT)
            time.sleep(PERIOD_S * share)
            os.kill(pid, signal.SIGSTOP)
            time.sleep(PERIOD_S * (1 - share))
    finally:
        os.kill(pid, signal.SIGCONT)


def run(kind: str, settings: DrillSettings, bug: PlantedBug | None) -> list[Figure]:
    """Runs the agents as tasks or as listeners, and returns what has happened to them."""
    with (
        BenchmarkServer() as server,
        coordq.connect(server.url, redis_timeout=60) as client,
        ProcessGroup() as processes,
    ):
        if bug:
            processes.env = copy_code(bug, processes.folder / "planted")
        start_workers(client, server.url, processes, settings)
        numbers = range(settings.agents)
        if kind == "tasks":
            client.queues.pause("default")
            client.tasks.enqueue_many([("job", {"number": number}) for number in numbers])
            client.queues.resume("default")
        else:
            client.bus.publish_many([("jobs", number) for number in numbers])

        began_s = clock.monotonic()
        ended: set[str] = set()
        while len(ended) < settings.agents and clock.monotonic() - began_s < settings.timeout_s:
            throttle_for_a_second(server.pid, settings.share)
            ended = set(read_numbers(processes.folder / "ended"))
        seconds = clock.monotonic() - began_s
        processes.kill_all()
        asked = read_numbers(processes.folder / "asked")
    return [
        Figure(f"{kind}: agents", settings.agents),
        Figure(f"{kind}: seconds", round(seconds)),
        Figure(f"{kind}: agents that did not end", settings.agents - len(ended), 0),
        Figure(f"{kind}: repeated calls", len(asked) - len(set(asked)), settings.agents // 100),
    ]


def main() -> int:
    """Runs the drill; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--slots", type=int, default=4000, help="the concurrency of each worker")
    parser.add_argument("--share", type=float, default=0.05, help="of the time that Redis runs")
    parser.add_argument("--lease", type=float, default=5, help="in seconds")
    parser.add_argument("--timeout", type=float, default=300, help="in seconds, for each kind")
    parser.add_argument("--plant-bug", choices=BUGS, help="check that the drill notices it")
    options = parser.parse_args()
    end_on_signals()
    settings = DrillSettings(
        options.workers, options.slots, options.share, options.lease, options.timeout
    )
    bug = BUGS.get(options.plant_bug)
    figures = [figure for kind in options.kinds for figure in run(kind, settings, bug)]
    return 0 if print_verdicts(figures) else 1
