"""What a producer enqueues: random tasks of every kind, drawn from a seed.

This module does no I/O. Flows are not random; `flows` has their shape.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Final

from coordq.work.tasks.options.backoff import Backoff

BACKOFF: Final = Backoff(base=0.1, max=1.0)
PERSISTENT: Final[dict[str, Any]] = {"backoff": BACKOFF, "max_attempts": 50}
"""Options of tasks that write to Redis: a full Redis refuses that, which costs an attempt."""
AGENT_RUN: Final[dict[str, Any]] = PERSISTENT | {"result_ttl": 3600}
"""Options of the tasks of `agent_runs`. On a busy machine, their reader is many minutes behind."""
AMPLE_BUDGET: Final = 1_000_000
WITNESSES: Final = tuple(f"{how}_witness" for how in ("plain", "thread", "step", "steps", "client"))
"""Names of the tasks that run across a long pause, see `witnesses`."""
MADE_BY_HANDLERS: Final = frozenset(
    {"charge", "approver", "canceller", "grandchild", "unreliable", "operator"}
    | {"assistant", "reviewer", "hog", "neighbour", "teammate", "team.answer"}
)
"""Names of the tasks that `orders`, `agent_runs`, `teams` and the fault `kill-container` make."""
TRACKED: Final = frozenset({"sleep", "flaky", "failing", "snoozer", "part", "join", "spawner"})
"""Names of the tasks whose agent has an `on_end` hook."""
MUST_NOT_FAIL: Final = frozenset(
    {"order", "approver", "operator", "poll", "price", "reviewer", "batch", "team_lead", *WITNESSES}
)
"""Names of tasks that fail only if something that they need is gone, or misunderstood."""
PRIORITIES: Final = ("critical", "high", "normal", "low")
UNIQUE_KEYS: Final = 12
"""So few unique keys that tasks compete for them."""
LIMITS: Final[dict[str, dict[str, Any]]] = {
    "permits": {"concurrency": 2},
    "rate": {"rate": (8, 1.0), "window": "sliding"},
    "latest": {"concurrency": 1, "on_conflict": "cancel-oldest"},
    "ordered": {"concurrency": 1, "ordered": True},
    "alone": {"concurrency": 1},
    "calls": {"concurrency": 2},
    "requests": {"rate": (3, 0.25), "window": "sliding"},
    "tokens": {"quota": (70, 0.4), "concurrency": 2},
}
"""The limits that are set before anything is enqueued. Each key of a limit is counted by itself."""
LIMIT_KEYS: Final = 2
"""So few that tasks wait for each other, and enough to keep up with the load."""
ORDERED_KEYS: Final = 4
"""More of these, because a task keeps its key through backoffs and until its lease has expired."""
STEP_LIMITS: Final = ("calls", "requests", "tokens")
STEP_KEYS: Final = 3
STEP_COSTS: Final = (40, 50, 60)
RESULT_TTL_S: Final = 45
"""Longer than any fault, and short enough that a long run does not fill Redis."""

SHARES: Final = {
    "quick": 499,  # does nothing
    "batch": 8,  # has steps with limits, see `limited_steps`
    "ordered": 50,  # has an ordered key, and is delayed, retried, suspended or cancelled
    "booking": 12,  # handles the errors of its steps, see `sagas`
    "research": 6,  # has steps, output, approvals and a budget, see `agent_runs`
    "sleep": 80,  # waits asynchronously
    "blocking": 30,  # blocks a thread
    "limited": 60,  # counts against limits, by a key
    "fenced": 80,  # writes to the fenced resource
    "flaky": 50,  # fails at first
    "delayed": 40,  # has a delay
    "unique": 25,  # one at a time for each unique key
    "cancelled": 12,  # cancelled by its producer, while it waits or runs
    "order": 8,  # spawns tasks and waits for answers, see `orders`
    "cancelled_order": 5,  # is cancelled with its descendants
    "poll": 5,  # lets several agents answer one turn, see `polls`
    "price": 5,  # has an argument that only version 2 knows, see `application`
    "failing": 8,  # always fails, and ends as a dead letter
    "snoozer": 5,  # snoozes
    "overdue": 4,  # exceeds its timeout
    "large": 4,  # has arguments that are stored apart
    "long": 4,  # takes longer than a lease, and may have a limit
}


@dataclass(frozen=True, slots=True)
class PlannedTask:
    """A task to enqueue."""

    name: str
    args: dict[str, Any] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)
    cancel: bool = False
    """Whether the producer cancels it."""


def is_ordered(limiter: str) -> bool:
    """Returns whether the limiter, such as `permits:1`, is an ordered key."""
    return "ordered" in LIMITS[limiter.partition(":")[0]]


def runs_alone(limiter: str) -> bool:
    """Returns whether the limiter promises a task that no other runs beside it."""
    return LIMITS[limiter.partition(":")[0]].get("concurrency") == 1


def planned_tasks(
    seed: int, producer: int, *, producers: int, lease_s: float
) -> Iterator[PlannedTask]:
    """Yields tasks without end. Task `n` of a producer is the same each time."""
    names = list(SHARES)
    weights = list(SHARES.values())
    number = 0
    while True:
        rng = random.Random(f"{seed} {producer} {number}")
        (name,) = rng.choices(names, weights)
        yield _planned_task(rng, name, number * producers + producer, lease_s)
        number += 1


def short_tasks(seed: int, producer: int) -> Iterator[PlannedTask]:
    """Yields plain tasks that do nothing, and now and then enough slow ones to fill a process."""
    rng = random.Random(f"{seed} {producer}")
    options = {"result_ttl": RESULT_TTL_S}
    while True:
        yield from [PlannedTask("quick", options=options)] * rng.randrange(2000, 6000)
        yield from [PlannedTask("blocking", {"seconds": 0.2}, options)] * 50


def _planned_task(rng: random.Random, name: str, number: int, lease_s: float) -> PlannedTask:
    make = _FACTORIES.get(name)
    task = make(rng, number, lease_s) if make else PlannedTask(name)
    options: dict[str, Any] = {"result_ttl": RESULT_TTL_S, "backoff": BACKOFF}
    if rng.random() < 0.1:
        options["priority"] = rng.choice(PRIORITIES)
    return replace(task, options=options | task.options)


def _cancelled(rng: random.Random) -> PlannedTask:
    """Half of them are cancelled while they wait, half while they run."""
    delay = {"delay": 1.0} if rng.random() < 0.5 else {}
    return PlannedTask("sleep", {"seconds": 0.5}, delay, cancel=True)


def _limited(rng: random.Random) -> PlannedTask:
    """Its limits also hold for attempts that fail, are snoozed or are cancelled."""
    key = rng.randrange(LIMIT_KEYS)
    names = rng.choices((("permits",), ("permits", "rate"), ("latest",)), (45, 45, 10))[0]
    kind = rng.choices(("sleep", "flaky", "snoozer", "cancelled"), (75, 10, 10, 5))[0]
    seconds = {"seconds": round(rng.uniform(0.1, 0.3), 3)}
    task = {
        "sleep": PlannedTask("sleep", seconds),
        "flaky": PlannedTask("flaky", {"failures": 1}, {"max_attempts": 4}),
        "snoozer": PlannedTask("snoozer"),
        "cancelled": PlannedTask("sleep", seconds, cancel=True),
    }[kind]
    limits = tuple(f"{name}:{key}" for name in names)
    return replace(task, options=task.options | {"limits": limits})


def _ordered(rng: random.Random) -> PlannedTask:
    """Most of them give the next task of their key a chance to overtake."""
    seconds = {"seconds": _short_s(rng)}
    tasks_and_shares = [
        (PlannedTask("sleep", seconds), 35),
        (PlannedTask("flaky", {"failures": 1}, {"max_attempts": 4}), 30),
        (PlannedTask("nap", seconds, PERSISTENT), 15),
        (PlannedTask("quick", options={"delay": 0.2}), 8),
        (PlannedTask("failing", options={"max_attempts": 2}), 5),
        (PlannedTask("sleep", seconds, cancel=True), 5),
        (PlannedTask("snoozer"), 2),
    ]
    tasks, shares = zip(*tasks_and_shares, strict=True)
    task: PlannedTask = rng.choices(tasks, shares)[0]
    key = f"ordered:{rng.randrange(ORDERED_KEYS)}"
    limits = (key, "permits:0") if rng.random() < 0.1 else (key,)
    return replace(task, options=task.options | {"limits": limits})


def _long(rng: random.Random, number: int, lease_s: float) -> PlannedTask:
    """It is still running when a worker that is cut off loses its lease. Its key is its own."""
    name = rng.choice(("", "permits", "alone", "alone"))
    limits = {"limits": (f"{name}:long-{number}",)} if name else {}
    return PlannedTask("sleep", {"seconds": lease_s * rng.uniform(1.3, 2.5)}, limits)


def _batch(rng: random.Random) -> PlannedTask:
    """Its steps have one limit or all. Some tasks hold a permit of one of these themselves."""
    key = rng.randrange(STEP_KEYS)
    names = STEP_LIMITS if rng.random() < 0.2 else (rng.choice(STEP_LIMITS),)
    args = {"limits": [f"{name}:{key}" for name in names]}
    own = {"limits": (f"calls:{key}",)} if "calls" in names and rng.random() < 0.3 else {}
    return PlannedTask("batch", args, PERSISTENT | own, cancel=rng.random() < 0.05)


def _research(rng: random.Random) -> PlannedTask:
    """Half of them use up their budget, at any of their steps; half of those then get more."""
    cap = rng.choice((rng.randrange(10, 110, 5), AMPLE_BUDGET))
    args = {"cap": cap, "is_raised": rng.random() < 0.5}
    return PlannedTask("research", args, AGENT_RUN | {"budget": cap})


def _short_s(rng: random.Random) -> float:
    return round(rng.uniform(0.01, 0.15), 3)


_FACTORIES: Final[dict[str, Callable[[random.Random, int, float], PlannedTask]]] = {
    "sleep": lambda rng, *_: PlannedTask("sleep", {"seconds": round(rng.uniform(0.05, 1.2), 3)}),
    "blocking": lambda rng, *_: PlannedTask("blocking", {"seconds": _short_s(rng)}),
    "fenced": lambda _, number, __: PlannedTask(
        "fenced", {"row": number, "seconds": 0.02}, {"max_attempts": 50}
    ),
    "flaky": lambda rng, *_: PlannedTask(
        "flaky", {"failures": rng.randint(1, 2)}, {"max_attempts": 4}
    ),
    "delayed": lambda rng, *_: PlannedTask(
        "quick", options={"delay": round(rng.uniform(0.1, 2), 3)}
    ),
    "unique": lambda rng, *_: PlannedTask(
        "sleep", {"seconds": 0.1}, {"unique": f"key-{rng.randrange(UNIQUE_KEYS)}"}
    ),
    "limited": lambda rng, *_: _limited(rng),
    "ordered": lambda rng, *_: _ordered(rng),
    "cancelled": lambda rng, *_: _cancelled(rng),
    "research": lambda rng, *_: _research(rng),
    "batch": lambda rng, *_: _batch(rng),
    "booking": lambda *_: PlannedTask("booking", options=PERSISTENT),
    "order": lambda *_: PlannedTask("order", options=PERSISTENT),
    "cancelled_order": lambda *_: PlannedTask("cancelled_order", options=PERSISTENT),
    "poll": lambda *_: PlannedTask("poll", options=PERSISTENT),
    "price": lambda *_: PlannedTask("price", {"currency": "CHF"}, PERSISTENT),
    "failing": lambda *_: PlannedTask("failing", options={"max_attempts": 2}),
    "overdue": lambda *_: PlannedTask(
        "sleep", {"seconds": 5.0}, {"timeout": 0.2, "max_attempts": 2}
    ),
    "large": lambda *_: PlannedTask("quick", {"load": "x" * 3000}),
    "long": _long,
}
