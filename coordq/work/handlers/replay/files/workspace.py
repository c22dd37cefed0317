"""Stores the changes to a workspace with the outcomes of steps, and restores them in a replay.

The folder is scanned when a step begins and ends. What has changed since the previous outcome
becomes a *change set*, which names the change sets before it, as a commit names its parents. An
outcome names the latest change sets. To replay the outcome, these are applied after their
predecessors, each only once in a run. A finished step thus brings back the files of its nested
steps, although a replay skips those steps.

A scan cannot tell who wrote a file. So a change set may hold the unfinished work of the steps that
ran beside its own, and it lists those steps. `block.py` opens and closes the workspace.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn, TypeVar

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.untrusted_data import READ_ERRORS
from coordq.errors import CoordqError, InvalidInput, PayloadTooLarge
from coordq.work.handlers.replay.errors.final_errors import mark_final
from coordq.work.tasks.control_exceptions import Snooze
from coordq.work.tasks.journal.model import STEP, SUCCEEDED, ChangeSet, Entry, step_name
from coordq.work.tasks.workspaces import private_folder
from coordq.work.tasks.workspaces.folder import Folder, MissingFolder, Stamps, sizes_of
from coordq.work.tasks.workspaces.model import CONTENT_MAX, dump_changes, largest_path, load_changes

if TYPE_CHECKING:
    from coordq.work.handlers.replay.run import DurableRun
    from coordq.work.handlers.replay.scope import DurableCall
    from coordq.work.handlers.replay.steps.steps import StepCall

T = TypeVar("T")
KEY: Final = "<workspace>"
"""The start of the keys of the steps that a workspace adds to the journal."""
POLL_S: Final = 0.05
LOCK_TRIES: Final = 20
SNOOZE_S: Final = 2.0
"""How long a task is postponed while an earlier run of it still uses the folder."""

_log: Final = logging.getLogger("coordq.worker")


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
        self._log = log
        self._thread = ThreadPoolExecutor(1, "coordq-workspace")
        """Does all work on the disk, in order, even if the caller is cancelled meanwhile."""
        self._descriptor: int | None = None
        self._folder: Folder
        self._has_starting_point = False
        self._error: BaseException | None = None
        """Why the folder can no longer be trusted, if storing or restoring has failed."""
        self._applied: set[str] = set()
        """The IDs of the change sets that the folder contains."""
        self._latest: list[str] = []
        """The applied change sets that precede no other applied change set."""
        self._changing = asyncio.Lock()
        """Held while a change set is made or applied."""
        self._delivering = asyncio.Lock()
        """Held from an outcome's scan until the handler gets the outcome. See `add_changes`."""
        self._delivering_call: DurableCall | None = None
        self._running: set[str] = set()
        """The IDs of the running steps and sections that may change files."""
        self._unfinished: set[str] = set()
        """The IDs of those that have run without an outcome since `_running` was last empty."""

    # -- Opening and closing -----------------------------------------------------------------------

    async def open(self, exclude: Sequence[str]) -> None:
        """Creates the folder. Call `close` afterwards, even if this method raises."""
        with self._failing_the_run("The workspace cannot be created"):
            await self._in_thread(self._create, exclude)
        if self._descriptor is None:
            self._log(f"an earlier run of this task still uses {self.path}, so the task waits")
            snooze = Snooze(SNOOZE_S)
            self.run.fail(snooze)
            raise snooze
        self.is_open = True

    def _create(self, exclude: Sequence[str]) -> None:
        # The lock's holder may be about to finish removing the folder, so try a few times.
        for _ in range(LOCK_TRIES):
            self._descriptor = private_folder.create(self.path.parent)
            if self._descriptor is not None:
                os.mkdir(self.path.name, dir_fd=self._descriptor)
                self._folder = Folder(self._descriptor, self.path.name, exclude)
                return
            time.sleep(POLL_S)

    async def wait_for_steps(self, calls: Iterable[DurableCall]) -> None:
        """Waits until one of the scope's sets of calls has no step of this workspace left."""
        if not self.run.is_stopped:
            await self.run.scope.wait_until(lambda: not self._is_used_by(calls))

    def _is_used_by(self, calls: Iterable[DurableCall]) -> bool:
        return any(call.workspace is self for call in calls)

    async def close(self) -> None:
        """Lets the running steps store their changes, and removes the folder."""
        try:
            await self.wait_for_steps(self.run.scope.running)
        finally:
            self.is_open = False
            self.run.workspace = None
            if self._has_running_code():
                BackgroundTasks.start_thread(self._remove_when_unused)
            else:
                await asyncio.shield(self._in_thread(self._remove))

    def _has_running_code(self) -> bool:
        return self._is_used_by(self.run.scope.running | self.run.steps.in_threads)

    def _remove_when_unused(self) -> None:
        """Keeps the lock while a step that has timed out or was cancelled may still write files."""
        while self._has_running_code():
            time.sleep(POLL_S)
        self._thread.submit(self._remove)

    def _remove(self) -> None:
        self._thread.shutdown(wait=False)
        try:
            if self._descriptor is not None:
                private_folder.remove(self.path.parent, self._descriptor)
        except (OSError, RecursionError) as error:
            _log.warning("the workspace %s cannot be removed: %s", self.path, error)

    # -- Storing changes ---------------------------------------------------------------------------

    async def begin(self, call_id: str, *, changes_files: bool = True) -> None:
        """Prepares the folder for a step or section that is about to run. Call `end` afterwards."""
        if not self.is_open and not self._running:
            error = InvalidInput(
                f"The step {step_name(call_id)!r} cannot start, because its `ctx.workspace` block "
                "has ended. Wait inside the block for the threads and asyncio tasks that it starts."
            )
            raise mark_final(error)
        await self._restore([])
        if not changes_files:
            return
        await self._restore_unfinished_work(call_id)
        with self._failing_the_run("The workspace cannot be read"):
            await self._in_thread(self._folder.mark_changed)
        if not self._running:
            self._unfinished.clear()
        self._running.add(call_id)
        self._unfinished.add(call_id)

    def end(self, call_id: str) -> None:
        """Records that a step or section has stopped. Any thread may call this."""
        self._running.discard(call_id)

    def release(self, call: DurableCall) -> None:
        """Records that a step has ended, and lets the next outcome be stored."""
        self.end(call.id)
        if call is self._delivering_call:
            self._delivering_call = None
            self._delivering.release()

    async def has_changes(self, step: StepCall) -> bool:
        """Returns whether a failed attempt may have changed files that are not stored."""
        if not step.options.changes_files:
            return False
        with self._failing_the_run("The workspace cannot be read"):
            return bool(await self._in_thread(self._folder.scan))

    async def add_changes(self, step: StepCall, entry: Entry) -> None:
        """Adds the folder's changes to a step's outcome, which the caller must store at once.

        No other outcome is stored until the handler has got this one and reacted to it. Otherwise
        the handler could write a file after the scan for a later outcome, and in a replay that
        outcome would overwrite the file with its older version.
        """
        await self._delivering.acquire()
        self._delivering_call = step
        if step.options.changes_files:
            await step.scope.order.settle()
            await self._add_changes(entry)
        self._unfinished.discard(step.id)

    async def before_wait(self, wait: DurableCall) -> None:
        """Stores the changes since the last step, because a new wait removes the folder."""
        entry = self._entry_for(wait)
        if entry.call in self.run.journal.outcomes:
            await self.restore_wait(wait)
        # Running steps store the changes themselves, and a section starts again after a wait.
        elif self.is_open and self._has_starting_point and not (self._running or wait.section_id):
            async with self._delivering:
                await self._add_changes(entry)
                if entry.changes:
                    self.run.writer.add(entry)
            await self.run.writer.flush()

    @staticmethod
    def _entry_for(wait: DurableCall) -> Entry:
        now_ms = clock.redis_now_ms()
        return Entry(STEP, f"{KEY} {wait.id}", SUCCEEDED, optional=True, ended_ms=now_ms)

    async def _add_changes(self, entry: Entry) -> None:
        subject = f"The files that step {step_name(entry.id)!r} has changed"
        async with self._changing:
            # The error is final, because a retry would repeat the step's other effects.
            with self._failing_the_run(f"{subject} cannot be stored", is_final=True):
                stamps = await self._scan()
                if stamps:
                    entry.changes = await self._store(stamps, subject)
                    self._note_applied(entry.changes)
                    self._thread.submit(self._folder.accept, stamps)
        entry.workspace = self._latest

    async def _scan(self) -> Stamps:
        known = self._folder.special_files.copy()
        stamps = await self._in_thread(self._folder.scan)
        for path in sorted(self._folder.special_files - known):
            self._log(f"{path!r} in the workspace is not stored, since it is not a regular file")
        return stamps

    async def _store(self, stamps: Stamps, subject: str) -> ChangeSet:
        beside = sorted(self._unfinished)
        size = sum(sizes_of(stamps).values())
        if size > CONTENT_MAX:
            problem = f"{subject} have {size:,} bytes, but {CONTENT_MAX:,} are allowed."
            _raise_too_large(problem, stamps, size)
        changes = await self._in_thread(self._folder.read, stamps)
        data = await self._in_thread(dump_changes, changes)
        try:
            data = await self.run.backend.store_blob(self.run.claim, data, subject)
        except PayloadTooLarge as error:
            _raise_too_large(error.message, stamps, size)
        return ChangeSet(
            id=os.urandom(8).hex(),
            after=self._latest,
            beside=beside,
            files=sum(not change.is_folder for change in changes.values()),
            data=data.decode(),
        )

    def _note_applied(self, change_set: ChangeSet) -> None:
        self._applied.add(change_set["id"])
        others = [one for one in self._latest if one not in change_set["after"]]
        self._latest = [*others, change_set["id"]]

    # -- Restoring changes -------------------------------------------------------------------------

    async def restore(self, outcome: Entry) -> None:
        """Gives the folder the files that it had when a replayed step ended."""
        if self.is_open:
            await self._restore(outcome.workspace)

    async def restore_wait(self, wait: DurableCall) -> None:
        """Applies the changes that an earlier run has stored before a wait."""
        if stored := self.run.journal.outcomes.get(self._entry_for(wait).call):
            await self.restore(stored)

    async def _restore_unfinished_work(self, call_id: str) -> None:
        """Applies the change sets in which other steps have stored this step's unfinished work.

        If they were applied while the step runs again, they would overwrite its new files.
        """
        journal = self.run.journal
        entries = journal.changes_beside.get(call_id, [])
        for entry in entries:
            is_nested = entry.id.startswith(f"{call_id}/")
            if not is_nested and journal.outcomes.get(entry.call) is entry:
                await self._restore(entry.workspace)
        if any(self._applied.issuperset(entry.workspace) for entry in entries):
            self._log(
                f"warning: the step {step_name(call_id)!r} runs again, and may find its own "
                "half-written files. They were stored with a step that finished beside it"
            )

    async def _restore(self, change_set_ids: Sequence[str]) -> None:
        """Records the starting point if this is the first step, and applies change sets."""
        with self._failing_the_run("The files of the workspace cannot be restored"):
            if self._has_starting_point and self._applied.issuperset(change_set_ids):
                return
            async with self._changing:
                if not self._has_starting_point:
                    stamps = await self._in_thread(self._folder.scan)
                    await self._in_thread(self._folder.accept, stamps)
                    self._has_starting_point = True
                for change_set in self.run.journal.change_sets_for(change_set_ids, self._applied):
                    data = await self.run.backend.load_blob(change_set["data"].encode())
                    changes = await self._in_thread(load_changes, data)
                    was_resumed = KEY in self.run.journal.excused_files
                    apply = partial(self._folder.apply, changes, creates_folders=was_resumed)
                    self._note_applied(change_set)
                    await asyncio.shield(self._in_thread(apply))

    # -- Helpers -----------------------------------------------------------------------------------

    def _in_thread(self, function: Callable[..., T], *args: object) -> asyncio.Future[T]:
        # Use an empty `contextvars` context, or the files would count as written by a step.
        job = contextvars.Context().run(self._thread.submit, function, *args)
        return asyncio.wrap_future(job)

    @contextmanager
    def _failing_the_run(self, problem: str, *, is_final: bool = False) -> Iterator[None]:
        """Makes an error in the block end the run, since the folder would differ in a replay."""
        if self._error is not None:
            raise self._error
        try:
            yield
        except MissingFolder as missing:
            self._error = self.run.order.hold_for_files(
                [KEY],
                f"Stored changes write into the folder {missing.args[0]!r}, which the handler has "
                "not created again before the first step of its workspace",
                "The starting point must be the same in every run. If a name depends on the time "
                "or on chance, compute it in a step before the block",
            )
            raise self._error from None
        except (CoordqError, OSError, *READ_ERRORS) as cause:
            error = cause
            if not isinstance(cause, CoordqError):
                advice = "Check the worker's disk, or name the path in ctx.workspace(exclude=[...])"
                error = CoordqError(f"{problem}: {cause}. {advice}.", code="workspace-unusable")
            self._error = mark_final(error) if is_final else error
            self.run.fail(error)
            raise error from None


def _raise_too_large(problem: str, stamps: Stamps, size: int) -> NoReturn:
    raise PayloadTooLarge(
        f"{problem} The largest part is {largest_path(sizes_of(stamps))!r}. Create it before the "
        "block's first step, or name it in ctx.workspace(exclude=[...]).",
        code="files-too-large",
        size=size,
    )
