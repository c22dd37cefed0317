"""Track records: how the latest runs of each agent ended, as the events of tasks tell it.

Tasks are similar if their names share words: `deploy_api` and `deploy_web`. The runs of a similar
task count with the Jaccard index of these words, those of the same task count fully.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from coordq.base.confidence_interval import wilson_interval
from coordq.base.json_fields import JSONFields
from coordq.base.tokenizer import words
from coordq.fleet.agents.directory import ALL_STATES, AgentQuery, Directory
from coordq.work.tasks.builtin_names import RESERVED
from coordq.work.tasks.events.model import Event

SIMILARITY_MIN: Final = 0.25
RUNS_KEPT: Final = 32
"""Older runs no longer count, so that an agent that was repaired recovers."""
RUNS_MIN: Final = 3
"""An agent with fewer runs is a newcomer, and nobody is preferred to it."""
RETRY_AFTER_MS: Final = 600_000
"""Nobody is preferred to an agent whose last run is older: it may have become better."""

OUTCOMES: Final = {"succeeded": "s", "failed": "f", "retrying": "f"}
RUNS_OPEN_MAX: Final = 50_000


@dataclass(frozen=True, slots=True)
class TrackRecord(JSONFields):
    """The latest runs, at most 32, of one agent at the tasks of one name."""

    agent: str
    task: str
    outcomes: str
    """A letter for each run, oldest first: s succeeded, f failed."""
    last_ms: int
    """When the last one ended, in milliseconds since 1970."""


@dataclass(frozen=True, slots=True)
class Experience:
    """The runs of one agent at a task and at similar ones."""

    records: tuple[TrackRecord, ...]
    succeeded: float
    """Weighted by similarity, like `runs`."""
    runs: float

    def adjust(self, prior: float) -> float:
        """Returns the success rate at these tasks; `prior` counts like one more run."""
        return (self.succeeded + prior) / (self.runs + 1)

    def describe(self) -> str:
        """Returns the reason that a recommendation gives."""
        outcomes = "".join(record.outcomes for record in self.records)
        names = ", ".join(record.task for record in self.records[:3])
        more = ", ..." if self.records[3:] else ""
        return (
            f"at similar tasks ({names}{more}) it succeeded in {outcomes.count('s')} of its last "
            f"{len(outcomes)}"
        )


@lru_cache(maxsize=4096)
def _name_words(name: str) -> frozenset[str]:
    return frozenset(words(name)) or frozenset((name,))


def experience_by_agent(records: Iterable[TrackRecord], task: str) -> dict[str, Experience]:
    """Returns the experience of each agent that has run this task or a similar one."""
    wanted = _name_words(task)
    similar: dict[str, list[tuple[float, TrackRecord]]] = {}
    for record in records:
        own = _name_words(record.task)
        shared = len(own & wanted)
        if shared and (weight := shared / len(own | wanted)) >= SIMILARITY_MIN:
            similar.setdefault(record.agent, []).append((weight, record))
    return {
        agent: Experience(
            tuple(record for _, record in sorted(found, key=lambda one: (-one[0], one[1].task))),
            sum(weight * record.outcomes.count("s") for weight, record in found),
            sum(weight * len(record.outcomes) for weight, record in found),
        )
        for agent, found in similar.items()
    }


def better_agents(
    experience: Mapping[str, Experience], *, now_ms: int, limit: int
) -> dict[str, list[str]]:
    """Returns for each agent up to `limit` that are preferred to it, best first.

    One is preferred if even the lower bound of its success rate is above the other's rate, so that
    chance seldom decides, and no two agents wait for each other.
    """
    known = {agent: one for agent, one in experience.items() if one.runs >= RUNS_MIN}
    bounds = {
        agent: wilson_interval(int(one.succeeded), round(one.runs))[0]
        for agent, one in known.items()
    }
    best = sorted(bounds, key=lambda agent: (-bounds[agent], agent))[:limit]
    return {
        agent: better
        for agent, one in known.items()
        if now_ms - max(record.last_ms for record in one.records) < RETRY_AFTER_MS
        and (better := [other for other in best if bounds[other] > one.succeeded / one.runs + 1e-9])
    }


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
