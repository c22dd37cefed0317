"""The checkpoint of a task, and what it lets the handler skip.

A handler that reads `ctx.state` usually leaves out the work before its checkpoint. Its calls,
messages and chunks are identified by counting them, so the counts have to allow for that.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from coordq.base.content_hash import digest, short_hash
from coordq.work.handlers.replay.identity import Occurrences, ambiguous_key
from coordq.work.tasks.journal.saved_state import SavedState

if TYPE_CHECKING:
    from coordq.work.handlers.replay.steps.steps import StepCall


def dump_checkpoint(task: str, state: Any) -> bytes:
    """Returns a handler's state as JSON. Raises InvalidInput, PayloadTooLarge."""
    from coordq.work.tasks.payload import PAYLOAD_MAX
    from coordq.work.tasks.type_codec import dump_json

    return dump_json(f"A checkpoint of task {task!r}", state, PAYLOAD_MAX)


class Checkpoints:
    """The state of one run, and the counts of its calls, messages and chunks.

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
        """Whether the handler knows its checkpoint, and so may leave out what came before it."""
        self._published: dict[tuple[str, str], str] = {}
        """By topic and checkpoint: the hash of all that the run has published without a key."""
        self._chunks_before_checkpoint = self.saved.chunks
        self.chunks = 0
        """The number of the handler's last chunk outside steps, from 1."""

    def set_state(self, state: Any) -> None:
        """Takes over the last checkpoint."""
        self.state: Any = state
        self._state_digest = "" if state is None else digest(state)

    @property
    def skipped_entries(self) -> int:
        """How many entries of the journal belong to calls that the handler may leave out."""
        is_skipping = self.state_was_read or self.saved.pending_result
        return self.saved.entries if is_skipping else 0

    def next_message(self, topic: str, content: object, step: StepCall | None = None) -> str:
        """Returns a hash of a message and of those before it to that topic.

        A handler that reads its checkpoint may skip messages, so only those since then count. It
        also skips the messages of a completed step, so each step counts its own.
        """
        if step is not None:
            published = step.published
            since = step.effect_id
        else:
            published = self._published
            since = self._state_digest if self.state_was_read else ""
        published[topic, since] = digest(published.get((topic, since), since), content)
        return published[topic, since]

    def next_chunk(self) -> int:
        """Returns the index of the next chunk outside steps."""
        return max(self.chunks, self._chunks_before_checkpoint if self.state_was_read else 0)

    def count(self, subject: str, method: str, key: str, *, inside: StepCall | None = None) -> int:
        """Counts a call, and returns its occurrence. Raises InvalidInput (ambiguous-key)."""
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
        """Counts a call that may take the place of another one with its subject."""
        self._unordered_counts[subject] += 1
        return self._unordered_counts[subject]

    def completed(self, subject: str) -> None:
        """Notes that a call has ended, so that the next checkpoint may let runs skip it."""
        self._completed.add(subject)

    def may_skip(self, subject: str) -> bool:
        """Returns whether the handler has read a checkpoint that came after such a call."""
        return self.state_was_read and _hash(subject) in self._before_checkpoint

    def with_completed(self, state: bytes) -> bytes:
        """Returns a checkpoint as it is stored."""
        self._before_checkpoint.update(map(_hash, self._completed))
        self._completed.clear()
        chunks = self._chunks_before_checkpoint = self.next_chunk()
        lines = state.decode(), " ".join(self._before_checkpoint), str(chunks or "")
        return "\n".join(lines).rstrip().encode()


def _hash(subject: str) -> str:
    return short_hash(subject.encode(errors="surrogatepass"))
