"""Measure how soon a fleet recovers from a death: of its leader, of a machine, of a Redis.

  leader    three supervisors; the leader is killed: until another one leads with a new epoch
  short     the same, with --leader-lease 300ms
  resign    the leader gets SIGTERM instead: until the leadership is handed over
  machine   a worker and its children are killed while ten tasks run: until the leader reports it
            dead, and until a second worker runs all ten again; by the events in Redis
  quick     the same, with --heartbeat-interval 0.5s
  sentinel  a master with a replica and three Sentinels (down-after 2 s) is killed: until a
            producer's enqueue succeeds, and until a worker that was there before has run that task;
            each round has new servers

Each is repeated --rounds times (sentinel a quarter as often), at random moments drawn from --seed.
Redis is a private one without persistence. The exit code is 1 when a goal is missed.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from statistics import median
from typing import Any

import coordq
from benchmarks.processes import BenchmarkProcess, ProcessGroup, end_on_signals, wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import Figure, as_goal_table, describe_machine
from benchmarks.sentinel import BenchmarkSentinelSetup
from coordq import TaskHandle
from coordq.base import clock
from coordq.errors import CoordqError
from coordq.fleet.supervisor.calls import LeadershipStatus, get_leader
from coordq.work.tasks.events.model import Event

TASKS = 10
BEATS_KNOWN = 3
GOALS = {
    "leader killed, next leads: p50, s": 3.0,
    "leader killed, next leads: max, s": 5.0,
    "leader killed, lease 0.3 s, next leads: max, s": 0.5,
    "machine killed, called dead: max, s": 10.0,
    "machine killed, beat 0.5 s, called dead: max, s": 3.0,
    "machine killed, its tasks run again: max, s": 12.0,
}
AGENT = """
import asyncio
from coordq import Agent

agent = Agent("failover")

@agent.task
async def hold() -> None:
    await asyncio.sleep(3600)

@agent.task
async def short() -> None:
    pass
"""
Runs = dict[str, list[float]]


# ---------------------------------------------------------------- leaders


def wait_for_leader(client: coordq.Client, *, after: int = 0) -> LeadershipStatus:
    """Waits until somebody leads with a newer epoch."""

    def settled() -> LeadershipStatus | None:
        now = client.engine.run(get_leader())
        newer = now.leader is not None and now.leader.epoch > after
        return now if newer else None

    return wait_until(settled, "a supervisor leads")


def are_listed(client: coordq.Client, names: Collection[str]) -> bool:
    """Whether these supervisors have started. Counting would not do: killed ones stay listed."""
    listed = client.engine.run(get_leader()).supervisors
    return {supervisor.name.partition(".")[0] for supervisor in listed} >= set(names)


def leaders(
    rounds: int, seed: int, *, label: str, lease_s: float = 3.0, graceful: bool = False
) -> Runs:
    """Stops the leader again and again; each time a new supervisor replaces it."""
    rng = random.Random(seed)
    spent = []
    words = ("--leader-lease", f"{lease_s}s")
    with (
        BenchmarkServer() as server,
        ProcessGroup() as processes,
        coordq.connect(server.url) as client,
    ):
        supervisors = {
            f"s{index}": processes.supervisor(f"s{index}", server.url, *words) for index in range(3)
        }
        for round_number in range(rounds):
            wait_until(partial(are_listed, client, supervisors), "all supervisors campaign")
            time.sleep(rng.uniform(0, 1))
            status = wait_for_leader(client)
            assert status.leader is not None
            name = status.leader.name.partition(".")[0]
            stopped = supervisors.pop(name)
            began = clock.monotonic()
            stopped.terminate() if graceful else stopped.kill()
            wait_for_leader(client, after=status.leader.epoch)
            spent.append(clock.monotonic() - began)
            stopped.end()
            new_name = f"s{round_number + 3}"
            supervisors[new_name] = processes.supervisor(new_name, server.url, *words)
    return {f"{label}, next leads": spent}


# ---------------------------------------------------------------- machines


def events_since(client: coordq.Client, ms: int, *kinds: str) -> list[Event]:
    """Events of these kinds since then."""
    return [event for event in client.events(after=str(ms)) if event.kind in kinds]


def serving(client: coordq.Client, name: str) -> bool:
    """Whether a worker of that name can run tasks."""
    workers = client.workers.list()
    return any(view.name.startswith(f"{name}.") and view.info["agents"] for view in workers)


def machines(rounds: int, seed: int, *, beat_s: float, label: str) -> Runs:
    """Kills the worker that runs the tasks; its successor is killed next."""
    rng = random.Random(seed)
    dead = []
    rerun = []
    words = ("--heartbeat-interval", f"{beat_s}s", "--concurrency", "100")
    with (
        BenchmarkServer() as server,
        ProcessGroup() as processes,
        coordq.connect(server.url) as client,
    ):
        processes.write("agent.py", AGENT)
        processes.supervisor("watch", server.url)
        wait_for_leader(client)
        victim = processes.worker("w0", server.url, "agent.py", *words)
        for number in range(rounds):
            handles = client.tasks.enqueue_many([("hold", {})] * TASKS)
            wait_until(
                lambda: client.queues.get("default").running == TASKS,
                "the first has all the tasks",
            )
            successor = processes.worker(f"w{number + 1}", server.url, "agent.py", *words)
            wait_until(partial(serving, client, successor.name), "the second serves")
            time.sleep(beat_s * rng.uniform(BEATS_KNOWN, BEATS_KNOWN + 1))
            killed_ms = clock.now_ms()  # Redis reads the same clock
            victim.kill()
            dead.append((_dead(client, killed_ms, victim) - killed_ms) / 1000)
            rerun.append((_running(client, killed_ms) - killed_ms) / 1000)
            for handle in handles:
                handle.cancel()
            wait_until(
                lambda: client.queues.get("default").running == 0, "the tasks are called off"
            )
            victim = successor
    return {f"{label}, called dead": dead, f"{label}, its tasks run again": rerun}


def _dead(client: coordq.Client, killed_ms: int, victim: BenchmarkProcess) -> int:
    def reported() -> int:
        events = events_since(client, killed_ms, "worker-dead")
        return next(
            (event.ms for event in events if event.subject.startswith(f"{victim.name}.")), 0
        )

    return wait_until(reported, f"{victim.name} is called dead")


def _running(client: coordq.Client, killed_ms: int) -> int:
    def reported() -> int:
        moments = [event.ms for event in events_since(client, killed_ms, "running")]
        return max(moments) if len(moments) >= TASKS else 0

    return wait_until(reported, "the tasks run again")


# ---------------------------------------------------------------- Sentinel


def sentinels(rounds: int, seed: int) -> Runs:
    """Kills the master while a producer and a worker use it."""
    rng = random.Random(seed)
    enqueued = []
    done = []
    for number in range(rounds):
        with (
            ProcessGroup() as processes,
            coordq.connect((sentinel := BenchmarkSentinelSetup(processes)).url()) as client,
        ):
            processes.write("agent.py", AGENT)
            processes.supervisor("watch", sentinel.url())
            processes.worker("w", sentinel.url(), "agent.py")
            client.tasks.run("short", {}, wait_timeout=30)
            time.sleep(rng.uniform(0, 1))
            began = clock.monotonic()
            sentinel.master.process.kill()
            handle = wait_until(lambda client=client: _try(client), "an enqueue succeeds")  # type: ignore[misc]
            enqueued.append(clock.monotonic() - began)
            handle.result(timeout=60)
            done.append(clock.monotonic() - began)
        print(f"sentinel {number + 1}/{rounds}", file=sys.stderr, flush=True)
    return {"Redis master killed, enqueue succeeds": enqueued, "... and its task is done": done}


def _try(client: coordq.Client) -> TaskHandle[Any] | None:
    try:
        return client.tasks.enqueue("short")
    except CoordqError:
        return None


# ---------------------------------------------------------------- the table

DRILLS: dict[str, Callable[[int, int], Runs]] = {
    "leader": lambda rounds, seed: leaders(rounds, seed, label="leader killed"),
    "short": lambda rounds, seed: leaders(
        rounds, seed, label="leader killed, lease 0.3 s", lease_s=0.3
    ),
    "resign": lambda rounds, seed: leaders(rounds, seed, label="leader resigns", graceful=True),
    "machine": lambda rounds, seed: machines(rounds, seed, beat_s=2.0, label="machine killed"),
    "quick": lambda rounds, seed: machines(
        rounds, seed, beat_s=0.5, label="machine killed, beat 0.5 s"
    ),
    "sentinel": lambda rounds, seed: sentinels(max(1, rounds // 4), seed),
}


def figures(runs: Runs) -> list[Figure]:
    """The median and the maximum of each."""
    rows = []
    for name, spent in runs.items():
        for word, value in (("p50", median(spent)), ("max", max(spent))):
            label = f"{name}: {word}, s"
            rows.append(Figure(label, value, GOALS.get(label)))
    return rows


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the drills and prints the table; returns the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--only", default=",".join(DRILLS), help="some of them, with commas")
    parser.add_argument("--seed", type=int, default=1, help="of the moments")
    options = parser.parse_args(argv)
    names = options.only.split(",")
    if unknown := set(names) - set(DRILLS):
        parser.error(f"there is no drill {min(unknown)!r}; there are: {', '.join(DRILLS)}")
    end_on_signals()
    with BenchmarkServer() as server:
        facts = describe_machine(server.version) | {"rounds": options.rounds, "seed": options.seed}
    rows: list[Figure] = []
    for name in names:
        print(f"{name} ...", file=sys.stderr, flush=True)
        rows += figures(DRILLS[name](options.rounds, options.seed))
    print(as_goal_table(facts, rows))
    return 1 if any(row.meets_goal is False for row in rows) else 0
