"""The settings of a run."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from chaos.fault_schedule import (
    BY_NAME,
    FAILOVERS,
    LONG_PAUSE,
    Fault,
    Targets,
    long_pauses,
    schedule,
)
from chaos.planted_bugs import BUGS
from chaos.workload.listeners import visibility_for
from coordq.base.number_validation import check_range
from coordq.errors import InvalidOption

ENGINES: Final = ("single", "sentinel", "cluster")
DURABILITY: Final = ("default", "replicas", "off")
FAULT_EVERY_S: Final = 1.3
FAILOVER_EVERY_S: Final = 12.0
RATE: Final = 220.0
"""Tasks a second, unless a duration is given: what two busy cores manage while processes are
killed."""
BACKLOG_RATE: Final = 2000.0


@dataclass(frozen=True, slots=True)
class ChaosSettings:
    """The settings of one run. Times are in seconds unless the name says otherwise."""

    tasks: int = 5_000
    faults: int = 40
    failovers: int = 0
    """Failovers of all kinds, on top of `faults`."""
    pauses_s: tuple[float, ...] = (5.0,)
    """The lengths of the long pauses of Redis, on top of `faults` and of `duration_s`."""
    late_s: float = 0.0
    """How long after each long pause one worker still cannot reach Redis. A new process then tries
    to reclaim its tasks. Within the grace period of one lease, this excuses no repeated run."""
    seed: int = 1
    engine: str = "single"
    """single, sentinel or cluster."""
    consensus: bool = False
    """Whether three voters elect the supervisors; then they have faults too."""
    workers: int = 3
    children: int = 2
    """Child processes of each worker."""
    flows: float = 0.1
    """The share of all tasks that comes in flows, on top of `tasks`."""
    messages: float = 0.2
    """Messages and turns of sessions for each of `tasks`."""
    state: bool = True
    """Whether the producers also edit a shared plan and use the memory."""
    teams: bool = True
    """Whether the producers also start jobs of several agents, see `has_teams`."""
    backlogs: bool = False
    """Whether the tasks are short ones that come in waves, instead of tasks of every kind."""
    supervisors: int = 2
    producers: int = 2
    duration_s: float = 0.0
    """How long tasks are enqueued and faults begin; 0: long enough for both at a normal pace."""
    lease_s: float = 2.0
    stall_s: float = 45.0
    """When nothing has ended for so long and no fault is left, what has not ended is stuck."""
    shards: int = 2
    durability: str = "default"
    """The setting of the namespace. Lost writes excuse findings only if it is off."""
    only: tuple[str, ...] = ()
    """Kinds of faults; empty for all."""
    bug: str = ""
    """The name of a planted bug, which the checks must find."""
    folder: Path | None = None
    """Where the journals go; None for a temporary folder."""
    keep: bool = False
    """Keep the journals even if no guarantee was broken."""

    def check(self) -> None:
        """Raises InvalidOption for settings that make no sense."""
        check_range("tasks", self.tasks, 1, 100_000_000)
        check_range("faults", self.faults, 0, 1_000_000)
        check_range("failovers", self.failovers, 0, 100_000)
        for pause_s in self.pauses_s:
            check_range("pauses", pause_s, 1, 600)
        check_range("workers", self.workers, 1, 50)
        check_range("children", self.children, 1, 50)
        check_range("supervisors", self.supervisors, 0, 9)
        check_range("producers", self.producers, 1, 50)
        check_range("flows", self.flows, 0, 0.9)
        check_range("messages", self.messages, 0, 10)
        check_range("duration", self.duration_s, 0, 7 * 86_400)
        check_range("lease", self.lease_s, 1, 60)
        check_range("stall", self.stall_s, 5, 3600)
        check_range("shards", self.shards, 1, 64)
        if self.engine not in ENGINES:
            message = f"engine={self.engine!r}: use single, sentinel or cluster."
            raise InvalidOption(message, option="engine")
        if self.durability not in DURABILITY:
            message = f"durability={self.durability!r}: use default, replicas or off."
            raise InvalidOption(message, option="durability")
        if (self.durability != "default" or self.failovers) and not self.has_replicas:
            raise InvalidOption("Only sentinel and cluster have replicas.", option="engine")
        if self.bug and self.bug not in BUGS:
            message = f"There is no bug {self.bug!r} ; there are: {', '.join(BUGS)}."
            raise InvalidOption(message, option="bug")
        for name in self.only:
            if name not in BY_NAME:
                message = f"There is no fault {name!r}; there are: {', '.join(BY_NAME)}."
                raise InvalidOption(message, option="only")

    @property
    def has_replicas(self) -> bool:
        """Whether failovers are possible."""
        return self.engine != "single"

    @property
    def is_durable(self) -> bool:
        """Whether calls wait for the replicas."""
        return self.has_replicas and self.durability != "off"

    @property
    def has_teams(self) -> bool:
        """Whether there are teams. Their rules do not allow for lost writes."""
        return self.teams and self.durability != "off"

    @property
    def visibility_s(self) -> float:
        """The visibility timeout of the workers' listeners."""
        return visibility_for(self.lease_s)

    @property
    def load_s(self) -> float:
        """How long tasks are enqueued and faults begin, without the long pauses."""
        faults_s = max(self.faults * FAULT_EVERY_S, self.failovers * FAILOVER_EVERY_S)
        rate = BACKLOG_RATE if self.backlogs else RATE
        return self.duration_s or max(10.0, faults_s, self.tasks / rate)

    @property
    def state_round_s(self) -> float:
        """The time between rounds on plan and memory: longer in long runs, as the plan grows."""
        return max(0.25, self.load_s / 600) if self.state else 0.0

    @property
    def targets(self) -> Targets:
        """What faults can hit."""
        return Targets(
            self.workers,
            self.supervisors,
            self.producers,
            self.engine,
            self.lease_s,
            self.only,
            self.consensus,
        )

    def schedule(self) -> tuple[Fault, ...]:
        """Returns the faults. Raises InvalidOption when none of the chosen kinds is possible."""
        if self.faults and not self.targets.kinds():
            raise InvalidOption(
                "None of these faults is possible with these settings.", option="only"
            )
        draw = partial(schedule, self.seed, duration_s=self.load_s)
        faults = draw(self.faults, targets=self.targets)
        failovers = draw(self.failovers, targets=replace(self.targets, only=FAILOVERS))
        has_pauses = not self.only or LONG_PAUSE in self.only
        pauses = long_pauses(self.seed, self.pauses_s if has_pauses else (), duration_s=self.load_s)
        added = [replace(fault, number=self.faults + fault.number) for fault in failovers]
        first = self.faults + self.failovers
        added += [replace(fault, number=first + fault.number) for fault in pauses]
        return tuple(sorted((*faults, *added), key=lambda fault: fault.at_s))

    @property
    def total_s(self) -> float:
        """`load_s` with the long pauses."""
        pauses = (fault for fault in self.schedule() if fault.kind == LONG_PAUSE)
        return self.load_s + sum(fault.amount for fault in pauses)
