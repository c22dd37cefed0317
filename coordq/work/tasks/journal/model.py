"""The entries of a journal, and the label of a run's writes. README.md has the stored format."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from pydantic_core import from_json, to_json

from coordq.base.json_fields import JSONFields

ENTRIES_MAX: Final = 100_000
"""With so many entries, a task starts no further step, spawn or wait. Each run reads them all."""

# The kinds of calls.
STEP: Final = "step"
SPAWN: Final = "spawn"
WAIT: Final = "wait"

# The kinds of entries that are about earlier ones.
HANDLED: Final = "handled"
CLEAN_UP: Final = "clean-up"
INNER_CLEAN_UP: Final = "inner-clean-up"
REQUEUE: Final = "requeue"
REWIND: Final = "rewind"
START_OVER: Final = "start-over"
ROUND: Final = "round"
STOPPED: Final = "stopped"
BACKGROUND_WORK: Final = "background-work"
PATCH: Final = "patch"
PASS_OVER: Final = "pass-over"  # noqa: S105 - no password

# How a call has ended.
SUCCEEDED: Final = "succeeded"
RETRYING: Final = "retrying"
FAILED: Final = "failed"
REFUSED: Final = "refused"
CANCELLED: Final = "cancelled"

_WAIT_NOUNS: Final = {
    "approval": "approval",
    "signal": "signal",
    "time": "sleep",
    "tasks": "wait for tasks",
    "first": "wait_first",
}


@dataclass(slots=True)
class Entry:
    """One entry of a journal. All fields but `body` and `number` are stored in its header."""

    kind: str
    id: str = ""
    """What identifies the call among those of its kind, such as `draft#1`."""
    status: str = ""
    parent: str = ""
    """The id of the step inside which the call was made."""
    parallel: bool = False
    """Whether the call was made in a branch of the handler, or beside other calls."""
    after: str = ""
    """The `call` of the last outcome that a handler with branches had when this call started."""
    attempt: int = 0
    """Of a step, from 1."""
    duration_ms: float = 0
    cost: float = 0
    """What this attempt of a step has reported with `ctx.spend`."""
    over_budget: bool = False
    """Whether it is a clean-up step that started although a budget was used up."""
    optional: bool = False
    """Whether the call answers an error from outside the steps, which a later run may not have."""
    replaces: str = ""
    """The `call` of the approval that this one has repeated, with another proposal."""
    untyped: bool = False
    """Whether the result did not fit its step's return type even when it was stored."""
    ended_ms: int = 0
    """In milliseconds since 1970, by Redis's clock."""
    body: bytes = b"null"
    """JSON on one line."""
    number: int = 0
    """Its position in the journal, from 1; 0 unless it was read from there."""

    @property
    def call(self) -> str:
        """What identifies the call within its task, such as `step draft#1`."""
        return f"{self.kind} {self.id}"

    @property
    def is_rejection(self) -> bool:
        """Whether it is the answer of a person who has said no."""
        is_failed_wait = self.kind == WAIT and self.status == FAILED
        return is_failed_wait and from_json(self.body).get("error") == "rejected"

    @property
    def is_timeout(self) -> bool:
        """Whether it is the outcome of a wait that nobody has answered in time."""
        if self.kind != WAIT or self.status not in {SUCCEEDED, FAILED}:
            return False
        outcome = from_json(self.body)
        return "timeout" in {outcome.get("error"), outcome.get("kind")}

    def header(self) -> bytes:
        """Returns the first line of the stored entry."""
        values = {name: getattr(self, name) for name in _HEADER_FIELDS}
        return to_json({name: value for name, value in values.items() if value})

    def dump(self) -> bytes:
        """Returns the entry as it is stored."""
        return self.header() + b"\n" + self.body


_HEADER_FIELDS: Final = dict.fromkeys(
    name for name in Entry.__dataclass_fields__ if name not in {"body", "number"}
).keys()
"""An ordered set, because lua/journal/lib/entries.lua expects `kind` first."""


def step_name(step_id: str) -> str:
    """Returns the id of a step as people write it: `draft` for the first, and then `draft#2`."""
    return step_id.replace("#1/", "/").removesuffix("#1")


class WaitId(NamedTuple):
    """The parts of the id of a wait."""

    kind: str
    name: str
    """Its key, or the name of its signal; "" if it has neither."""
    occurrence: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}".strip()


def read_wait_id(wait_id: str) -> WaitId:
    """Parses the id of a wait. `str()` of the result is a short name, such as `approval deploy`."""
    subject, _, occurrence = wait_id.rpartition("#")
    kind, _, rest = subject.partition(" ")
    about, _, key = rest.partition(" ")
    name = key or (about if kind == "signal" else "")  # of other kinds, it is a digest
    return WaitId(kind, name, occurrence)


def describe_call(call: str) -> str:
    """Returns an `Entry.call` as people know it, such as "the approval 'refund'"."""
    kind, _, call_id = call.partition(" ")
    if kind == STEP:
        return f"the step {step_name(call_id)!r}"
    if kind == SPAWN:
        return f"the child {call_id!r}"
    wait_kind, name, occurrence = read_wait_id(call_id)
    words = ["the", _WAIT_NOUNS.get(wait_kind, "wait")]
    if name:
        words.append(repr(name))
    if occurrence != "1":
        words.append(f"number {occurrence}")
    return " ".join(words)


def describe_entry(entry: Entry) -> str:
    """Returns the call of an entry as people know it, with the answer if it is a rejection."""
    return describe_call(entry.call) + (describe_answer(entry) if entry.is_rejection else "")


def describe_answer(entry: Entry) -> str:
    """Returns words such as " (approved by ann)" for a wait that was answered; else ""."""
    if entry.kind != WAIT or entry.status not in {SUCCEEDED, FAILED}:
        return ""
    outcome = from_json(entry.body)
    by = outcome.get("by") or "somebody"
    if entry.is_rejection:
        return f" (rejected by {by})"
    if "by" in outcome:
        return f" (approved by {by})"
    if entry.is_timeout:
        return " (timed out)"
    is_signal = outcome.get("kind", read_wait_id(entry.id).kind) == "signal"
    return " (received)" if is_signal else ""


def read_entries(text: bytes, first_number: int = 1) -> list[Entry]:
    """Parses entries that are joined with newlines. Raises one of READ_ERRORS."""
    lines = text.split(b"\n") if text else []
    headers = from_json(b"[%b]" % b",".join(lines[::2]))
    entries: list[Entry] = []
    for header, body in zip(headers, lines[1::2], strict=True):
        if not header.keys() <= _HEADER_FIELDS:  # a newer version has written it
            for unknown_field in header.keys() - _HEADER_FIELDS:
                del header[unknown_field]
        entries.append(Entry(**header, body=body, number=first_number + len(entries)))
    return entries


class WriteLabel(NamedTuple):
    """Goes with each write of a run; lua/journal/lib/writes.lua explains the fields."""

    serial: int = 0
    previous: int = 0
    total: float | None = None
    owners: tuple[str, ...] = ()

    def __str__(self) -> str:
        total = "-" if self.total is None else repr(self.total)
        return f"{self.serial} {self.previous} {total} {','.join(self.owners)}"


NOT_COUNTED: Final = WriteLabel()


class WritesLost(Exception):
    """Redis lacks a write that it had confirmed to a run, so the run has to start again."""


@dataclass(frozen=True, slots=True)
class StepRecord(JSONFields):
    """A step that has ended, or waits for its next attempt."""

    key: str
    """The key of the step. Inside another step it is `<outer key>#<occurrence>/<key>`."""
    occurrence: int
    """Its number among the steps with this key, from 1."""
    attempt: int
    """The number of its last attempt, from 1; 0 if it never started."""
    duration_ms: float
    """Of its last attempt."""
    cost: float
    """What its attempts have reported with `ctx.spend`."""
    result: Any
    """What its function returned, as plain JSON; None unless it has succeeded."""
    ended_ms: int = 0
    """When its last attempt ended, in milliseconds since 1970 by Redis's clock."""
    status: str = SUCCEEDED
    """succeeded, retrying, failed, cancelled (by the handler) or refused (by a budget)."""
    errors: tuple[dict[str, Any], ...] = ()
    """The `attempt`, `type`, `message` and `traceback` of each failed attempt, oldest first."""
