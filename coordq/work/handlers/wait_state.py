"""What a task keeps between its runs: its checkpoint, and the results of its waits.

A handler that waits runs again from its start when what it waits for has happened. Each wait has a
key, and its result is in HASH checkpoint:<id> under `w:<key>`. There the same call finds it in the
next run, and continues at once. Keys that the handler does not give follow from kind and order,
such as `approval.1`, so a handler must wait for the same things in the same order in each run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from coordq.errors import ApprovalRejected, CoordqError, TaskCancelled, TaskFailed, WaitExpired
from coordq.json_fields import JSONFields, read_json
from coordq.work.flow.result_refs import ParentOutcome
from coordq.work.handlers.control_exceptions import Suspended

STATE: Final = "state"
WAIT: Final = "w:"


@dataclass(frozen=True, slots=True)
class SavedState(JSONFields):
    """The content of HASH checkpoint:<id> when the run began."""

    state: Any = None
    """The last checkpoint, as JSON."""
    results: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """Results of waits, by key: {"value": ...} or {"error": ..., "by": ..., "note": ...}."""


_EMPTY: Final = SavedState()


def read_saved_state(fields: Mapping[str, bytes]) -> SavedState:
    """Read the fields of HASH checkpoint:<id>. Raises ValueError when they are invalid."""
    came = {
        name.removeprefix(WAIT): read_json(text)
        for name, text in fields.items()
        if name.startswith(WAIT)
    }
    return SavedState(read_json(fields.get(STATE, b"null")), came)


def dump_checkpoint(task: str, state: Any) -> bytes:
    """A checkpoint as JSON. Raises InvalidInput, PayloadTooLarge."""
    from coordq.work.handlers.type_codec import dump_json
    from coordq.work.payload import PAYLOAD_MAX

    return dump_json(f"A checkpoint of task {task!r}", state, PAYLOAD_MAX)


class Waits:
    """The waits of one run."""

    __slots__ = ("_counts", "_saved", "state", "suspended_by")

    def __init__(self, saved_state: SavedState | None = None) -> None:
        self._saved = saved_state or _EMPTY
        self._counts: Counter[str] = Counter()
        self.state: Any = self._saved.state
        self.suspended_by: Suspended | None = None
        """The wait that ended the run, although the handler may not have noticed."""

    def key(self, kind: str, given: str = "") -> str:
        """The key of the next wait of this kind: the given one, or one by order."""
        if given:
            return given
        self._counts[kind] += 1
        return f"{kind}.{self._counts[kind]}"

    def has_result(self, key: str) -> bool:
        """Whether a wait has a result."""
        return key in self._saved.results

    def get_result(self, wait: Suspended) -> Any:
        """The result of a wait. Raises WaitExpired, ApprovalRejected."""
        result = self._saved.results[wait.key]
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
