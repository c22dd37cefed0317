"""Reads from the events of tasks which agent made each run, and how the run ended."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from coordq.fleet.agents.directory import ALL_STATES, AgentQuery, Directory
from coordq.fleet.agents.track_record import RUNS_KEPT, TrackRecord
from coordq.work.tasks.builtin_names import RESERVED
from coordq.work.tasks.events.model import Event

OUTCOMES: Final = {"succeeded": "s", "failed": "f", "retrying": "f"}
RUNS_OPEN_MAX: Final = 50_000


class OpenRuns:
    """The worker of each recent run. Only the event that starts a run names it."""

    def __init__(self) -> None:
        self._runs: OrderedDict[str, str] = OrderedDict()

    def worker_of(self, event: Event) -> str:
        """Takes the next event. Returns the worker whose run it starts or ends, or ""."""
        if event.kind == "running":
            self._runs[event.subject] = event.detail
            if len(self._runs) > RUNS_OPEN_MAX:
                self._runs.popitem(last=False)
            return event.detail
        if event.kind in {"crashed", "lease-expired", "released"}:
            self._runs.pop(event.subject, None)
            return event.detail.partition(" ")[2]
        if event.kind in {*OUTCOMES, "cancelled", "snoozed", "suspended", "rerouted"}:
            return self._runs.pop(event.subject, "")
        return ""


class AgentResolver:
    """Tells which agent runs the tasks of a name in a worker, by the registry as it is now."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._agents: dict[tuple[str, str], str] = {}

    def agent_of(self, claimant: str, task: str) -> str:
        """Returns the agent; "" if its worker has gone and several agents have the task."""
        worker, is_child, _ = claimant.partition("/")
        if not is_child:  # an agent outside workers claims in its own name
            return worker
        if (worker, task) not in self._agents:
            views = self._directory.find_all(AgentQuery(task=task, states=ALL_STATES))
            views = [view for view in views if worker in view.workers] or views
            self._agents[worker, task] = views[0].name if len(views) == 1 else ""
        return self._agents[worker, task]


def count_runs(events: Iterable[tuple[Event, str]]) -> list[TrackRecord]:
    """Returns the runs that these events end. Each comes with its agent; oldest first."""
    runs: dict[tuple[str, str], list[Event]] = {}
    for event, agent in events:
        if agent and event.kind in OUTCOMES and not event.name.startswith(RESERVED):
            runs.setdefault((agent, event.name), []).append(event)
    return [
        TrackRecord(*names, "".join(OUTCOMES[one.kind] for one in ends[-RUNS_KEPT:]), ends[-1].ms)
        for names, ends in runs.items()
    ]
