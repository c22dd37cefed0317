"""Keeps a replay from sending the tasks and messages that an earlier run has sent.

A *send* is a task from `delay` or `enqueue`, or a message from `publish` or `send`. A run notes its
sends in memory, and adds them to the journal before its next step, spawn or wait. So a handler
without such calls stores nothing, and its retry sends again.

A send's *place* is the last outcome that the handler received in sequence, or the enclosing step or
section. All branches share one place. A replay compares each send with the stored sends that have
the same place and target:

1. A send with the same content is a repeat, even if the current time is part of that content.
2. If every stored send has been repeated, this one is new.
3. Otherwise either the content is unstable, or the handler loops over data that has changed.
   Sending could duplicate, and not sending could lose work, so the task is held.
"""

from __future__ import annotations

import json
import logging
import re
import threading
from collections import defaultdict, deque
from collections.abc import Container
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from coordq.base import clock
from coordq.base.content_hash import short_hash
from coordq.base.json_fields import read_json
from coordq.base.process_local import ProcessLock
from coordq.engine import dry_run
from coordq.work.journal.model import HANDLED, Entry, StoredSend
from coordq.work.replay.identity import sequential_caller
from coordq.work.replay.inspection.loop_watch import current_watch

if TYPE_CHECKING:
    from coordq.work.handlers.context import Context
    from coordq.work.journal.parsed import ParsedJournal
    from coordq.work.replay.checkpoints import Checkpoints
    from coordq.work.replay.steps.steps import StepCall
    from coordq.work.tasks.control_exceptions import JournalMismatch

# This module is a part of the context, and reads its private state.
# ruff: noqa: SLF001

UNSTORED_MAX: Final = 100_000
"""How many sends a run notes between two steps. This bounds the memory of a plain task."""
PER_ENTRY: Final = 500
UNHASHED_MAX: Final = 256
"""Content up to this many bytes is hashed only when needed, which a plain task never does."""
LARGER_UNHASHED_BYTES: Final = 1 << 20
"""How much larger content a run keeps in the same way."""
NOW_MARGIN_S: Final = 60
RECENT_TIMES_MAX: Final = 32
_TIME: Final = re.compile(
    rb"(?P<text>\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?(?:[+-]\d\d:\d\d)?)"
    rb"|\b(?P<seconds>\d{10})(?:\d{3})*(?:\.\d+)?\b"
)
_FROM_CHECKPOINT: Final = "checkpoint"
_Key = tuple[str, str]
"""A place and a target."""

_creating: Final = ProcessLock()
_log: Final = logging.getLogger("coordq.worker")


class Send:
    """A task or message that the handler is about to send."""

    __slots__ = ("_content", "_hashes", "_made_at", "place", "result", "step", "target", "times")

    def __init__(self, place: str, target: str, content: bytes, step: StepCall | None) -> None:
        self.place = place
        self.target = target
        self.step = step
        self.result: list[Any] = []
        """What the call returns. It is known from the start if the send is a repeat."""
        self.times: list[str] = []
        """Hashes of the times in the content that `hashes` has taken for the current time."""
        self._content = content
        self._made_at = clock.now_ms() / 1000
        self._hashes: list[str] = []

    @property
    def name(self) -> str:
        """What a `pass-over` entry calls the sends of this place and target."""
        return f"send {self.target} {self.place}"

    def hashes(self, earlier_times: Container[str] = ()) -> list[str]:
        """Hashes the content as it is, and without the current time and the order of its keys.

        Args:
            earlier_times: The `times` of the stored sends. One that was only recent, such as the
                creation time of an order, is old by now, but has to be left out again.
        """
        if not self._hashes:
            without_now = partial(self._without_now, earlier_times)
            timeless = _TIME.sub(without_now, _with_sorted_keys(self._content))
            self._hashes = [short_hash(self._content), short_hash(timeless)]
            self._content = b""
        return self._hashes

    def _without_now(self, earlier_times: Container[str], found: re.Match[bytes]) -> bytes:
        times = [float(found["seconds"] or 0)]
        with suppress(ValueError, OverflowError):
            moment = datetime.fromisoformat((found["text"] or b"").decode())
            # A time without a zone may be local, or in UTC.
            times = [moment.timestamp(), moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()]
        is_now = any(abs(time - self._made_at) < NOW_MARGIN_S for time in times)
        name = short_hash(found[0])
        if not is_now and name not in earlier_times:
            return found[0]
        if name not in self.times and len(self.times) < RECENT_TIMES_MAX:
            self.times.append(name)
        return b"now"


def _with_sorted_keys(content: bytes) -> bytes:
    with suppress(ValueError):
        return json.dumps(read_json(content), sort_keys=True, ensure_ascii=False).encode()
    return content


class _Earlier:
    """The stored sends of one place and target, from which repeats are ticked off."""

    def __init__(self, stored: list[StoredSend]) -> None:
        self.left = dict(enumerate(stored))
        self._times = {time for send in stored for time in send.times}
        self._by_hash: dict[tuple[int, str], deque[int]] = defaultdict(deque)
        for index, send in self.left.items():
            for version in enumerate(send.hashes):
                self._by_hash[version].append(index)

    def take(self, send: Send) -> list[Any]:
        """Returns the result of the stored send that `send` repeats, or an empty list."""
        for version in enumerate(send.hashes(self._times)):
            indexes = self._by_hash.get(version)
            while indexes:
                if stored := self.left.pop(indexes.popleft(), None):
                    return stored.result
        return []


class Sends:
    """The sends of one run, and those that earlier runs have stored."""

    def __init__(self, checkpoints: Checkpoints) -> None:
        self._checkpoints = checkpoints
        self._lock = threading.Lock()
        self._larger_bytes = 0
        self._stored: dict[_Key, list[StoredSend]] | None = None
        """The sends in the journal, once it has been read."""
        # Each attempt of a step, and each pass through a section, starts from its beginning. They
        # are the keys of these maps, and this object stands for the code outside them.
        self._earlier: WeakKeyDictionary[object, dict[_Key, _Earlier]] = WeakKeyDictionary()
        self._unstored: WeakKeyDictionary[object, list[Send]] = WeakKeyDictionary()

    def begin(self, ctx: Context[Any], target: str, content: bytes) -> Send:
        """Returns a new send, which has a `result` if it is a repeat. Any thread may call this.

        Raises:
            JournalMismatch: It cannot be decided whether the send is a repeat.
        """
        outer = ctx._enclosing
        main = ctx._main_task if ctx._asynchronous else ctx._main_thread
        is_in_sequence = outer is None and sequential_caller() is main
        place = f"in {outer.effect_id}" if outer else self._place(is_in_sequence=is_in_sequence)
        send = Send(place, target, content, ctx._step)
        with self._lock:
            earlier = self._earlier_at(ctx, outer or self, (place, target))
            if earlier is None:
                if len(content) > UNHASHED_MAX:
                    self._larger_bytes += len(content)
                    if self._larger_bytes > LARGER_UNHASHED_BYTES:
                        send.hashes()
                return send
            send.result = earlier.take(send)
        journal = ctx._claim.journal
        was_resumed = journal is not None and send.name in journal.passed_over
        if not send.result and earlier.left and not was_resumed:
            # A step may read new data in each attempt, and a branch has no fixed place.
            if is_in_sequence and _may_hold(ctx):
                raise _hold(ctx, send)
            text = f"The {target} is sent, although an earlier run sent other content here. "
            text += "Read or compute the content in ctx.step."
            _log.warning("task %s: %s", ctx.task_id, text)
            ctx.log(text)
        return send

    def _place(self, *, is_in_sequence: bool) -> str:
        # A run that continues from a checkpoint skips the outcomes before it.
        state = self._checkpoints.state_digest_if_read
        call, state_at_call = self._checkpoints.last_outcome
        prefix = f"{_FROM_CHECKPOINT} {state} " if state else ""
        if not is_in_sequence:
            return f"{prefix}branch"
        return f"{prefix}after {call if state == state_at_call else 'start'}"

    def _earlier_at(self, ctx: Context[Any], owner: object, key: _Key) -> _Earlier | None:
        if self._stored is None:
            self._stored = self._read_journal(ctx._claim.journal)
        if key not in self._stored:
            return None
        known = self._earlier.setdefault(owner, {})
        if key not in known:
            known[key] = _Earlier(self._stored[key])
        return known[key]

    def _read_journal(self, journal: ParsedJournal | None) -> dict[_Key, list[StoredSend]]:
        stored = defaultdict(list)
        for number, send in journal.sends if journal else ():
            is_before_checkpoint = number <= self._checkpoints.saved.entries
            if not (is_before_checkpoint and send.place.startswith(_FROM_CHECKPOINT)):
                stored[send.place, send.target].append(send)
        return stored

    def finish(self, send: Send, result: list[Any]) -> None:
        """Notes that a new send has taken effect."""
        if dry_run.current():
            return
        send.result = result
        step, send.step = send.step, None
        with self._lock:
            unstored = self._unstored.setdefault(step or self, [])
            if len(unstored) < UNSTORED_MAX:
                unstored.append(send)

    def forget_since_checkpoint(self) -> None:
        """Forgets the sends that a run skips if it continues from a new checkpoint."""
        with self._lock:
            unstored = self._unstored.get(self, [])
            unstored[:] = [one for one in unstored if not one.place.startswith(_FROM_CHECKPOINT)]

    def take_entries(self, step: StepCall | None) -> list[Entry]:
        """Returns the journal entries for the unstored sends of a step, or of the handler."""
        if not self._unstored:
            return []
        with self._lock:
            unstored = self._unstored.pop(step or self, [])
            sends = [
                StoredSend(one.place, one.target, one.hashes(), one.result, one.times)
                for one in unstored
            ]
            # A step may be retried within this run. Its current attempt repeats nothing of its own.
            if step is not None and self._stored is not None:
                for send in sends:
                    if send.place == f"in {step.effect_id}":
                        key = send.place, send.target
                        self._earlier.setdefault(step, {}).setdefault(key, _Earlier([]))
                        self._stored.setdefault(key, []).append(send)
        if len(sends) == UNSTORED_MAX:
            _log.warning("A replay repeats all but the first %s tasks and messages", UNSTORED_MAX)
        # Older releases reject an entry of an unknown kind, but ignore an unknown field.
        pages = (sends[at : at + PER_ENTRY] for at in range(0, len(sends), PER_ENTRY))
        return [Entry(HANDLED, sends=page, body=b"{}") for page in pages]


def sends_of(ctx: Context[Any]) -> Sends:
    """Returns the sends of a run, which exist only from its first send on."""
    checkpoints = ctx._load_checkpoints()
    with _creating.get():
        if not isinstance(checkpoints.sends, Sends):
            checkpoints.sends = Sends(checkpoints)
        return checkpoints.sends


def _may_hold(ctx: Context[Any]) -> bool:
    """Returns False in middleware, in a task that is ending, and in one begun by release 0.5.0."""
    run = ctx._create_run()
    is_ending = run.is_stopped or run.scope.is_closed or bool(run.cancellation.earlier_reason)
    is_in_handler = not ctx._asynchronous or current_watch().is_handler_running
    return is_in_handler and not is_ending and run.journal.tracks_sends


def _hold(ctx: Context[Any], send: Send) -> JournalMismatch:
    run = ctx._create_run()

    async def stop_on_loop() -> JournalMismatch:
        return run.order.stop_at_changed_send(send.name, send.target)

    if ctx._asynchronous:
        return run.order.stop_at_changed_send(send.name, send.target)
    return run.backend.run_blocking(stop_on_loop())
