"""Builds the sentences with which `coordq why` explains a task's state.

Nothing here reads Redis: `api.py` collects the facts and joins the sentences. Functions that return
"extra sentences" start them with a space, and return "" if there is nothing to add.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum, auto
from itertools import groupby
from typing import Any, Final

from coordq.base.durations import format_duration
from coordq.base.json_fields import parse_object
from coordq.base.wording import closest, join_names, one_line, pluralize
from coordq.engine.codes import CRASHES, END_NOTICE, OWN_SIGNAL, WAITS_FOR
from coordq.work.claims.calls import Claimant
from coordq.work.claims.model import PLAN_ITEMS_QUEUE
from coordq.work.journal.model import RETRYING, StepRecord, name_question
from coordq.work.journal.timeline import list_steps
from coordq.work.limits.calls import LimitView, LimitWait, OrderedPlace
from coordq.work.limits.model import UNIQUE_KEY_LIMIT
from coordq.work.tasks.calls.queries import RetentionStatus, TaskDetails, TenantPosition
from coordq.work.tasks.calls.read_only import ReadOnlyMode
from coordq.work.tasks.history.model import TaskSummary, summary_as_task
from coordq.work.tasks.model import Task, TaskState, format_attempt, format_failed_step, step_name
from coordq.work.tasks.options.builtin_names import EXPAND, PLAN, VERDICT, is_for_every_worker
from coordq.work.tasks.options.spec import read_requirement
from coordq.work.tasks.queues.worker_info import WorkerInfo, WorkerView
from coordq.work.tasks.stored_waits import describe_own_signal, open_conditions

_NAMES_SHOWN_MAX: Final = 8
_CAUSES_OF_HOLDS: Final = {
    "effect-repeated": "its replay would repeat an effect",
    "files-missing": "its replay does not find the files of its finished steps",
    "state-lost": "its replay cannot restore what a tool has changed",
}
_ADVICE: Final = {
    "draining": " (shutting down: start another worker)",
    "stalled": (
        " (a handler blocks the event loop: `coordq fleet workers dump-stacks NAME` logs where)"
    ),
}
SHOWN_MAX: Final = 5
"""The maximum number of tasks or steps that an explanation lists."""
_GENERATED_PART: Final = re.compile(r"\[[\w.-]{12,}\]")
"""A hash or call ID in the key of an agent's step, which has no row to name it before it starts."""


class Obstacle(Enum):
    """Why a ready task has not started."""

    ORDERED_KEY = auto()
    HELD = auto()
    READ_ONLY = auto()
    PAUSED = auto()
    PLAN_ITEM = auto()
    UNSERVED = auto()
    LIMIT = auto()
    NOT_ACCEPTING = auto()
    OTHER_TASKS = auto()
    """Nothing is wrong: the task is only waiting for its turn."""


def obstacle_of(
    details: TaskDetails,
    workers: Sequence[WorkerView],
    claimants: Iterable[Claimant],
    stopped: ReadOnlyMode | None,
) -> Obstacle:
    """Returns the main reason why a ready task has not started.

    See `explain_task` for the arguments.
    """
    if details.place is not None and details.place.before > 0:
        return Obstacle.ORDERED_KEY
    if details.task.held:
        return Obstacle.HELD
    if stopped is not None:
        return Obstacle.READ_ONLY
    return _obstacle_in_queue(details, workers, _claimant_names(details.task, claimants))


def _obstacle_in_queue(
    details: TaskDetails, workers: Sequence[WorkerView], claimant_names: list[str]
) -> Obstacle:
    task = details.task
    if details.queue.paused:
        return Obstacle.PAUSED
    if task.queue == PLAN_ITEMS_QUEUE:
        return Obstacle.PLAN_ITEM
    lacks_limit = details.limit_wait is not None and details.limit_wait.view.is_unset
    is_unserved = not claimant_names and explain_unserved(task.queue, task.spec.route, workers)
    if is_unserved and not lacks_limit:
        return Obstacle.UNSERVED
    if details.limit_wait:
        return Obstacle.LIMIT
    if not claimant_names and not _accepting_workers(task, workers):
        return Obstacle.NOT_ACCEPTING
    return Obstacle.OTHER_TASKS


def _claimant_names(task: Task, claimants: Iterable[Claimant]) -> list[str]:
    return sorted({one.name for one in claimants if one.takes(task.queue, task.spec.route)})


def _accepting_workers(task: Task, workers: Sequence[WorkerView]) -> list[WorkerView]:
    able = (worker for worker in workers if can_claim(worker.typed_info, task))
    return [worker for worker in able if worker.typed_info.state == "running"]


def explain_task(
    details: TaskDetails,
    workers: Sequence[WorkerView],
    *,
    claimants: Iterable[Claimant] = (),
    stopped: ReadOnlyMode | None = None,
    advice: str = "",
) -> str:
    """Explains a task's state. The states `waiting` and `suspended` are explained elsewhere.

    Args:
        workers: The live workers.
        claimants: The active outside agents.
        stopped: The fleet's read-only mode, or None if the fleet is not read-only.
        advice: What to do about a failed task, if a plain retry would not help.
    """
    task = details.task
    if task.held and task.state is TaskState.SCHEDULED:
        return _explain_held(details)
    if (
        task.name == PLAN
        and task.state is TaskState.SCHEDULED
        and task.progress
        and not task.attempt
    ):
        return f"It waits for the items of its plan. {task.progress.get('message', '')}"
    state = _explain_state(details, workers, claimants, stopped, advice)
    if task.held:
        return f"{_explain_held(details)} It is being tried again. {state}"
    return _explain_clean_up(details) + state + _explain_put_backs(details)


def _explain_held(details: TaskDetails) -> str:
    """Explains which release does not match a held task's journal, and how to resume the task."""
    task = details.task
    release = (task.error or {}).get("release")
    code = f"release {release}" if release else "its worker"
    mismatch = f"the code of {code} does not match its journal"
    cause = _CAUSES_OF_HOLDS.get((task.error or {}).get("code", ""), mismatch)
    sentences = [f"It is held, because {cause}.", _message(task)]
    if not details.cleans_up:
        sentences.append(
            f"You can also rewind it with `coordq retry {task.id} --from STEP`, or cancel it."
        )
    if task.due_in_ms is not None:
        delay = format_duration(max(0, task.due_in_ms))
        sentences.append(f"It is tried again in {delay}, because a replay raised an error.")
    if details.total_left_ms is not None:
        left = format_duration(max(0, details.total_left_ms))
        end = "It ends without its clean-up" if details.cleans_up else "Its total timeout passes"
        sentences.append(f"{end} in {left}.")
    return _explain_clean_up(details) + " ".join(sentences)


def explain_awaited_held_task(first: TaskDetails, amount: int) -> str:
    """Returns extra sentences about the first of `amount` held tasks that a task waits for."""
    task = first.task
    if not task.held:
        return ""  # The task has resumed in the meantime.
    others = f", and for {pluralize(amount - 1, 'more held task')}" if amount > 1 else ""
    return (
        f" It waits, directly or not, for the held task {task.id} ({task.name}){others}. "
        f"About that task: {_explain_held(first)}"
    )


def explain_step_retries(task: Task, steps: Sequence[StepRecord]) -> str:
    """Returns extra sentences about the task's steps that are being retried."""
    retrying = [row for row in list_steps(steps) if row.status == RETRYING]
    if not retrying:
        return ""
    task_error = task.error or {}
    text = ""
    for row in retrying[:SHOWN_MAX]:
        step, step_id = row.step, row.step_id
        name = row.label if row.has_generated_key else step_name(step_id)
        limit = task_error.get("max_attempts") if task_error.get("step") == step_id else None
        attempt = f"{step.attempt} of {limit}" if limit else step.attempt
        error = step.errors[-1]
        cause = one_line(f"{error['type']}: {error['message']}")
        text += f" Step {name!r} is retrying: attempt {attempt} failed ({cause})."
    return f"{text} `coordq show {task.id}` has all errors and their tracebacks."


def explain_waiting_steps(waits: Mapping[str, LimitWait]) -> str:
    """Returns extra sentences about steps that wait for a limit. `waits` is keyed by step key."""
    text = ""
    for key, wait in sorted(waits.items(), key=lambda item: item[1].position):
        view = wait.view
        allows = f", which allows {view.limit.describe()}" if view.limit is not None else ""
        position = f"it is number {wait.position + 1} of {view.waiting} that wait there"
        when = _when_limit_allows(wait)
        name = _GENERATED_PART.sub("", key)
        text += f" Step {name!r} waits for limit {view.limiter!r}{allows}: {position}; {when}."
    return text


def explain_place(place: OrderedPlace, first_name: str, first_reason: str) -> str:
    """Explains that a task waits for earlier tasks that have the same `ordered` key.

    Args:
        first_name: The name of the first task of the ordered key.
        first_reason: Why the first task has not ended.
    """
    others = f" and {place.before - 1} more" if place.before > 1 else ""
    return (
        f"It waits in the ordered key {place.key!r}, behind task {place.first_id} ({first_name})"
        f"{others}. About that task: {first_reason}"
    )


def explain_kept_key(place: OrderedPlace) -> str:
    """Returns an extra sentence if later tasks with the same `ordered` key wait for this task."""
    if not place.behind:
        return ""
    others = "1 task is" if place.behind == 1 else f"{place.behind} tasks are"
    return f" It keeps the ordered key {place.key!r} until it has ended, and {others} behind it."


def _explain_clean_up(details: TaskDetails) -> str:
    task = details.task
    if not details.cleans_up or task.state.ended:
        return ""
    cause = "It was cancelled" if task.cancel_requested else "Its total timeout has passed"
    return (
        f"{cause}, and it ends when a worker has replayed it for its clean-up steps. "
        f"`coordq cancel --force {task.id}` ends it without them. "
    )


def _explain_put_backs(details: TaskDetails) -> str:
    reason = " ".join(details.put_back_reason.split()).removesuffix(".")
    if not details.put_backs or not reason:
        return ""
    if details.put_backs == 1:
        return f" It was claimed and put back once without using an attempt, because {reason}."
    return (
        f" It was claimed and put back {details.put_backs} times in a row without using an "
        f"attempt, most recently because {reason}."
    )


def _explain_state(
    details: TaskDetails,
    workers: Sequence[WorkerView],
    claimants: Iterable[Claimant],
    stopped: ReadOnlyMode | None,
    advice: str,
) -> str:
    task = details.task
    if task.state is TaskState.READY and stopped is not None:
        return _explain_read_only(stopped)
    if task.state is TaskState.READY:
        return _explain_ready_task(task, details, workers, _claimant_names(task, claimants))
    sentence = _EXPLAIN[task.state](task)
    if task.state is TaskState.RUNNING:
        stalled = {worker.name for worker in workers if worker.typed_info.state == "stalled"}
        worker_name, _, _child = str(task.worker).rpartition("/")
        if worker_name in stalled:
            sentence += f" Its worker is stalled{_ADVICE['stalled']}."
        if (neighbours := neighbours_of_stuck_tasks(workers).get(task.id)) is not None:
            sentence += _explain_stuck(neighbours)
    if (advice or task.state is TaskState.FAILED) and not details.retention.outcome_only:
        sentence += f" {advice}" if advice else _how_to_retry(task)
    if task.state.ended:
        sentence += _explain_retention(task, details.retention)
    return sentence


def _explain_stuck(neighbours: Mapping[str, str]) -> str:
    sentence = (
        " It should have ended, but its handler is stuck in a thread or ignores its"
        " cancellation. It keeps its slot and limits until it or its process has ended."
    )
    if not neighbours:
        return sentence
    names = ", ".join(f"{one} ({name})" for one, name in neighbours.items())
    return f"{sentence} Its process ends when the other work in it has finished: {names}."


def _explain_retention(task: Task, status: RetentionStatus) -> str:
    holders = [f"its flow {task.spec.flow}"] if task.spec.flow else []
    if status.holders:
        others = f" and {status.holders - 1} more" if status.holders > 1 else ""
        how = ", or used its budget" if task.spec.budget else ""
        holder = f"task {status.first_holder}{others}"
        holders.append(f"{holder}, which spawned it or waited for it{how}")
    if not holders:
        return ""
    purged = " It was purged, and is deleted when it is no longer needed." if status.purged else ""
    return f" Its record is kept for {', and for '.join(holders)}.{purged}"


def _how_to_retry(task: Task) -> str:
    error = task.error or {}
    if error.get("reason") == "budget-exceeded" or task.id in error.get("retry_order", ()):
        return ""  # Budget and plan errors already say which commands to use.
    if task.args_deleted:
        return " Its arguments were deleted, so it cannot be retried."
    if task.superseded:
        return " A later call with its unique key has superseded it, so it cannot be retried."
    flow = task.spec.flow
    if task.ended_waiting:
        return f" It never started. If its flow has failed, run `coordq flow retry {flow}`."
    with_flow = f", or retry its whole flow: `coordq flow retry {flow}`" if flow else ""
    what = "the awaited task first, and then this task" if task.reason == "task-failed" else "it"
    return f" Retry {what} with `coordq retry {task.id}`{with_flow}."


def _explain_read_only(stopped: ReadOnlyMode) -> str:
    if stopped.no_majority:
        return f"The fleet is read-only while {stopped.reason}. See `coordq consensus status`."
    who = "an operator" if stopped.by_operator else "its leader"
    reason = f" ({stopped.reason})" if stopped.reason else ""
    return (
        f"The fleet is read-only: {who}, {stopped.who}, has stopped all new work{reason}. Allow "
        "it again with `coordq fleet read-only off`."
    )


def _message(task: Task) -> str:
    message = str((task.error or {}).get("message", "no reason was recorded"))
    return " ".join(message.split())


def _explain_dead_letter(task: Task) -> str:
    error = task.error or {}
    reason = error.get("reason", "error")
    cause = f"{error.get('type', 'error')}: {_message(task)}"
    if "versions_tried" in error:
        cause = (
            f"{cause.rstrip('.')}. No live worker could read its arguments (versions of the code "
            f"tried: {error['versions_tried']}): correct the call, or deploy a version that can"
        )
    if step := format_failed_step(task):
        return f"It is a dead letter ({reason}) after {step}: {cause.removesuffix('.')}."
    return (
        f"It is a dead letter ({reason}) after attempt {format_attempt(task)} and "
        f"{pluralize(task.crashes, 'crash')}: {cause.removesuffix('.')}."
    )


def explain_handed_over(process: str) -> str:
    """Explains that a task is reserved for the process that still has its handler in memory."""
    return (
        f"Its wait is over, and it is left to {process}, which has its run in memory. If that "
        "process has no free slot or has stopped, another one replays it shortly."
    )


def _explain_scheduled(task: Task) -> str:
    due = task.due_in_ms
    when = "now, at the next claim" if due is None or due <= 0 else f"in {format_duration(due)}"
    if task.error and "rerouted_to" in task.error and task.error.get("fence") == task.fence:
        return (
            f"A worker could not read its arguments ({_message(task).rstrip('.')}). It waits for a "
            "worker with another version of the code, and has used no attempt for that. Whether "
            f"one is alive or may be restarting is checked {when}."
        )
    if task.attempt and task.error and not format_failed_step(task):
        return (
            f"Attempt {format_attempt(task)} failed "
            f"({task.error.get('type')}: {_message(task)}); it is tried again {when}."
        )
    return f"It is scheduled: it becomes ready {when}."


def _explain_running(task: Task) -> str:
    asked = " It was asked to stop." if task.cancel_requested else ""
    left = task.lease_left_ms
    if left is None:
        return (
            f"It is marked as running on {task.worker}, but has no lease: it becomes ready "
            "again as soon as a worker or supervisor notices."
        )
    if left <= 0:
        return (
            f"The lease of {task.worker} expired {format_duration(-left)} ago: it becomes ready "
            "again as soon as a worker or supervisor notices, or an agent asks for a task."
        )
    if task.name == VERDICT and task.progress:
        return f"It waits for judges. {task.progress.get('message', '')}{asked}"
    suspect = ""
    if task.crashes >= CRASHES.SUSPECT:
        suspect = " It was in several crashes, so it is a suspect, and may be waiting for its turn."
    return (
        f"It is running on {task.worker}, attempt {task.attempt}; "
        f"lease: {format_duration(left)} left.{asked}{suspect}"
    )


def _explain_ready_task(
    task: Task, details: TaskDetails, workers: Sequence[WorkerView], claimant_names: list[str]
) -> str:
    """Explains why a ready task has not started.

    If the task still holds permits from a run whose worker was lost, the text says for how long.
    """
    cause = _explain_ready(task, details, workers, claimant_names)
    if details.permits_kept_ms is None:
        return cause
    duration = (
        f"another {format_duration(details.permits_kept_ms)}"
        if details.permits_kept_ms > 0
        else "a moment"
    )
    return (
        f"{cause} It keeps the permits of its last run, whose worker was lost, for {duration}; "
        "if no worker has started it by then, other tasks get them."
    )


def _explain_ready(
    task: Task, details: TaskDetails, workers: Sequence[WorkerView], claimant_names: list[str]
) -> str:
    """Explains whether a ready task is waiting for its queue, a worker, a limit or its turn."""
    obstacle = _obstacle_in_queue(details, workers, claimant_names)
    if obstacle is Obstacle.PAUSED:
        return f"Queue {task.queue!r} is paused. Resume it with `coordq queue resume {task.queue}`."
    if obstacle is Obstacle.PLAN_ITEM:
        return "It represents a plan item, and waits for an agent to claim that item."
    if obstacle is Obstacle.UNSERVED:
        unserved = explain_unserved(task.queue, task.spec.route, workers)
        return unserved + _explain_undeclared(task, workers)
    if obstacle is Obstacle.LIMIT and details.limit_wait:
        return _explain_limit(details.limit_wait)
    if obstacle is Obstacle.NOT_ACCEPTING:
        return _explain_not_accepting(
            [worker for worker in workers if can_claim(worker.typed_info, task)]
        )
    return _explain_position(task, details, _accepting_workers(task, workers), claimant_names)


def _explain_undeclared(task: Task, workers: Sequence[WorkerView]) -> str:
    """Returns an extra sentence if the task may change queues once a worker declares it."""
    if not task.was_undeclared or "queue" in (task.spec.given_options or ()):
        return ""
    if not workers or any(_serves_route(worker.typed_info, task.spec.route) for worker in workers):
        return ""
    return " It gets its declared queue and options when a worker declares it."


def explain_unserved(queue: str, route: str, workers: Sequence[WorkerView]) -> str:
    """Explains why no live worker can take certain tasks. Returns "" if a worker can.

    `route` is the task name together with any requirements on the agent, such as a role.
    """
    if queue == END_NOTICE.QUEUE and route.startswith(f"{END_NOTICE.NAME}@"):
        return _explain_unserved_hook(route, workers)
    return _explain_unserved_task(queue, route, workers)


def _explain_unserved_hook(route: str, workers: Sequence[WorkerView]) -> str:
    if any(_serves_route(worker.typed_info, route) for worker in workers):
        return ""
    _role, _capabilities, agent = read_requirement(route.partition("@")[2])
    return (
        f"No live worker has the agent {agent!r} with an on_end hook. Start one, or if you have "
        "removed the hook, cancel this call."
    )


def _explain_unserved_task(queue: str, route: str, workers: Sequence[WorkerView]) -> str:
    _, _, requirement = route.partition("@")
    if not workers:
        others = (
            f" Or let an agent that {_requirements(requirement)} claim it." if requirement else ""
        )
        return f"No worker is alive. Start one with `coordq worker`.{others}"
    if not any(worker.typed_info.queues for worker in workers):
        return (
            f"No live worker serves queue {queue!r}, or any other: workers may still be loading "
            "their code. If this lasts, read their log."
        )
    _role, _capabilities, assignee = read_requirement(requirement)
    hosted = {agent.name for worker in workers for agent in worker.typed_info.agents}
    if assignee and assignee not in hosted:
        return (
            f"It is assigned to the agent {assignee!r}, which no live worker has: they have "
            f"{_list_some(sorted(hosted))}. Start its worker, or let it claim the task. No other "
            "agent takes it, not even a stand-in: to hand it over, cancel it and assign it again."
        )
    serving = [worker for worker in workers if queue in worker.typed_info.queues]
    if not serving:
        served_queues = {name for worker in workers for name in worker.typed_info.queues}
        served = _list_some(sorted(served_queues))
        return f"No live worker serves queue {queue!r}: the {len(workers)} alive serve {served}."
    if any(_serves_route(worker.typed_info, route) for worker in serving):
        return ""
    return _explain_no_agent(queue, route, serving)


def _explain_no_agent(queue: str, route: str, serving: Sequence[WorkerView]) -> str:
    """Explains why no worker of a queue has an agent for a task's name and requirements."""
    task_name, _, requirement = route.removeprefix(f"{EXPAND}@").partition("@")
    agents = [agent for worker in serving for agent in worker.typed_info.agents]
    known = {name for agent in agents for name in agent.tasks}
    if task_name not in known:
        similar = closest(task_name, known) or closest(task_name.rpartition(".")[2], known)
        hint = f" (did you mean {similar!r}?)" if similar else ""
        return (
            f"No live worker on queue {queue!r} knows a task named {task_name!r}{hint}: they know "
            f"{_list_some(sorted(known))}."
        )
    return f"No live agent that knows {task_name!r} {_requirements(requirement)}."


def _explain_not_accepting(able: Sequence[WorkerView]) -> str:
    names_by_state: dict[str, list[str]] = {}
    for worker in able:
        names_by_state.setdefault(worker.typed_info.state, []).append(worker.name)
    causes = []
    for state, names in sorted(names_by_state.items()):
        verb = "is" if len(names) == 1 else "are"
        causes.append(f"{_list_some(names)} {verb} {state}{_ADVICE.get(state, '')}")
    return f"The workers that can do it are not taking new tasks: {'; '.join(causes)}."


def _explain_position(
    task: Task, details: TaskDetails, accepting: Sequence[WorkerView], claimant_names: list[str]
) -> str:
    slots = sum(worker.typed_info.slots for worker in accepting)
    busy = sum(worker.typed_info.running for worker in accepting)
    if task.position == 0:
        position = "it is the next"
    elif task.position is None:
        position = "many tasks are before it"
    else:
        position = f"{task.position} tasks are before it"
    ready = f"{details.queue.ready} are ready in {task.queue!r}"
    load = f"{busy} of {slots} slots of the {len(accepting)} workers that can do it are busy"
    if claimant_names:
        agents = f"agents outside workers claim such tasks ({_list_some(claimant_names)})"
        load = f"{load}; also {agents}" if accepting else agents
    tenant_share = _explain_share(task, details.tenant_position) if details.tenant_position else ""
    if task.spec.tenant and not details.queue.fair:
        tenant_share = (
            " Tenants do not take turns in this queue: older tasks of all tenants start first."
        )
    return f"It waits its turn: {position}, {ready}, and {load}.{tenant_share}"


def _explain_limit(wait: LimitWait) -> str:
    view = wait.view
    limit = wait.view.limit
    if limit is None and view.paused_ms == 0 and not view.is_unset:
        return (
            f"It waited for limit {view.limiter!r}, which was removed: "
            "it may start at the next claim."
        )
    if view.limiter.startswith(f"{UNIQUE_KEY_LIMIT}:"):
        return "An earlier task has the same unique key: this one starts when that has ended."
    allows = f", which allows {limit.describe()}" if limit is not None else ""
    position = f"{wait.position} of the {view.waiting} tasks that wait there are before it"
    if wait.position == 0:
        position = f"it is the next of {view.waiting} that wait there"
    return f"It waits for limit {view.limiter!r}{allows}: {position}; {_when_limit_allows(wait)}."


def _why_limit_is_closed(view: LimitView) -> str:
    if view.is_unset:
        command = f"`coordq queue limit set {view.limiter.partition(':')[0]}`"
        return f"the limit was never set. Run {command} with its settings, or with --unlimited"
    return f"{view.running} running tasks or steps hold all its permits, and one has to end first"


def _when_limit_allows(wait: LimitWait) -> str:
    view = wait.view
    limit = wait.view.limit
    if view.paused_ms is None:
        return f"the limit is paused until `coordq queue limit resume {view.limiter}`"
    if view.paused_ms:
        return f"the limit is paused for another {format_duration(view.paused_ms)}"
    if view.next_start_ms is None:
        return _why_limit_is_closed(view)
    if limit is not None and limit.quota is not None:
        quota_units, _period = limit.quota
        next_start = format_duration(view.next_start_ms)
        if limit.refills and view.next_start_ms:
            left = f"{max(0.0, quota_units - view.spent):,.0f} units are left"
            return f"{left}, and the first may start in about {next_start}"
        if view.spent >= quota_units:
            return f"the quota is spent, and its next period begins in {next_start}"
    wait_ms = wait.starts_in_ms
    return (
        f"it may start in about {format_duration(wait_ms)}"
        if wait_ms
        else "it may start at the next claim"
    )


def _explain_share(task: Task, tenant: TenantPosition) -> str:
    if tenant.tenants == 1:
        return f" {task.spec.tenant!r} is the only tenant that waits there."
    sentence = (
        f" Tenant {task.spec.tenant!r} has {tenant.share:.0%} of the turns (weight "
        f"{tenant.weight:g}), with {tenant.ahead} of {tenant.tenants} tenants before it"
    )
    if task.position is None:
        return f"{sentence}."
    first = round(tenant.ahead + task.position / tenant.share)
    return f"{sentence}; about {first} tasks start first."


def _requirements(requirement: str) -> str:
    """Describes a requirement, `<role>+<capability>+...`, in English. The role may be empty."""
    role, capabilities, assignee = read_requirement(requirement)
    parts = []
    if assignee:
        parts.append(f"is named {assignee!r}")
    if role:
        parts.append(f"has the role {role!r}")
    if capabilities:
        parts.append(f"has all of the capabilities {', '.join(capabilities)}")
    return " and ".join(parts)


def neighbours_of_stuck_tasks(workers: Sequence[WorkerView]) -> dict[str, dict[str, str]]:
    """Maps each stuck task's ID to the other tasks and listeners in its process, as {ID: name}."""
    found = {}
    for worker in workers:
        for child in worker.typed_info.children:
            for task_id in child.stuck or ():
                found[task_id] = child.neighbours or {}
    return found


def can_claim(info: WorkerInfo, task: Task) -> bool:
    """Returns whether the worker serves the task's queue and has an agent for the task."""
    return task.queue in info.queues and _serves_route(info, task.spec.route)


def _serves_route(info: WorkerInfo, route: str) -> bool:
    return is_for_every_worker(route) or any(agent.can_run(route) for agent in info.agents)


def _list_some(names: list[str]) -> str:
    return join_names(names, _NAMES_SHOWN_MAX) or "none"


_EXPLAIN: Final[dict[TaskState, Callable[[Task], str]]] = {
    TaskState.SCHEDULED: _explain_scheduled,
    TaskState.RUNNING: _explain_running,
    TaskState.FAILED: _explain_dead_letter,
    TaskState.SUCCEEDED: lambda task: f"It succeeded at attempt {task.attempt}.",
    TaskState.CANCELLED: lambda task: f"It was cancelled: {_message(task)}.",
}


def explain_expired(summary: TaskSummary) -> str:
    """Explains how a task ended when its record has expired and only its history entry remains."""
    task = summary_as_task(summary)
    if task.state is TaskState.FAILED:
        return f"It failed: {_message(task)}. Its dead letter has been deleted."
    if task.state is TaskState.CANCELLED:
        return f"It was cancelled: {_message(task)}. Its arguments have expired."
    return f"It succeeded at attempt {task.attempt}. Its arguments and its result have expired."


def explain_waiting(task: Task, before: Sequence[tuple[str, str]], *, left: int, of: int) -> str:
    """Explains which parents a waiting task waits for.

    Args:
        before: The key and state of the parents that have not ended, as far as they are known.
        left: How many parents the task still waits for.
        of: The task's total number of parents.
    """
    if task.spec.fallback_for:
        return (
            f"It is the fallback of task {task.spec.fallback_for}: it runs if that task fails "
            "and has no retries left, and is skipped otherwise."
        )
    left = max(left, len(before))
    of = max(of, left)
    tasks = "another task" if of <= 1 else f"{left} of {of} tasks"
    named = ", ".join(f"{key} ({state})" for key, state in before[:SHOWN_MAX])
    if not named:
        return f"It waits for {tasks} to end."
    more = f" and {left - SHOWN_MAX} more" if left > SHOWN_MAX else ""
    return f"It waits for {tasks} to end: {named}{more}."


def explain_suspended(task: Task, fields: Mapping[str, bytes], *, now_ms: int) -> str:
    """Explains what a suspended task waits for, since when and until when.

    Args:
        fields: The fields of the Redis hash `checkpoint:<id>`.
    """
    wait = read_wait(task, fields)
    duration = format_duration(max(0, now_ms - task.since_ms))
    until_ms = int(fields.get("until", b"0") or 0)
    timeout = ""
    if until_ms:
        left_ms = max(0, until_ms - now_ms)
        timeout = f" The wait ends within {format_duration(left_ms)}."
    cause = _describe_wait(task, wait)
    sentence = f"It is suspended and holds no slot. It has waited {duration} {cause}.{timeout}"
    if work := wait.get("interrupted"):
        sentence += (
            f" Its work outside steps ({one_line(str(work))}) continues for ten seconds at most."
        )
    return sentence


def explain_unread_signals(task: Task) -> str:
    """Returns a sentence about the task's unread signals, or "" if there are none."""
    if not task.unread_signals:
        return ""
    sentence = f" It has {pluralize(task.unread_signals, 'unread signal')}"
    if not task.state.ended:
        return f"{sentence}."
    if task.state is TaskState.FAILED and task.reason != "unread-signals":
        return f"{sentence}, kept for its retry or for the next signal to its unique key."
    return f"{sentence}, which will be deleted with it unless you retry it."


def read_wait(task: Task, fields: Mapping[str, bytes]) -> dict[str, Any]:
    """Returns a dict that describes what a suspended task waits for, or {} if that is unknown.

    An example is {"kind": "signal", "name": "paid"}. Other kinds have fields such as `key` or
    `ids`.
    """
    waits_for = task.spec.waits_for
    if waits_for == WAITS_FOR.APPROVAL:
        return {"kind": "approval", "key": ""}
    signal_prefix = f"{WAITS_FOR.SIGNAL}:"
    if waits_for.startswith(signal_prefix):
        return {"kind": "signal", "name": waits_for.removeprefix(signal_prefix)}
    return parse_object(fields.get("wait", b"{}"))


def _describe_several(task: Task, conditions: Sequence[Mapping[str, Any]]) -> str:
    """Joins the alternatives of `ctx.wait_first` with "or", and parallel waits with "and"."""
    questions = [one for one in conditions if str(one.get("name")).startswith(OWN_SIGNAL.ANSWER)]
    causes = {}
    if len(questions) > 1:
        names = join_names([name_question(str(one.get("key"))) for one in questions], SHOWN_MAX)
        causes[f"for the answers to {len(questions)} questions ({names})"] = ""
        conditions = [one for one in conditions if one not in questions]
    causes |= {_describe_wait(task, one): one.get("id", "") for one in conditions}
    shown = list(causes.items())
    if len(shown) > SHOWN_MAX:
        shown[SHOWN_MAX:] = [(f"for {len(shown) - SHOWN_MAX} more", shown[SHOWN_MAX][1])]
    calls = groupby(shown, key=lambda cause: cause[1])
    return ", and ".join(", or ".join(text for text, _ in call) for _, call in calls)


def _describe_wait(task: Task, wait: Mapping[str, Any]) -> str:
    match wait.get("kind"):
        case "first":
            return _describe_several(task, open_conditions(wait))
        case "approval":
            request = f" --request {wait['request']}" if wait.get("request") else ""
            key = f" of {wait['key']!r}" if wait.get("key") else ""
            number = f" (#{wait['occurrence']})" if wait.get("occurrence", 1) != 1 else ""
            return f"for an approval{key}{number}: `coordq approve {task.id}{request}`"
        case "signal":
            name = wait.get("name")
            command = f"`coordq signal {name}`"
            # `coordq signal` wakes every task that waits for the signal. If this task has a unique
            # key, also suggest the command that wakes only this task.
            if task.spec.unique:
                for_key = f"`coordq enqueue {task.name} ... --signal {name} VALUE`"
                command = f"{for_key} for its unique key, or {command} for all tasks"
            return "for " + (describe_own_signal(str(name)) or f"the signal {name!r}: {command}")
        case "tasks":
            ids = [str(task_id) for task_id in wait.get("ids", ())]
            noun = "task" if len(ids) == 1 else "tasks"
            return f"for {noun} {join_names(ids, SHOWN_MAX)}"
        case "time":
            return "for a time that has not come yet"
    return "for something that this version does not know"
