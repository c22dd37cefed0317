"""Tracks the state of the demo's fleet from the events that coordq writes to Redis."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final

from coordq.base.wording import pluralize
from coordq.interfaces.cli.demo.fleet import short_name

if TYPE_CHECKING:
    from coordq.work.tasks.events.model import Event

OVERLAP_MS: Final = 100
ENDS: Final = frozenset({"succeeded", "failed", "cancelled", "skipped"})
CLAIM_LOSSES: Final = frozenset({"lease-expired", "crashed", "released"})
LEADER_REPORTS: Final = {
    "leader-elected": "{} is elected leader.",
    "worker-suspect": "The leader misses the heartbeats of worker {}.",
    "worker-healthy": "The leader hears from worker {} again.",
    "worker-dead": "The leader declares worker {} dead.",
    "worker-rejoined": "Worker {} rejoins the fleet.",
    "partition-detected": "The leader reports a partition: zone {} is cut off.",
    "partition-healed": "The leader reports that the partition of zone {} has healed.",
}
"""The events that supervisors write, and the line that the demo prints for each."""


class DemoState:
    """Follows the events of the tasks and of the fleet."""

    def __init__(self) -> None:
        self.leader = ""
        self.last_reports: dict[str, str] = {}
        """Maps each worker or zone to the kind of the latest supervisor event about it."""
        self.running: dict[str, str] = {}
        """The worker of each running task."""
        self.starts: Counter[str] = Counter()
        self.outcomes: dict[str, list[str]] = {}
        """Maps each task ID to its outcomes. A task with more than one outcome indicates a bug."""
        self._taken_back: dict[str, set[str]] = defaultdict(set)
        """Maps each worker to the IDs of the tasks whose claims it has lost."""
        self._unfinished: dict[str, set[str]] = {}
        """The lost tasks that have not succeeded yet, keyed by the worker that lost them.

        A worker is added only once it has lost all its claims.
        """
        self._seen: set[Event] = set()
        self._newest_ms = 0

    @property
    def position(self) -> str:
        """The event stream position at which the next read starts.

        It is `OVERLAP_MS` before the newest event seen, so that a slightly older event from another
        shard is not missed.
        """
        return f"{max(0, self._newest_ms - OVERLAP_MS)}-0"

    def add(self, event: Event) -> list[str]:
        """Records an event, and returns the lines to print for it, if any."""
        if event in self._seen:
            return []
        self._seen.add(event)
        self._newest_ms = max(self._newest_ms, event.ms)
        if event.kind in LEADER_REPORTS:
            return self._add_report(event.kind, short_name(event.subject))
        if event.kind in CLAIM_LOSSES:
            return self._add_claim_loss(event.subject)
        if event.kind in ENDS:
            return self._add_outcome(event.subject, event.kind)
        if event.kind == "running":
            self.running[event.subject] = short_name(event.detail)
            self.starts[event.subject] += 1
        return []

    def tasks_of(self, *workers: str) -> set[str]:
        """Returns the tasks that these workers hold."""
        return {task for task, worker in self.running.items() if worker in workers}

    def succeeded(self) -> set[str]:
        """Returns the tasks that have succeeded."""
        return {task for task, outcomes in self.outcomes.items() if "succeeded" in outcomes}

    def recovered(self) -> set[str]:
        """Returns the IDs of the tasks that succeeded after a worker lost its claim on them."""
        return self.succeeded() & set().union(*self._taken_back.values())

    def _add_report(self, kind: str, subject: str) -> list[str]:
        self.last_reports[subject] = kind
        if kind == "leader-elected":
            self.leader = subject
        return [LEADER_REPORTS[kind].format(subject)]

    def _add_claim_loss(self, task: str) -> list[str]:
        worker = self.running.pop(task, None)
        if worker is None:
            return []
        self._taken_back[worker].add(task)
        if self.tasks_of(worker):
            # Print nothing yet. One line reports all of the worker's lost tasks, after it loses the
            # last one.
            return []
        self._unfinished[worker] = self._taken_back[worker] - self.succeeded()
        return [f"The fleet takes back {self._describe_tasks(worker)}."]

    def _add_outcome(self, task: str, outcome: str) -> list[str]:
        self.running.pop(task, None)
        self.outcomes.setdefault(task, []).append(outcome)
        lines = []
        for worker, tasks in self._unfinished.items():
            if outcome == "succeeded" and task in tasks:
                tasks.remove(task)
                if not tasks:
                    lines.append(f"The fleet has finished {self._describe_tasks(worker)}.")
        return lines

    def _describe_tasks(self, worker: str) -> str:
        return f"the {pluralize(len(self._taken_back[worker]), 'task')} that {worker} held"
