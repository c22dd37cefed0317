"""Explains the state of one of RQ's jobs, and whether coordq can cancel or retry it."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

import re
from contextlib import suppress
from shlex import quote
from typing import Final

from coordq.base.clock import redis_now_ms
from coordq.base.durations import format_duration
from coordq.base.untrusted_data import TIME_MAX_MS
from coordq.base.wording import pluralize
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import Conflict, TaskNotFound
from coordq.integrations.rq import keys as rq_keys
from coordq.integrations.rq.model import RQJob, is_continued, job_id_of, read_time
from coordq.integrations.rq.views import jobs
from coordq.integrations.rq.views.jobs import try_command
from coordq.work.explain.api import explain_task
from coordq.work.tasks.calls import queries
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.queues.stats import find_queue, read_workers

POSITION_MAX: Final = 10_000
"""How far a queue is searched for a job."""
READ_MAX: Final = 100
"""How many workers, or jobs that it depends on, are read for one job."""
NAMED_MAX: Final = 5
"""How many of the jobs that it depends on are named in an explanation."""
_SENTENCE_BY_STATUS: Final = {
    "finished": "It has finished. Its result is in RQ: `job.return_value()`.",
    "canceled": "It was canceled in RQ, and does not run unless it is enqueued again.",
    "created": "It was saved, but not enqueued: call `queue.enqueue_job(job)`.",
    "ready_to_enqueue": (
        "The jobs that it depends on have ended. RQ enqueues it now, or when a worker of its queue "
        "next cleans the registries."
    ),
}


async def explain_task_or_job(engine: AsyncEngine, task_or_job_id: str) -> str:
    """Explains a task, a flow, or an RQ job. Raises TaskNotFound."""
    if not isinstance(task_or_job_id, str) or not await jobs.has_rq(engine):
        return await explain_task(engine, task_or_job_id)
    with suppress(TaskNotFound):
        task = (await engine.run(queries.get_task(task_or_job_id))).task
        if job_id_of(task):
            return await _explain_by_task(engine, task)
    with suppress(TaskNotFound):
        return await explain_task(engine, task_or_job_id)
    return await explain_job(engine, await jobs.find_job(engine, task_or_job_id))


async def _explain_by_task(engine: AsyncEngine, task: Task) -> str:
    job_id = job_id_of(task)
    try:
        job = await jobs.find_job(engine, job_id)
    except TaskNotFound:
        gone = f"RQ's job {job_id} has expired or was deleted."
        if is_continued(task):
            return f"{gone} This task was an earlier run of it ({task.reason})."
        if task.state is TaskState.FAILED:
            return f"{gone} It had failed: {(task.error or {}).get('message')}"
        return f"{gone} Its task: {await explain_task(engine, task.id)}"
    return f"RQ's job {job_id}: {await explain_job(engine, job)}"


async def explain_job(engine: AsyncEngine, job: RQJob) -> str:
    """Says what a job does or waits for, and what to do about it."""
    task = await jobs.current_task(engine, job)
    if task and not task.state.ended and job.status in {"started", "failed", "stopped"}:
        return await _explain_unfinished_task(engine, job, task)
    match job.status:
        case "queued":
            sentence = await _explain_queued(engine, job)
        case "scheduled":
            sentence = await _explain_scheduled(engine, job)
        case "deferred":
            sentence = await _explain_deferred(engine, job)
        case "started":
            sentence = await _explain_started(engine, job, task)
        case "failed" | "stopped":
            ending = f"failed: {_last_error(job)}" if job.status == "failed" else "was stopped"
            advice = f"coordq retry {quote(job.id)}" if task else _requeue_command(job)
            sentence = f"It {ending}. Run it again with `{advice}`."
        case "rate_limited":
            sentence = (
                f"It waits for RQ's rate limit {job.rate_limit!r}: it is enqueued when enough of "
                "the other jobs with that key have ended."
            )
        case _:
            sentence = _SENTENCE_BY_STATUS.get(
                job.status, f"RQ has it with the unknown status {job.status!r}."
            )
    return sentence


async def _explain_unfinished_task(engine: AsyncEngine, job: RQJob, task: Task) -> str:
    if task.state is TaskState.RUNNING:
        return await explain_task(engine, task.id)
    cause = "Its run was interrupted" if job.status == "started" else "It was retried"
    obstacle = await _suspension(engine)
    if not obstacle:
        obstacle, workers = await _coordq_workers(engine, job)
        if not obstacle and not workers:
            obstacle = f"Only a coordq worker can do that: start `{_worker_command(job)}`."
    return f"{cause}, and it waits to run again. {obstacle or 'It is ahead of the queued jobs.'}"


async def _explain_queued(engine: AsyncEngine, job: RQJob) -> str:
    key = rq_keys.queue(job.queue)
    position = await try_command(engine, "LPOS", key, job.id, "MAXLEN", POSITION_MAX)
    length = await try_command(engine, "LLEN", key) or 0
    if position is None and length <= POSITION_MAX:
        return (
            f"RQ has it as queued, but it is not in queue {job.queue!r}: a worker has just taken "
            "it. If this lasts, it was lost: enqueue it again."
        )
    place = f"beyond the first {POSITION_MAX}" if position is None else f"number {position + 1}"
    start = f"It is queued in {job.queue!r}, {place} of {length}."
    obstacle, workers = await _coordq_workers(engine, job)
    obstacle = await _suspension(engine) or obstacle
    if obstacle:
        return f"{start} {obstacle}"
    if workers:
        return f"{start} It waits its turn: the queue has {pluralize(workers, 'coordq worker')}."
    seen_ms = []
    worker_keys = await try_command(engine, "SRANDMEMBER", rq_keys.workers(job.queue), READ_MAX)
    for worker_key in worker_keys or ():
        beat = await try_command(
            engine, "HGET", worker_key.decode(errors="replace"), "last_heartbeat"
        )
        if beat:
            seen_ms.append(read_time(beat))
    if not seen_ms:
        return f"{start} No worker serves that queue: start `{_worker_command(job)}`."
    return (
        f"{start} No coordq worker serves that queue; RQ lists {pluralize(len(seen_ms), 'worker')} "
        f"for it, last seen {_age(max(seen_ms))} ago."
    )


async def _suspension(engine: AsyncEngine) -> str:
    """Returns the sentence that says that RQ is suspended; "" if it is not."""
    suspended = await try_command(engine, "EXISTS", rq_keys.suspended())
    return "RQ is suspended: no job starts until `rq resume`." if suspended else ""


async def _coordq_workers(engine: AsyncEngine, job: RQJob) -> tuple[str, int]:
    """Returns what keeps coordq's workers from a job's queue, or "", and how many serve it."""
    name = job.task_queue
    queue = await find_queue(engine, name)
    if queue and queue.paused:
        return f"coordq's workers take no job from it until `coordq queue resume {name}`.", 0
    if await engine.execute(0, "EXISTS", keys.read_only(keys.root(engine.namespace, 0))):
        return "coordq's workers take no job while the fleet is read-only: see `coordq top`.", 0
    workers = await read_workers(engine)
    infos = (worker.info for worker in workers if name in worker.info.get("queues", ()))
    return "", sum(info.get("state", "running") == "running" for info in infos)


async def _explain_scheduled(engine: AsyncEngine, job: RQJob) -> str:
    score = await try_command(engine, "ZSCORE", rq_keys.scheduled(job.queue), job.id)
    if score is None:
        return "RQ has it as scheduled, but with no time. If this lasts, enqueue it again."
    due_ms = min(max(float(score) * 1000, 0), TIME_MAX_MS)
    left_ms = int(due_ms) - redis_now_ms()
    when = f"in {format_duration(left_ms)}" if left_ms > 0 else f"{format_duration(-left_ms)} ago"
    start = f"It is scheduled{' to run again' if job.started_ms else ''}, due {when}."
    if await try_command(engine, "EXISTS", rq_keys.scheduler_lock(job.queue)):
        return f"{start} A scheduler runs for queue {job.queue!r}, and will enqueue it."
    return (
        f"{start} No scheduler runs for queue {job.queue!r}, so nothing enqueues it: start "
        f"`{_worker_command(job)}`."
    )


async def _explain_deferred(engine: AsyncEngine, job: RQJob) -> str:
    waiting: dict[str, str] = {}
    for job_id in job.depends_on[:READ_MAX]:
        status = (
            await try_command(engine, "HGET", rq_keys.job(job_id), "status")
            or b"expired or deleted"
        )
        if status != b"finished":
            waiting[job_id] = status[:30].decode(errors="replace")
    if not waiting:
        if len(job.depends_on) > READ_MAX:
            return f"It is deferred until {len(job.depends_on)} other jobs have finished."
        return "It is deferred, but waits for no unfinished job. If this lasts, enqueue it again."
    named = [f"{job_id} ({status})" for job_id, status in waiting.items()][:NAMED_MAX]
    more = " and more" if len(waiting) > NAMED_MAX or len(job.depends_on) > READ_MAX else ""
    advice = "Ask `coordq why` about them."
    if {"failed", "stopped", "canceled"} & set(waiting.values()):
        advice = "A failed, stopped or canceled job has to run again first: ask `coordq why` how."
    return f"It is deferred until these jobs have finished: {', '.join(named)}{more}. {advice}"


async def _explain_started(engine: AsyncEngine, job: RQJob, task: Task | None) -> str:
    abandoned = "RQ fails or retries it as abandoned when a worker next cleans the registries"
    if task:
        return f"RQ has it as started, but its task {task.id} has {_ended(task)}: {abandoned}."
    if not await try_command(engine, "EXISTS", rq_keys.worker(job.worker)):
        return f"It was started on RQ's worker {job.worker}, which is gone: {abandoned}."
    return (
        f"It was started {_age(job.started_ms)} ago on RQ's worker {job.worker}. It has no lease: "
        "if that worker dies, coordq does not run it again."
    )


def _ended(task: Task) -> str:
    return f"ended as {task.state} ({task.reason})" if task.reason else f"ended as {task.state}"


def _last_error(job: RQJob) -> str:
    """Returns what follows the last frame of the job's traceback."""
    end = re.split(r'(?m)^  File ".*\n(?:  .*\n)*', job.error)[-1]
    return " ".join(end.split())[: jobs.TEXT_MAX].removesuffix(".") or "RQ has kept no error"


def _age(since_ms: int) -> str:
    return format_duration(max(0, redis_now_ms() - since_ms))


def _worker_command(job: RQJob) -> str:
    return f"coordq rq worker {quote(job.queue)}"


def _requeue_command(job: RQJob) -> str:
    return f"rq requeue --queue {quote(job.queue)} {quote(job.id)}"


async def task_to_cancel(engine: AsyncEngine, job: RQJob) -> str:
    """Returns the id of the task that runs a job.

    Without one, a Conflict says how to cancel it in RQ.
    """
    task = await jobs.current_task(engine, job)
    if task and task.state is TaskState.RUNNING:
        return task.id
    if task and not task.state.ended:
        advice = f"`Job.fetch({job.id!r}, connection).cancel()` keeps it from running again"
    elif job.status in {"finished", "failed", "stopped", "canceled"}:
        advice = "there is nothing to cancel"
    elif job.status == "started":
        advice = f"stop it with `rq.command.send_stop_job_command(connection, {job.id!r})`"
    else:
        advice = f"cancel it with `Job.fetch({job.id!r}, connection).cancel()`"
    raise _refusal(job, f"no coordq worker runs it: {advice}")


async def task_to_retry(engine: AsyncEngine, job: RQJob) -> str:
    """Returns the id of the task in which a job has failed or was stopped.

    Raises Conflict without one.
    """
    if job.status == "scheduled":
        advice = f"queue.scheduled_job_registry.requeue({job.id!r})"
        raise _refusal(job, f"only RQ can enqueue it earlier: `{advice}`")
    if job.status not in {"failed", "stopped"}:
        raise _refusal(job, "only failed or stopped jobs can be retried")
    if task := await jobs.current_task(engine, job):
        return task.id
    raise _refusal(job, f"coordq has no task for that run: use `{_requeue_command(job)}`")


def _refusal(job: RQJob, reason: str) -> Conflict:
    message = f"RQ's job {job.id} is {job.status}, and {reason}."
    return Conflict(message, id=job.id, state=job.status)
