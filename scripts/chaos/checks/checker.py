"""Decides whether coordq's guarantees allow a history. This module does no I/O.

| rule | what is guaranteed |
|---|---|
| `incomplete` | the history has no gap; without this nothing else can be concluded |
| `lost` | Redis knows every acknowledged task |
| `stuck` | every task has ended, and nothing of it is left behind |
| `ended-twice` | a task ends once |
| `version` | the versions of a task go up by one; none is missing or written twice |
| `fence` | the fence of each claim is higher than all earlier ones on its shard |
| `stale-fence` | an outcome is committed under the newest fence of its task |
| `premature-success` | a success is committed after its handler has completed |
| `fenced-write` | the fenced resource made each write once, and refused no committed fence |
| `unique` | a unique key belongs to one task at a time |
| `reason` | a dead letter has a reason |
| `unknown-task` | a producer or handler enqueued every task |
| `leader` | an epoch has one leader, and no older leader writes after a newer one |
| `counters` | the counters of a queue agree with its events |
| `repaired` | the audit had nothing to repair |
| `flow` | a flow starts and ends as its shape says, and each task runs after its parents |
| `callback` | each end of a flow calls the callback for that end, once, and no other |
| `on-end` | `on_end` is called for each end of a task, with its state, and for nothing else |
| `side-effect` | a spawned task is committed once, however often its parent runs |
| `descendant` | no task starts after the task that it descends from was cancelled |
| `answer` | an answer belongs to one question; each participant's answer to a turn is kept |
| `step` | a stored step does not run again, and every run gets its result |
| `step-retry` | a step has its own attempts, and the handler gets only the error of the last |
| `replay` | all runs get the same results and errors, in the same order |
| `compensation` | a compensation that has begun is completed, and its task fails |
| `approval` | a request takes one answer, which goes to the one call that made the request |
| `output` | a reader that reconnects has, after the drops, exactly the text of the stored steps |
| `budget` | spending is booked once, at the latest with its step; no step begins at the cap |
| `job-member` | every task and listener of a job sees the job's ID and tenant |
| `job-budget` | a job stops at its budget, within one call for each speaker |
| `job-cancel` | only clean-up is paid for two seconds after a job's cancel, and all its tasks end |
| `job-bill` | a job's bill has each paid call once, unless a fault cut off its report |
| `job-stream` | a job's stream ends, and has each stored chunk once, after those that led to it |
| `job-delivery` | a message to a durable listener becomes one task, whose stored steps run once |
| `failed` | no task fails because something it needs was deleted, or an old version got it |
| `blame` | a task that kills its whole worker makes no other task a dead letter |
| `repeated` | no run of a task or listener is interrupted or repeated without a cause |
| `not-alone` | a task that was promised to run alone stops before it loses its lease |
| `limit` | a limit is never exceeded, and nobody keeps a permit |
| `step-limit` | steps keep to concurrency, rate and quota, and leave no permit or place behind |
| `order` | a task of an ordered key starts only when all earlier ones have ended |
| `message` | each group handles a message, or has a dead letter with a reason |
| `unread` | no message is a dead letter before a handler had it |
| `redelivered` | a group receives nothing that it has acknowledged |
| `concurrent` | no other process receives a message before its visibility timeout |
| `priority` | a critical message comes before messages that were published after it |
| `capacity` | a channel never holds more messages than its capacity |
| `group-counters` | a group ended each message once, and counted each delivery |
| `session` | no turn is lost or said twice; participants get them in order, one at a time |
| `converged` | all replicas of the plan end with one digest, and none has reported a difference |
| `edit-lost` | the plan has every acknowledged field, label and increment |
| `increment` | no increment of a plan's counter counts twice |
| `conflict` | no lost write of a plan is reported twice |
| `entry-lost` | an acknowledged memory entry is found, in whichever tier, until it is forgotten |
| `duplicate` | a fact has one entry, at most one add hears that it is new, and none counts twice |
| `forgotten` | a forgotten entry is not found, until it is added again |
| `traceback` | no worker and no supervisor had an unexpected error |
| `exit` | no process ended by itself |

`limits` explains what `limit` means while workers are stopped or cut off for longer than their
leases: an old run that goes on holds no permit, and nobody can prevent it.

No event says that a message was acknowledged. That a group has handled it follows from the journal
of a handler that ended well and was not told to stop. That the acknowledgement reached Redis
follows from what the same process received later, see `messages`. So `redelivered` reports only
what can be proven, and does not mistake runs of a stopped worker for redeliveries. The order in
sessions and in ordered groups is judged by when handlers began and ended, which needs no such
proof. The journals cannot show that nothing was acknowledged twice or never. That is the purpose of
`group-counters`: it is the only rule that uses coordq's own counters, and only compares them with
the journals.

Events that a failover lost are removed from the history, except that fences still have to grow. A
finding is excused only if its rule names the lost write from which it follows, such as the creation
of the missing task, or the acknowledgement of the message that came again. These writes are read
from the files of the replaced servers, see `append_only_files`. Unless durability is off, the
rules are not told of any, so nothing is excused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import chain

from chaos.checks.agent_runs import check_agent_runs
from chaos.checks.answers import check_answers
from chaos.checks.blame import check_blame
from chaos.checks.callbacks import check_callbacks
from chaos.checks.deliveries import check_deliveries
from chaos.checks.end_hooks import check_end_hooks
from chaos.checks.failures import check_failures
from chaos.checks.flows import CRASHED_TOO_OFTEN, check_flows, lost_starts
from chaos.checks.group_counters import check_group_counters
from chaos.checks.jobs import check_jobs
from chaos.checks.leaders import check_leaders
from chaos.checks.limits import check_limits
from chaos.checks.memory import check_memory
from chaos.checks.messages import check_messages
from chaos.checks.ordered_keys import check_ordered_keys
from chaos.checks.plans import check_plans
from chaos.checks.repeats import check_repeats
from chaos.checks.sagas import check_sagas
from chaos.checks.sessions import check_sessions
from chaos.checks.spawned_tasks import check_spawned_tasks
from chaos.checks.step_limits import check_step_limits
from chaos.checks.task_timeline import TaskTimeline, check_timelines
from chaos.checks.violation import Violation
from chaos.history.history import FinalState, History
from chaos.history.lost_writes import FailoverLosses
from chaos.workload.tasks import MADE_BY_HANDLERS
from chaos.workload.teams import DELIVERY_TASK
from coordq.base.ids import child_id
from coordq.engine.codes import DUE, END_NOTICE

SLACK_MS = 250
"""For differences between the clocks of one machine, and because Redis rounds a script's time."""
TOTALS = {
    "enqueued": ("ready", "scheduled", "unblocked"),
    "succeeded": ("succeeded",),
    "failed": ("failed",),
    "cancelled": ("cancelled", "skipped"),
    "retried": ("retrying",),
}
WRITTEN = {"applied", "known"}
"""Answers of the fenced resource when a task's write is made, now or before."""
GAUGES = ("ready", "scheduled", "running", "bytes")


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of all checks."""

    violations: tuple[Violation, ...]
    excused: tuple[Violation, ...]
    """Findings that follow directly from a write that a failover lost."""
    timelines: dict[str, TaskTimeline]


def check(history: History) -> CheckResult:
    """Finds all violations in a history."""
    if history.is_durable:
        history = replace(history, lost=FailoverLosses())
    timelines, violations = check_timelines(history)
    for rule in RULES:
        violations += rule(history, timelines)
    return CheckResult(
        tuple(violation for violation in violations if not violation.excused),
        tuple(violation for violation in violations if violation.excused),
        timelines,
    )


def _incomplete(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    for gap in history.gaps:
        yield Violation("incomplete", "history", f"the stream had dropped events, {gap}")


def _lost(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    for task_id, ack in history.acknowledged.items():
        if task_id not in timelines:
            evidence = f"{ack.name} was acknowledged at {ack.ms} ms and no event names it"
            yield Violation("lost", task_id, evidence, history.lost.creation(task_id))


def _shown_and_lost(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """With durability, a reader gets only what the replicas have. The tailers are such readers."""
    if history.is_durable:
        for event in chain.from_iterable(chain.from_iterable(history.rolled_back_events.values())):
            evidence = f"{event.at}: its event {event.kind} was read, and is gone"
            yield Violation("lost", event.subject, evidence)


def _stuck(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    final = history.final_state
    starts = lost_starts(history)
    for task_id, timeline in timelines.items():
        approver = _approver_of(task_id, timelines)
        if not timeline.ended and approver.detail != CRASHED_TOO_OFTEN:
            has_lease = any(task_id in member for member in final.leases)
            lease = " under a lease" if has_lease else ""
            state = final.open_tasks.get(task_id, "gone")
            evidence = f"its last event is {timeline.last}; its record is {state}{lease}"
            # An approver stops answering when it has seen the end of its order.
            cause = history.lost.with_event(task_id, "succeeded") if approver.ended else None
            yield Violation("stuck", task_id, evidence, cause or starts.get(task_id))
    for task_id, state in final.open_tasks.items():
        if task_id not in timelines or timelines[task_id].ended:
            yield Violation("stuck", task_id, f"its record is still {state}")
    for member in (*final.leases, *final.due):
        if member.startswith(DUE.STEP_CHECK):  # see `step_limits`
            continue
        task_id = member.partition("|")[0][-22:]  # without the letter of a due moment
        if task_id not in final.open_tasks and not _is_expiry(member, history, timelines):
            yield Violation("stuck", task_id, f"{member} is left behind as a lease or due moment")


def _approver_of(task_id: str, timelines: dict[str, TaskTimeline]) -> TaskTimeline:
    """The task that a waiting order needs; an empty timeline for any other task."""
    timeline = timelines[task_id]
    if (timeline.name, timeline.last) != ("order", "suspended"):
        return TaskTimeline()
    return timelines.get(child_id(task_id, "approver"), TaskTimeline())


def _is_expiry(member: str, history: History, timelines: dict[str, TaskTimeline]) -> bool:
    """Whether a due moment is that at which an ended task releases what it has spawned.

    A cancelled task keeps its children for a retry. A succeeded one keeps them for a rewind, if it
    has steps and a child or message on another shard, which only agent runs and teams have.
    """
    task_id = member[1:]
    timeline = timelines.get(task_id, TaskTimeline())
    is_in_team = task_id in history.teams or timeline.name == DELIVERY_TASK
    may_be_rewound = timeline.ended == "succeeded" and (is_in_team or task_id in history.agent_runs)
    return member[0] == "s" and (timeline.ended == "cancelled" or may_be_rewound)


def _premature_success(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    for task_id, timeline in timelines.items():
        if timeline.ended != "succeeded" or timeline.name == END_NOTICE.NAME:  # see `end_hooks`
            continue
        run = history.runs.get((task_id, timeline.end_fence))
        if run is None:
            evidence = f"succeeded under fence {timeline.end_fence}, under which no handler ran"
        elif run.outcome != "done":
            evidence = (
                f"succeeded under fence {timeline.end_fence}, whose handler {run.outcome or 'died'}"
            )
        elif run.ended_ms + history.offset_ms > timeline.ended_ms + SLACK_MS:
            late = run.ended_ms + history.offset_ms - timeline.ended_ms
            evidence = f"succeeded {late} ms before its handler had completed"
        else:
            continue
        yield Violation("premature-success", task_id, evidence)


def _fenced_writes(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    writes = Counter(
        task_id for task_id, _, answer in history.resource_answers if answer == "applied"
    )
    for task_id, times in writes.items():
        if times > 1:
            yield Violation("fenced-write", task_id, f"its write was made {times} times")
    refused = {
        (task_id, fence)
        for task_id, fence, answer in history.resource_answers
        if answer == "refused"
    }
    written = {
        (task_id, fence) for task_id, fence, answer in history.resource_answers if answer in WRITTEN
    }
    for task_id, timeline in timelines.items():
        fence = timeline.end_fence
        if (task_id, fence) in refused:
            yield Violation("fenced-write", task_id, f"committed fence {fence}, which was refused")
        ack = history.acknowledged.get(task_id)
        fenced = ack is not None and ack.name == "fenced" and timeline.ended == "succeeded"
        if fenced and (task_id, fence) not in written:
            yield Violation("fenced-write", task_id, "succeeded, and its write was not made")


def _unique(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    for digest, task_id in history.final_state.unique_keys.items():
        if task_id not in history.final_state.open_tasks:
            yield Violation("unique", task_id, f"it has ended and still holds key {digest}")


def _reason(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    for task_id, timeline in timelines.items():
        if timeline.ended == "failed" and not timeline.detail.strip():
            yield Violation("reason", task_id, "it is a dead letter without a reason")
    for task_id, reason in history.final_state.dead_letters.items():
        if not reason:
            yield Violation("reason", task_id, "its record gives no reason")


def _unknown_tasks(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    for task_id, timeline in timelines.items():
        needs_no_producer = timeline.name in MADE_BY_HANDLERS or timeline.name == END_NOTICE.NAME
        if task_id not in history.attempted and not needs_no_producer:
            yield Violation("unknown-task", task_id, "no producer has tried to enqueue it")


def _counters(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    for shard, queues in history.final_state.counters.items():
        events = _count_events(history, shard)
        for queue, counters in queues.items():
            for name, kinds in TOTALS.items():
                counted = counters.get(name, 0)
                expected = sum(events[queue, kind] for kind in kinds)
                if counted != expected:
                    evidence = f"shard {shard}: {name} is {counted}, its events say {expected}"
                    yield Violation("counters", queue, evidence)
            for name in () if _has_open_tasks(history.final_state) else GAUGES:
                if counters.get(name, 0) != 0:
                    evidence = f"shard {shard}: {name} is {counters[name]} with nothing left"
                    yield Violation("counters", queue, evidence)


def _has_open_tasks(final: FinalState) -> bool:
    """Whether tasks are left that the gauges count."""
    return any(state != "waiting" for state in final.open_tasks.values())


def _count_events(history: History, shard: int) -> Counter[tuple[str, str]]:
    """Counts events by queue and kind; `ready` and `scheduled` only as a task's first event."""
    return Counter(
        (event.queue, event.kind)
        for event in history.events.get(shard, ())
        if event.version == 1 or event.kind not in {"ready", "scheduled"}
    )


def _repaired(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    for events in history.events.values():
        for event in events:
            if event.kind == "repaired":
                yield Violation("repaired", event.subject, f"{event.at}: {event.detail}")


def _tracebacks(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    for log, error in history.tracebacks:
        yield Violation("traceback", log, error)


def _exits(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    for name, times in history.unexpected_exits.items():
        yield Violation("exit", name, f"it ended by itself {times} times: see {name}.log")


def _leader(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    yield from check_leaders(history)


RULES: tuple[Callable[[History, dict[str, TaskTimeline]], Iterator[Violation]], ...] = (
    _incomplete,
    _lost,
    _shown_and_lost,
    _stuck,
    _premature_success,
    _fenced_writes,
    _unique,
    _reason,
    _unknown_tasks,
    _leader,
    _counters,
    _repaired,
    _tracebacks,
    _exits,
    check_failures,
    check_blame,
    check_repeats,
    check_flows,
    check_callbacks,
    check_end_hooks,
    check_spawned_tasks,
    check_answers,
    check_agent_runs,
    check_sagas,
    check_jobs,
    check_limits,
    check_step_limits,
    check_ordered_keys,
    check_messages,
    check_deliveries,
    check_group_counters,
    check_sessions,
    check_plans,
    check_memory,
)
