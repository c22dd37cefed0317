"""Journal entries and the metadata of their writes. README.md describes the stored format.

A "call" is a step, spawn or wait made by a handler. Most entries record the outcome of a call.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypedDict

from pydantic_core import from_json, to_json

from coordq.base.json_fields import JSONFields
from coordq.engine.codes import OWN_SIGNAL
from coordq.work.journal.summary import StepSummary
from coordq.work.tasks.model import step_name

ENTRIES_MAX: Final = 100_000
"""The maximum number of journal entries. A task that reaches it may start no more calls.

The limit exists because each run reads the whole journal.
"""

# Entry kinds that record a handler's calls.
STEP: Final = "step"
SPAWN: Final = "spawn"
WAIT: Final = "wait"

# Entry kinds that record an event, such as a requeue, rather than a handler's call. They affect how
# the task is replayed; see parsed.py.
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

# What a run may note about how far it has got. See `replay/effects/guard.py`.
EFFECT: Final = "effect"
HAND_OVER: Final = "hand-over"
ERROR: Final = "error"

# The possible statuses of a call.
SUCCEEDED: Final = "succeeded"
RETRYING: Final = "retrying"
FAILED: Final = "failed"
REFUSED: Final = "refused"
CANCELLED: Final = "cancelled"

_SEND_BYTES: Final = 150
_QUESTION: Final = f"signal {OWN_SIGNAL.ANSWER}"
"""How the ID of a wait begins if `ctx.ask` has made it."""
_WAIT_NOUNS: Final = {
    "approval": "approval",
    "signal": "signal",
    "time": "sleep",
    "tasks": "wait for tasks",
    "first": "wait_first",
}


class ChangeSet(TypedDict):
    """What has changed in a workspace between two scans. See `replay/files/change_log.py`."""

    id: str
    parents: list[str]
    """The IDs of the change sets that have to be applied first."""
    steps: list[str]
    """The IDs of the steps and sections whose work may be among the changes."""
    files: int
    """How many files and links have been written or deleted."""
    data: str
    """The encoded changes, or a reference to the blob store."""


class StoredSend(NamedTuple):
    """A task or message that a handler has sent. See `replay/sends.py`."""

    place: str
    target: str
    hashes: list[str]
    result: list[Any]
    times: Sequence[str] = ()


class FileChange(NamedTuple):
    """What a step has done to a file outside a workspace. See `replay/files/file_versions.py`."""

    path: str
    before: str
    after: str
    modified_ns: int
    disk: str


@dataclass(slots=True)
class Entry:
    """One entry of a journal. All fields but `body` and `number` are stored in its header."""

    kind: str
    id: str = ""
    """The call's ID, such as `draft#1`, which is unique among calls of the same kind."""
    status: str = ""
    parent: str = ""
    """The id of the step inside which the call was made."""
    parallel: bool = False
    """Whether the call was made in a concurrent branch, or in parallel with other calls."""
    after: str = ""
    """The `call` of the last outcome that the handler received before it made this call.

    It is set only if the handler runs concurrent branches, as with `asyncio.gather`.
    """
    skipped_entries: int = 0
    """For a parallel call, the number of leading entries that a checkpoint has let its run skip."""
    attempt: int = 0
    """The step's attempt number, counting from 1."""
    duration_ms: float = 0
    cost: float = 0
    """The units that this attempt of the step reported with `ctx.spend`."""
    limit_tokens: float = 0
    """The tokens that the attempt reported for limits, if they differ from `cost`."""
    over_budget: bool = False
    """Whether this is a clean-up step that started even though a budget was used up."""
    optional: bool = False
    """Whether a replay may omit the call.

    This is set for calls made while handling an error raised outside any step, because that error
    might not recur in a replay. It is also set for the model requests of `durable_models`.
    """
    replaces: str = ""
    """If an approval was requested again with a new proposal, the earlier entry's `call`."""
    untyped: bool = False
    """Whether the result did not match the step's return type at the time it was stored.

    If so, a replay skips the type check, because the mismatch does not mean that the code has
    changed.
    """
    details: str = ""
    """The time zones and unset fields of a step's result. See `values/value_details.py`."""
    ended_ms: int = 0
    """When the call ended, in milliseconds since 1970 by Redis's clock."""
    change_set_ids: Sequence[str] = ()
    """The IDs of the latest change sets of the task's workspace when the step ended."""
    changes: ChangeSet | None = None
    """The changes to the workspace that this outcome is the first to contain."""
    written_files: Sequence[str] = ()
    """Files that the step has written outside a workspace, relative to the worker's folder."""
    removed_files: Sequence[str] = ()
    """Paths from the `written_files` of earlier entries that the task has since removed."""
    file_changes: Sequence[Sequence[Any]] = ()
    """The values of a `FileChange` for each file that the step or its commands have changed."""
    tracks_files: bool = False
    """Whether earlier `written_files` still count. Release 0.4.0 does not record removals."""
    sends: Sequence[Sequence[Any]] = ()
    """The tasks and messages that the handler has sent, as the values of `StoredSend`."""
    tracks_sends: bool = False
    """Marks a task's first calls, unless they ran on release 0.5.0, which stores no `sends`."""
    provider_wait_s: Sequence[float] = ()
    """In a `handled` entry, a wait of the model step `id` that has used no attempt."""
    progress: str = ""
    """Says that the run has ended with an ERROR or a HAND_OVER, or has gone on after an EFFECT."""
    summary: list[Any] | None = None
    """For a step of an agent, what `dump_summary` has returned."""
    body: bytes = b"null"
    """The entry's data, such as a result or an error, as one line of JSON."""
    number: int = 0
    """The entry's position in the journal, counting from 1. 0 if it was not read from Redis."""

    @property
    def call(self) -> str:
        """The kind and ID, such as `step draft#1`, which identify the call within its task."""
        return f"{self.kind} {self.id}"

    @property
    def size(self) -> int:
        """The approximate number of bytes that the stored entry has."""
        changes = len(self.changes["data"]) if self.changes else 0
        return len(self.body) + changes + _SEND_BYTES * len(self.sends)

    @property
    def is_rejection(self) -> bool:
        """Whether the entry records a rejected approval."""
        is_failed_wait = self.kind == WAIT and self.status == FAILED
        return is_failed_wait and from_json(self.body).get("error") == "rejected"

    @property
    def is_timeout(self) -> bool:
        """Whether the entry records a wait that timed out."""
        if self.kind != WAIT or self.status not in {SUCCEEDED, FAILED}:
            return False
        outcome = from_json(self.body)
        return "timeout" in {outcome.get("error"), outcome.get("kind")}

    def header(self) -> bytes:
        """Returns the first line of the stored entry."""
        return to_json({name: value for name in _HEADER_FIELDS if (value := getattr(self, name))})

    def dump(self) -> bytes:
        """Returns the entry as it is stored."""
        return self.header() + b"\n" + self.body


_HEADER_FIELDS: Final = dict.fromkeys(
    name for name in Entry.__dataclass_fields__ if name not in {"body", "number"}
).keys()
"""The header's field names as an ordered set. lua/journal/lib/entries.lua expects `kind` first."""


class WaitId(NamedTuple):
    """A parsed wait ID."""

    kind: str
    name: str
    """The wait's key, or else its signal name, or "" if it has neither."""
    occurrence: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}".strip()


def read_wait_id(wait_id: str) -> WaitId:
    """Parses the id of a wait. `str()` of the result is a short name, such as `approval deploy`."""
    subject, _, occurrence = wait_id.rpartition("#")
    kind, _, rest = subject.partition(" ")
    about, _, key = rest.partition(" ")
    # A wait ID has the form `<kind> <about> <key>#<occurrence>`. Use the key as the name. If there
    # is no key, use `about`, but only for a signal: there it is the signal's name, while for other
    # kinds it is a hash.
    name = key or (about if kind == "signal" else "")
    return WaitId(kind, name, occurrence)


def name_question(key: str) -> str:
    """Returns "to 'billing'" for the key that `ctx.ask` has chosen, or else the key in quotes."""
    chosen = re.fullmatch(r"ask (\S+)( [0-9a-f]+)?", key)
    return f"to {chosen[1]!r}" if chosen else repr(key)


def describe_call(call: str) -> str:
    """Returns a readable description of an `Entry.call`, such as "the approval 'refund'"."""
    kind, _, call_id = call.partition(" ")
    if kind == STEP:
        return f"the step {step_name(call_id)!r}"
    if kind == SPAWN:
        return f"the child {call_id!r}"
    wait_kind, name, occurrence = read_wait_id(call_id)
    words = ["the", _WAIT_NOUNS.get(wait_kind, "wait")]
    if call_id.startswith(_QUESTION):
        first_name = re.sub(r" again \d+$", "", name)
        words = ["the question" if first_name == name else "the repeated question"]
        words.append(name_question(first_name))
    elif name:
        words.append(repr(name))
    if occurrence != "1":
        words.append(f"number {occurrence}")
    return " ".join(words)


def describe_entry(entry: Entry) -> str:
    """Returns a readable description of an entry's call, including who rejected it, if anyone."""
    return describe_call(entry.call) + (describe_answer(entry) if entry.is_rejection else "")


def describe_answer(entry: Entry) -> str:
    """Returns a suffix such as " (approved by ann)" for an answered wait, and otherwise ""."""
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
    if entry.id.startswith(_QUESTION):
        return " (failed)" if outcome["value"]["kind"] == "error" else " (answered)"
    is_signal = outcome.get("kind", read_wait_id(entry.id).kind) == "signal"
    return " (received)" if is_signal else ""


def read_entries(text: bytes, first_number: int = 1) -> list[Entry]:
    """Parses entries that are joined with newlines. Raises one of READ_ERRORS."""
    lines = text.split(b"\n") if text else []
    headers = from_json(b"[%b]" % b",".join(lines[::2]))
    entries: list[Entry] = []
    for header, body in zip(headers, lines[1::2], strict=True):
        # Ignore unknown fields, which a newer version of coordq may have written.
        if not header.keys() <= _HEADER_FIELDS:
            for unknown_field in header.keys() - _HEADER_FIELDS:
                del header[unknown_field]
        entries.append(Entry(**header, body=body, number=first_number + len(entries)))
    return entries


class WriteLabel(NamedTuple):
    """The metadata that a run sends with each write to Redis.

    Sequence numbers let Redis detect that a failover lost an earlier write. The label also carries
    the run's spending so far. lua/journal/lib/writes.lua describes the fields.
    """

    serial: int = 0
    previous: int = 0
    total: float | None = None
    tokens: float = 0
    owners: tuple[str, ...] = ()
    report: str = ""

    def __str__(self) -> str:
        total = "-" if self.total is None else repr(self.total)
        label = f"{self.serial} {self.previous} {total} {self.tokens} {','.join(self.owners)}"
        return f"{label} {self.report}" if self.report else label


NOT_COUNTED: Final = WriteLabel()


class WritesLost(Exception):
    """Redis has lost a write that it had confirmed, so the run must start again."""


@dataclass(frozen=True, slots=True)
class StepRecord(JSONFields):
    """A step that has ended, or waits for its next attempt."""

    key: str
    """The key of the step. Inside another step it is `<outer key>#<occurrence>/<key>`."""
    occurrence: int
    """The step's number among the steps with the same key, counting from 1."""
    attempt: int
    """The number of the step's last attempt, counting from 1, or 0 if it never started."""
    duration_ms: float
    """The duration of the step's last attempt."""
    cost: float
    """The total units that the step's attempts reported with `ctx.spend`."""
    result: Any
    """The step's return value as plain JSON, or None if the step has not succeeded."""
    ended_ms: int = 0
    """When the step's last attempt ended, in milliseconds since 1970 by Redis's clock."""
    status: str = SUCCEEDED
    """One of succeeded, retrying, failed, cancelled (by the handler) or refused (by a budget)."""
    errors: tuple[dict[str, Any], ...] = ()
    """The `attempt`, `type`, `message` and `traceback` of each failed attempt, oldest first."""
    changed_files: int = 0
    """How many written or deleted files of the task's workspace were stored with the step."""
    summary: StepSummary | None = None
    """What a step of an agent has done. It is None if the step has stored no summary."""
