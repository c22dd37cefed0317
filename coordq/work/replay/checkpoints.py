"""Tracks a task's checkpoint, and the calls that the checkpoint lets the handler skip.

A handler that reads `ctx.state` usually skips the work before its checkpoint. Calls, messages and
output chunks are identified by counting them, so the counters must allow for the skipped work.

A stored checkpoint has up to three lines. The first is the state as JSON. The second has a hash of
the kind and key of each completed step, spawn and wait. The third is the number of output chunks
emitted outside steps. `journal/saved_state.py` parses these lines by position, and uses a fourth
for a result that awaits validation.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Protocol

from coordq.base.content_hash import digest, short_hash
from coordq.work.journal.saved_state import SavedState
from coordq.work.replay.identity import Occurrences, ambiguous_key

if TYPE_CHECKING:
    from coordq.work.journal.model import Entry
    from coordq.work.replay.sections import Section
    from coordq.work.replay.steps.steps import StepCall


class UnstoredSends(Protocol):
    """What a run needs of `sends.py`, which only a handler that sends something loads."""

    def forget_since_checkpoint(self) -> None:
        """Forgets the sends that a run skips if it continues from a new checkpoint."""

    def take_entries(self, step: StepCall | None) -> list[Entry]:
        """Returns the journal entries for the unstored sends of a step, or of the handler."""


def dump_checkpoint(task: str, state: Any) -> bytes:
    """Returns a handler's state as JSON. Raises InvalidInput, PayloadTooLarge."""
    from coordq.work.values.payload import PAYLOAD_MAX
    from coordq.work.values.type_codec import dump_json

    return dump_json(f"A checkpoint of task {task!r}", state, PAYLOAD_MAX)


class Checkpoints:
    """One run's checkpoint state, and the counters for its calls, messages and chunks.

    The *subject* of a call is its kind and its key, such as "step draft".
    """

    def __init__(self, saved: SavedState | None = None) -> None:
        self.saved = saved or SavedState()
        self._occurrences = Occurrences()
        self._unordered_counts: Counter[str] = Counter()
        self._before_checkpoint = set(self.saved.completed)
        self._completed: set[str] = set()
        self.set_state(self.saved.state)
        self.state_was_read = False
        """Whether the handler has read `ctx.state`, and so may skip work before the checkpoint."""
        self._published: dict[tuple[str, str], str] = {}
        """A running hash of the messages published so far, per topic and checkpoint.

        It identifies the messages that have no `key=`, so that a replay does not duplicate them.
        """
        self.sends: UnstoredSends | None = None
        self.last_outcome = "start", ""
        """The last call that ended in sequence, and the hash of `ctx.state` at that time."""
        self._chunks_before_checkpoint = self.saved.chunks
        self.chunks = 0
        """The number of output chunks emitted outside steps so far. `output.py` advances it."""

    def set_state(self, state: Any) -> None:
        """Sets the value that `ctx.state` returns."""
        self.state: Any = state
        self._state_digest = "" if state is None else digest(state)

    @property
    def state_digest_if_read(self) -> str:
        """A hash of the checkpoint's state, or "" if the handler has not read one."""
        return self._state_digest if self.state_was_read else ""

    @property
    def skipped_entries(self) -> int:
        """The number of leading journal entries that the handler is allowed to skip."""
        is_skipping = self.state_was_read or self.saved.pending_result
        return self.saved.entries if is_skipping else 0

    def note_outcome(self, call: str) -> None:
        """Records an outcome that every replay gets at the same point of the handler."""
        self.last_outcome = call, self.state_digest_if_read

    def next_message(
        self, topic: str, content: object, inside: StepCall | Section | None = None
    ) -> str:
        """Returns a hash for the next outgoing message, so that a replay gives it the same ID.

        The hash is chained: it covers `content` and the earlier messages to the same topic. A
        replay does not always repeat those earlier messages, so a new chain starts in two places:

        - When the handler reads its checkpoint, because it may skip the code before the checkpoint.
        - In each step and section, because a replay skips completed ones.
        """
        if inside is not None:
            published = inside.published
            since = inside.effect_id
        else:
            published = self._published
            since = self.state_digest_if_read
        published[topic, since] = digest(published.get((topic, since), since), content)
        return published[topic, since]

    def next_chunk(self) -> int:
        """Returns the index of the next output chunk that the handler emits outside any step."""
        return max(self.chunks, self._chunks_before_checkpoint if self.state_was_read else 0)

    def count(
        self, subject: str, method: str, key: str, *, inside: StepCall | Section | None = None
    ) -> int:
        """Counts a step, spawn or wait, and returns how often its key has now been used.

        Raises InvalidInput (ambiguous-key) if a later run might count differently.
        """
        if inside is not None:
            return inside.occurrences.count(subject, method, key)
        if self.may_skip(subject):
            raise ambiguous_key(
                method,
                key,
                "both before and after a checkpoint, and a handler that reads ctx.state may have "
                "skipped the earlier call",
                or_else=". If it is the same call, make it before ctx.state is read, or skip it",
            )
        return self._occurrences.count(subject, method, key)

    def count_unordered(self, subject: str) -> int:
        """Like `count`, but allows parallel calls with the same key.

        Use it only for calls that all have the same result, so that their order does not matter.
        """
        self._unordered_counts[subject] += 1
        return self._unordered_counts[subject]

    def completed(self, subject: str) -> None:
        """Records that a step, spawn or wait has ended, so that the next checkpoint lists it."""
        self._completed.add(subject)

    def may_skip(self, subject: str) -> bool:
        """Returns whether a replay may skip a call, because it resumes from a later checkpoint.

        This requires that the call ended before the checkpoint was saved, and that the handler has
        read the checkpoint. `subject` is the call's kind and key, such as "step draft".
        """
        return self.state_was_read and _hash(subject) in self._before_checkpoint

    def with_completed(self, state: bytes) -> bytes:
        """Begins a new checkpoint, and returns its stored form.

        The calls and chunks so far then count as before the checkpoint. If the handler has read
        `ctx.state`, a replay will skip them, so their last outcome and unstored sends are dropped.
        """
        self._before_checkpoint.update(map(_hash, self._completed))
        self._completed.clear()
        if self.state_was_read:
            self.last_outcome = "start", ""
            if self.sends:
                self.sends.forget_since_checkpoint()
        chunks = self._chunks_before_checkpoint = self.next_chunk()
        lines = state.decode(), " ".join(self._before_checkpoint), str(chunks or "")
        return "\n".join(lines).rstrip().encode()


def _hash(subject: str) -> str:
    return short_hash(subject.encode(errors="surrogatepass"))
