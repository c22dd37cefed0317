"""Tables and fields for tasks, queues, workers and events."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from coordq.base.durations import format_duration
from coordq.base.terminal import printable
from coordq.base.wording import pluralize
from coordq.interfaces.cli.views.events import STYLES, sentence
from coordq.interfaces.cli.views.table import (
    Cell,
    Column,
    Columns,
    Fields,
    failure_count,
    print_block,
    print_fields,
)
from coordq.interfaces.text_format import (
    format_age,
    format_number,
    format_size,
    format_time,
    format_time_of_day,
    json_text,
    one_line,
    value_text,
)
from coordq.work.journal.summary import StepSummary, start_of
from coordq.work.tasks.history.model import failure_as_error
from coordq.work.tasks.model import format_attempt, format_failed_step, format_state
from coordq.work.tasks.progress import read_progress

if TYPE_CHECKING:
    from coordq.interfaces.job_overview import JobOverview
    from coordq.work.jobs.cost import Bill, CostGroup
    from coordq.work.journal.timeline import ListedStep
    from coordq.work.tasks.audit.calls import AuditFinding
    from coordq.work.tasks.calls.approvals_and_signals import ApprovalRequest
    from coordq.work.tasks.calls.budgets import Budget
    from coordq.work.tasks.events.model import Event
    from coordq.work.tasks.history.model import AttemptFailure, TaskSummary
    from coordq.work.tasks.model import Task
    from coordq.work.tasks.options.spec import TaskSpec
    from coordq.work.tasks.queues.calls import NamespaceStats, Queue
    from coordq.work.tasks.queues.worker_info import WorkerView
_SUMMARY_TEXT_MAX: Final = 200


def state_cell(state: str) -> Cell:
    """Returns a coloured table cell for a task state or an event kind."""
    return Cell(state, STYLES.get(state, ""))


def time_and_age(ms: int) -> str:
    """Formats a past time, followed by how long ago it was."""
    return f"{format_time(ms)} ({format_age(ms)} ago)"


def _task_note(task: Task) -> str:
    """Returns the Note column for a task. For an RQ job, it starts with the job's description."""
    from coordq.integrations.rq.model import job_id_of

    if task.held and task.error and "problem" in task.error:
        return one_line(str(task.error["problem"]))
    error = task.error
    if error and error.get("type") and error.get("reason") == "exception":
        # Omit the reason "exception", since the exception's type is already shown.
        error = {**error, "reason": ""}
    text = note(error, None if task.state.ended else task.worker)
    if task.due_in_ms is not None:
        length = format_duration(abs(task.due_in_ms))
        due = f"due in {length}" if task.due_in_ms >= 0 else f"due {length} ago"
        text = f"{due}; {text}" if text else due
    if not job_id_of(task):
        return text or ("result expired" if task.expired else "")
    return one_line(f"{(task.args or {}).get('description', '')} {text}")


TASK_COLUMNS: Final[Columns[Task]] = (
    Column("ID", lambda task: task.id),
    Column("State", lambda task: state_cell(format_state(task))),
    Column("Name", lambda task: task.name, drop=1),
    Column("Queue", lambda task: task.queue, drop=4),
    Column("Priority", lambda task: task.priority, drop=6),
    Column("Attempt", lambda task: format_attempt(task, "/"), right=True, drop=5),
    Column("In state", lambda task: format_age(task.since_ms), right=True, drop=3),
    Column("Note", _task_note, truncate=True, truncated_min=40, drop=2),
)


def note(error: dict[str, Any] | None, worker: str | None) -> str:
    """Returns the error of a task, or else the worker that runs it."""
    if error:
        return error_line(error)
    return f"on {worker}" if worker else ""


def error_line(error: dict[str, Any]) -> str:
    """Returns an error on one line: `timeout: TimeoutError: took too long`."""
    from coordq.work.tasks.model import describe_failed_step

    # For a rejected task, `reason` ends with the error message, which must not be printed twice.
    reason = str(error.get("reason") or "").removesuffix(f": {error.get('message')}")
    kind = error.get("type")
    head = ": ".join(dict.fromkeys(str(word) for word in (reason, kind) if word))
    step = describe_failed_step(error)
    source = f" ({step})" if step else ""
    return one_line(f"{head}: {error.get('message', '')}{source}")


def task_fields(task: Task) -> Fields:
    """Returns a task's fields for `coordq show`, without its arguments, result and error."""
    spec = task.spec
    limits = {"run": spec.timeout_ms, "queue": spec.expires_ms, "total": spec.total_timeout_ms}
    time_limits = [f"{kind} {format_duration(ms)}" for kind, ms in limits.items() if ms]
    fields: Fields = [
        ("id", task.id),
        ("name", task.name),
        ("queue", task.queue),
        ("state", state_cell(format_state(task))),
        ("since", time_and_age(task.since_ms)),
        ("created", format_time(task.created_ms)),
        ("priority", task.priority),
        ("attempt", _attempt(task)),
    ]
    headers = {key: value for key, value in spec.headers.items() if not key.startswith("coordq-")}
    shown = {
        field.removesuffix("_ms"): format_duration(value) if field.endswith("_ms") else str(value)
        for field, value in spec.shown_options().items()
        if value
    }
    optional = {
        "tenant": spec.tenant,
        **shown,
        "crashes": str(task.crashes) if task.crashes else "",
        "worker": task.worker or "",
        "lease left": _duration(task.lease_left_ms),
        "due in": _duration(task.due_in_ms),
        "position": "" if task.position is None else f"{format_number(task.position)} tasks before",
        "requires": " ".join(word for word in (spec.role, *spec.capabilities) if word),
        "time limits": ", ".join(time_limits),
        "headers": json_text(headers) if headers else "",
        "options": "enqueued before any worker had declared it" if task.was_undeclared else "",
        "schedule": _schedule(spec),
        "parent": spec.parent,
        "job": spec.job,
        "signals": f"{format_number(task.unread_signals)} unread" if task.unread_signals else "",
        "progress": progress_line(task.progress),
        "cancel": "requested" if task.cancel_requested else "",
    }
    return fields + [(name, text) for name, text in optional.items() if text]


def run_fields(summary: TaskSummary) -> Fields:
    """Returns the fields of an ended task that are stored only in the history."""
    fields = {
        "started": format_time(summary.started_ms) if summary.started_ms else "",
        "duration": format_duration(summary.duration_ms) if summary.worker else "",
        "release": summary.release,
        "cost": _cost(summary) if summary.cost else "",
    }
    return [(name, text) for name, text in fields.items() if text]


def restart_fields(errors: Iterable[AttemptFailure]) -> Fields:
    """Returns a field with the number of times that a task was restarted, unless that is zero.

    A restart follows a crashed or stopped worker, and does not use up an attempt.
    """
    restarts = sum(error.is_restart for error in errors)
    return [("restarts", str(restarts))] if restarts else []


def _cost(summary: TaskSummary) -> str:
    has_crashed = any(error.reason == "crashed" for error in summary.errors)
    remark = ", without the runs that crashed" if has_crashed else ""
    return f"{summary.cost:,.15g} units{remark}"


def expired_task_fields(summary: TaskSummary) -> Fields:
    """Returns the fields for an expired task, of which only the history's summary remains."""
    fields: dict[str, str | Cell | None] = {
        "id": summary.id,
        "name": summary.name,
        "queue": summary.queue,
        "tenant": summary.tenant,
        "state": state_cell(summary.state.value),
        "since": time_and_age(summary.ended_ms),
        "created": format_time(summary.created_ms),
        "attempt": str(summary.attempt),
        "worker": summary.worker,
    }
    known: Fields = [(name, text) for name, text in fields.items() if text]
    known += restart_fields(summary.errors)
    return [*known, *run_fields(summary), ("note", "its arguments and its result are gone")]


def attempt_line(error: AttemptFailure) -> str:
    """Formats a failed attempt: `attempt 1 at <time> (release v2): <error>`."""
    what = f"attempt {error.attempt}" if error.attempt else "ended"
    step = f", step {error.step!r}" if error.step else ""
    release = f" (release {error.release})" if error.release else ""
    moment = format_time(error.ended_ms)
    return one_line(f"{what}{step} at {moment}{release}: {error_line(failure_as_error(error))}")


def _attempt(task: Task) -> str:
    if not task.attempt and format_failed_step(task):
        return "none used; each step counts its own"
    # Avoid showing "5 of 3". The attempt can exceed the task's stored `max_attempts` if a later
    # deploy raised that limit.
    if task.attempt > task.max_attempts:
        return str(task.attempt)
    return f"{task.attempt} of {task.max_attempts}"


def print_approval(request: ApprovalRequest) -> None:
    """Prints a pending approval request, including the full text of its proposal."""
    fields = {
        "task": f"{request.task_id} ({request.task_name})",
        "approval": one_line(request.key),
        "flow": request.flow_id,
        "tenant": request.tenant,
        "since": format_time(request.since_ms),
        "deadline": format_time(request.deadline_ms) if request.deadline_ms else "",
        "to approve": f"coordq approve {request.task_id} --request {request.id}",
    }
    print_fields((name, text) for name, text in fields.items() if text)
    if request.proposal is not None:
        print_block("proposal", value_text(request.proposal))


def budget_line(budget: Budget, task_id: str) -> str:
    """Formats a budget as `300 of 500 units spent`, naming its owner if that is another task."""
    owner = "" if budget.task_id == task_id else f" (budget of task {budget.task_id})"
    return f"{budget.spent:,.15g} of {budget.cap:,.15g} units spent{owner}"


def job_lines(job: JobOverview) -> list[str]:
    """Formats a job's state, its cost by agent and model, and its unfinished and failed tasks."""
    status, bill = job.status, job.bill
    lines = [f"cancelled: {status.cancel_reason}"] if status.cancel_reason else []
    if bill.groups:
        lines.append(f"cost: {_cost_and_tokens(bill)}")
    for group in bill.groups:
        who = " with ".join(filter(None, (group.agent or "no agent", group.model)))
        lines.append(f"  {who}: {_cost_and_tokens(group)}")
    for title, amount, tasks in (
        ("unfinished", status.unfinished, status.tasks),
        ("failed", status.failed, status.failed_tasks),
    ):
        if amount:
            lines.append(f"{title}: {pluralize(amount, 'other task')}")
            lines += [f"  {task.id}  {task.name}  {format_state(task)}" for task in tasks]
    return lines


def _cost_and_tokens(part: Bill | CostGroup) -> str:
    tokens = f", {part.tokens:,.15g} tokens" if part.tokens != part.cost else ""
    return f"{part.cost:,.15g} units{tokens}"


def step_line(row: ListedStep) -> str:
    """Formats a step, as in `search #2  1.5s  attempt 1  cost 300`."""
    step = row.step
    node = f"  in {one_line(step.summary.node)}" if step.summary and step.summary.node else ""
    tokens = (
        f"  {pluralize(step.summary.tokens, 'token')}"
        if step.summary and step.summary.tokens
        else ""
    )
    took = format_duration(round(step.duration_ms))
    cost = f"  cost {step.cost:,.15g}" if step.cost else ""
    attempt = f"  attempt {step.attempt}" if step.attempt else ""
    status = "" if row.status == "succeeded" else f"  {one_line(row.status)}"
    files = f"  {pluralize(step.changed_files, 'file')} changed" if step.changed_files else ""
    return f"{one_line(row.label)}{node}  {took}{attempt}{tokens}{cost}{files}{status}"


def _summary_lines(summary: StepSummary) -> list[str]:
    outcome = "error" if summary.is_error else "result" if summary.kind == "tool" else "says"
    texts = {
        "args": summary.args,
        outcome: start_of(summary.text, _SUMMARY_TEXT_MAX),
        "calls": ", ".join(summary.tools),
    }
    return [f"  {title}: {one_line(text)}" for title, text in texts.items() if text]


def step_lines(row: ListedStep) -> Iterator[str]:
    """Yields the display lines for a step and its errors.

    Tracebacks are shown only if the step has not succeeded. Identical tracebacks are shown once.
    """
    step = row.step
    yield step_line(row)
    if step.summary:
        yield from _summary_lines(step.summary)
    tracebacks = set()
    for error in step.errors:
        attempt = f"attempt {error['attempt']}: " if error["attempt"] else ""
        yield f"  {one_line(attempt + error_line(error))}"
        traceback = printable(str(error["traceback"] or ""), keep="\n")
        if step.status != "succeeded" and traceback not in tracebacks:
            tracebacks.add(traceback)
            yield from (f"    {line}" for line in traceback.splitlines())


def _schedule(spec: TaskSpec) -> str:
    when = f"for {format_time(spec.occurrence_ms)}" if spec.occurrence_ms else "triggered by hand"
    return f"{spec.schedule}, {when}" if spec.schedule else ""


def _duration(ms: int | None) -> str:
    return "" if ms is None else format_duration(ms)


def progress_line(progress_json: dict[str, Any] | None) -> str:
    """Formats a progress report, as in `30 of 100 files (30 %): fetching; waits for a key`."""
    progress = read_progress(progress_json)
    if progress is None:
        return ""
    unit = f" {one_line(progress.unit)}" if progress.unit else ""
    text = f"{progress.done:g}{unit}"
    if progress.total:
        share = 100 * progress.done / progress.total
        text = f"{progress.done:g} of {progress.total:g}{unit} ({share:.0f} %)"
    if progress.message:
        text = f"{text}: {one_line(progress.message)}"
    more = [f"waits for {one_line(blocker)}" for blocker in progress.blockers]
    if progress.remaining_s is not None:
        more.append(f"{format_duration(int(progress.remaining_s * 1000))} left, it estimates")
    return "; ".join((text, *more))


def _queue_settings(queue: Queue) -> Cell:
    words = []
    if queue.paused:
        words.append("paused")
    if queue.strict_priority:
        words.append("strict")
    if queue.max_backlog:
        words.append(f"max {format_number(queue.max_backlog)} tasks")
    if queue.max_bytes:
        words.append(f"max {format_size(queue.max_bytes)}")
    return Cell(", ".join(words), "yellow" if queue.paused else "")


QUEUE_COLUMNS: Final[Columns[Queue]] = (
    Column("Queue", lambda queue: queue.name),
    Column("Ready", lambda queue: queue.ready, right=True),
    Column("Scheduled", lambda queue: queue.scheduled, right=True, drop=4),
    Column("Running", lambda queue: queue.running, right=True),
    Column("Waiting", lambda queue: queue.waiting, right=True, drop=10),
    Column("Suspended", lambda queue: queue.suspended, right=True, drop=9),
    Column("Oldest", lambda queue: _duration(queue.oldest_ready_ms) or "-", right=True, drop=1),
    Column("Succeeded", lambda queue: queue.succeeded, right=True, drop=3),
    Column("Failed", lambda queue: failure_count(queue.failed), right=True, drop=2),
    Column("Retried", lambda queue: queue.retried, right=True, drop=7),
    Column("Leases expired", lambda queue: queue.reclaimed, right=True, drop=8),
    Column(
        "Size", lambda queue: format_size(queue.bytes + queue.waiting_bytes), right=True, drop=6
    ),
    Column("Settings", _queue_settings, drop=5, truncate=True),
)


_QUEUE_STATES: Final = ("ready", "scheduled", "running", "waiting", "suspended")
_QUEUE_TOTALS: Final = ("enqueued", "succeeded", "failed", "cancelled", "retried")


def queue_fields(queue: Queue) -> Fields:
    """Returns the fields that `coordq queue show` prints."""
    return [
        ("queue", queue.name),
        ("paused", Cell("yes", "yellow") if queue.paused else "no"),
        ("priorities", "strict" if queue.strict_priority else "aged"),
        ("tenants", "take turns" if queue.fair else "in order of age"),
        ("max backlog", format_number(queue.max_backlog) if queue.max_backlog else "none"),
        ("resume at", format_number(queue.resume_at) if queue.max_backlog else "none"),
        ("max bytes", format_size(queue.max_bytes) if queue.max_bytes else "none"),
        *((name, format_number(getattr(queue, name))) for name in _QUEUE_STATES + _QUEUE_TOTALS),
        ("leases expired", format_number(queue.reclaimed)),
        ("bytes", format_size(queue.bytes + queue.waiting_bytes)),
        ("oldest ready", _duration(queue.oldest_ready_ms) or "-"),
    ]


HEALTH_STYLES: Final = {
    "healthy": "green",
    "suspect": "yellow",
    "flapping": "yellow",
    "stalled": "bold red",
    "dead": "bold red",
    "partitioned": "bold red",
    "cut-off": "bold red",
}


def worker_columns(notes: Mapping[str, tuple[str, str]]) -> Columns[WorkerView]:
    """Returns the columns of the worker table. `notes` is the result of `worker_notes`."""

    def overhead(worker: WorkerView) -> str:
        _, text = notes.get(worker.name, ("-", "-"))
        return text

    def health(worker: WorkerView) -> Cell:
        text, _ = notes.get(worker.name, ("-", "-"))
        return Cell(text, HEALTH_STYLES.get(text, ""))

    return (
        Column("Worker", lambda worker: worker.name),
        Column("State", _worker_state),
        Column("Health", health, drop=3),
        Column("Busy", lambda worker: worker.typed_info.running, right=True),
        Column("Slots", lambda worker: worker.typed_info.slots, right=True, drop=2),
        Column("Overhead", overhead, right=True, drop=4),
        Column("Children", lambda worker: len(worker.typed_info.children), right=True, drop=8),
        Column("Heartbeat", _last_heartbeat, right=True, drop=7),
        Column("Zone", lambda worker: one_line(worker.typed_info.zone or "-"), drop=6),
        Column("Queues", lambda worker: _names(worker.typed_info.queues), drop=1, truncate=True),
        Column("Agents", _agent_names, drop=5, truncate=True),
    )


def _last_heartbeat(worker: WorkerView) -> str:
    return f"{_duration(worker.heartbeat_age_ms)} ago"


def _worker_state(worker: WorkerView) -> Cell:
    state = worker.typed_info.state
    return Cell(state, "green" if state == "running" else "yellow")


def _agent_names(worker: WorkerView) -> str:
    return _names([agent.name for agent in worker.typed_info.agents])


def _names(names: list[str]) -> str:
    return one_line(",".join(names)) or "-"


def event_columns(event: Event, *, with_date: bool) -> tuple[str, ...]:
    """Returns an event as time, kind, subject, name, queue and sentence."""
    time = format_time(event.ms, with_ms=True) if with_date else format_time_of_day(event.ms)
    return (time, event.kind, event.subject, event.name, event.queue, sentence(event))


AUDIT_COLUMNS: Final[Columns[AuditFinding]] = (
    Column("Subject", lambda finding: one_line(finding.subject)),
    Column("Problem", lambda finding: one_line(finding.problem), truncate=True),
)


def summary_line(stats: NamespaceStats) -> str:
    """Returns a one-line summary of the namespace's task and worker counts."""
    ready = sum(queue.ready for queue in stats.queues)
    scheduled = sum(queue.scheduled for queue in stats.queues)
    others = "".join(
        f"{format_number(amount)} {state}, "
        for state in ("waiting", "suspended")
        if (amount := sum(getattr(queue, state) for queue in stats.queues))
    )
    held = f" ({format_number(stats.held)} held)" if stats.held else ""
    return (
        f"{format_number(ready)} ready, {format_number(scheduled)} scheduled{held}, "
        f"{format_number(stats.running)} running, {others}"
        f"{pluralize(stats.dead_letters, 'dead letter')}, {pluralize(len(stats.workers), 'worker')}"
    )
