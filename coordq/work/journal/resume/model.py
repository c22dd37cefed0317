"""Computes and describes the effect of resuming a held task.

In this module, "pass over" means that the replay skips an outcome stored in the journal.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.content_hash import digest
from coordq.base.json_fields import JSONFields, read_json
from coordq.base.wording import titled_lists
from coordq.errors import Conflict
from coordq.work.journal.model import (
    SPAWN,
    WAIT,
    Entry,
    describe_answer,
    describe_call,
    read_wait_id,
)
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.tasks.model import Task

NAMED_MAX: Final = 20


@dataclass(frozen=True, slots=True)
class ResumePreview(JSONFields):
    """What a resume of a held task would do. `str()` returns a readable summary.

    The new code still receives each outcome in the journal that it asks for. Outcomes that it does
    not ask for are skipped.

    While a task is held, its parent continues waiting, and its clean-up steps do not run. The
    worker logs a warning, and `Task.held` is true. If its total timeout or a cancellation ends the
    task, a later retry still gets the rejections and signals that came for its other open waits. It
    asks again for those approvals that were granted.

    Errors that are raised outside steps are often temporary, so they have their own rules:

    - If such an error led to calls in an `except` or `finally` block, a replay does not have to
      repeat those calls.
    - If the error first occurs during a replay, and the block starts a step, the task is held. It
      is tried again after delays that double from one second to an hour.
    - A task that is already held is tried again in the same way if such an error or its `timeout`
      ends its replay.
    - In all other cases the error uses an attempt as usual, even if new code caused it.

    A crash counts as usual even for a held task, so that it cannot kill worker after worker.
    """

    id: str
    digest: str
    """A hash of the outcomes that would be skipped. Pass it to `resume` as `expected_digest`."""
    problem: str
    """A description of the mismatch between the journal and the code."""
    rejections: tuple[str, ...]
    """The rejected approvals that are skipped unless the new code asks for them."""
    answers: tuple[str, ...]
    """The granted approvals, signals and timeouts that the new code may skip."""
    outcomes: tuple[str, ...]
    """The steps, child tasks and remaining waits that the new code may skip."""
    repeated_steps: tuple[str, ...]
    """The steps that run again because their stored results do not match their return types."""
    kept_children: tuple[str, ...]
    """The existing child tasks that are kept, although the new code spawns different ones."""
    open_waits: tuple[str, ...]
    """The unanswered waits. Each is cancelled unless the new code makes the same wait."""

    def _lists(self) -> dict[str, tuple[str, ...]]:
        """Maps each heading of the preview to its lines, with the most important heading first."""
        return {
            "Held because": (self.problem,),
            "REJECTIONS that may be passed over": self.rejections,
            "Answers that may be passed over": self.answers,
            "Outcomes that may be passed over": self.outcomes,
            "Steps that run again": self.repeated_steps,
            "Children that are kept as they were spawned": self.kept_children,
            "Open waits that may be withdrawn": self.open_waits,
        }

    def __str__(self) -> str:
        return "\n".join(titled_lists(self._lists(), NAMED_MAX))


@dataclass(frozen=True, slots=True)
class ResumeRecord(JSONFields):
    """A record of who resumed a held task, and when."""

    by: str
    at_ms: int
    """When the task was resumed, in milliseconds since 1970 by Redis's clock."""
    summary: str
    """The text of the resume's preview."""


@dataclass(frozen=True, slots=True)
class ResumePlan:
    """The data needed to preview or perform a resume."""

    pass_over: dict[str, Any]
    """The body of the `pass-over` entry to append. See `ParsedJournal.pass_over`."""
    preview: ResumePreview


def cannot_resume(task: Task, reason: str, advice: str) -> Conflict:
    """Builds the Conflict error for a task that cannot be resumed."""
    message = f"Task {task.id} cannot be resumed: {reason}. {advice}."
    return Conflict(message, id=task.id, state=task.state.value)


def make_plan(task: Task, journal: ParsedJournal, open_waits: Sequence[Entry]) -> ResumePlan:
    """Computes the plan for a resume, modifying `journal`. Raises one of READ_ERRORS."""
    error = task.error or {}
    pass_over = dict(error["pass_over"])
    kept_answers = [wait for wait in open_waits if wait.status]
    if "from" in pass_over:
        # Also let the replay skip approvals and signals that arrived while the task was held. They
        # are not in the journal yet, and would cause another mismatch later.
        named = {*pass_over.get("calls", ()), *(answer.call for answer in kept_answers)}
        pass_over["calls"] = sorted(named)

    required = [one for one in journal.calls() if one.call not in journal.passed_over]
    journal.pass_over(pass_over)
    repeated = [one for one in required if one.call == pass_over.get("repeats")]
    listed = pass_over.get("calls", ())
    children = [one for one in required if one.kind == SPAWN and one.call in listed]
    skippable = [one for one in (*required, *kept_answers) if one.call in journal.passed_over]
    passed = [one for one in skippable if one not in repeated + children]
    answered = filter(describe_answer, passed)
    lists = {
        "rejections": _describe(one for one in passed if one.is_rejection),
        "answers": _describe(one for one in answered if not one.is_rejection),
        "outcomes": _describe(one for one in passed if not describe_answer(one)),
        "repeated_steps": _describe(repeated),
        "kept_children": _describe(children),
        "open_waits": _describe(wait for wait in open_waits if not wait.status),
    }
    # Leave `error["problem"]` out of the digest to keep the digest stable. That text can quote an
    # error message that differs on each replay.
    preview_digest = digest(task.id, pass_over, lists)
    preview = ResumePreview(task.id, preview_digest, str(error["problem"]), **lists)
    return ResumePlan(pass_over, preview)


def _describe(entries: Iterable[Entry]) -> tuple[str, ...]:
    """Describes the entries' calls, omitting coordq's internal waits (`Suspension.before_step`)."""
    own = (one for one in entries if one.kind != WAIT or read_wait_id(one.id).kind != "look")
    return tuple(describe_call(one.call) + describe_answer(one) for one in own)


def read_resume(entry: Entry) -> ResumeRecord:
    """Parses the journal entry that records a manual resume. Raises one of READ_ERRORS."""
    body = read_json(entry.body)
    return ResumeRecord(str(body.get("by", "")), int(entry.ended_ms), str(body.get("summary", "")))
