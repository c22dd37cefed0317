"""The history of a run: the journals of all processes in one object, for the checks."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from sys import intern
from typing import Final

from chaos.history.agent_run_history import KINDS, AgentRun, read_agent_run_line
from chaos.history.append_only_files import read_lost_writes
from chaos.history.bus_history import BusFinalState, BusHistory
from chaos.history.journal import all_lines, lines
from chaos.history.lost_writes import FailoverLosses
from chaos.history.order_history import OrderHistory
from chaos.history.saga_history import Saga, read_saga_line
from chaos.history.state_history import StateHistory
from chaos.history.team_history import Team, read_team_line
from coordq.base.terminal import CONTINUATION
from coordq.work.tasks.events.model import Event

FLOW_TASK: Final = "member"
"""The name under which the tasks of flows are acknowledged."""


@dataclass(frozen=True, slots=True)
class AcknowledgedTask:
    """A task that Redis acknowledged to its producer."""

    name: str
    requested_ms: int
    """When the producer sent it first, on the machine's monotonic clock."""
    ms: int
    """When the producer had the acknowledgement; it may have repeated the call before."""


@dataclass(slots=True)
class TaskRun:
    """One run of a handler."""

    id: str
    fence: int
    began_ms: int = 0
    outcome: str = ""
    """done, or how else it ended; empty when it never ended."""
    ended_ms: int = 0
    pid: int = 0


@dataclass(frozen=True, slots=True)
class FaultSpan:
    """A fault that was injected. Times are on Redis's clock."""

    kind: str
    pid: int | None
    """The worker or child that it hit; None if it hit Redis, and 0 for anything else."""
    began_ms: int
    ended_ms: int


@dataclass(frozen=True, slots=True)
class LimitedCall:
    """An attempt of a step with limits that ran to its end. Times are on the monotonic clock."""

    id: str
    fence: int
    limiters: Sequence[str]
    units: int
    """What it has taken from a quota at least: its estimate, or its spending if that is less."""
    asked_ms: int
    began_ms: int
    ended_ms: int


@dataclass(slots=True)
class SubmittedFlow:
    """A flow that a producer has submitted."""

    ids: Mapping[str, str]
    """The ids of its tasks, by key."""
    requested_ms: int
    """When the producer submitted it first, on the machine's monotonic clock."""
    acknowledged: bool = False


@dataclass(frozen=True, slots=True)
class FinalState:
    """What Redis had at the end."""

    open_tasks: Mapping[str, str] = field(default_factory=dict)
    """Tasks that have not ended: id to state."""
    leases: Sequence[str] = ()
    due: Sequence[str] = ()
    unique_keys: Mapping[str, str] = field(default_factory=dict)
    """Unique keys that are held: digest to the holder's id."""
    dead_letters: Mapping[str, str] = field(default_factory=dict)
    """Dead letters: id to reason."""
    open_flows: Sequence[str] = ()
    """Flows that have not ended."""
    limit_permits: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The tasks that hold a permit of a limit, by the name of the limiter."""
    waiting_for_limits: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The tasks that wait for a limit, by the name of the limiter."""
    counters: Mapping[int, Mapping[str, Mapping[str, int]]] = field(default_factory=dict)
    """By shard, queue and field."""
    bus: BusFinalState = field(default_factory=BusFinalState)
    refused_flows: Sequence[str] = ()
    """Open flows for which a waiter is told that they have not started."""
    steps_in_limits: Sequence[tuple[str, str]] = ()
    """The steps that hold a permit or wait in a queue: its key, and their permit or ticket."""
    step_records: Sequence[str] = ()
    """The permits and tickets that are stored."""


@dataclass(slots=True)
class History:
    """Everything that the checks look at."""

    attempted: dict[str, str] = field(default_factory=dict)
    """Ids that producers tried to enqueue, with their unique key or "-"."""
    limits: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The limits of tasks, by id: names of limiters, such as `permits:1`."""
    acknowledged: dict[str, AcknowledgedTask] = field(default_factory=dict)
    flows: dict[str, SubmittedFlow] = field(default_factory=dict)
    parent_results: dict[tuple[str, int], str] = field(default_factory=dict)
    """The parents' results that a run received, as JSON, by id and fence."""
    runs: dict[tuple[str, int], TaskRun] = field(default_factory=dict)
    """By id and fence."""
    resource_answers: list[tuple[str, int, str]] = field(default_factory=list)
    """What the fenced resource answered: id, fence, answer."""
    reported_ends: set[tuple[str, int, str]] | None = None
    """What `on_end` was told: id, version, state. None if the agents have no such hook."""
    bus: BusHistory = field(default_factory=BusHistory)
    """Messages and turns of sessions."""
    orders: OrderHistory = field(default_factory=OrderHistory)
    limited_calls: list[LimitedCall] = field(default_factory=list)
    sagas: dict[str, Saga] = field(default_factory=dict)
    agent_runs: dict[str, AgentRun] = field(default_factory=dict)
    """By the id of the task that has the budget."""
    teams: dict[str, Team] = field(default_factory=dict)
    """By the ID of their job."""
    state: StateHistory = field(default_factory=StateHistory)
    events: dict[int, list[Event]] = field(default_factory=dict)
    """By shard, in the order of the stream, without those that failovers lost."""
    rolled_back_events: dict[int, list[list[Event]]] = field(default_factory=dict)
    """Events that a tailer had read and failovers lost, by shard and failover."""
    lost: FailoverLosses = field(default_factory=FailoverLosses)
    """The writes that replaced primaries had, and their successors did not."""
    tracebacks: list[tuple[str, str]] = field(default_factory=list)
    """Unexpected errors: the name of the log, and the last line of the traceback."""
    unexpected_exits: Mapping[str, int] = field(default_factory=dict)
    """How often processes ended by themselves, by name; they were started again."""
    gaps: list[str] = field(default_factory=list)
    """Places where the stream had dropped events that nobody had read: nothing can be concluded
    then."""
    final_state: FinalState = field(default_factory=FinalState)
    faults: Sequence[FaultSpan] | None = None
    """None if they are not known."""
    workers: dict[int, set[int]] = field(default_factory=dict)
    """For the pid of each child, the pid of its worker. A long run can use a pid several times."""
    lease_s: float = 2.0
    visibility_s: float = 2.0
    failovers: int = 0
    """How often a replica was promoted."""
    is_durable: bool = False
    """Whether calls waited for the replicas: then a lost write excuses nothing."""
    live_pids: frozenset[int] = frozenset()
    """The pids of workers that ran at the end."""
    offset_ms: int = 0
    """Redis's clock minus the machine's monotonic clock."""


def read_history(folder: Path) -> History:
    """Reads the journals in a folder. The caller adds the final state."""
    history = History(reported_ends=set())
    _read_producers(history, all_lines(folder, "producer-*.journal"))
    _read_runs(history, all_lines(folder, "run-*.journal"))
    for line in all_lines(folder, "team-*.journal"):
        read_team_line(history.teams, line)
    history.attempted |= dict.fromkeys(history.teams, "-")
    history.state.read(all_lines(folder, "state-*.journal"))
    for path in sorted([*folder.glob("worker-*.log"), *folder.glob("supervisor-*.log")]):
        history.tracebacks += [(path.stem, error) for error in _tracebacks(path)]
    for path in sorted(folder.glob("tail-*.journal")):
        _read_events(history, int(path.stem.split("-")[1]), lines(path))
    survived = {event for events in history.events.values() for event in events}
    history.lost = FailoverLosses(read_lost_writes(folder, survived))
    return history


def _tracebacks(log: Path) -> Iterator[str]:
    """Yields the last line of each traceback in a log, except those of failed attempts.

    Also yields the errors of Lua scripts, which are often logged without a traceback.
    """
    inside = of_handler = False
    for marked in log.read_text(errors="replace").splitlines():
        line = marked.removeprefix(CONTINUATION)
        if line == marked:
            of_handler = " failed on attempt " in line or " failed in step " in line
        if line.startswith("Traceback "):
            inside = not of_handler
        elif inside and not line.startswith(" "):
            yield line
            inside = False
        elif "failed inside Redis" in line:
            yield line


def _read_producers(history: History, records: Iterable[list[str]]) -> None:
    for line in records:
        match line:
            case ["enqueueing", task_id, key, limits]:
                history.attempted[task_id] = key
                if limits != "-":
                    history.limits[task_id] = tuple(map(intern, limits.split(",")))
            case ["flow-submitting", flow_id, ids, requested_ms]:
                flow = history.flows.setdefault(
                    flow_id, SubmittedFlow(json.loads(ids), int(requested_ms))
                )
                flow.requested_ms = min(flow.requested_ms, int(requested_ms))
                history.attempted |= dict.fromkeys(flow.ids.values(), "-")
            case ["flow-submitted", flow_id, requested_ms, ms]:
                flow = history.flows[flow_id]
                flow.acknowledged = True
                ack = AcknowledgedTask(FLOW_TASK, int(requested_ms), int(ms))
                history.acknowledged |= dict.fromkeys(flow.ids.values(), ack)
            case ["enqueued", task_id, name, _, requested_ms, ms]:
                history.acknowledged.setdefault(
                    task_id, AcknowledgedTask(intern(name), int(requested_ms), int(ms))
                )
            case _:
                history.bus.read(line)


def _read_runs(history: History, records: Iterable[list[str]]) -> None:
    pid = 0
    for line in records:
        match line:
            case ["process-began", child, worker]:  # the first line of each journal
                pid = int(child)
                history.workers.setdefault(pid, set()).add(int(worker))
            case ["run-began", task_id, fence, _, ms]:
                run = _run_of(history, task_id, int(fence))
                run.began_ms = int(ms)
                run.pid = pid
            case ["run-ended", task_id, fence, outcome, ms]:
                run = _run_of(history, task_id, int(fence))
                run.outcome = intern(outcome)
                run.ended_ms = int(ms)
            case ["end-reported", task_id, version, state] if history.reported_ends is not None:
                history.reported_ends.add((task_id, int(version), intern(state)))
            case ["child-added", task_id]:
                history.attempted[task_id] = "-"
            case ["parent-results", task_id, fence, results]:
                history.parent_results[task_id, int(fence)] = intern(results)
            case ["resource-answer", task_id, fence, answer]:
                history.resource_answers.append((task_id, int(fence), intern(answer)))
            case ["limited-call", task_id, fence, limiters, *numbers]:
                call = LimitedCall(task_id, int(fence), limiters.split(","), *map(int, numbers))
                history.limited_calls.append(call)
            case _:
                _read_workload_line(history, line)


def _read_workload_line(history: History, line: list[str]) -> None:
    kind = line[0]
    if kind in KINDS:
        read_agent_run_line(history.agent_runs, line)
    elif kind.startswith("team-"):
        read_team_line(history.teams, line)
    elif kind.startswith("saga-"):
        read_saga_line(history.sagas, line)
    else:
        history.orders.read(line)
        history.bus.read(line)


def _run_of(history: History, task_id: str, fence: int) -> TaskRun:
    return history.runs.setdefault((task_id, fence), TaskRun(task_id, fence))


def _read_events(history: History, shard: int, records: Iterable[list[str]]) -> None:
    events = history.events.setdefault(shard, [])
    rewound_to = ""
    for line in records:
        if rewound_to and line[1] != rewound_to:
            history.gaps.append(f"shard {shard}: from {rewound_to} to {line[1]}")
        rewound_to = line[1] if line[0] == "rewind" and line[1] != "0-0" else ""
        match line:
            case ["event", at, kind, subject, version, fence, queue, name, detail]:
                head = intern(kind), int(version), int(fence), intern(queue), intern(name)
                events.append(Event(at, shard, intern(subject), *head, intern(detail)))
            case ["rewind", since]:
                _rewind(history, shard, since)
            case ["gap", after, at]:
                history.gaps.append(f"shard {shard}: from {after} to {at}")
    _find_lost_events(history, shard)


def _rewind(history: History, shard: int, since: str) -> None:
    """A failover has changed the stream: drops events from `since` on, which are read again."""
    events = history.events[shard]
    kept = len(events)
    while kept and position(events[kept - 1].at) >= position(since):
        kept -= 1
    history.rolled_back_events.setdefault(shard, []).append(events[kept:])
    del events[kept:]


def _find_lost_events(history: History, shard: int) -> None:
    """Finds what a failover lost: events that were read before it and not again after it."""
    if not history.rolled_back_events.get(shard):
        return
    survived = set(history.events[shard])
    for number, read in enumerate(history.rolled_back_events[shard]):
        lost = [event for event in read if event not in survived]
        history.rolled_back_events[shard][number] = lost


def position(entry_id: str) -> tuple[int, int]:
    """The position of an entry in its stream, comparable."""
    ms, _, number = entry_id.partition("-")
    return int(ms), int(number)
