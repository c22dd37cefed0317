"""Plans and performs the resume of a held task. README.md gives an overview.

Workers keep "trying" a held task: they claim and replay it to see whether their code matches. A
resume therefore has to happen between two tries.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from typing import Final

from coordq.base.clock import monotonic
from coordq.engine.async_concurrency import sleep
from coordq.engine.async_engine import AsyncEngine
from coordq.work.journal.api import get_journal, get_open_waits
from coordq.work.journal.calls import reading_journal
from coordq.work.journal.resume.calls import resume_task
from coordq.work.journal.resume.model import (
    ResumePlan,
    ResumeRecord,
    cannot_resume,
    make_plan,
    read_resume,
)
from coordq.work.tasks.calls.approvals_and_signals import check_person
from coordq.work.tasks.calls.queries import TaskDetails, get_task
from coordq.work.tasks.model import Task, TaskState

TRY_S: Final = 10.0
"""How long a resume or rewind waits for a worker to finish replaying the held task."""
_POLL_S: Final = 0.05
_RACES_MAX: Final = 10
"""How many times a resume is tried. A try fails if a worker claims the task at the same time."""


async def read_between_tries(engine: AsyncEngine, task_id: str) -> TaskDetails:
    """Reads a task, first waiting up to TRY_S if it is held and a worker is trying to replay it."""
    give_up_at = monotonic() + TRY_S
    while True:
        details = await engine.run(get_task(task_id))
        is_being_tried = details.task.held and details.task.state is TaskState.RUNNING
        if not is_being_tried or monotonic() >= give_up_at:
            return details
        await sleep(_POLL_S)


async def plan_resume(engine: AsyncEngine, task: Task) -> ResumePlan:
    """Reads what a resume would do. Raises TaskNotFound, Conflict, UnrecognizedData."""
    if not task.held:
        reason = f"it is {task.state}, and not held"
        raise cannot_resume(task, reason, f"See `coordq why {task.id}`")
    journal = await get_journal(engine, task.id)
    open_waits = await get_open_waits(engine, task.id)
    with reading_journal(task.id):
        return make_plan(task, journal, open_waits)


async def resume(engine: AsyncEngine, task_id: str, *, by: str, digest: str | None) -> None:
    """Resumes a held task. Raises InvalidInput and the same errors as `plan_resume`."""
    by = check_person(by)
    for _ in range(_RACES_MAX):
        task = (await read_between_tries(engine, task_id)).task
        plan = await plan_resume(engine, task)
        if digest is not None and digest != plan.preview.digest:
            reason = "the outcomes that it would pass over have changed since its preview"
            raise cannot_resume(task, reason, f"See `coordq resume {task_id} --dry-run`")
        if task.state is TaskState.RUNNING:
            # Give up. A resume writes to the journal, and while the task is running, only its
            # worker may do that.
            break
        if await engine.run(resume_task(task, plan.pass_over, by=by, summary=str(plan.preview))):
            return
    raise cannot_resume(task, "a worker is trying it", "Try again when that run has ended")


async def get_resumes(engine: AsyncEngine, task_id: str) -> list[ResumeRecord]:
    """Reads the records of a task's manual resumes. Raises TaskNotFound or UnrecognizedData."""
    journal = await get_journal(engine, task_id)
    with reading_journal(task_id):
        return [read_resume(entry) for entry in journal.resumes]
