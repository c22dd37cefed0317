"""The list of tasks, and the page of one task."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from heapq import merge
from math import inf
from typing import TYPE_CHECKING, Final

from coordq.base.clock import redis_now_ms
from coordq.base.ids import as_id
from coordq.base.wording import pluralize
from coordq.errors import FlowNotFound, NotFound, TaskNotFound, WaitTimeout
from coordq.interfaces.dashboard.page import PAGE_SIZE, Action, Context, Page, Question, Visit
from coordq.interfaces.dashboard.pages.filters import fixed_times, paging, read_filters, task_list
from coordq.interfaces.dashboard.pages.selection import ask_about, confirmed_ids
from coordq.interfaces.job_overview import read_job_overview
from coordq.interfaces.masking import TaskMask
from coordq.interfaces.task_history import (
    child_label,
    count_restarts,
    find_summary,
    history_start_ms,
    read_summary_and_errors,
    read_times_so_far,
    stored_steps,
    times_of_ended_task,
    with_plan_items,
)
from coordq.interfaces.text_format import json_text
from coordq.interfaces.text_search import describe_search, matching_part, text_filter
from coordq.work.journal.timeline import ListedStep, list_steps
from coordq.work.tasks.model import HELD, RETRYING, TaskState
from coordq.work.tasks.options.builtin_names import PLAN, VERDICT

if TYPE_CHECKING:
    from coordq.coordination.verdicts.model import Verdict
    from coordq.work.tasks.model import Task

OUTPUT_S: Final = 0.3
"""How long one request waits for a task's streamed output."""
TIMELINE_ROWS: Final = 200
"""The rows on a page of the timeline. That is enough for 30 turns with parallel tools."""


@dataclass(frozen=True, slots=True)
class _Span:
    """A row of a task's timeline: a step, or a spawned task."""

    key: str
    start_ms: float = 0
    duration_ms: float = 0
    cost: float = 0
    listed: ListedStep | None = None
    task: Task | None = None
    task_id: str = ""
    """The spawned task's ID, which is set even if the task has expired."""
    plan: str = ""
    """The plan that the spawned task runs."""
    restarts: int = 0


def _tasks(visit: Visit) -> Context:
    tabs = {"": "All"} | {str(state): state.capitalize() for state in (*TaskState, RETRYING, HELD)}
    return {"tabs": tabs, "found": visit.attempt(_find, visit)}


def _find(visit: Visit) -> Context:
    filters = read_filters(visit.params, "state")
    if text := visit.params["q"].strip():
        filters["where"] = text_filter(visit.client, text)
    page = visit.client.tasks.list(large_results=False, **filters, **paging(visit))
    is_backlog = filters.get("state") == "ready" and filters.keys() == {"state", "queue"}
    oldest = _oldest(visit, filters["queue"]) if is_backlog else {}
    found = task_list(visit, page, filters)
    if text:
        found |= _with_earlier_hits(visit, found["tasks"], page.cursor, filters)
    return found | {
        "is_filtered": bool(filters),
        "search": text and describe_search(page, is_first_page=not visit.params["cursor"]),
        "oldest": oldest,
        "history_start_ms": history_start_ms(visit.client, filters.get("state")),
    }


def _with_earlier_hits(
    visit: Visit, new: Sequence[Task], cursor: str | None, filters: Context
) -> Context:
    """Puts the hits of a search's earlier pages first. Their IDs travel in the URL."""
    params, client = visit.params, visit.client
    hits = {}
    for task_id in params["hits"].split()[:PAGE_SIZE] if params["cursor"] else ():
        with suppress(TaskNotFound):
            hits[task_id] = TaskMask(client, client.tasks.get(task_id, load_blobs=False)).task()
    hits |= {task.id: task for task in new}
    # After a full page, the link leads to the next page instead.
    carried = " ".join(hits) if len(hits) < PAGE_SIZE else ""
    return {
        "tasks": list(hits.values()),
        "next": cursor and visit.url(cursor=cursor, hits=carried, **fixed_times(filters)),
        "matches": {task.id: matching_part(task.args, params["q"]) for task in hits.values()},
    }


def _oldest(visit: Visit, queue: str) -> Context:
    """Returns a queue's oldest ready task and the reason why it is waiting.

    The task is looked up separately, because it may not be on the current page of the task list.
    """
    tasks = visit.client.tasks
    with suppress(NotFound):
        task_id = visit.client.queues.get(queue).oldest_ready_id
        task = tasks.get(task_id, load_blobs=False) if task_id else None
        if task and task.state == "ready":
            return {"task": task, "why": tasks.why(task.id)}
    return {}


def _task(visit: Visit) -> Context:
    """Loads a task's page. The search box accepts any ID, so this also looks for a flow."""
    client = visit.client
    task_id = visit.params["id"].strip()
    try:
        task = client.tasks.get(task_id, load_blobs=False)
    except TaskNotFound:
        with suppress(FlowNotFound):
            return {"flow": client.flows.get(task_id, nodes=False)}
        if summary := find_summary(client, task_id):
            job = read_job_overview(client, summary.id)
            return {"expired": summary, "times": times_of_ended_task(summary), "job": job}
        raise
    is_waiting = task.held or (not task.state.ended and task.state != "running")
    mask = TaskMask(client, task)
    timeline = _timeline(visit, task, mask)
    # For a failed task with steps, `tasks.why` says whether a plain retry would help, or whether
    # the task must be retried from an earlier step (a rewind).
    may_need_rewind = task.state == "failed" and timeline["timeline"].total
    needs_reason = is_waiting or may_need_rewind
    job = read_job_overview(client, task.id)
    may_ask = task.state == "suspended" or task.held or job is not None
    summary, errors = read_summary_and_errors(client, task, mask)
    return {
        "task": mask.task(),
        "verdict": visit.attempt(_verdict, visit, task, mask),
        "plan": _plan_of(task),
        "definition": visit.attempt(client.catalog.find, task.name),
        "summary": summary,
        "times": times_of_ended_task(summary) if summary else read_times_so_far(client, task),
        # Step errors are shown in the timeline instead.
        "errors": [error for error in errors if not error.step],
        "why": client.tasks.why(task.id) if needs_reason else "",
        "requests": client.tasks.approvals(task.id) if may_ask else [],
        "resumes": [] if task.journal_deleted else client.tasks.resumes(task.id),
        "budgets": client.tasks.budgets(task.id),
        "job": job,
        "log": mask.value(client.tasks.logs(task.id)),
    } | timeline


def _plan_of(task: Task) -> str:
    """Returns the name of the plan that a task belongs to, or "" if there is none.

    The task may be the one that runs the whole plan, or the task of one item.
    """
    if task.name == PLAN and isinstance(task.args, dict):
        return str(task.args.get("plan", ""))
    return task.spec.plan_tasks[-1].partition("@")[0] if task.spec.plan_tasks else ""


def _verdict(visit: Visit, task: Task, mask: TaskMask) -> Verdict | None:
    """Loads and verifies a task's verdict, since any worker could have forged the raw result."""
    if task.name != VERDICT or task.state != "succeeded":
        return None
    verdict = visit.client.verdicts.get(task.id)
    dissent = tuple(replace(one, value=mask.value(one.value)) for one in verdict.dissent)
    return replace(verdict, value=mask.value(verdict.value), dissent=dissent)


def _timeline(visit: Visit, task: Task, mask: TaskMask) -> Context:
    """Reads all steps, and a page of the spawned tasks.

    The steps keep the order of the journal, which `coordq show` and a retry from a step use too.
    """
    tasks = visit.client.tasks
    rows = [
        _Span(
            key=row.label,
            start_ms=(row.step.ended_ms or task.created_ms) - row.step.duration_ms,
            duration_ms=row.step.duration_ms,
            cost=row.step.cost,
            listed=row,
        )
        for row in list_steps(mask.steps(stored_steps(visit.client, task)))
    ]
    child_ids = with_plan_items(visit.client, tasks.children(task.id))
    children = visit.slice(list(child_ids.items()), "children")
    spawned = [_child(visit, key, child_id) for key, child_id in children.rows]
    spawned = sorted((_cover_items(row, spawned) for row in spawned), key=_start_of)
    rows = list(merge(rows, spawned, key=_start_of))
    first_ms = min((row.start_ms for row in rows if row.start_ms), default=0)
    return {
        "timeline": visit.slice(rows, "steps", TIMELINE_ROWS),
        "labels": {
            row.listed.step_id: row.key
            for row in rows
            if row.listed and row.listed.has_generated_key
        },
        "children": children,
        "first_ms": first_ms,
        "length_ms": max([1, *(row.start_ms + row.duration_ms - first_ms for row in rows)]),
        "costliest": max(rows, key=lambda row: row.cost, default=None),
    }


def _start_of(row: _Span) -> float:
    return row.start_ms or inf


def _child(visit: Visit, key: str, task_id: str) -> _Span:
    """Builds the timeline row for a spawned task. The cost includes only that task's own steps."""
    key = child_label(key, task_id)
    try:
        child = visit.client.tasks.get(task_id, load_blobs=False)
        steps = stored_steps(visit.client, child)
    except TaskNotFound:
        return _Span(key, task_id=task_id)
    starts = [step.ended_ms - step.duration_ms for step in steps if step.ended_ms]
    if child.fence:
        # Also consider when the task was last claimed. Its fencing token is that time in
        # microseconds.
        starts.append(child.fence / 1000)
    start_ms = min(starts, default=0)
    end_ms = child.since_ms if child.state.ended else redis_now_ms()
    took_ms = max(0, end_ms - start_ms) if starts else 0
    cost = sum(step.cost for step in steps)
    restarts = count_restarts(visit.client, task_id)
    return _Span(key, start_ms, took_ms, cost, task=child, task_id=task_id, restarts=restarts)


def _cover_items(row: _Span, rows: list[_Span]) -> _Span:
    """Stretches the timeline row of a task that runs a plan, so that it covers the plan's items.

    Such a task has no steps from which its start time could be read. Other rows are returned
    unchanged.
    """
    if not row.task or row.task.name != PLAN:
        return row
    items = [item for item in rows if item.task and item.task.spec.parent == row.task_id]
    start_ms = min((span.start_ms for span in (row, *items) if span.start_ms), default=0)
    end_ms = row.task.since_ms if row.task.state.ended else redis_now_ms()
    took_ms = max(0, end_ms - start_ms) if start_ms else 0
    return replace(row, start_ms=start_ms, duration_ms=took_ms, plan=_plan_of(row.task))


def _task_as_json(visit: Visit) -> Context:
    tasks = visit.client.tasks
    task_id = as_id(visit.params["id"])
    task = tasks.get(task_id, load_blobs=False)
    mask = TaskMask(visit.client, task)
    steps = mask.steps(stored_steps(visit.client, task))
    return mask.task().to_json() | {"steps": steps, "log": mask.value(tasks.logs(task_id))}


def _output(visit: Visit) -> Context:
    """Reads a task's `ctx.emit` output since the cursor in the `after` parameter.

    Each chunk of output becomes an item `[step, index, text]`. A text of None means that the step
    is running again, so the browser must discard that step's chunks from `index` on.
    """
    cursor = visit.params["after"]
    items = []
    has_ended = False
    with suppress(WaitTimeout):
        stream = visit.client.tasks.stream(visit.params["id"], after=cursor, timeout=OUTPUT_S)
        for item in stream:
            cursor = item.cursor
            has_ended = item.kind == "end"
            text = item.chunk if isinstance(item.chunk, str) else json_text(item.chunk) + "\n"
            if not has_ended:
                items.append([item.step, item.index, text if item.kind == "chunk" else None])
    return {"items": items, "cursor": cursor, "has_ended": has_ended}


def _ask_cancel(visit: Visit) -> Question:
    if visit.params["force"]:
        text = "It ends now, without its clean-up steps, and without waiting for its worker."
        return Question(f"End the task {visit.params['id']} now?", text, "Cancel without clean-up")
    text = "It is interrupted if it runs. The tasks that it has spawned are cancelled too."
    return Question(f"Cancel the task {visit.params['id']}?", text, "Cancel the task")


def _cancel(visit: Visit) -> str:
    reason = f"cancelled by {visit.user}"
    force = bool(visit.params["force"])
    done = visit.client.tasks.cancel(visit.params["id"], reason=reason, force=force)
    if done.requested and done.worker is None:
        return "The task ends after its clean-up steps."
    if done.requested:
        return f"Asked the worker {done.worker} to stop the task."
    return "Cancelled the task." if done.state == "cancelled" else f"The task has {done.state}."


def _ask_cancel_job(visit: Visit) -> Question:
    text = "All of its tasks and messages are stopped, and any that it still causes."
    return Question(f"Cancel the job {visit.params['id']}?", text, "Cancel the job")


def _cancel_job(visit: Visit) -> str:
    visit.client.jobs.get(visit.params["id"]).cancel(f"cancelled by {visit.user}")
    return "Cancelled the job."


def _retry(visit: Visit) -> str:
    return f"The task is {visit.client.tasks.retry(visit.params['id']).state} again."


def _ask_rewind(visit: Visit) -> Question:
    preview = visit.client.tasks.preview_retry(visit.params["id"], from_step=visit.params["step"])
    title = f"Retry from the step {preview.from_step}?"
    return Question(title, str(preview), "Retry from this step", {"version": str(preview.version)})


def _rewind(visit: Visit) -> str:
    form = visit.params
    version = int(form["version"]) if form["version"].isdecimal() else None
    task = visit.client.tasks.retry(form["id"], from_step=form["step"], expected_version=version)
    return f"The task is {task.state} again."


def _ask_resume(visit: Visit) -> Question:
    preview = visit.client.tasks.preview_resume(visit.params["id"])
    title = "Resume the task with the new code?"
    return Question(title, str(preview), "Resume the task", {"digest": preview.digest})


def _resume(visit: Visit) -> str:
    digest = visit.params["digest"]
    task = visit.client.tasks.resume(visit.params["id"], by=visit.user, expected_digest=digest)
    return f"The task is {task.state} again."


def _unfinished_ids(visit: Visit) -> list[str]:
    return visit.client.tasks.unfinished_ids(**read_filters(visit.params, "state"))


def _ask_cancel_many(visit: Visit) -> Question:
    text = "All unfinished tasks that match now are cancelled, on all pages, with their children."
    return ask_about("Cancel", "task", _unfinished_ids(visit), text)


def _cancel_many(visit: Visit) -> str:
    ids = confirmed_ids(visit, _unfinished_ids)
    done = visit.client.tasks.cancel_many(*ids, reason=f"cancelled by {visit.user}") if ids else 0
    return f"Cancelled {pluralize(done, 'task')}."


PAGES: Final = (
    Page("/tasks", "Tasks", "tasks.html", _tasks),
    Page("/tasks/show", "Task", "task.html", _task),
    Page("/tasks/json", "Task", None, _task_as_json),
    Page("/tasks/output", "Output", None, _output, keep_s=OUTPUT_S),
)
ACTIONS: Final = {
    "cancel-task": Action(_cancel, _ask_cancel),
    "cancel-job": Action(_cancel_job, _ask_cancel_job),
    "retry-task": Action(_retry),
    "rewind-task": Action(_rewind, _ask_rewind),
    "resume-task": Action(_resume, _ask_resume),
    "cancel-tasks": Action(_cancel_many, _ask_cancel_many),
}
