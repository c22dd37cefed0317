"""Stores the changes to a workspace with the outcomes of steps, and restores them in a replay.

The folder is scanned when a step begins and ends. What has changed since the previous outcome
becomes a *change set*, which names the change sets before it, as a commit names its parents. An
outcome names the latest change sets. To replay the outcome, these are applied after their
predecessors, each only once in a run. A finished step thus brings back the files of its nested
steps, although a replay skips those steps.

A scan cannot tell who wrote a file. So a change set may hold the partial files of parallel steps,
and it lists those steps. `block.py` opens and closes the workspace.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.untrusted_data import READ_ERRORS
from coordq.errors import CoordqError, InvalidInput, PayloadTooLarge
from coordq.work.handlers.replay.errors.final_errors import mark_final
from coordq.work.handlers.replay.identity import running_task
from coordq.work.tasks.control_exceptions import Snooze
from coordq.work.tasks.journal.model import STEP, SUCCEEDED, ChangeSet, Entry, step_name
from coordq.work.tasks.workspaces import private_folder
from coordq.work.tasks.workspaces.folder import Folder, MissingFolder, Stamps, make_empty, sizes_of
from coordq.work.tasks.workspaces.model import CONTENT_MAX, dump_changes, largest_path, load_changes

if TYPE_CHECKING:
    from coordq.work.handlers.replay.run import DurableRun
    from coordq.work.handlers.replay.scope import DurableCall
    from coordq.work.handlers.replay.steps.steps import StepCall

T = TypeVar("T")
STEP_KEY: Final = "<workspace>"
"""The start of the keys of the steps that a workspace adds to the journal."""
_WAIT_KEY: Final = f"{STEP_KEY} wait"
POLL_S: Final = 0.05
LOCK_TRIES: Final = 20
SNOOZE_S: Final = 2.0
"""How long a task is postponed while an earlier run of it still uses the folder."""
_EXCLUDE_IT: Final = "Make the path readable, or name it in ctx.workspace(exclude=[...])"


class Workspace:
    """The folder of one `ctx.workspace` block. Unless noted, its methods run on the event loop.

    Args:
        log: Adds a line to the task's log.
        may_chdir: Whether the task has a process of its own, whose working directory it may change.
    """

    def __init__(
        self, run: DurableRun, path: Path, log: Callable[[str], None], *, may_chdir: bool
    ) -> None:
        self.run = run
        self.path = path
        self.may_chdir = may_chdir
        self.is_open = False
        self.log = log
        self._is_opened_by_dependency = run.main_thread is None and running_task() is None
        """Whether a sync dependency opens the block, in a thread that is not the handler's."""
        self._before_waits: list[Entry] = []
        """The entries that earlier runs of this block have stored before waits, until restored."""
        self._thread = ThreadPoolExecutor(1, "coordq-workspace")
        """Does all work on the disk in order, so that the folder is never removed during a scan."""
        self._descriptor: int | None = None
        self._folder: Folder
        self._has_starting_point = False
        self._error: BaseException | None = None
        """Why the folder can no longer be trusted, if storing or restoring has failed."""
        self._applied: set[str] = set()
        """The IDs of the change sets that the folder contains."""
        self._latest: list[str] = []
        """The IDs of the applied change sets that are not the parent of another one."""
        self._changes_lock = asyncio.Lock()
        """Held while a change set is made or applied."""
        self._outcome_lock = asyncio.Lock()
        """Held from an outcome's scan until the handler gets the outcome. See `add_changes`."""
        self._outcome_lock_holder: DurableCall | None = None
        self._running: set[str] = set()
        """The IDs of the running steps and sections that may change files."""
        self._unfinished: set[str] = set()
        """The steps and sections without an outcome, whose writes may be in the next change set."""
        self._jobs: dict[object, str] = {}
        """The running jobs of thread pools, such as `asyncio.to_thread`, with their steps' IDs."""
        self._partly_stored: set[str] = set()
        """The steps and sections whose writes may be in a change set that this run has stored."""

    @property
    def includes_outside_steps(self) -> bool:
        """Whether the steps of code that was not started inside the block use the workspace too.

        Such a step must not end the starting point, which the block may still be filling with
        secrets. But if a dependency has opened the block, all of the handler's code is outside.
        """
        return self.is_open and (self._has_starting_point or self._is_opened_by_dependency)

    # -- Opening and closing -----------------------------------------------------------------------

    async def open(self, exclude: Sequence[str]) -> None:
        """Creates the empty folder, or postpones the task if an earlier run still uses it."""
        self.run.workspace = self
        opened_at = self.run.cancellation.replayed_until
        stored = _stored_before_waits(self.run)
        self._before_waits = [entry for entry in stored if entry.number > opened_at]
        try:
            with self._failing_the_run("The workspace cannot be created"):
                self.is_open = await self._in_thread(self._create, exclude)
        finally:
            if not self.is_open:
                await self.close()
        if not self.is_open:
            self.log(f"an earlier run of this task still uses {self.path}, so the task waits")
            snooze = Snooze(SNOOZE_S)
            self.run.fail(snooze)
            raise snooze

    def _create(self, exclude: Sequence[str]) -> bool:
        # The lock's holder may be about to finish removing the folder, so try a few times.
        for _ in range(LOCK_TRIES):
            self._descriptor = private_folder.acquire(self.path.parent)
            if self._descriptor is not None:
                make_empty(self._descriptor)
                os.mkdir(self.path.name, dir_fd=self._descriptor)
                report_once = cache(self._report_special_file)
                self._folder = Folder(self._descriptor, self.path.name, exclude, report_once)
                return True
            time.sleep(POLL_S)
        return False

    def _report_special_file(self, path: str) -> None:
        self.log(f"{path!r} in the workspace is not stored, since it is not a regular file")

    async def wait_for_steps(self) -> None:
        """Waits until the steps that the block has started have ended."""
        calls = self.run.scope.open_calls
        await self.run.scope.wait_until(lambda: all(one.workspace is not self for one in calls))

    async def close(self) -> None:
        """Removes the folder. Steps that still run keep it, and its lock, until they have ended."""
        self.is_open = False
        self.run.workspace = None
        if self._is_in_use():
            BackgroundTasks.start_thread(self._remove_when_unused)
        else:
            await asyncio.shield(asyncio.wrap_future(self._start_removal()))

    def track_job(self, job: Callable[[], T]) -> Callable[[], T]:
        """Wraps a job for a thread pool, so that it keeps the folder even if its step is cancelled.

        Any thread may call this.
        """
        owner = self.run.enclosing
        if owner is None:
            return job
        step_id = owner.id

        def tracked() -> T:
            self._jobs[tracked] = step_id
            try:
                return job()
            finally:
                self._jobs.pop(tracked, None)

        return tracked

    def _is_in_use(self) -> bool:
        # The thread of a step that has timed out or was cancelled may still write files.
        has_thread = any(step.workspace is self for step in self.run.steps.in_threads.copy())
        has_step = bool(self._running) and not self.run.has_released_data
        return has_thread or has_step or bool(self._jobs)

    def _remove_when_unused(self) -> None:
        while self._is_in_use():
            time.sleep(POLL_S)
        self._start_removal()

    def _start_removal(self) -> Future[None]:
        def remove() -> None:
            vars(self).pop("_folder", None)  # Copies of the context variables may keep this object.
            if self._descriptor is not None:
                private_folder.remove(self.path.parent, self._descriptor)

        removal = self._thread.submit(remove)
        self._thread.shutdown(wait=False)
        return removal

    # -- Storing changes ---------------------------------------------------------------------------

    async def before_step(self, step_id: str, *, changes_files: bool = True) -> None:
        """Prepares the folder for a step or section. Call `note_stopped` even if this raises."""
        is_nested = any(f"{step_id}/".startswith(f"{outer}/") for outer in self._running.copy())
        if not self.is_open and not is_nested:
            error = InvalidInput(
                f"The step {step_name(step_id)!r} cannot start, because its `ctx.workspace` block "
                "has ended. Wait inside the block for the threads and asyncio tasks that it starts."
            )
            raise mark_final(error)
        # The last record of a section has the ID of the section, which is already prepared.
        if not changes_files or step_id in self._running:
            await self._restore([])
            return
        if not self._running:
            self._unfinished.clear()
        self._running.add(step_id)
        await self._restore_partial_files(step_id)
        self._unfinished.add(step_id)
        await self._scan_in_thread(Folder.mark_changed)

    def note_stopped(self, step_id: str) -> None:
        """Records that a step or section no longer runs. Any thread may call this."""
        self._running.discard(step_id)

    def after_step(self, step: DurableCall) -> None:
        """Records that a step has ended, and lets the next outcome be stored."""
        self.note_stopped(step.id)
        if step is self._outcome_lock_holder:
            self._outcome_lock_holder = None
            self._outcome_lock.release()

    async def has_changes(self, step: StepCall) -> bool:
        """Returns whether a failed attempt may have changed files."""
        if not step.options.changes_files:
            return False
        return bool(await self._scan_in_thread(Folder.scan)) or step.id in self._partly_stored

    async def add_changes(self, step: StepCall, entry: Entry) -> None:
        """Adds the folder's changes to a step's outcome, which the caller must store at once.

        No other outcome is stored until the handler has got this one and reacted to it. Otherwise
        the handler could write a file after the scan for a later outcome, and in a replay that
        outcome would overwrite the file with its older version.
        """
        await self._outcome_lock.acquire()
        self._outcome_lock_holder = step
        if step.options.changes_files:
            await step.scope.order.settle()
            await self._add_changes(entry)
        self._unfinished.discard(step.id)
        for job, step_id in self._jobs.copy().items():
            # What a successful step leaves running is background work, which may never end.
            if step_id == step.id and entry.status == SUCCEEDED:
                self._jobs.pop(job, None)

    async def before_suspension(self) -> None:
        """Stores the changes since the last step, because the folder is about to be removed."""
        # A running section is waiting too, and writes its files again after the wait.
        if not self.is_open or not self._has_starting_point or self._running:
            return
        occurrence = len(_stored_before_waits(self.run)) + 1
        entry = Entry(STEP, f"{_WAIT_KEY}#{occurrence}", SUCCEEDED, optional=True)
        entry.ended_ms = clock.redis_now_ms()
        async with self._outcome_lock:
            await self._add_changes(entry)
            if entry.changes:
                self.run.writer.add(entry)
        await self.run.writer.flush()

    async def _add_changes(self, entry: Entry) -> None:
        subject = f"The files that step {step_name(entry.id)!r} has changed"
        async with self._changes_lock:
            # The error is final, because a retry would repeat the step's other effects.
            with self._failing_the_run(f"{subject} cannot be stored", _EXCLUDE_IT, is_final=True):
                if stamps := await self._in_thread(self._folder.scan):
                    entry.changes = await self._store(stamps, subject)
                    self._note_applied(entry.changes)
                    self._partly_stored.update(entry.changes["steps"])
                    self._thread.submit(self._folder.set_baseline, stamps)
        entry.change_set_ids = self._latest

    async def _store(self, stamps: Stamps, subject: str) -> ChangeSet:
        steps = sorted(self._unfinished)
        sizes = sizes_of(stamps)
        if sum(sizes.values()) > CONTENT_MAX:
            raise _too_large(subject, sizes, f"The limit is {CONTENT_MAX:,}")
        changes = await self._in_thread(self._folder.read, stamps)
        data = await self._in_thread(dump_changes, changes)
        try:
            data = await self.run.backend.store_blob(self.run.claim, data, subject)
        except PayloadTooLarge:
            limit = "Even compressed, they need a blob store, which you set with COORDQ_BLOB_URL"
            raise _too_large(subject, sizes, limit) from None
        return ChangeSet(
            id=os.urandom(8).hex(),
            parents=self._latest,
            steps=steps,
            files=sum(not stat.S_ISDIR(change.mode) for change in changes.values()),
            data=data.decode(),
        )

    def _note_applied(self, change_set: ChangeSet) -> None:
        self._applied.add(change_set["id"])
        others = [one for one in self._latest if one not in change_set["parents"]]
        self._latest = [*others, change_set["id"]]

    # -- Restoring changes -------------------------------------------------------------------------

    async def restore(self, outcome: Entry | None) -> None:
        """Gives the folder the files that it had when a replayed step or wait ended.

        Pass None for a new step or wait. It gets all changes that were stored before earlier waits.
        """
        if not self.is_open:
            return
        while self._before_waits and (not outcome or self._before_waits[0].number < outcome.number):
            await self._restore(self._before_waits.pop(0).change_set_ids)
        if outcome and outcome.kind == STEP:
            await self._restore(outcome.change_set_ids)

    async def _restore_partial_files(self, step_id: str) -> None:
        """Applies the change sets in which parallel steps have stored this step's partial files.

        If they were applied while the step runs again, they would overwrite its new files.
        """
        await self._restore([])
        journal = self.run.journal
        entries = journal.changes_during.get(step_id, [])
        for entry in entries:
            is_nested = entry.id.startswith(f"{step_id}/")
            if not is_nested and journal.outcomes.get(entry.call) is entry:
                await self._restore(entry.change_set_ids)
        if any(self._applied.issuperset(entry.change_set_ids) for entry in entries):
            self.log(
                f"warning: the step {step_name(step_id)!r} runs again, and may find half-written "
                "files from its interrupted attempt, because a parallel step has stored them"
            )

    async def _restore(self, change_set_ids: Sequence[str]) -> None:
        """Records the starting point if this is the first step, and applies change sets."""
        if self._has_starting_point and not change_set_ids:
            return
        journal = self.run.journal
        creates_folders = STEP_KEY in journal.may_be_missing
        async with self._changes_lock:
            if not self._has_starting_point:
                await self._scan_in_thread(lambda folder: folder.set_baseline(folder.scan()))
                self._has_starting_point = True
            with self._failing_the_run("The files of the workspace cannot be restored"):
                for change_set in journal.change_sets_for(change_set_ids, self._applied):
                    data = await self.run.backend.load_blob(change_set["data"].encode())
                    changes = await self._in_thread(load_changes, data)
                    apply = partial(self._folder.apply, changes, creates_folders=creates_folders)
                    self._note_applied(change_set)
                    await asyncio.shield(self._in_thread(apply))

    # -- Helpers -----------------------------------------------------------------------------------

    def _in_thread(self, function: Callable[..., T], *args: object) -> asyncio.Future[T]:
        # Use an empty `contextvars` context, or the files would count as written by a step.
        job = contextvars.Context().run(self._thread.submit, function, *args)
        return asyncio.wrap_future(job)

    async def _scan_in_thread(self, scan: Callable[[Folder], T]) -> T:
        with self._failing_the_run("The workspace cannot be read", _EXCLUDE_IT):
            return await self._in_thread(scan, self._folder)

    @contextmanager
    def _failing_the_run(
        self, problem: str, advice: str = "Check the worker's disk", *, is_final: bool = False
    ) -> Iterator[None]:
        """Makes an error in the block end the run, since the folder would differ in a replay."""
        if self._error is not None:
            raise self._error
        try:
            yield
        except MissingFolder as missing:
            self._error = self.run.order.hold_for_files(
                [STEP_KEY],
                f"Stored changes write into the folder {missing.args[0]!r}, which the handler has "
                "not created again before the first step of its workspace",
                "The starting point must be the same in every run. If a name depends on the time "
                "or on chance, compute it in a step before the block",
            )
            raise self._error from None
        except (CoordqError, OSError, *READ_ERRORS) as cause:
            error = cause
            if not isinstance(cause, CoordqError):
                advice = advice if isinstance(cause, OSError) else "Enqueue the task again"
                error = CoordqError(f"{problem}: {cause}. {advice}.", code="workspace-unusable")
            self._error = mark_final(error) if is_final else error
            self.run.fail(error)
            raise error from None


def _stored_before_waits(run: DurableRun) -> list[Entry]:
    return [one for one in run.journal.outcomes.values() if one.id.startswith(f"{_WAIT_KEY}#")]


def _too_large(subject: str, sizes: dict[str, int], limit: str) -> PayloadTooLarge:
    size = sum(sizes.values())
    return PayloadTooLarge(
        f"{subject} have {size:,} bytes, which is too much. {limit}. The largest part is "
        f"{largest_path(sizes)!r}. Create it before the block's first step, or name it in "
        "ctx.workspace(exclude=[...]).",
        code="files-too-large",
        size=size,
    )
