# Generated from ../progress_poller.py by scripts/generate: do not edit.
"""Implements `follow` for tasks and flows, by polling Redis once for all of a client's callers.

Nothing runs in the background. Each caller adds its task or flow ID to the next poll, and the first
caller runs that poll for all of them. No snapshots pile up for a caller that is slow or has stopped
iterating.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, Final
from weakref import WeakValueDictionary

from coordq.base import inline
from coordq.base.clock import monotonic
from coordq.base.handler_state import FOLLOWING
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine.sync_concurrency import Lock, lock_scope, sleep
from coordq.engine.sync_engine import Engine
from coordq.errors import CoordqError, NotFound
from coordq.work.tasks.blobs._sync import api as blobs
from coordq.work.tasks.calls.queries import by_shard
from coordq.work.tasks.model import Task, TaskState, read_task, task_not_found
from coordq.work.tasks.progress import parse_progress
from coordq.work.tasks.results._sync.handler_waits import check_may_block, new_cycle_detector
from coordq.work.tasks.results.completion import CompletionKind
from coordq.work.values.blob_reference import BlobReference

PAUSE_MIN_S: Final = 0.2
"""The shortest pause between polls. Workers do not send progress more often than this."""
PAUSE_MAX_S: Final = 5.0
PAUSE_FACTOR: Final = 4
"""The pause as a multiple of the last poll's duration, so that large flows are read less often."""
TASKS_PER_CALL: Final = 100


class Poll[T]:
    """One poll: the IDs to read together, and their snapshots once the poll has run."""

    def __init__(self) -> None:
        self.lock = Lock()
        self.ids: set[str] = set()
        self.snapshots: dict[str, T | CoordqError] | None = None


class PollSequence[T]:
    """A series of polls that never overlap, and so use only one connection at a time."""

    def __init__(self) -> None:
        self.lock = Lock()
        self.next = Poll[T]()
        self.next_at = 0.0


class ProgressPoller[T](APIBase):
    """Base class for following a client's tasks or flows with shared polls."""

    def __init__(self, engine: Engine, completion: CompletionKind[Any]) -> None:
        super().__init__(engine)
        self._completion = completion
        self._sequences = WeakValueDictionary[object, PollSequence[T]]()

    def _snapshots(self, ids: Sequence[str]) -> dict[str, T | CoordqError]:
        """Maps each ID to its snapshot, or to the error raised while reading it."""
        raise NotImplementedError

    def _change_key(self, snapshot: T) -> object:
        """Returns the value that is compared to detect changes, excluding times and estimates."""
        raise NotImplementedError

    def _ended(self, snapshot: T) -> bool:
        raise NotImplementedError

    def _loaded(self, snapshot: T) -> T:
        return snapshot

    def follow(self, subject: str, timeout: float | None) -> Iterator[T]:
        """Yields a snapshot now and after each change, until the task or flow has ended."""
        polls = self._sequences.setdefault(lock_scope(), PollSequence())
        began = monotonic()
        last: object = None
        recorder = new_cycle_detector(self._engine, FOLLOWING)
        while True:
            snapshot = self._read(polls, subject)
            late = timeout is not None and monotonic() - began >= timeout
            if (key := self._change_key(snapshot)) != last:
                last = key
                yield self._loaded(snapshot)
            if self._ended(snapshot):
                return
            if late:
                raise self._completion.too_late(subject, timeout or 0)
            check_may_block(self._engine, self._completion.noun, subject)
            if recorder is not None:
                recorder.record(subject)
            if inline.runner is not None:
                inline.runner.between_reads(self._engine, subject)

    def _read(self, polls: PollSequence[T], subject: str) -> T:
        snapshot = None
        # Repeat until a poll returns `subject`. A poll that was already running when `subject` was
        # added does not include it.
        while snapshot is None:
            poll = polls.next
            poll.ids.add(subject)
            with poll.lock:
                # The first caller to get the lock runs the poll for all callers. If that caller is
                # cancelled, the next one runs it.
                if poll.snapshots is None:
                    poll.snapshots = self._poll(polls, poll)
                snapshot = poll.snapshots.get(subject)
        if isinstance(snapshot, NotFound):
            snapshot = self._engine.explain_missing(shard_of(subject), snapshot)
        if isinstance(snapshot, CoordqError):
            raise snapshot.with_traceback(None)
        return snapshot

    def _poll(self, polls: PollSequence[T], poll: Poll[T]) -> dict[str, T | CoordqError]:
        with polls.lock:
            sleep(max(0.0, polls.next_at - monotonic()))
            if polls.next is poll:
                polls.next = Poll()
            ids = list(poll.ids)
            began = monotonic()
            try:
                snapshots = self._snapshots(ids)
            except CoordqError as error:
                return dict.fromkeys(ids, error)
            now = monotonic()
            pause_s = (now - began) * PAUSE_FACTOR
            polls.next_at = now + min(max(pause_s, PAUSE_MIN_S), PAUSE_MAX_S)
            return snapshots


def _task(task_id: str, record: bytes | None, reported: bytes | None) -> Task | CoordqError:
    if record is None:
        return task_not_found(task_id)
    progress = parse_progress(reported)
    try:
        return read_task(task_id, record, progress=progress.to_json() if progress else None)
    except CoordqError as error:
        return error


class TaskPoller(ProgressPoller[Task]):
    """Polls the progress of tasks."""

    def _snapshots(self, ids: Sequence[str]) -> dict[str, Task | CoordqError]:
        snapshots: dict[str, Task | CoordqError] = {}
        for chunk in by_shard(ids, TASKS_PER_CALL):
            shard = shard_of(chunk[0])
            root = keys.root(self._namespace, shard)
            record_keys = [keys.task(root, task_id) for task_id in chunk]
            progress_keys = [keys.progress(root, task_id) for task_id in chunk]
            values = self._engine.execute(shard, "MGET", *record_keys, *progress_keys)
            stored = dict(zip(chunk, values[: len(chunk)], strict=True))
            records = blobs.with_outcomes(self._engine, stored)
            for task_id, progress in zip(chunk, values[len(chunk) :], strict=True):
                snapshots[task_id] = _task(task_id, records[task_id], progress)
        return snapshots

    def _loaded(self, snapshot: Task) -> Task:
        args = None if isinstance(snapshot.args, BlobReference) else snapshot.args
        return blobs.load_task(self._engine, replace(snapshot, args=args))

    def _change_key(self, snapshot: Task) -> object:
        # A task can end one wait and begin another between two polls. Its state is "suspended" both
        # times, so compare its version too.
        wait = snapshot.version if snapshot.state is TaskState.SUSPENDED else 0
        return snapshot.state, snapshot.attempt, snapshot.progress, wait

    def _ended(self, snapshot: Task) -> bool:
        return snapshot.state.ended
