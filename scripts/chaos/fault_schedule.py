"""Draws a schedule of faults from a seed.

This module reads no clock and starts no process. The same seed and targets give the same schedule.
Every kind of fault that is possible comes once before any comes twice; after that the weights
decide. A target has one fault at a time, and only one fault of Redis goes on at any moment.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from chaos.workload.listeners import ABSENT

LEAD_S: Final = 1.0
"""No fault begins earlier: the first tasks must be on their way."""
GAP_S: Final = 0.1
"""Seconds between two faults of one target."""
CLOCK_STEP_S: Final = (60.0, 7200.0)
REPLICAS_HIT: Final = (1.0, 2.4)
"""It is rounded, so two faults of three hit both replicas."""
UNCONFIRMED_MAX_S: Final = 2.0
"""Replicas lag or are cut off for at most so long before their primary dies, whatever the lease. By
default, calls continue without them after five seconds, and a failover then loses writes."""
LONG_PAUSE: Final = "long-pause"
WITNESSES_LEAD_S: Final = 1.5
"""So long before a long pause, the runs that have to outlast it are sent."""


@dataclass(frozen=True, slots=True)
class FaultKind:
    """A kind of fault."""

    name: str
    target: str
    """worker, supervisor, producer or redis; proxy: the connections of any process to Redis; clock:
    the wall clock of a worker or producer; agent: the one that is absent; voters: the store;
    container: whichever worker claims a certain task."""
    weight: int
    """0 for a kind that is not drawn, but planned by `long_pauses`."""
    hold: tuple[float, float]
    """How long it lasts, from and to, in leases of a worker."""
    amount: tuple[float, float] = (0.0, 0.0)
    """How much of it, from and to; `effect` has the unit."""
    engines: tuple[str, ...] = ()
    """The engines on which it is possible; empty for all."""
    effect: str = ""


def _of_replication(
    name: str, hold: tuple[float, float], amount: tuple[float, float] = (0.0, 0.0), *, effect: str
) -> FaultKind:
    return FaultKind(name, "redis", 1, hold, amount, ("sentinel", "cluster"), effect)


KINDS: Final = (
    FaultKind("kill-child", "worker", 6, (0, 0), effect="SIGKILL to one child"),
    FaultKind("kill-worker", "worker", 5, (0.1, 0.8), effect="SIGKILL to parent and children"),
    FaultKind("kill-container", "container", 1, (0, 0), effect="a task kills parent and children"),
    FaultKind("stop-worker", "worker", 5, (0.2, 2.5), effect="SIGSTOP to the tree, then SIGCONT"),
    FaultKind("stop-child", "worker", 4, (0.2, 2.5), effect="SIGSTOP to one child, then SIGCONT"),
    FaultKind("drain-worker", "worker", 3, (0.5, 1.5), effect="TERM, and started again"),
    FaultKind("deploy", "worker", 6, (0.1, 0.5), effect="TERM, and the other version is started"),
    FaultKind("clock-jump", "clock", 4, (0.5, 2.5), CLOCK_STEP_S, effect="its wall clock steps, s"),
    FaultKind("cut-worker", "worker", 5, (0.3, 2.5), effect="nothing passes to or from Redis"),
    FaultKind("lost-reply", "proxy", 6, (0.1, 1), (1, 6), effect="so many replies are lost"),
    FaultKind("slow-reply", "proxy", 4, (0.3, 2), (0.05, 0.5), effect="replies come late, s"),
    FaultKind("reset", "proxy", 4, (0, 0), effect="all connections are reset"),
    FaultKind("cut-producer", "producer", 2, (0.3, 2), effect="nothing passes to or from Redis"),
    FaultKind("kill-producer", "producer", 2, (0.05, 0.5), effect="SIGKILL, and started again"),
    FaultKind(
        "cut-supervisor", "supervisor", 3, (1.5, 3), effect="the leader is cut off from Redis"
    ),
    FaultKind("kill-supervisor", "supervisor", 3, (0.2, 1), effect="SIGKILL to the leader"),
    FaultKind(
        "stop-supervisor",
        "supervisor",
        3,
        (1.7, 3),
        effect="the leader is stopped for longer than its lease",
    ),
    FaultKind("stale-leader", "supervisor", 3, (0, 0), effect="a former leader's write arrives"),
    FaultKind("swap-stand-in", "agent", 3, (0.5, 2.5), effect="another acts for the absent agent"),
    FaultKind("purge-dead-letters", "redis", 3, (0, 0), effect="an operator purges all of them"),
    FaultKind("redis-pause", "redis", 3, (0.1, 1.2), effect="SIGSTOP, then SIGCONT"),
    FaultKind(LONG_PAUSE, "redis", 0, (0, 0), effect="the same for so many seconds, under runs"),
    FaultKind(
        "redis-kill",
        "redis",
        3,
        (0.05, 0.6),
        effect="SIGKILL, and started again",
        engines=("single", "cluster"),
    ),
    FaultKind("redis-full", "redis", 2, (0.2, 1), effect="no memory left for new tasks"),
    FaultKind("redis-script-flush", "redis", 2, (0, 0), effect="its cache of scripts is emptied"),
    _of_replication("redis-failover", (0, 0), effect="the primary dies"),
    _of_replication("lag-failover", (0.3, 1), REPLICAS_HIT, effect="so many replicas lag; it dies"),
    _of_replication("cut-failover", (0.3, 1), REPLICAS_HIT, effect="so many are cut off; it dies"),
    _of_replication("planned-failover", (0, 0), effect="a healthy primary is replaced"),
    _of_replication("kill-replica", (0.2, 4), effect="SIGKILL, and started again"),
    _of_replication("stop-replica", (0.2, 5), effect="SIGSTOP, then SIGCONT"),
    FaultKind("rotate-password", "redis", 3, (0, 0), effect="and all connections are killed"),
    FaultKind("kill-voter", "voters", 3, (0.2, 2), effect="SIGKILL, and started again"),
    FaultKind("stop-voter", "voters", 3, (0.2, 2), effect="SIGSTOP, then SIGCONT"),
    FaultKind("cut-voter", "voters", 3, (0.2, 2), effect="nothing passes to or from it"),
    FaultKind("stop-majority", "voters", 1, (4, 5), effect="two of three voters are stopped"),
)
BY_NAME: Final = {kind.name: kind for kind in KINDS}
FAILOVERS: Final = tuple(name for name in BY_NAME if name.endswith("-failover"))
MAY_FAIL_OVER: Final = frozenset({*FAILOVERS, LONG_PAUSE, "redis-pause", "redis-kill"})
"""The faults during which Redis is away, and a replica may take over."""


@dataclass(frozen=True, slots=True)
class Targets:
    """What faults can hit."""

    workers: int = 3
    supervisors: int = 2
    producers: int = 2
    engine: str = "single"
    """single, sentinel or cluster."""
    lease_s: float = 2.0
    only: tuple[str, ...] = ()
    """Kinds of faults; empty for all."""
    consensus: bool = False

    def names(self, target: str) -> list[str]:
        """The names that a kind of target stands for."""
        named = {
            "worker": [f"worker-{number}" for number in range(self.workers)],
            "supervisor": [f"supervisor-{number}" for number in range(self.supervisors)],
            "producer": [f"producer-{number}" for number in range(self.producers)],
            "agent": [ABSENT],
            "container": ["container"],
            "redis": ["redis"],
            "voters": ["voters"] if self.consensus else [],
        }
        if target == "clock":
            return [*named["worker"], *named["producer"]]
        if target == "proxy":
            return [*named["worker"], *named["supervisor"], *named["producer"]]
        return named[target]

    def kinds(self) -> list[FaultKind]:
        """The kinds of faults that are possible."""
        return [
            kind
            for kind in KINDS
            if kind.weight
            and (not kind.engines or self.engine in kind.engines)
            and self.names(kind.target)
            and (not self.only or kind.name in self.only)
        ]


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault of a schedule."""

    number: int
    kind: str
    target: str
    """A name of `Targets.names`. Faults of supervisors hit whoever leads at that moment."""
    at_s: float
    """Seconds since the first task could be enqueued."""
    hold_s: float
    """Seconds until it is undone."""
    amount: float


def schedule(seed: int, amount: int, *, duration_s: float, targets: Targets) -> tuple[Fault, ...]:
    """Returns `amount` faults in order of time, spread over `duration_s` with some randomness."""
    rng = random.Random(seed)
    free_at: dict[str, float] = {}
    kinds = _kinds(rng, targets.kinds())
    span_s = max(0.0, duration_s - LEAD_S)
    faults = []
    for number in range(amount):
        kind = next(kinds)
        planned_s = LEAD_S + span_s * (number + rng.random()) / amount
        target, at_s = _free_target(rng, targets.names(kind.target), planned_s, free_at)
        fault = _fault(rng, number, kind, target, at_s=at_s, lease_s=targets.lease_s)
        free_at[target] = fault.at_s + fault.hold_s + GAP_S
        faults.append(fault)
    return tuple(sorted(faults, key=lambda fault: (fault.at_s, fault.number)))


def long_pauses(seed: int, pauses_s: Sequence[float], *, duration_s: float) -> tuple[Fault, ...]:
    """Returns a pause of each length, in any order, at equal distances within `duration_s`."""
    lengths_s = random.Random(seed).sample(pauses_s, len(pauses_s))
    distance_s = duration_s / (len(pauses_s) + 1)
    return tuple(
        Fault(number, LONG_PAUSE, "redis", (number + 1) * distance_s, WITNESSES_LEAD_S, length_s)
        for number, length_s in enumerate(lengths_s)
    )


def _kinds(rng: random.Random, kinds: Sequence[FaultKind]) -> Iterator[FaultKind]:
    first = list(kinds)
    rng.shuffle(first)
    yield from first
    weights = [kind.weight for kind in kinds]
    while True:
        yield from rng.choices(kinds, weights)


def _free_target(
    rng: random.Random, targets: list[str], at_s: float, free_at: dict[str, float]
) -> tuple[str, float]:
    """Returns a target without another fault, and when: later than `at_s` where all have one."""
    rng.shuffle(targets)
    for target in targets:
        if free_at.get(target, 0.0) <= at_s:
            return target, at_s
    first = min(targets, key=lambda target: free_at[target])
    return first, free_at[first]


def _fault(
    rng: random.Random, number: int, kind: FaultKind, target: str, *, at_s: float, lease_s: float
) -> Fault:
    hold_s = rng.uniform(*kind.hold) * lease_s
    if kind.name in FAILOVERS:
        hold_s = min(hold_s, UNCONFIRMED_MAX_S)
    amount = rng.uniform(*kind.amount)
    if kind.name == "clock-jump" and rng.random() < 0.5:
        amount = -amount
    return Fault(number, kind.name, target, round(at_s, 3), round(hold_s, 3), round(amount, 3))
