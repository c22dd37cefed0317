"""Holds a replay that lacks files which its finished steps have written outside a workspace.

An audit hook sees each file that Python code opens for writing. The paths are stored with the
outcome of the step or section, and the next run checks that they exist. The contents are not
stored, because they may be large or secret, and other tasks may share the folder.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from coordq.base.handler_state import current_workspace, inherit_variables
from coordq.base.import_hooks import once
from coordq.base.wording import join_names
from coordq.errors import InvalidInput
from coordq.work.handlers.replay.errors.final_errors import mark_final
from coordq.work.handlers.replay.identity import current_section, current_step
from coordq.work.tasks.journal.model import HANDLED, Entry

if TYPE_CHECKING:
    from coordq.work.handlers.replay.files.workspace import Workspace
    from coordq.work.handlers.replay.run import DurableRun

NOTED_MAX: Final = 20
"""The most files that a run notes. A replay on another disk lacks them all, so a few are enough."""
OPENED_MAX: Final = 1000
"""The most paths that a step collects. Many may be temporary files that are gone at its end."""
_NAMES_SHOWN: Final = 3
_IGNORED_NAME: Final = re.compile(
    r"\..*|logs?|.*\.log(\..*)?|__pycache__|.*\.pyc|coordq-workspace-.*"
)
"""Matches hidden names, logs, bytecode and workspaces, as the name of a file or of its folders."""


class WrittenFiles:
    """The files that one run's steps and sections write below the worker's folder.

    Args:
        root: The folder in which the worker was started, or "" to turn the check off.
    """

    def __init__(self, run: DurableRun, root: str) -> None:
        self._run = run
        self._root = root
        # Skip the check for a cancelled task, so that its clean-up steps still run.
        self.needs_check = bool(root) and run.dry_replay is None and not run.claim.stop_reason
        self._noted: list[str] = []
        """The paths that the journal lists, and that existed when they were last checked."""
        self._opened: dict[str, dict[str, None]] = {}
        """For each running step or section, the paths that it has opened, as an ordered set."""

    def watch(self) -> None:
        """Makes sure that the files of the step or section that is about to run are seen."""
        if self._root:
            install_audit_hook()

    def check(self) -> None:
        """Holds the task if a file of its finished steps is missing. Only the first call checks."""
        if not self.needs_check:
            return
        self.needs_check = False
        paths = self._run.journal.written_files()
        missing = [path for path in paths if not self._exists(path)]
        if not missing:
            self._noted = paths
            return
        names = join_names([repr(path) for path in missing], _NAMES_SHOWN)
        self._run.order.hold_for_files(
            missing,
            f"Finished steps have written {names}, which this worker cannot find in {self._root}",
            "A worker that has the files continues the task. To keep files with the task, write "
            "them into ctx.workspace(), or give all workers a shared disk. If they are only "
            "scratch files, declare the task with check_files=False",
        )

    def note_open(self, file: str | bytes) -> None:
        """Records that the caller opens a file for writing. Any thread may call this."""
        if not self._root:
            return
        path = _relative_path(file, self._root)
        if path is None:
            return
        # The section of a resumed tool has no outcome of its own, so tell its step too.
        for owner in filter(None, [self._run.enclosing, self._run.steps.current]):
            opened = self._opened.setdefault(owner.id, {})
            if len(opened) < OPENED_MAX:
                opened[path] = None

    def add_to(self, outcome: Entry) -> None:
        """Lists the new files of a step or section in its outcome."""
        self.note_removals()
        had_none = not self._noted
        for owner_id in list(self._opened):
            if not f"{owner_id}/".startswith(f"{outcome.id}/"):
                continue
            for path in list(self._opened.pop(owner_id)):
                has_room = len(self._noted) < NOTED_MAX
                if has_room and path not in self._noted and self._exists(path):
                    self._noted.append(path)
                    outcome.written_files = [*outcome.written_files, path]
        outcome.tracks_files = bool(self._noted)
        if had_none and self._noted and (workspace := self._run.workspace):
            workspace.log(
                f"warning: a step has written {self._noted[0]!r} outside the workspace, where it "
                "is not stored. Look for a relative path, or one that is computed at import"
            )

    def note_removals(self) -> bool:
        """Adds an entry if the task has removed or renamed noted files. Returns whether it has."""
        removed = [path for path in self._noted if not self._exists(path)]
        if removed:
            self._noted = [path for path in self._noted if path not in removed]
            # Older releases reject unknown kinds of entries, but ignore an empty `handled` entry.
            self._run.writer.add(Entry(HANDLED, body=b"{}", removed_files=removed))
        return bool(removed)

    async def store_removals(self) -> None:
        """Like `note_removals`, but also waits until the entry is stored."""
        if self.note_removals():
            await self._run.writer.flush()

    def _exists(self, path: str) -> bool:
        return os.path.isfile(f"{self._root}/{path}")  # noqa: PTH113 - it never raises


def _relative_path(file: str | bytes, root: str) -> str | None:
    """Returns a file's path relative to `root`, or None if the check leaves the file out."""
    path = Path(os.path.realpath(os.fsdecode(file)))
    temporary = Path(os.path.realpath(tempfile.tempdir or "/tmp"))  # noqa: S108 - nothing is written
    is_temporary = path.is_relative_to(temporary) and not Path(root).is_relative_to(temporary)
    if is_temporary or not path.is_relative_to(root):
        return None
    relative = path.relative_to(root)
    is_ignored = any(map(_IGNORED_NAME.fullmatch, relative.parts))
    # An entry's header cannot hold a name that is not valid UTF-8.
    return str(relative) if str(relative).isprintable() and not is_ignored else None


@once
def install_audit_hook() -> None:
    """Installs the hook, which stays for the life of the process."""
    with suppress(OSError):
        tempfile.gettempdir()  # This sets `tempfile.tempdir`. The hook must not open files itself.
    pid = os.getpid()

    def on_audit_event(event: str, args: tuple[Any, ...]) -> None:
        if event == "open":
            if args[2] & (os.O_WRONLY | os.O_RDWR):
                _on_open_for_writing(args[0])
        elif event == "os.chdir" and os.getpid() == pid:
            _on_chdir(args[0])

    sys.addaudithook(on_audit_event)


def _on_open_for_writing(file: str | bytes | int) -> None:
    inherit_variables()
    step, section = current_step.get(), current_section.get()
    if isinstance(file, int) or not (step or section):
        return
    run = step.scope.run if step else section.run
    with suppress(OSError, ValueError):  # `open` reports an invalid path itself.
        run.written_files.note_open(file)


def _on_chdir(folder: str | bytes | int) -> None:
    """Rejects a change into the workspace, where the process's other tasks would then write too."""
    inherit_variables()
    workspace = cast("Workspace | None", current_workspace.get())
    if workspace is None or workspace.may_chdir or isinstance(folder, int):
        return
    if Path(os.path.realpath(os.fsdecode(folder))).is_relative_to(workspace.path):
        error = InvalidInput(
            "The task cannot change into its workspace, because all tasks of a worker's process "
            'share one working directory. Declare the task with isolation="process", or pass the '
            "folder to its tools."
        )
        workspace.run.note_mistake(mark_final(error))
        raise error
