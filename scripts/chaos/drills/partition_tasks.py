"""Checks a partition, by the journals of both sides and the events that Redis kept.

As a program this module is one producer. As a worker's target it is the agent that runs the tasks.
Each line of a journal is JSON and is written at once, so nothing is lost when a process is killed.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import coordq
from coordq import Agent
from coordq.base import clock, settings
from coordq.errors import CoordqError
from coordq.work.handlers.context import Context
from coordq.work.tasks.events.model import Event

FOLDER: Final = "PARTITION_FOLDER"
MARGIN_MS: Final = 200
"""The time between an event in Redis and its line in a journal."""
REDIS_TIMEOUT_S: Final = 2.0
RETRY_S: Final = 0.2
BLOCKING_SHARE: Final = 0.1
agent = Agent("partition")


def write(name: str, **fields: Any) -> None:
    """Adds a line to a journal in the folder that the environment names."""
    folder = settings.get(FOLDER)
    assert folder is not None, "the drill sets the folder"
    line = json.dumps({"ms": clock.now_ms(), **fields}) + "\n"
    file = os.open(Path(folder) / f"{name}.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(file, line.encode())
    finally:
        os.close(file)


def read(folder: Path, pattern: str) -> Iterator[dict[str, Any]]:
    """Yields all complete lines of the journals whose name matches."""
    for path in sorted(folder.glob(pattern)):
        for line in path.read_text().splitlines(keepends=True):
            if line.endswith("\n"):
                yield json.loads(line)


# ---------------------------------------------------------------- who works


@agent.task
async def sleep(ctx: Context, seconds: float) -> None:
    """Waits, and can be cancelled."""
    write(f"run-{os.getpid()}", id=ctx.task_id, fence=ctx.fence)
    await asyncio.sleep(seconds)


@agent.task
def block(ctx: Context, seconds: float) -> None:
    """Blocks a thread, and cannot be cancelled."""
    write(f"run-{os.getpid()}", id=ctx.task_id, fence=ctx.fence)
    time.sleep(seconds)


# ---------------------------------------------------------------- who enqueues


def produce(url: str, side: str, rate: float, seed: int) -> None:
    """Enqueues for ever, and records what was tried, acknowledged and rejected."""
    rng = random.Random(seed)
    name = f"producer-{side}"
    with _connect(url) as client:
        while True:
            task_id = coordq.new_id()
            blocks = rng.random() < BLOCKING_SHARE
            task, seconds = ("block", rng.uniform(2, 12)) if blocks else ("sleep", rng.random())
            try:
                client.tasks.enqueue(task, {"seconds": seconds}, id=task_id)
            except CoordqError as error:
                write(name, side=side, id=task_id, refused=error.code)
            else:
                write(name, side=side, id=task_id)
            time.sleep(1 / rate)


def _connect(url: str) -> coordq.Client:
    while True:
        try:
            return coordq.connect(url, redis_timeout=REDIS_TIMEOUT_S)
        except CoordqError:
            time.sleep(RETRY_S)


# ---------------------------------------------------------------- who checks


@dataclass(slots=True)
class PartitionTimes:
    """When each phase began, in milliseconds since 1970."""

    split: int = 0
    read_only: int = 0
    healed: int = 0
    cut: int = 0
    """The link went down between `split` and this time."""


@dataclass(slots=True)
class PartitionResult:
    """The broken guarantees, and numbers for the report."""

    violations: list[str] = field(default_factory=list)
    facts: dict[str, int] = field(default_factory=dict)


def check_tasks(
    folder: Path, times: PartitionTimes, events: Iterable[Event], lost_side: Iterable[Event]
) -> PartitionResult:
    """Compares the journals with the events that survived, and with those that did not.

    Args:
        folder: Holds the journals.
        times: When the phases began.
        events: From the Redis of side B, the majority, which survived.
        lost_side: From the Redis of side A, read before the link was back.
    """
    records = list(read(folder, "producer-*.jsonl"))
    acknowledged = [line for line in records if "refused" not in line]
    surviving = list(events)
    committed = Counter(event.subject for event in surviving if event.kind == "succeeded")
    # of a task that nobody knows any more a late finish is refused as well
    last = {event.subject: event for event in surviving if event.kind != "stale-outcome"}
    result = PartitionResult()
    _check_acknowledged(result, acknowledged, times, last, committed)
    _check_commits(result, surviving, committed)
    _check_rejections(result, records, times)
    _check_epochs(result, surviving)
    done_there = {event.subject for event in lost_side if event.kind == "succeeded"} - {
        event.subject for event in surviving if event.kind == "succeeded" and event.ms < times.split
    }
    result.facts["done by A meanwhile, and done again by B"] = len(done_there & set(committed))
    runs = Counter(line["id"] for line in read(folder, "run-*.jsonl"))
    result.facts["tasks that ran more than once"] = sum(amount > 1 for amount in runs.values())
    return result


def _check_acknowledged(
    result: PartitionResult,
    acknowledged: list[dict[str, Any]],
    times: PartitionTimes,
    last: dict[str, Event],
    committed: Counter[str],
) -> None:
    """Every acknowledged task must be known and done."""
    lost = [line for line in acknowledged if line["id"] not in last]
    result.facts["acknowledged"] = len(acknowledged)
    for line in lost:
        detail = f"acknowledged by {line['side'].upper()} {_when(line['ms'], times)}"
        result.violations.append(f"lost: {line['id']}, {detail}")
    for line in acknowledged:
        if line["id"] in last and not committed[line["id"]]:
            event = last[line["id"]]
            detail = f"its last event is {event.kind} {event.detail}"
            result.violations.append(f"never done: {line['id']}, {detail}")


def _check_commits(
    result: PartitionResult, surviving: list[Event], committed: Counter[str]
) -> None:
    """Each task has one commit, by its newest fence."""
    result.facts["done"] = len(committed)
    result.violations += [
        f"committed {n} times: {task_id}" for task_id, n in committed.items() if n > 1
    ]
    fence: dict[str, int] = {}
    for event in surviving:
        if event.kind == "running":
            if event.fence <= fence.get(event.subject, 0):
                result.violations.append(f"an old fence was granted: {event.subject}")
            fence[event.subject] = event.fence
        elif event.kind == "succeeded" and event.fence not in {0, fence.get(event.subject)}:
            result.violations.append(f"a stale fence committed: {event.subject}")
    result.facts["late finishes refused"] = sum(
        event.kind == "stale-outcome" for event in surviving
    )


def _check_rejections(
    result: PartitionResult, records: list[dict[str, Any]], times: PartitionTimes
) -> None:
    """After it was read-only, the minority accepted nothing."""
    during_split = [line for line in records if line["side"] == "a" and line["ms"] < times.healed]
    result.facts["refused by A"] = sum("refused" in line for line in during_split)
    late = [
        line
        for line in during_split
        if "refused" not in line and line["ms"] > times.read_only + MARGIN_MS
    ]
    result.violations += [f"taken by A although read-only: {line['id']}" for line in late]
    if not result.facts["refused by A"]:
        result.violations.append("A refused nothing")


def _check_epochs(result: PartitionResult, surviving: list[Event]) -> None:
    """Epochs only grow."""
    epochs = [event.fence for event in surviving if event.kind == "leader-elected"]
    result.facts["leaders elected"] = len(epochs)
    if epochs != sorted(set(epochs)):
        result.violations.append(f"epochs do not grow: {epochs}")


def _when(ms: int, times: PartitionTimes) -> str:
    for name, began_ms in (("split", times.split), ("heal", times.healed)):
        if ms < began_ms:
            return f"{(began_ms - ms) / 1000:.1f} s before the {name}"
    return f"{(ms - times.healed) / 1000:.1f} s after the heal"


if __name__ == "__main__":
    produce(sys.argv[1], sys.argv[2], float(sys.argv[3]), int(sys.argv[4]))
