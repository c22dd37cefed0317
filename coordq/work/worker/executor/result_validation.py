"""Has results validated by a second agent: `@agent.task(validate_by="reviewer")`.

The result is saved in Redis, a task `validate` is created for an agent of that role, and the
run waits for it without holding a slot. When the task runs again its handler is not called: if the
verdict is good, the saved result counts; if not, the attempt has failed, and the next one starts
without checkpoint and steps. The id of the `validate` task follows from the result, so the same
result is validated once, however often the run is interrupted.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from coordq.base.json_fields import read_json
from coordq.errors import CoordqError
from coordq.work.handlers import run_control

if TYPE_CHECKING:
    from coordq.work.handlers.context import Context
    from coordq.work.tasks.calls.claim import Claim

TASK: Final = "validate"
"""The task of the second agent: `validate(task, args, result)` returns true, false, or
{"ok": ..., "note": ...}."""


def saved_result(claim: Claim) -> bytes | None:
    """The result of an earlier run, as JSON, that waits for its validation; None without one."""
    saved = claim.saved_state
    return saved.pending_result.encode() if saved and saved.pending_result else None


async def validate(ctx: Context, claim: Claim, body: bytes, *, role: str) -> None:
    """Return when the second agent accepts a saved result. ctx: one whose calls are awaited.

    Raises Suspended until there is a verdict, CoordqError (result-rejected) if it is bad, and the
    errors of waiting for a task.
    """
    key = f"{TASK}-{hashlib.sha256(body).hexdigest()[:16]}"
    question = {"task": ctx.name, "args": read_json(claim.args), "result": read_json(body)}
    task_id = await ctx.spawn(TASK, question, key=key, role=role)
    good, note = _verdict(await ctx.wait_for(task_id, key=key))
    if good:
        return
    await run_control.start_over(
        ctx
    )  # the next attempt must not continue from a state that led here
    raise CoordqError(
        f"The result of task {ctx.task_id} was rejected by an agent with the role {role!r} "
        f"({task_id}): {note or 'no reason was given'}.",
        code="result-rejected",
        id=ctx.task_id,
        by=task_id,
        note=note,
    )


def _verdict(answer: Any) -> tuple[bool, str]:
    """Whether an answer accepts the result, and its note. An invalid answer does not accept it."""
    if isinstance(answer, bool):
        return answer, ""
    if isinstance(answer, Mapping) and isinstance(answer.get("ok"), bool):
        return answer["ok"], str(answer.get("note", ""))[:1000]
    return False, f"{answer!r:.100} is not a verdict"
