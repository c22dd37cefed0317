"""Track records: the outcomes of each agent's recent runs, derived from task events.

Tasks are similar if their names share words, such as `deploy_api` and `deploy_web`. When an agent
is rated for `deploy_api`, each run of that task counts as 1. A run of `deploy_web` counts as 1/3,
because the two names share one of their three distinct words.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from coordq.base.confidence_interval import wilson_interval
from coordq.base.json_fields import JSONFields
from coordq.base.tokenizer import words
from coordq.engine.codes import STATE, TASKS
from coordq.fleet.agents.directory import ALL_STATES, AgentQuery, AgentView, Directory
from coordq.work.tasks.calls.claim import choose_agent
from coordq.work.tasks.events.model import Event
from coordq.work.tasks.model import Task
from coordq.work.tasks.options.builtin_names import RESERVED
from coordq.work.tasks.options.spec import TaskSpec

SIMILARITY_MIN: Final = 0.25
RUNS_MIN: Final = 3
"""The number of runs that an agent needs before its track record is compared with others."""
RETRY_AFTER_MS: Final = 600_000
"""After this long without a run, an agent's poor track record is ignored.

This gives the agent a chance to get tasks again, and to show whether it has improved.
"""

OUTCOMES: Final = {"succeeded": STATE.SUCCEEDED, "failed": STATE.FAILED, "retrying": STATE.FAILED}
RUNS_OPEN_MAX: Final = 50_000


@dataclass(frozen=True, slots=True)
class TrackRecord(JSONFields):
    """The outcomes of one agent's last 32 runs of one task name."""

    agent: str
    task: str
    outcomes: str
    """A letter for each run, oldest first: s succeeded, f failed."""
    last_ms: int
    """When the last run ended, in milliseconds since 1970."""


@dataclass(frozen=True, slots=True)
class Experience:
    """An agent's combined track records for a task and for tasks with similar names."""

    records: tuple[TrackRecord, ...]
    succeeded: float
    """The number of successful runs.

    A run counts for more the closer its task name is to the name that was asked about.
    """
    runs: float

    def adjust(self, prior: float) -> float:
        """Returns the success rate, pulled towards the expected rate `prior`.

        `prior` counts as one extra run. With a prior of 0.5, one successful run gives 0.75 instead
        of 1.
        """
        return (self.succeeded + prior) / (self.runs + 1)

    def describe(self) -> str:
        """Summarizes the track records for a recommendation's list of reasons."""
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
    """Maps each agent to at most `limit` agents with a better track record, best first.

    Agent A is better than agent B if the lower confidence bound of A's success rate is above B's
    rate. Using the lower bound means that a few lucky runs are not enough. A and B can never both
    be better than each other.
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
    """Remembers which worker started each unfinished run.

    The start event names the worker, but most events that end a run do not.
    """

    def __init__(self) -> None:
        from cachetools import FIFOCache  # Workers import this module, but few follow events.

        self._runs: FIFOCache[str, str] = FIFOCache(RUNS_OPEN_MAX)

    def worker_of(self, event: Event) -> str:
        """Returns the worker whose run an event starts or ends, or "" if there is none.

        Pass the events in order, because the worker is remembered from the start event.
        """
        if event.kind == "running":
            self._runs[event.subject] = event.detail
            return event.detail
        if event.kind in {"crashed", "lease-expired", "released"}:
            self._runs.pop(event.subject, None)
            # The event's detail is "<fencing token> <worker>". It is empty if the worker itself
            # ended the run by releasing the task.
            _fence, _, worker = event.detail.partition(" ")
            return worker
        put_back = ("snoozed", "suspended", "rerouted", "held", "continued")
        if event.kind in {*OUTCOMES, "cancelled", *put_back}:
            return self._runs.pop(event.subject, "")
        return ""


class AgentResolver:
    """Uses the current registry to determine which of a worker's agents ran a task."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._views: dict[str, Sequence[AgentView]] = {}
        self._hosted: dict[tuple[str, str], list[AgentView]] = {}
        self.specs: dict[str, TaskSpec] = {}
        """The options that tasks were enqueued with, by task ID.

        If several agents handle the same task name, options such as the assignee show which agent
        ran the task.
        """

    def agent_of(self, claimant: str, name: str, task_id: str) -> str:
        """Returns the name of the agent that ran a task, or "" if it cannot be determined.

        The agent is unknown if several agents handle the task name, and the worker or the stored
        task that would tell them apart no longer exists.
        """
        worker, is_child, _ = claimant.partition("/")
        if not is_child:  # An external agent claims tasks under its own name.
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
        """Returns the name of the agent that ran `task`, or "" if the agent is unknown."""
        self.specs[task.id] = task.spec
        return self.agent_of(task.worker or "", task.name, task.id)

    def needs_spec(self, claimant: str, name: str) -> bool:
        """Returns whether the task's spec is needed to tell which agent ran the task.

        `agent_of` needs the spec if several agents could have run a task called `name`.
        """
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
    """Builds track records from (event, agent) pairs, which must be ordered oldest first."""
    runs: dict[tuple[str, str], list[Event]] = {}
    for event, agent in events:
        if agent and event.kind in OUTCOMES and not event.name.startswith(RESERVED):
            runs.setdefault((agent, event.name), []).append(event)
    records = []
    for (agent, task), endings in runs.items():
        outcomes = "".join(OUTCOMES[ending.kind] for ending in endings[-TASKS.TRACK_RECORD_RUNS :])
        records.append(TrackRecord(agent, task, outcomes, last_ms=endings[-1].ms))
    return records
