"""Decides which items of a job's stream a caller may read, and what it sees of them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordq.base.ids import as_id
from coordq.errors import NotFound, TaskNotFound
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.flows import get_task_or_flow
from coordq.interfaces.policy.tokens import Caller
from coordq.work.tasks.model import task_not_found

if TYPE_CHECKING:
    from coordq.work.jobs.api import AsyncJob
    from coordq.work.journal.output.model import OutputItem


async def get_job(policy: CallerPolicy, subject_id: str) -> AsyncJob:
    """Returns the job of a task or flow, if the caller may see both it and the job's beginning.

    Raises TaskNotFound otherwise.
    """
    subject_id = as_id(subject_id)
    try:
        await _check_may_see(policy, subject_id)
        job = await policy.client.jobs.get(subject_id)
        if job.id != subject_id:
            await _check_may_see(policy, job.id)
    except NotFound:
        raise task_not_found(subject_id[:200]) from None
    return job


async def _check_may_see(policy: CallerPolicy, subject_id: str) -> None:
    try:
        await get_task_or_flow(policy, subject_id)
    except TaskNotFound as error:
        # A job can outlive its first task. Only a caller who may see that task is told its state.
        if "state" not in error.facts:
            raise


def may_see_item(caller: Caller, job_id: str, item: OutputItem) -> bool:
    """Returns whether a caller who got a job from `get_job` may read one of its items."""
    if item.task_id == job_id:
        return True
    # A token lists no channels. So one that is limited to some tasks gets no messages.
    is_listed = caller.has_all_tasks if item.message else caller.has_task(item.name)
    return is_listed and caller.tenant in {None, item.tenant}


def describe_item(item: OutputItem) -> dict[str, Any]:
    """Returns an item as a caller sees it: without traces and the text of exceptions."""
    shown: dict[str, Any] = {"agent": item.agent, "time_ms": item.time_ms}
    if (message := item.message) is not None:
        return shown | {
            "id": message.id,
            "channel": message.channel,
            "kind": message.kind,
            "correlation_id": message.correlation_id,
            "recipients": item.recipients,
            "body": None if message.kind == "reply-error" else message.body,
        }
    fields = {
        "chunk": ("step", "index", "chunk"),
        "drop": ("step", "index"),
        "start": ("name",),
        "approval": ("key", "request_id"),
    }[item.kind]
    return shown | {field: getattr(item, field) for field in ("task_id", *fields)}
