"""Keeps in memory what a worker would send to Redis for a `FakeContext`."""

from __future__ import annotations

import asyncio
import concurrent.futures
import copy
import math
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any, Final

from pydantic_core import to_json

from coordq.base.background_tasks import BackgroundTasks, call_in_own_thread
from coordq.base.ids import child_id
from coordq.base.json_fields import read_json
from coordq.errors import Refused
from coordq.work.journal.model import STEP, SUCCEEDED, Entry, WriteLabel
from coordq.work.journal.output.model import Chunk
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.journal.saved_state import SavedState, read_saved_state
from coordq.work.replay.context_protocols import SpawnRequest, SpawnWrite
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.identity import running_task
from coordq.work.replay.spawn_calls import spawn_digest
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.tasks.control_exceptions import RateLimited, Snooze
from coordq.work.tasks.progress import Progress
from coordq.work.tasks.result_refs import ParentOutcome

NOT_GIVEN: Final = object()
POSTPONEMENTS_MAX: Final = 100
"""How many times a step may raise Snooze or RateLimited, so that a test cannot loop forever."""


class FakeBackend:
    """Records a FakeContext's progress, logs, steps and spawns in memory instead of in Redis."""

    buffers_chunks = False
    start_folder = ""

    def __init__(self, results: Mapping[str, Any], state: Any) -> None:
        self._entries: list[Entry] = []
        self._saved = SavedState(copy.deepcopy(state))
        self._chunks: dict[tuple[str, int], bytes] = {}
        """The emitted chunks, keyed by step and index, in stream order."""
        self._postponements: Counter[str] = Counter()
        self._loop = _LoopOnDemand()
        self.main_task: asyncio.Future[Any] | None = None
        """The asyncio task of the current run of an async handler."""
        self._results = results
        self._results_by_id: dict[str, Any] = dict(results)
        self.reports: list[Progress] = []
        self.logs: list[str] = []
        self.spawned: list[tuple[str, dict[str, Any]]] = []
        self.steps: list[tuple[str, Any]] = []
        self.emitted: list[Any] = []

    def journal(self) -> ParsedJournal:
        """Returns the journal for the next run to replay."""
        return ParsedJournal(self._entries)

    def saved_state(self) -> SavedState:
        """Returns the checkpoint for the next run."""
        emitters = [step for step, _ in self._chunks]
        return replace(copy.deepcopy(self._saved), emitters=emitters)

    def count_retry(self, step_id: str, error: Exception) -> None:
        """Counts how often a step has raised Snooze or RateLimited.

        After POSTPONEMENTS_MAX times, the error is raised as final, so that the test cannot loop
        forever.
        """
        if isinstance(error, RateLimited | Snooze):
            self._postponements[step_id] += 1
            if self._postponements[step_id] >= POSTPONEMENTS_MAX:
                error.add_note(f"FakeContext has tried step {step_id} {POSTPONEMENTS_MAX} times.")
                raise mark_final(error) from None

    def progress(self, claim: ClaimLike, progress: Progress, /) -> None:
        self.reports.append(progress)

    def log(self, claim: ClaimLike, line: str, /) -> None:
        self.logs.append(line)

    async def checkpoint(
        self, claim: Claim, label: WriteLabel, body: bytes, entries: int | None, /
    ) -> None:
        entries = len(self._entries) if entries is None else entries
        self._saved = replace(read_saved_state({"state": body}), entries=entries)

    def note_journal_read(self) -> None:
        """Does nothing, because a FakeContext need not know when the journal has been replayed."""

    async def end_hold(self, claim: Claim, /) -> None:
        pass

    async def store_blob(self, claim: Claim, body: bytes, what: str, /) -> bytes:
        return body

    async def load_blob(self, text: bytes, /) -> bytes:
        return text

    async def append(self, claim: Claim, label: WriteLabel, entries: Sequence[Entry], /) -> None:
        for entry in entries:
            self._entries.append(replace(entry, number=len(self._entries) + 1))
            if entry.kind == STEP and entry.status == SUCCEEDED:
                self.steps.append((entry.id.rpartition("#")[0], read_json(entry.body)))

    async def find_missing(self, ids: Sequence[str], /) -> list[str]:
        return []

    @property
    def permits(self) -> None:
        """Always None, since a FakeContext has no limits."""

    def extend_timeout(self, claim: Claim, seconds: float, /) -> None:
        pass

    def seconds_left(self, claim: Claim, /) -> float:
        return math.inf

    async def confirm_claim(self, claim: Claim, /) -> None:
        pass

    async def confirm_job(self, claim: Claim, /) -> None:
        pass

    async def check_budget(self, claim: Claim, what: str, /) -> None:
        """Does nothing, since a FakeContext has no budget."""

    async def wait_for_chunk_batch(self) -> None:
        pass

    async def check_room_for_chunk(self, claim: Claim, /) -> None:
        pass

    async def emit(
        self, claim: Claim, label: WriteLabel, page: Sequence[Chunk], agent: str, /
    ) -> None:
        for step, index, chunk in page:
            earlier = self._chunks.get((step, index))
            if earlier == chunk and not step:
                continue  # A replay has emitted the same chunk again.
            if earlier is not None:
                for emitter, number in list(self._chunks):
                    if emitter == step and number >= index:
                        del self._chunks[emitter, number]
                self.emitted[:] = map(read_json, self._chunks.values())
            if chunk:
                self._chunks[step, index] = chunk
                self.emitted.append(read_json(chunk))

    def stop(self, claim: Claim, reason: str, /) -> None:
        """Does nothing, since the task of a FakeContext is never cancelled."""

    def may_cache(self, claim: Claim, wait_s: float, /) -> bool:
        return False

    async def wait_in_cache(self, claim: Claim, /) -> bool:
        return False

    def cancel_branches(self, claim: Claim, /) -> None:
        if self.main_task is not None and self.main_task is not running_task():
            self.main_task.cancel()
            self.main_task = None

    async def run_in_thread[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        # Use a plain thread instead of `asyncio.to_thread`. asyncio joins its threads at shutdown,
        # so the test would have to wait for a function that has already timed out.
        return await call_in_own_thread(fn, *args, **kwargs)

    async def spawn(
        self, claim: Claim, label: WriteLabel, child: SpawnRequest, entry: Entry, /
    ) -> str:
        name = child.task
        args = dict(child.args or {})
        if not isinstance(name, str):
            name, args, _ = name.flow_item(args)
        task_id = child_id(claim.id, child.key)
        results = self._results
        self.spawned.append((name, args))
        self._results_by_id[task_id] = results.get(child.key, results.get(name, NOT_GIVEN))
        body = to_json({"id": task_id, "key": child.key, "digest": spawn_digest(child)})
        await self.append(claim, label, [replace(entry, body=body)])
        return task_id

    async def after_spawn(self, claim: Claim, child: SpawnRequest, task_id: str, /) -> None:
        """Does nothing, since no task was stored."""

    async def prepare_spawn(self, claim: Claim, child: SpawnRequest, /) -> SpawnRequest:
        return child

    async def spawn_many(self, claim: Claim, writes: Sequence[SpawnWrite], /) -> list[str]:
        return []  # This backend does not batch, so each child goes through `spawn`.

    async def add_tasks(self, claim: Claim, nodes: Sequence[Any], edges: Sequence[Any], /) -> None:
        raise Refused(
            "A FakeContext has no flow: use a worker.", code="no-durable-context", what="add_tasks"
        )

    async def keep_tasks(self, claim: Claim, ids: Sequence[str], /) -> None:
        """Does nothing, since the task results that a test supplies never expire."""

    async def get_outcomes(self, ids: Sequence[str], /) -> dict[str, tuple[str, ParentOutcome]]:
        return {
            task_id: (task_id, _outcome(self._results_by_id.get(task_id, NOT_GIVEN)))
            for task_id in ids
        }

    def _running_loop(self) -> AbstractContextManager[asyncio.AbstractEventLoop]:
        """Returns the loop of an async handler, or else a loop that runs during the block."""
        if self.main_task is not None and not self.main_task.done():
            return nullcontext(self.main_task.get_loop())
        return self._loop.running()

    def run_blocking[T](self, work: Coroutine[Any, Any, T], /) -> T:
        with self._running_loop() as loop:
            try:
                return asyncio.run_coroutine_threadsafe(work, loop).result()
            except concurrent.futures.CancelledError:
                raise asyncio.CancelledError from None

    async def run_from_other_loop[T](self, work: Coroutine[Any, Any, T], /) -> T:
        with self._running_loop() as loop:
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))


class _LoopOnDemand:
    """An event loop for sync handlers, whose thread runs only while the loop is in use.

    A FakeContext is never closed, so it must not leave a thread behind.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread
        self._users = 0

    @contextmanager
    def running(self) -> Iterator[asyncio.AbstractEventLoop]:
        """Runs the loop in a thread for as long as any caller is inside this block."""
        with self._lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                weakref.finalize(self, self._loop.close)
            if not self._users:
                self._thread = BackgroundTasks.start_thread(self._loop.run_forever)
            self._users += 1
        try:
            yield self._loop
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:
                    self._loop.call_soon_threadsafe(self._loop.stop)
                    self._thread.join()


def _outcome(result: Any) -> ParentOutcome:
    if result is NOT_GIVEN:
        return ParentOutcome("ready")
    if isinstance(result, Exception):
        error = {"type": type(result).__name__, "message": str(result)}
        return ParentOutcome("failed", error=error)
    return ParentOutcome("succeeded", result)
