"""Decides which items of a job's stream a caller may read, and what it sees of them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordq.base.masking import mask_fields
from coordq.interfaces.policy.tokens import Caller

if TYPE_CHECKING:
    from coordq.work.journal.output.model import OutputItem


def may_see_item(caller: Caller, job_id: str, item: OutputItem) -> bool:
    """Returns whether a caller may read an item of a job from `CallerPolicy.get_job`."""
    if item.task_id == job_id:
        return True
    # A token lists no channels. So one that is limited to some tasks gets no messages.
    is_listed = caller.has_all_tasks if item.message else caller.has_task(item.name)
    return is_listed and caller.tenant in {None, item.tenant}


def describe_item(item: OutputItem) -> dict[str, Any]:
    """Returns an item as a caller sees it: without traces, secrets and the text of exceptions."""
    shown: dict[str, Any] = {"agent": item.agent, "time_ms": item.time_ms}
    if (message := item.message) is not None:
        return shown | {
            "id": message.id,
            "channel": message.channel,
            "kind": message.kind,
            "correlation_id": message.correlation_id,
            "recipients": item.recipients,
            "body": None if message.kind == "reply-error" else mask_fields(message.body),
        }
    fields = {
        "chunk": ("step", "index", "chunk"),
        "drop": ("step", "index"),
        "start": ("name",),
        "approval": ("key", "request_id"),
    }[item.kind]
    return shown | {field: getattr(item, field) for field in ("task_id", *fields)}
