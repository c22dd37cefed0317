"""The demand for workers, and the values from which it is computed."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True, slots=True)
class Demand:
    """The number of tasks and messages that a set of workers has to handle."""

    running: Mapping[str, int]
    """Running tasks, by queue."""
    startable: Mapping[str, int]
    """Tasks that a worker with a free slot could start now, by queue."""
    waiting_messages: int = 0
    """Messages that a listener could get now."""
    held_messages: int = 0
    """Messages that listeners are handling, or will get again after a delay."""

    @property
    def waiting(self) -> int:
        """The number of tasks and messages that are only waiting for a free worker."""
        return sum(self.startable.values()) + self.waiting_messages

    @property
    def load(self) -> int:
        """The autoscaling metric: the number of waiting and in-progress tasks and messages."""
        return self.waiting + sum(self.running.values()) + self.held_messages

    def of_queue(self, name: str) -> Demand:
        """Returns the demand of one queue. Messages are excluded, because they have no queue."""
        return Demand({name: self.running[name]}, {name: self.startable[name]})


class ReadyList(NamedTuple):
    """A list of ready tasks, see lua/tasks/lib/ready_lists.lua."""

    shard: int
    queue: str
    name: str
    """The list's name: `<priority><route>`, followed by `~<tenant>` if the tasks have a tenant.

    The route is the task name, plus any role and capabilities that the task requires.
    """

    @property
    def route(self) -> str:
        """The task name and agent requirements that all tasks in this list share."""
        return self.name[1:].partition("~")[0]

    @property
    def limiters(self) -> frozenset[str]:
        """The limiters that apply to every task in this list."""
        limiters = {f"queue:{self.queue}", f"task:{self.route.partition('@')[0]}"}
        if tenant := self.name.partition("~")[2]:
            limiters.add(f"tenant:{tenant}")
        return frozenset(limiters)


class LimitNeeds(NamedTuple):
    """What a ready task needs from its limits in order to start."""

    limiters: frozenset[str]
    cost: float = 1.0
    holds_permits: bool = False
    """Whether the task still holds concurrency permits from a run that crashed."""
    has_paid: bool = False
    """Whether an earlier run of the task was already counted against rate limits and quotas."""


@dataclass(slots=True)
class LimitRoom:
    """The remaining capacity of one limiter. Infinity means no limit."""

    is_paused: bool
    free_permits: float
    free_starts: float
    quota: float
    spent: float

    def places_for(self, needs: LimitNeeds) -> float:
        """Returns how many tasks this limiter would let start, if each task requires `needs`."""
        if self.is_paused:
            return 0
        if needs.holds_permits:
            return math.inf
        if needs.has_paid:
            return self.free_permits
        return min(self.free_permits, self.free_starts, self._affordable(needs.cost))

    def _affordable(self, cost: float) -> float:
        if self.spent >= self.quota:
            return 0
        if cost <= 0 or math.isinf(self.quota):
            return math.inf
        # If nothing was spent in this period, one task may start even if it costs more than the
        # whole quota.
        at_least = 0 if self.spent else 1
        return max(at_least, (self.quota - self.spent) // cost)

    def take(self, needs: LimitNeeds, amount: int) -> None:
        """Reduces this limiter's remaining capacity as if `amount` tasks had started."""
        if needs.holds_permits:
            return
        self.free_permits -= amount
        if not needs.has_paid:
            self.free_starts -= amount
            self.spent += amount * needs.cost
