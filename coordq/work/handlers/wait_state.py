"""What a task keeps between its runs: its checkpoint, and the results of its waits.

A handler that waits runs again from its start when what it waits for has happened. The result of
each wait is in HASH checkpoint:<id> under `w:<id of the wait>`. There the same call finds it in the
next run, and continues at once.

The id of a wait is its question and its occurrence. The question is the kind, the signal or tasks
that it waits for, and the handler's key. The occurrence numbers equal questions from 1, see
`call_site.py`. Only its place says what an approval without a key is about, so its id begins
with `@<call site> `.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from coordq.base.content_hash import digest
from coordq.base.json_fields import JSONFields, read_json
from coordq.base.untrusted_data import check_shape
from coordq.errors import ApprovalRejected, CoordqError, TaskCancelled, TaskFailed, WaitExpired
from coordq.work.handlers.call_site import SHAPE, CallCounter, CallSite
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.tasks.result_refs import ParentOutcome

STATE: Final = "state"
WAIT: Final = "w:"
SPAWN: Final = "spawn"
"""Spawns without a key are counted like a question."""


@dataclass(frozen=True, slots=True)
class SavedState(JSONFields):
    """The content of HASH checkpoint:<id> when the run began."""

    state: Any = None
    """The last checkpoint, as JSON."""
    results: Mapping[str, Mapping[str, Any] | None] = field(default_factory=dict)
    """Results of waits, by id: {"value": ...} or {"error": ..., "by": ..., "note": ...}. None: the
    wait failed, and is repeated because the task was requeued."""
    occurrences: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """By question: its CallCounter at the last checkpoint."""
    round: int = 0
    """Of a callback: differs for each end of its flow, and is 0 for the first."""


_EMPTY: Final = SavedState()


def read_saved_state(fields: Mapping[str, bytes]) -> SavedState:
    """Read the fields of HASH checkpoint:<id>. Raises ValueError when they are invalid."""
    came = {
        name.removeprefix(WAIT): read_json(text)
        for name, text in fields.items()
        if name.startswith(WAIT)
    }
    state, _, counts = fields.get(STATE, b"null").partition(b"\n")
    occurrences = check_shape(read_json(counts or b"{}"), {str: SHAPE})
    return SavedState(read_json(state), came, occurrences, int(fields.get("round", 0)))


def dump_checkpoint(task: str, state: Any) -> bytes:
    """A checkpoint as JSON. Raises InvalidInput, PayloadTooLarge."""
    from coordq.work.tasks.payload import PAYLOAD_MAX
    from coordq.work.tasks.type_codec import dump_json

    return dump_json(f"A checkpoint of task {task!r}", state, PAYLOAD_MAX)


class Waits:
    """The waits of one run."""

    __slots__ = (
        "_answered",
        "_counters",
        "_loops_continued",
        "_published",
        "_saved",
        "_state_digest",
        "state",
        "state_was_read",
        "suspended_by",
    )

    def __init__(self, saved_state: SavedState | None = None) -> None:
        self._saved = saved_state or _EMPTY
        self._counters: dict[str, CallCounter] = {}
        self._loops_continued: set[str] = set()
        self._answered = {
            one.partition(" ")[2] if one.startswith("@") else one for one in self._saved.results
        }
        self.set_state(self._saved.state)
        self.state_was_read = False
        """Whether the handler knows its checkpoint, and so may leave out what came before it."""
        self._published: dict[tuple[str, str], str] = {}
        """By topic and checkpoint: the hash of all that the run has published without a key."""
        self.suspended_by: Suspended | None = None
        """The wait that ended the run, although the handler may not have noticed."""

    def set_state(self, state: Any) -> None:
        """Take over the last checkpoint."""
        self.state: Any = state
        self._state_digest = "" if state is None else digest(state)

    def next_message(self, topic: str, content: object) -> str:
        """A hash of a message and of those before it to that topic.

        A handler that reads its checkpoint may skip messages, so only those since then count.
        """
        since = self._state_digest if self.state_was_read else ""
        found = digest(self._published.get((topic, since), since), content)
        self._published[topic, since] = found
        return found

    def key_for_flow_end(self, key: str) -> str:
        """The key of a spawn or publish. In a callback it is new after each retry of the flow."""
        return f"{key}:{self._saved.round}" if self._saved.round else key

    def counter(self, question: str) -> CallCounter:
        """The counter of the waits with that question, or of SPAWN."""
        if question not in self._counters:
            saved, answered = self._saved.occurrences.get(question), self._answered
            self._counters[question] = CallCounter(saved, lambda n: f"{question}#{n}" in answered)
        return self._counters[question]

    def next_occurrence(self, question: str, site: CallSite, *, names_round: bool) -> int:
        """Count a wait, and return its number among those with the same question.

        names_round: the question may differ in each round of a loop. Then the same question is
        the same round, unless it is known to come twice, or the loop is past its checkpoint.
        """
        repeats = f"{question}#2" in self._answered or bool(site.loops & self._loops_continued)
        counter = self.counter(question)
        number = counter.count(site, may_skip=self.state_was_read and (repeats or not names_round))
        if names_round and counter.is_past_checkpoint and f"{question}#1" in self._answered:
            self._loops_continued |= site.loops
        return number

    def with_occurrences(self, state: bytes, site: CallSite) -> bytes:
        """A checkpoint as it is stored: after waits and spawns, a second line counts them."""
        stored = dict(self._saved.occurrences)
        asked = {one.rpartition("#")[0] for one in self._answered} | {SPAWN}
        for question in asked & self._counters.keys():
            stored[question] = self._counters[question].store(site)
        return state + b"\n" + json.dumps(stored).encode() if stored else state

    def has_result(self, wait_id: str) -> bool:
        """Whether a wait has a result."""
        return self._saved.results.get(wait_id) is not None

    def get_result(self, wait: Suspended) -> Any:
        """The result of a wait. Raises WaitExpired, ApprovalRejected."""
        result = self._saved.results[wait.id] or {}
        error = result.get("error")
        if error is None:
            return result.get("value")
        if error == "timeout":
            raise WaitExpired(f"The wait {wait.key!r} timed out.", key=wait.key)
        if error == "rejected":
            by, note = result.get("by", ""), result.get("note", "")
            raise ApprovalRejected(
                f"{by or 'Somebody'} rejected {wait.key!r}{note and ': '}{note}.",
                key=wait.key,
                by=by,
                note=note,
            )
        raise CoordqError(f"The wait {wait.key!r} ended with {error!r}.", key=wait.key)

    def check(self) -> None:
        """Raise the wait that ended the run, for a handler that caught it and went on."""
        if self.suspended_by is not None:
            raise self.suspended_by

    def suspend(self, wait: Suspended) -> Suspended:
        """The exception that ends the run because of a wait; the first one counts."""
        self.suspended_by = self.suspended_by or wait
        return self.suspended_by


def task_error(task_id: str, outcome: ParentOutcome) -> CoordqError:
    """The error for a task that was waited for and has no result."""
    error = outcome.error or {}
    message = error.get("message", "no reason was recorded")
    if outcome.state == "cancelled":
        return TaskCancelled(f"Task {task_id} was cancelled: {message}.", id=task_id)
    reason = error.get("reason", "error")
    return TaskFailed(
        f"Task {task_id} is a dead letter ({reason}): {error.get('type', 'error')}: {message}",
        id=task_id,
        reason=reason,
        error=error,
    )
