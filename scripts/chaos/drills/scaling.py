"""Take a fleet from zero to its maximum and back three times, and check that no task suffers.

Two machines, each a `coordq fleet up`, share a private Redis. In each round a question wakes them,
and long tasks, tasks under a limit and messages make them grow. Then they shrink while some of the
long tasks outlast the drain timeout. In the first round the load returns while they shrink, in the
second a release is deployed, and in the third a machine is killed. All the time, there are old
tasks that a paused limit holds back, and tasks that no worker knows.

The exit code is 1 if a task or message is lost, or scaling has interrupted a task.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import Any, Final

import coordq
from benchmarks.processes import BenchmarkProcess, ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import Figure, print_verdicts
from chaos.planted_bugs import PlantedBug, copy_code
from chaos.system import process_tree
from coordq.base import clock
from coordq.fleet.supervisor.spawner_registry import list_spawners
from coordq.interfaces.cli.fleet.spawner_requests import send_fleet_command

MACHINES: Final = ("east", "west")
WORKERS_MAX: Final = 3
CONCURRENCY: Final = 4
SLOTS: Final = len(MACHINES) * WORKERS_MAX * CONCURRENCY
DRAIN_S: Final = 1
LIMIT: Final = 2
LIMITED_TASKS: Final = 30
MESSAGES: Final = 50
HELD_BACK: Final = 200
PATIENCE_S: Final = 120
DRAIN_DEADLINE: Final = PlantedBug(
    "coordq/fleet/spawner/worker_group.py", "process.finish()", "process.drain()", frozenset()
)
FLEET: Final = f"""
[groups.work]
targets = ["app.py"]
min = 0
max = {WORKERS_MAX}
concurrency = {CONCURRENCY}
heartbeat_interval = "0.5s"
lease = "10s"
limits = {{ drain_timeout = {DRAIN_S} }}
autoscale = {{ scale_up_age = "0.5s", cooldown = "2s" }}
"""
APP: Final = """
import asyncio, os
from pathlib import Path
from coordq import Agent, Context

agent = Agent("drill")
FOLDER = Path({folder!r})

def note(what, subject):
    with open(FOLDER / "ledger", "a") as ledger:
        ledger.write(f"{{what}} {{subject}} {{os.getppid()}}\\n")

@agent.task
async def long(ctx: Context) -> str:
    note("long", ctx.task_id)
    while not (FOLDER / "released" / ctx.task_id).exists():
        await asyncio.sleep(0.1)
    return {release!r}

@agent.task
async def limited(ctx: Context) -> None:
    note("limited", ctx.task_id)
    await asyncio.sleep(0.1)

@agent.on("news")
async def read(body: int) -> None:
    await asyncio.sleep(0.05)
    note("message", body)

@agent.on()
async def release(body: str) -> str:
    return {release!r}
"""


class Drill:
    """The fleet, and what it has been given to do."""

    def __init__(self, client: coordq.Client, url: str, processes: ProcessGroup) -> None:
        self._client = client
        self._url = url
        self._processes = processes
        self._folder = processes.folder
        self._machines: dict[str, BenchmarkProcess] = {}
        self._release = ""
        self._began_s = clock.monotonic()
        self._task_ids: list[str] = []
        self._held: list[str] = []
        """The long tasks that have not been released."""
        self._messages = 0
        self._stopped_pids: set[int] = set()
        """The workers that the deploy or the kill has stopped."""
        self._most_workers = 0
        self._old_answers = 0

    # -- the course ----------------------------------------------------------------------------

    def run(self) -> None:
        """Goes through the three rounds. Raises TimeoutError if the fleet does not follow."""
        (self._folder / "released").mkdir()
        (self._folder / "ledger").touch()
        self._point_to_release("first")
        self._hold_tasks_back()
        for name in MACHINES:
            self._start(name)
        for number, event in enumerate((self._load_returns, self._deploy, self._kill), 1):
            self._wait_for_zero()
            self._say(f"round {number} begins at zero")
            self._ask()
            self._grow()
            event()
            self._shrink()
            self._release_tasks(self._held)
        self._wait_for_zero()
        self._say("back at zero")

    def _hold_tasks_back(self) -> None:
        limits, tasks = self._client.limits, self._client.tasks
        limits.set("api", concurrency=LIMIT)
        limits.set("closed", concurrency=1000)
        limits.pause("closed")
        tasks.enqueue_many([("limited", {})] * HELD_BACK, limits=["closed"])
        tasks.enqueue_many([("unknown", {})] * HELD_BACK)

    def _ask(self) -> None:
        answer = self._client.bus.ask("drill", "which release?", timeout=PATIENCE_S)
        self._old_answers += answer != self._release
        self._say(f"a question was answered by the {answer} release")

    def _grow(self) -> None:
        """Fills all slots with long tasks, and adds the other work."""
        tasks = self._client.tasks
        long = tasks.enqueue_many([("long", {})] * (SLOTS - len(self._held)))
        limited = tasks.enqueue_many([("limited", {})] * LIMITED_TASKS, limits=["api"])
        self._held += [handle.id for handle in long]
        self._task_ids += [handle.id for handle in [*long, *limited]]
        for number in range(self._messages, self._messages + MESSAGES):
            self._client.bus.publish("news", number)
        self._messages += MESSAGES
        self._wait_for_maximum()

    def _shrink(self) -> None:
        """Leaves one long task on two workers of each machine, so that a busy one is surplus."""
        task_of_worker = {
            pids[-1]: task for task, pids in self._runs().items() if task in self._held
        }
        kept = [
            task_of_worker[worker["pid"]]
            for group in self._groups()
            for worker in group["workers"][-2:]
        ]
        self._release_tasks([task for task in self._held if task not in kept])
        self._wait(lambda: all(group["wanted"] <= 1 for group in self._groups()), "one worker each")
        time.sleep(3 * DRAIN_S)  # a deadline would have passed by now
        states = Counter(worker["state"] for group in self._groups() for worker in group["workers"])
        self._say(f"shrunk around {len(kept)} long tasks: {dict(states)}")

    def _load_returns(self) -> None:
        self._shrink()
        self._grow()

    def _deploy(self) -> None:
        self._stopped_pids.update(self._pids())
        self._point_to_release("second")
        for name in MACHINES:
            restart = {"do": "restart", "rolling": True}
            send_fleet_command(
                self._client.engine,
                restart,
                fleet=name,
                timeout_s=PATIENCE_S,
                on_progress=lambda _: None,
            )
        self._ask()
        self._wait_for_maximum()

    def _kill(self) -> None:
        name = MACHINES[-1]
        pids = process_tree.tree(self._machines[name].pid)
        process_tree.signal_all(pids, signal.SIGKILL)
        self._machines[name].kill()
        self._stopped_pids.update(pids)
        self._say(f"killed {name} with its {len(pids)} processes, and started it again")
        self._start(name)
        self._wait_for_maximum()

    # -- the fleet -----------------------------------------------------------------------------

    def _point_to_release(self, release: str) -> None:
        folder = self._folder / release
        folder.mkdir()
        (folder / "app.py").write_text(APP.format(folder=str(self._folder), release=release))
        (folder / "fleet.toml").write_text(FLEET)
        link = self._folder / "next"
        link.symlink_to(release)
        link.replace(self._folder / "current")
        self._release = release

    def _start(self, name: str) -> None:
        file = self._folder / "current" / "fleet.toml"
        words = ["fleet", "up", str(file), "--name", name, "--url", self._url]
        command = [sys.executable, "-P", "-m", "coordq", *words]
        self._machines[name] = self._processes.start(name, command)

    def _groups(self) -> list[dict[str, Any]]:
        """Returns the status of the group on each machine that is alive."""
        pids = {machine.pid for machine in self._machines.values()}
        spawners = self._client.engine.run(list_spawners())
        return [spawner["groups"][0] for spawner in spawners if spawner["pid"] in pids]

    def _pids(self) -> set[int]:
        return {worker["pid"] for group in self._groups() for worker in group["workers"]}

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        def watch() -> bool:
            time.sleep(0.1)  # the fleet needs the processor more
            sizes = [len(group["workers"]) for group in self._groups()]
            self._most_workers = max([self._most_workers, *sizes])
            return len(sizes) == len(MACHINES) and condition()

        wait_until(watch, what, within_s=PATIENCE_S)

    def _wait_for_zero(self) -> None:
        def is_at_zero() -> bool:
            return all(
                group["agents_on_demand"] and not group["workers"] for group in self._groups()
            )

        self._wait(is_at_zero, "no worker is left")

    def _wait_for_maximum(self) -> None:
        def all_long_tasks_run() -> bool:
            runs, pids = self._runs(), self._pids()
            return all(task in runs and runs[task][-1] in pids for task in self._held)

        self._wait(all_long_tasks_run, f"{SLOTS} long tasks run")
        self._say(f"at the maximum: {len(self._pids())} workers run {SLOTS} long tasks")

    def _release_tasks(self, task_ids: list[str]) -> None:
        for task_id in task_ids:
            (self._folder / "released" / task_id).touch()
        self._held = [task_id for task_id in self._held if task_id not in task_ids]

    def _say(self, text: str) -> None:
        print(f"{clock.monotonic() - self._began_s:5.0f} s  {text}", flush=True)

    # -- the result ----------------------------------------------------------------------------

    def _ledger(self) -> Iterator[list[str]]:
        *complete_lines, _ = (self._folder / "ledger").read_text().split("\n")
        return (line.split() for line in complete_lines)

    def _runs(self) -> dict[str, list[int]]:
        """Returns the workers in which each task has started, in order."""
        runs = defaultdict(list)
        for what, subject, pid in self._ledger():
            if what != "message":
                runs[subject].append(int(pid))
        return dict(runs)

    def figures(self) -> list[Figure]:
        """Returns what has happened to the work."""
        runs = self._runs()
        succeeded = sum(self._client.tasks.get(one).state == "succeeded" for one in self._task_ids)
        interrupted_in = [pid for pids in runs.values() for pid in pids[:-1]]
        on_purpose = sum(pid in self._stopped_pids for pid in interrupted_in)
        handled = {subject for what, subject, _ in self._ledger() if what == "message"}
        return [
            Figure("tasks", len(self._task_ids)),
            Figure("tasks lost", len(self._task_ids) - succeeded, 0),
            Figure("runs interrupted by the deploy or the kill", on_purpose),
            Figure("runs interrupted by scaling", len(interrupted_in) - on_purpose, 0),
            Figure("held-back tasks that ran", len(runs.keys() - set(self._task_ids)), 0),
            Figure("messages", self._messages),
            Figure("messages lost", self._messages - len(handled), 0),
            Figure("answers of a replaced release", self._old_answers, 0),
            Figure(
                "most workers on a machine, outside the deploy", self._most_workers, WORKERS_MAX
            ),
        ]


def main() -> int:
    """Runs the drill; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--plant-bug", action="store_true", help="stop surplus workers after the drain timeout"
    )
    options = parser.parse_args()
    end_on_signals()
    with (
        BenchmarkServer() as server,
        coordq.connect(server.url, redis_timeout=60) as client,
        ProcessGroup() as processes,
    ):
        if options.plant_bug:
            processes.env = copy_code(DRAIN_DEADLINE, processes.folder / "planted")
        drill = Drill(client, server.url, processes)
        has_timed_out = False
        try:
            drill.run()
        except TimeoutError as error:
            print(f"FAILED: {error}")
            for log in sorted(processes.folder.glob("*.log")):
                print(f"{log.name}:\n{log.read_text()[-2000:]}")
            has_timed_out = True  # the figures may show why, such as a task that has moved
        figures = drill.figures()
    has_passed = print_verdicts(figures)
    return 0 if has_passed and not has_timed_out else 1
