"""Track records: how the latest runs of each agent ended, as the events of tasks tell it.

Tasks are similar if their names share words: `deploy_api` and `deploy_web`. The runs of a similar
task count with the Jaccard index of these words, those of the same task count fully.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from coordq.base.confidence_interval import wilson_interval
from coordq.base.json_fields import JSONFields
from coordq.base.tokenizer import words
from coordq.engine.codes import STATE
from coordq.fleet.agents.directory import ALL_STATES, AgentQuery, AgentView, Directory
from coordq.work.tasks.builtin_names import RESERVED
from coordq.work.tasks.calls.claim import choose_agent
from coordq.work.tasks.events.model import Event
from coordq.work.tasks.model import Task
from coordq.work.tasks.spec import TaskSpec

SIMILARITY_MIN: Final = 0.25
RUNS_KEPT: Final = 32
"""Older runs no longer count, so that an agent that was repaired recovers."""
RUNS_MIN: Final = 3
"""An agent with fewer runs is a newcomer, and nobody is preferred to it."""
RETRY_AFTER_MS: Final = 600_000
"""Nobody is preferred to an agent whose last run is older: it may have become better."""

OUTCOMES: Final = {"succeeded": STATE.SUCCEEDED, "failed": STATE.FAILED, "retrying": STATE.FAILED}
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
            f"at similar tasks ({names}{more}) it succeeded in "
            f"{outcomes.count(STATE.SUCCEEDED)} of its last "
            f"{len(outcomes)}"
        )


@lru_cache(maxsize=4096)
def _name_words(name: str) -> frozenset[str]:
    return frozenset(words(name)) or frozenset((name,))


def experience_by_agent(records: Iterable[TrackRecord], task: str) -> dict[str, Experience]:
    """Returns the experience of each agent that has run this task or a similar one."""
    wanted_words = _name_words(task)
    weights_by_agent: dict[str, dict[TrackRecord, float]] = {}
    for record in records:
        record_words = _name_words(record.task)
        shared = len(record_words & wanted_words)
        if not shared:
            continue
        similarity = shared / len(record_words | wanted_words)
        if similarity >= SIMILARITY_MIN:
            weights_by_agent.setdefault(record.agent, {})[record] = similarity
    return {agent: _weigh(weights) for agent, weights in weights_by_agent.items()}


def _weigh(weights: Mapping[TrackRecord, float]) -> Experience:
    """Adds up one agent's track records, each weighted by the similarity of its task."""
    most_similar_first = sorted(weights, key=lambda record: (-weights[record], record.task))
    return Experience(
        records=tuple(most_similar_first),
        succeeded=sum(
            weight * record.outcomes.count(STATE.SUCCEEDED) for record, weight in weights.items()
        ),
        runs=sum(weight * len(record.outcomes) for record, weight in weights.items()),
    )


def better_agents(
    experience: Mapping[str, Experience], *, now_ms: int, limit: int
) -> dict[str, list[str]]:
    """Returns for each agent up to `limit` that are preferred to it, best first.

    One is preferred if even the lower bound of its success rate is above the other's rate, so that
    chance seldom decides, and no two agents wait for each other.
    """
    experienced = {agent: past for agent, past in experience.items() if past.runs >= RUNS_MIN}
    lower_bounds = {}
    for agent, past in experienced.items():
        lower_bounds[agent], _ = wilson_interval(int(past.succeeded), round(past.runs))
    best = sorted(lower_bounds, key=lambda agent: (-lower_bounds[agent], agent))[:limit]

    preferred = {}
    for agent, past in experienced.items():
        last_run_ms = max(record.last_ms for record in past.records)
        if now_ms - last_run_ms >= RETRY_AFTER_MS:
            continue
        rate = past.succeeded / past.runs
        better = [other for other in best if lower_bounds[other] > rate + 1e-9]
        if better:
            preferred[agent] = better
    return preferred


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
            # The detail is empty if the worker gave the task back as the outcome of its run.
            _fence, _, worker = event.detail.partition(" ")
            return worker
        put_back = ("snoozed", "suspended", "rerouted", "held", "continued")
        if event.kind in {*OUTCOMES, "cancelled", *put_back}:
            return self._runs.pop(event.subject, "")
        return ""


class AgentResolver:
    """Tells which agent of a worker runs a task, by the registry as it is now."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._views: dict[str, Sequence[AgentView]] = {}
        self._hosted: dict[tuple[str, str], list[AgentView]] = {}
        self.specs: dict[str, TaskSpec] = {}
        """By task id. They decide among several agents with the same task."""

    def agent_of(self, claimant: str, name: str, task_id: str) -> str:
        """Returns the agent; "" if several have the task, and its worker or its spec has gone."""
        worker, is_child, _ = claimant.partition("/")
        if not is_child:  # an agent outside workers claims in its own name
            return worker
        spec = self.specs.get(task_id)
        if spec and spec.assignee:
            return spec.assignee
        hosted = self._in_worker(worker, name)
        views = hosted or self._with_task(name)
        if len(views) == 1:
            return views[0].name
        if spec is None:
            return ""
        able = [view for view in views if choose_agent([view], task_id, spec)]
        return choose_agent(able, task_id, spec) if hosted or len(able) == 1 else ""

    def agent_of_task(self, task: Task) -> str:
        """Like `agent_of`, for a task whose record has been read."""
        self.specs[task.id] = task.spec
        return self.agent_of(task.worker or "", task.name, task.id)

    def needs_spec(self, claimant: str, name: str) -> bool:
        """Whether `agent_of` has to choose among several agents."""
        worker, is_child, _ = claimant.partition("/")
        return bool(is_child) and len(self._in_worker(worker, name) or self._with_task(name)) > 1

    def _with_task(self, name: str) -> Sequence[AgentView]:
        if name not in self._views:
            self._views[name] = self._directory.find_all(AgentQuery(task=name, states=ALL_STATES))
        return self._views[name]

    def _in_worker(self, worker: str, name: str) -> list[AgentView]:
        if (worker, name) not in self._hosted:
            views = self._with_task(name)
            self._hosted[worker, name] = [view for view in views if worker in view.workers]
        return self._hosted[worker, name]


def count_runs(events: Iterable[tuple[Event, str]]) -> list[TrackRecord]:
    """Returns the runs that these events end. Each comes with its agent; oldest first."""
    runs: dict[tuple[str, str], list[Event]] = {}
    for event, agent in events:
        if agent and event.kind in OUTCOMES and not event.name.startswith(RESERVED):
            runs.setdefault((agent, event.name), []).append(event)
    records = []
    for (agent, task), endings in runs.items():
        outcomes = "".join(OUTCOMES[ending.kind] for ending in endings[-RUNS_KEPT:])
        records.append(TrackRecord(agent, task, outcomes, last_ms=endings[-1].ms))
    return records
