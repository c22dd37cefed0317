"""Lets a second agent validate a task's result: `@agent.task(validate_by="reviewer")`.

When the handler returns, its result is saved in Redis. The task then spawns a `validate` task for
an agent with that role, and suspends until the answer arrives. The handler is not called again when
the task resumes.

If the validator accepts the result, the task succeeds. Otherwise the attempt fails, and the next
attempt starts without the checkpoint and the stored steps.

The ID of the `validate` task is derived from the result. Each result is therefore validated only
once, even if the run is interrupted.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from coordq.base.json_fields import read_json
from coordq.errors import CoordqError
from coordq.work.handlers import run_control
from coordq.work.journal.model import SPAWN, Entry
from coordq.work.values.secret_arguments import with_header

if TYPE_CHECKING:
    from coordq.work.handlers.context import Context
    from coordq.work.tasks.calls.claim import Claim

TASK: Final = "validate"
"""The name of the validating agent's task.

`validate(task, args, result)` returns true, false, or {"ok": ..., "note": ...}.
"""


def saved_result(claim: Claim) -> bytes | None:
    """Returns the JSON of an earlier run's result that awaits its validation, or None."""
    saved = claim.saved_state
    return saved.pending_result.encode() if saved and saved.pending_result else None


def is_validation(entry: Entry) -> bool:
    """Returns whether a journal entry records the spawn of a `validate` task."""
    return entry.kind == SPAWN and re.match(rf"{TASK}-[0-9a-f]{{16}}\b", entry.id) is not None


async def validate(ctx: Context, claim: Claim, body: bytes, *, role: str) -> None:
    """Returns once a second agent has accepted a saved result.

    Args:
        ctx: A context with async methods.
        body: The result, as JSON.

    Raises:
        Suspended: If the validating agent has not answered yet.
        CoordqError: With the code result-rejected, or an error of `ctx.wait_for`.
    """
    key = f"{TASK}-{hashlib.sha256(body).hexdigest()[:16]}"
    question = {"task": ctx.name, "args": read_json(claim.args), "result": read_json(body)}
    # The validator receives the task's arguments, so the same secrets must be masked.
    options = with_header({"role": role}, claim.secret_names)
    task_id = await ctx.spawn(TASK, question, key=key, **options)
    is_accepted, note = _read_answer(await ctx.wait_for(task_id, key=key))
    if is_accepted:
        return
    # Discard the checkpoint and the stored steps, so that the next attempt redoes the work that led
    # to the rejected result.
    await run_control.start_over(ctx)
    raise CoordqError(
        f"The result of task {ctx.task_id} was rejected by an agent with the role {role!r} "
        f"({task_id}): {note or 'no reason was given'}.",
        code="result-rejected",
        id=ctx.task_id,
        by=task_id,
        note=note,
    )


def _read_answer(answer: Any) -> tuple[bool, str]:
    """Parses a validator's answer into (accepted, note). An invalid answer is a rejection."""
    if isinstance(answer, bool):
        return answer, ""
    if isinstance(answer, Mapping) and isinstance(answer.get("ok"), bool):
        return answer["ok"], str(answer.get("note", ""))[:1000]
    return False, f"{answer!r:.100} is not a valid answer"
