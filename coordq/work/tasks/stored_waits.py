"""Writes and reads what a suspended task waits for. lua/tasks/lib/suspend.lua has the format."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from coordq.base.content_hash import digest
from coordq.base.json_fields import dump_json
from coordq.engine.codes import OWN_SIGNAL

if TYPE_CHECKING:
    from coordq.work.journal.parsed import ParsedJournal
    from coordq.work.tasks.control_exceptions import Suspended

PROPOSAL_MAX: Final = 256 * 1024
"""The maximum total size of one wait's approval proposals, in bytes of JSON."""
CONDITIONS_MAX: Final = 100
"""The maximum number of signals, approvals and tasks in one `ctx.wait_first`."""


def dump_wait(wait: Suspended, task_id: str, journal: ParsedJournal | None) -> bytes:
    """Returns a wait as Redis stores it."""
    journal_round = journal.round if journal else 0

    def describe(condition: Suspended, call: Suspended) -> dict[str, Any]:
        fields = {
            "kind": condition.kind,
            "key": condition.key,
            "name": condition.name,
            "id": call.id,
            "occurrence": call.occurrence,
            **call.entry_fields,
        }
        if condition.kind == "approval":
            wait_id = journal.after_rewinds(call.id) if journal else call.id
            # If this approval is being requested again, change its request ID, so that a late
            # answer to the earlier request is not accepted.
            if journal and call.id in journal.asked_again:
                wait_id += f" after {journal.asked_again[call.id]}"
            fields["request"] = digest(task_id, journal_round, wait_id, condition.key)
            fields["proposal"] = condition.proposal
        return fields

    remarks = {"interrupted": wait.interrupted} if wait.interrupted else {}
    if not wait.open_waits:
        return dump_json({"ids": wait.ids, **describe(wait, wait), **remarks})
    conditions = [
        describe(condition, call) | _as_condition(condition, call)
        for call in wait.open_waits
        for condition in call.alternatives or [call]
    ]
    ids = sorted({fields["name"] for fields in conditions if fields["kind"] == "tasks"})
    body = {"kind": "first", "key": wait.key, "conditions": conditions, **remarks}
    return dump_json(body | {"ids": ids} if ids else body)


def _as_condition(condition: Suspended, call: Suspended) -> dict[str, Any]:
    """Returns the extra fields to store for a wait when a task waits for several things at once."""
    fields: dict[str, Any] = {}
    if condition.kind == "tasks":
        # Watch only the last task in the list. The condition needs all of the tasks to end, so it
        # cannot be met before that task ends.
        fields["name"] = condition.ids[-1]
    if call.timeout_s is not None:
        fields["timeout_ms"] = call.timeout_ms
    if call.alternatives:
        fields["is_alternative"] = True
    return fields


def open_conditions(wait: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Splits a task's stored wait into the parts that are still unanswered.

    For example, a wait for a signal and two tasks becomes three separate waits.
    """
    conditions = wait.get("conditions")
    if not isinstance(conditions, list):
        return [wait]
    unanswered = [one for one in conditions if isinstance(one, dict) and "answered_us" not in one]
    others = [condition for condition in unanswered if condition.get("kind") != "tasks"]
    calls = {one.get("name"): one.get("id") for one in unanswered}
    tasks = [{"kind": "tasks", "ids": [one], "id": calls.get(one)} for one in wait.get("ids", ())]
    return [*others, *tasks]


def describe_own_signal(name: str) -> str:
    """Returns what one of coordq's own signals stands for, or "" for a user's signal."""
    subject_id = name.rpartition(".")[2]
    if name.startswith(OWN_SIGNAL.ANSWER):
        return f"the answer to a question (`coordq bus delivery {subject_id}`)"
    return f"the end of session {subject_id}" if name.startswith(OWN_SIGNAL.SESSION) else ""
