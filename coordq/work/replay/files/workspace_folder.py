"""The life of a workspace's folder on the disk: its creation, its one thread, and its removal."""

from __future__ import annotations

import asyncio
import contextvars
import os
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from coordq.base.untrusted_data import READ_ERRORS
from coordq.errors import CoordqError
from coordq.work.journal.workspaces import private_folder
from coordq.work.journal.workspaces.folder import Folder, MissingFolder, Stamps, make_empty
from coordq.work.replay.errors.final_errors import mark_final

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun

STEP_KEY: Final = "<workspace>"
"""The start of the keys of the steps that a workspace adds to the journal."""
POLL_S: Final = 0.05
LOCK_TRIES: Final = 20
EXCLUDE_IT: Final = "Make the path readable, or name it in ctx.workspace(exclude=[...])"


class WorkspaceFolder:
    """The folder of one workspace, which this run has locked for itself."""

    files: Folder
    """Reads and writes the files. It exists from `create` to `remove`; use it in `in_thread`."""

    def __init__(self, run: DurableRun, path: Path) -> None:
        self._run = run
        self._path = path
        self._thread = ThreadPoolExecutor(1, "coordq-workspace")
        """Does all work on the disk in order, so that the folder is never removed during a scan."""
        self._descriptor: int | None = None
        self._error: BaseException | None = None
        """Why the folder can no longer be trusted, if storing or restoring has failed."""

    async def create(self, exclude: Sequence[str], on_special_file: Callable[[str], None]) -> bool:
        """Creates the empty folder. Returns False if an earlier run of the task still uses it."""

        def create() -> bool:
            # The lock's holder may be about to finish removing the folder, so try a few times.
            for _ in range(LOCK_TRIES):
                self._descriptor = private_folder.acquire(self._path.parent)
                if self._descriptor is not None:
                    make_empty(self._descriptor)
                    os.mkdir(self._path.name, dir_fd=self._descriptor)
                    self.files = Folder(self._descriptor, self._path.name, exclude, on_special_file)
                    return True
                time.sleep(POLL_S)
            return False

        with self.failing_the_run("The workspace cannot be created"):
            return await self.in_thread(create)

    def remove(self) -> Future[None]:
        """Starts to remove the folder, after the work that is queued. Any thread may call this."""

        def remove() -> None:
            vars(self).pop("files", None)  # Copies of the context variables may keep this object.
            if self._descriptor is not None:
                private_folder.remove(self._path.parent, self._descriptor)

        removal = self._thread.submit(remove)
        self._thread.shutdown(wait=False)
        return removal

    def set_baseline(self, stamps: Stamps) -> None:
        """Makes later scans report only what differs from `stamps`. Does not wait."""
        self._thread.submit(self.files.set_baseline, stamps)

    def in_thread[T](self, function: Callable[..., T], *args: object) -> asyncio.Future[T]:
        """Calls a function in the folder's thread."""
        # Use an empty `contextvars` context, or the files would count as written by a step.
        job = contextvars.Context().run(self._thread.submit, function, *args)
        return asyncio.wrap_future(job)

    async def scan[T](self, scan: Callable[[Folder], T]) -> T:
        """Calls a function that reads the folder. An error ends the run."""
        with self.failing_the_run("The workspace cannot be read", EXCLUDE_IT):
            return await self.in_thread(scan, self.files)

    @contextmanager
    def failing_the_run(
        self, problem: str, advice: str = "Check the worker's disk", *, is_final: bool = False
    ) -> Iterator[None]:
        """Makes an error in the block end the run, since the folder would differ in a replay."""
        if self._error is not None:
            raise self._error
        try:
            yield
        except MissingFolder as missing:
            self._error = self._run.order.hold_for_files(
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
            self._run.fail(error)
            raise error from None
