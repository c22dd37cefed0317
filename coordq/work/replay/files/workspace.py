"""A `ctx.workspace` block: which steps use its folder, and when the folder can be removed.

`workspace_folder.py` creates and removes the folder, `change_log.py` stores and restores its files,
and `block.py` opens and closes the workspace.

The *starting point* is the files that the block has created before its first step. It is not
stored, so every run has to create it again. Whatever changes after it is stored.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.errors import InvalidInput
from coordq.work.journal.model import SUCCEEDED, Entry
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.files.change_log import ChangeLog
from coordq.work.replay.files.workspace_folder import POLL_S, WorkspaceFolder
from coordq.work.replay.identity import running_task
from coordq.work.tasks.control_exceptions import Snooze
from coordq.work.tasks.model import step_name

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.steps.steps import StepCall

SNOOZE_S: Final = 2.0
"""How long a task is postponed while an earlier run of it still uses the folder."""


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
        self._folder = WorkspaceFolder(run, path)
        self.changes = ChangeLog(run, self._folder, log)
        self._outcome_lock = asyncio.Lock()
        """Held from an outcome's scan until the handler gets the outcome. See `storing`."""
        self._running: set[str] = set()
        """The IDs of the running steps and sections that may change files."""
        self._jobs: dict[object, str] = {}
        """The running jobs of thread pools, such as `asyncio.to_thread`, with their steps' IDs."""

    @property
    def includes_outside_steps(self) -> bool:
        """Whether the steps of code that was not started inside the block use the workspace too.

        Such a step must not end the starting point, which the block may still be filling with
        secrets. But if a dependency has opened the block, all of the handler's code is outside.
        """
        return self.is_open and (self.changes.has_starting_point or self._is_opened_by_dependency)

    # -- Opening and closing -----------------------------------------------------------------------

    async def open(self, exclude: Sequence[str]) -> None:
        """Creates the empty folder, or postpones the task if an earlier run still uses it."""
        self.run.workspace = self
        self.changes.load()
        try:
            self.is_open = await self._folder.create(exclude, cache(self._report_special_file))
        finally:
            if not self.is_open:
                await self.close()
        if not self.is_open:
            self.log(f"an earlier run of this task still uses {self.path}, so the task waits")
            snooze = Snooze(SNOOZE_S)
            self.run.fail(snooze)
            raise snooze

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
            await asyncio.shield(asyncio.wrap_future(self._folder.remove()))

    def track_job[T](self, job: Callable[[], T]) -> Callable[[], T]:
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
        # Once the run has released its data, its outcome is complete, and no step counts any more.
        has_step = bool(self._running) and not self.run.has_released_data
        return has_thread or has_step or bool(self._jobs)

    def _remove_when_unused(self) -> None:
        while self._is_in_use():
            time.sleep(POLL_S)
        self._folder.remove()

    # -- Steps and waits ---------------------------------------------------------------------------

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
            await self.changes.note_starting_point()
            return
        is_alone = not self._running
        self._running.add(step_id)
        await self.changes.begin(step_id, is_alone=is_alone)

    def note_stopped(self, step_id: str) -> None:
        """Records that a step or section no longer runs. Any thread may call this."""
        self._running.discard(step_id)

    @asynccontextmanager
    async def storing(self, step: StepCall, outcome: Entry) -> AsyncIterator[None]:
        """Adds the folder's changes to a step's outcome, which the block must store and deliver.

        No other outcome is stored until the handler has got this one and reacted to it. Otherwise
        the handler could write a file after the scan for a later outcome, and in a replay that
        outcome would overwrite the file with its older version.
        """
        async with self._outcome_lock:
            if step.options.changes_files:
                await step.scope.order.settle()
                await self.changes.add_to(outcome)
            self.changes.note_finished(step.id)
            for job, step_id in self._jobs.copy().items():
                # What a successful step leaves running is background work, which may never end.
                if step_id == step.id and outcome.status == SUCCEEDED:
                    self._jobs.pop(job, None)
            yield

    async def before_suspension(self) -> None:
        """Stores the changes since the last step, because the folder is about to be removed."""
        # A running section is waiting too, and writes its files again after the wait.
        if not self.is_open or not self.changes.has_starting_point or self._running:
            return
        async with self._outcome_lock:
            await self.changes.add_before_wait()
        await self.run.writer.flush()

    async def restore(self, outcome: Entry | None) -> None:
        """Gives the folder the files that it had when a replayed step or wait ended.

        Pass None for a new step or wait. It gets all changes that were stored before earlier waits.
        """
        if self.is_open:
            await self.changes.restore(outcome)
