"""What a task keeps between its runs: its checkpoint, and the results of its waits.

A handler that waits runs again from its start when what it waits for has happened. The result of
each wait is in HASH checkpoint:<id> under `w:<id of the wait>`. There the same call finds it in the
next run, and continues at once.

The id of a wait is its subject and its occurrence, see `identity.py`. The subject is the kind, the
signal, tasks or proposal that it waits for, and the handler's key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from coordq.base.content_hash import digest, short_hash
from coordq.base.json_fields import JSONFields, read_json
from coordq.errors import (
    ApprovalRejected,
    CoordqError,
    WaitExpired,
    ending_error,
)
from coordq.work.handlers.identity import Occurrences, ambiguous_key
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.tasks.result_refs import ParentOutcome

if TYPE_CHECKING:
    from coordq.work.handlers.steps import StepCall

STATE: Final = "state"
WAIT: Final = "w:"
REPLAYED: Final = "_replayed"
"""An attribute that marks an error as final, since every later attempt would get it too."""


@dataclass(frozen=True, slots=True)
class Approval:
    """A person's consent, as `ctx.wait_approval` returns it."""

    by: str = ""
    note: str = ""
    value: Any = None
    """What they sent along, such as a corrected draft."""


@dataclass(frozen=True, slots=True)
class SavedState(JSONFields):
    """The content of HASH checkpoint:<id> when the run began."""

    state: Any = None
    """The last checkpoint, as JSON."""
    results: Mapping[str, Mapping[str, Any] | None] = field(default_factory=dict)
    """Results of waits, by id: {"value": ...} or {"error": ..., "by": ..., "note": ...}. None: the
    wait failed, and is repeated because the task was requeued."""
    completed: Sequence[str] = ()
    """Hashes of the subjects of the steps, waits and spawns that came before the checkpoint."""
    round: int = 0
    """For a callback, a number that differs for each end of its flow, and is 0 for the first."""
    chunks: int = 0
    """How many chunks the handler had emitted outside steps before the checkpoint."""
    emitters: Sequence[str] = ()
    """The ids of the steps that have emitted, and "" if the handler has."""
    pending_result: str = ""
    """The stored JSON of a result that waits for `validate_by`; "" if there is none."""


def read_saved_state(fields: Mapping[str, bytes]) -> SavedState:
    """Read the fields of HASH checkpoint:<id>. Raises ValueError when they are invalid."""
    results = {
        name.removeprefix(WAIT): read_json(text)
        for name, text in fields.items()
        if name.startswith(WAIT)
    }
    # see `Waits.with_completed`, which leaves out empty lines at the end
    lines = (fields.get(STATE, b"null") + b"\n\n\n").split(b"\n")
    state, hashes, chunks, pending_result = lines[:4]
    return SavedState(
        state=read_json(state),
        results=results,
        completed=hashes.decode().split(),
        round=int(fields.get("round", 0)),
        chunks=int(chunks or 0),
        emitters=[str(read_json(name[2:])) for name in fields if name.startswith("o:")],
        pending_result=pending_result.decode(),
    )


def dump_pending_result(result: bytes) -> bytes:
    """An empty checkpoint with a result in its fourth line, where no handler's state can be."""
    return b"null\n\n\n" + result


def dump_checkpoint(task: str, state: Any) -> bytes:
    """A checkpoint as JSON. Raises InvalidInput, PayloadTooLarge."""
    from coordq.work.tasks.payload import PAYLOAD_MAX
    from coordq.work.tasks.type_codec import dump_json

    return dump_json(f"A checkpoint of task {task!r}", state, PAYLOAD_MAX)


class Waits:
    """What one run knows of earlier runs, and the calls that it has made itself."""

    def __init__(self, saved_state: SavedState | None = None) -> None:
        self._saved = saved_state or SavedState()
        self._occurrences = Occurrences()
        self._before_checkpoint = set(self._saved.completed)
        self._completed: set[str] = set()
        self.branches: WeakSet[Any] = WeakSet()
        """The asyncio tasks that the handler has started and that have used its context."""
        self.set_state(self._saved.state)
        self.state_was_read = False
        """Whether the handler knows its checkpoint, and so may leave out what came before it."""
        self._published: dict[tuple[str, str], str] = {}
        """By topic and checkpoint: the hash of all that the run has published without a key."""
        self._chunks_before_checkpoint = self._saved.chunks
        self.chunks = 0
        """The number of the handler's last chunk outside steps, from 1."""
        self.emitters = set(self._saved.emitters)
        self.suspended_by: Suspended | None = None
        """The wait that ended the run, although the handler may not have noticed."""

    def set_state(self, state: Any) -> None:
        """Take over the last checkpoint."""
        self.state: Any = state
        self._state_digest = "" if state is None else digest(state)

    def next_message(self, topic: str, content: object, step: StepCall | None = None) -> str:
        """A hash of a message and of those before it to that topic.

        A handler that reads its checkpoint may skip messages, so only those since then count. It
        also skips the messages of a completed step, so each step counts its own.
        """
        published = step.published if step else self._published
        since = step.id if step else self._state_digest if self.state_was_read else ""
        found = published[topic, since] = digest(published.get((topic, since), since), content)
        return found

    def next_chunk(self) -> int:
        """The index of the next chunk outside steps. Reading the checkpoint skips earlier ones."""
        return max(self.chunks, self._chunks_before_checkpoint if self.state_was_read else 0)

    def key_for_flow_end(self, key: str) -> str:
        """The key of a spawn or publish. In a callback it is new after each retry of the flow."""
        return f"{key}:{self._saved.round}" if self._saved.round else key

    def count(self, subject: str, method: str, key: str, *, inside: StepCall | None = None) -> int:
        """Count a call, and return its occurrence. Raises InvalidInput (ambiguous-key)."""
        if inside is not None:
            return inside.occurrences.count(subject, method, key)
        if self.state_was_read and _hash(subject) in self._before_checkpoint:
            raise ambiguous_key(
                method,
                key,
                "both before and after a checkpoint, and a handler that reads ctx.state may have "
                "skipped the earlier call",
                or_else=". If it is the same call, make it before ctx.state is read, or skip it",
            )
        return self._occurrences.count(subject, method, key)

    def completed(self, subject: str) -> None:
        """Note that a call has its result, so that the next checkpoint may let runs skip it."""
        self._completed.add(subject)

    def with_completed(self, state: bytes) -> bytes:
        """A checkpoint as it is stored: the state, the calls before it, and the chunks' count."""
        self._before_checkpoint.update(map(_hash, self._completed))
        self._completed.clear()
        chunks = self._chunks_before_checkpoint = self.next_chunk()
        lines = state.decode(), " ".join(self._before_checkpoint), str(chunks or "")
        return "\n".join(lines).rstrip().encode()

    def has_unused_answer(self, key: str) -> bool:
        """Whether an approval with this key was answered, for a proposal that has not come up."""
        subjects = {one.rpartition("#")[0] for one in self._saved.results if self.has_result(one)}
        return any(
            one.startswith("approval ") and one.split(" ", 2)[2] == key
            for one in subjects - self._completed
            if _hash(one) not in self._before_checkpoint
        )

    def has_result(self, wait_id: str) -> bool:
        """Whether a wait has a result."""
        return self._saved.results.get(wait_id) is not None

    def get_result(self, wait: Suspended) -> Any:
        """The result of a wait. Raises WaitExpired, ApprovalRejected."""
        result = self._saved.results[wait.id] or {}
        self.completed(wait.subject)
        error, by, note = result.get("error"), result.get("by", ""), result.get("note", "")
        if error is None:
            value = result.get("value")
            return Approval(by, note, value) if wait.kind == "approval" else value
        if error == "rejected":
            message = f"{by or 'Somebody'} rejected {wait.key!r}{note and ': '}{note}."
            raise _replayed(ApprovalRejected(message, key=wait.key, by=by, note=note))
        if error == "timeout":
            raise _replayed(WaitExpired(f"The wait {wait.key!r} timed out.", key=wait.key))
        raise CoordqError(f"The wait {wait.key!r} ended with {error!r}.", key=wait.key)

    def check(self) -> None:
        """Raise the wait that ended the run, for a handler that caught it and went on."""
        if self.suspended_by is not None:
            raise self.suspended_by

    def suspend(self, wait: Suspended) -> Suspended:
        """The exception that ends the run because of a wait; the first one counts."""
        self.suspended_by = self.suspended_by or wait
        return self.suspended_by


def _hash(subject: str) -> str:
    return short_hash(subject.encode(errors="surrogatepass"))


def _replayed(error: CoordqError) -> CoordqError:
    setattr(error, REPLAYED, True)
    return error


def task_error(task_id: str, outcome: ParentOutcome) -> CoordqError:
    """The error for a task that was waited for and has no result."""
    return _replayed(ending_error(task_id, outcome.state, outcome.error or {}))
