"""Holds a replay that lacks what its finished steps have done to files outside a workspace.

An audit hook sees when a step opens a file for writing, deletes or renames one, starts a command or
connects to SQLite, and `databases.py` sees its statements. The step's outcome lists the files that
have then changed, with their versions. The contents are not stored, because they may be large or
secret, and tasks may share the folder.

A replay checks twice. At its first call, the files that Python code has written must exist. The
versions are compared later, when it has replayed the last step that has changed a file, because the
handler's own set-up may write the files again until then.

A digest alone cannot tell another task's change from another machine's copy, so the folder also
gets a random ID, in the extended attribute `user.coordq.disk`.

The hook is installed when a process runs its first step. It also rejects a `chdir` into a workspace
before it happens, since a later check could not tell which task had made it.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from coordq.base.handler_state import (
    claims_of_caller,
    current_step,
    current_workspace,
    inherit_variables,
)
from coordq.base.import_hooks import once
from coordq.base.subprocesses import before_async_command
from coordq.base.wording import join_names
from coordq.errors import InvalidInput
from coordq.work.journal.model import HANDLED, Entry, FileChange
from coordq.work.replay.effects.call_stack import is_disposable
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.files.databases import (
    databases,
    note_connection,
    note_database,
    note_open_databases,
    sqlite_file,
    statement_observers,
)
from coordq.work.replay.files.file_versions import (
    IGNORED_NAME,
    Baseline,
    disk_of,
    versions_of,
)
from coordq.work.replay.identity import current_section, running_task

if TYPE_CHECKING:
    from coordq.work.replay.files.workspace import Workspace
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.scope import Scope
    from coordq.work.tasks.control_exceptions import JournalMismatch

NOTED_MAX: Final = 20
"""The most files, and deletions, that a run notes. Another disk would lack them all."""
OPENED_MAX: Final = 1000
"""The most paths that a step collects. Many may be temporary files that are gone at its end."""
HEAD_START_S: Final = 0.02
"""How long a blocking call on an event loop, such as `subprocess.run`, waits for a scan."""
_NAMES_SHOWN: Final = 3
_ADVICE: Final = (
    "A worker that has the files continues the task. To keep files with the task, write them into "
    "ctx.workspace(), or give all workers a shared disk. If they are only scratch files, declare "
    "the task with check_files=False"
)
_OF_SYSTEM: Final = re.compile(r"/|/(dev|proc|run|sys|var/tmp)(/.*)?")
_SELECT: Final = re.compile(r"(?i)\s*select\b[^;]*;?\s*")
_EVENTS: Final = frozenset(
    ["os.remove", "os.rename", "os.system", "os.truncate", "shutil.rmtree", "subprocess.Popen"]
)
"""The audit events, apart from `open` and SQLite's, after which files may have changed."""


class WrittenFiles:
    """The files that one run's steps and sections write outside a workspace.

    Args:
        root: The folder in which the worker was started, or "" to turn the check off. The paths
            below it are stored as relative ones, since each release may have a folder of its own.
    """

    def __init__(self, run: DurableRun, root: str) -> None:
        self._run = run
        self._root = root
        # Skip the check for a cancelled task, so that its clean-up steps still run.
        self._needs_check = bool(root) and run.dry_replay is None and not run.claim.stop_reason
        self._noted: list[str] = []
        """The paths that the journal lists, and that existed when they were last checked."""
        self._deleted: set[str] = set()
        self._baselines: dict[str, dict[str, Baseline]] = {}
        """For each running step or section, the files and folders that it may have changed."""
        last_entry, changes = run.journal.file_changes() if self._needs_check else (0, {})
        self._unchecked = changes
        """The changes of earlier runs to each file, until the versions have been compared."""
        self._last_entry = last_entry
        self._created = {path for path, (first, *_) in changes.items() if not first.before}
        """The files that did not exist before the task, so that their deletion needs no check."""

    def watch(self, owner_id: str) -> None:
        """Makes sure that the files of the step or section that is about to run are seen."""
        if self._root:
            install_audit_hook()
            # The step may write through a connection whose statements are not seen.
            for database in list(databases):
                self._add_baseline([owner_id], database)

    def check(self) -> None:
        """Holds the task if a file of its finished steps is missing. Only the first call checks."""
        if not self._needs_check:
            return
        self._needs_check = False
        paths = self._run.journal.written_files()
        missing = [path for path in paths if not self._exists(path)]
        if not missing:
            self._noted = paths
            return
        self._hold(missing, f"written {_names(missing)}, which this worker cannot find")

    def skip_checks(self) -> None:
        """Turns both checks off."""
        self._needs_check, self._unchecked = False, {}

    async def check_versions(self, scope: Scope, replayed: Entry | None = None) -> None:
        """Holds the task, and closes `scope`, if the changes of its finished steps are lost.

        Args:
            scope: The scope of the call that the handler has reached.
            replayed: That call's stored outcome, or None if the replay is over.
        """
        changes = self._unchecked
        if not changes or (replayed and replayed.number < self._last_entry):
            return
        lost = await _in_thread(self._find_lost, changes)
        if not self._unchecked or self._run.scope.is_closed:  # A parallel call was faster.
            return
        if lost:
            problem = f"changed {_names(lost)}, but this worker lacks those changes"
            scope.close_for(self._hold(lost, problem))
            return
        self._unchecked = {}
        self._deleted |= {path for path, (*_, last) in changes.items() if not last.after}
        known = {*self._deleted, *self._noted}
        self._noted += [path for path in changes if path not in known]

    def _find_lost(self, changes: dict[str, list[FileChange]]) -> list[str]:
        versions = versions_of(map(self._absolute, changes)).values()
        pairs = zip(changes.values(), versions, strict=True)
        return [history[-1].path for history, now in pairs if self._is_lost(history, *now)]

    def _is_lost(self, history: list[FileChange], version: str, modified_ns: int) -> bool:
        last = history[-1]
        if version == last.after:
            return False
        if last.disk != disk_of(self._absolute(last.path), self._root):
            return True
        # On the same disk, any other version may be another task's work, unless it is an old one.
        originals = {one.before for one in history} - {one.after for one in history}
        if version and (version in originals or modified_ns < last.modified_ns):
            return True
        # The handler's set-up may have removed or created the file, in this run or in a held one.
        run = self._run
        existed = bool(last.after) if run.claim.is_held else last.path in run.journal.files_at_start
        return existed != bool(version)

    def _hold(self, paths: list[str], problem: str) -> JournalMismatch:
        self._noted, self._unchecked = [], {}  # The lost files must not be stored as removed.
        where = "" if paths[0].startswith("/") else f" in {self._root}"
        problem = f"Finished steps have {problem}{where}"
        return self._run.order.hold_for_files(paths, problem, _ADVICE)

    def note_use(self, path: str | bytes, *, is_written: bool, is_used: bool) -> list[Baseline]:
        """Records that the caller may change a file or a folder. Any thread may call this.

        Returns:
            The baselines that are still being read, and for which the change should wait.
        """
        # The section of a resumed tool has no outcome of its own, so tell its step too.
        owners = [one.id for one in (self._run.enclosing, self._run.steps.current) if one]
        if not (self._root and owners):
            return []
        baselines = self._add_baseline(owners, os.path.realpath(os.fsdecode(path)))
        for baseline in baselines:
            baseline.is_written |= is_written
            baseline.is_used |= is_used
        return [baseline for baseline in baselines if baseline.is_scanning]

    def _add_baseline(self, owners: list[str], path: str) -> set[Baseline]:
        """Returns the baselines that the owners have of `path`, after adding the missing ones."""
        if _stored_path(path, self._root) is None:
            return set()
        tables = [self._baselines.setdefault(owner_id, {}) for owner_id in owners]
        if lacking := [one for one in tables if path not in one and len(one) < OPENED_MAX]:
            baseline = Baseline(path)
            for table in lacking:
                table.setdefault(path, baseline)
        return {table[path] for table in tables if path in table}

    async def add_to(self, outcome: Entry) -> None:
        """Lists the files that a step or section has changed in its outcome."""
        if not (self._baselines or self._noted):
            return
        owners = [one for one in list(self._baselines) if f"{one}/".startswith(f"{outcome.id}/")]
        baselines = [one for owner in owners for one in list(self._baselines.pop(owner).values())]
        # If all writers of a database are seen, a change without a write is another task's.
        baselines = [one for one in baselines if one.is_used or not databases.get(one.path)]
        # The baselines of databases cost less than a thread.
        is_quick = all(one.path in databases for one in baselines)
        find = partial(self._find_changes, baselines)
        changes = find() if is_quick else await _in_thread(find)
        self.note_removals()
        had_none = not self._noted
        outcome.file_changes = [change for change in changes if self._note(change)]
        # A command's folder may also have other tasks' files, which they are free to remove.
        written = {one.path for one in baselines if one.is_written}
        # Elsewhere, a file may be meant for another program, which removes it.
        kept = [one.path for one in outcome.file_changes if one.after and one.path[0] != "/"]
        outcome.written_files = [path for path in kept if self._absolute(path) in written]
        outcome.tracks_files = bool(self._noted)
        if had_none and outcome.written_files and (workspace := self._run.workspace):
            workspace.log(
                f"warning: a step has written {self._noted[0]!r} outside the workspace, where it "
                "is not stored. Look for a relative path, or one that is computed at import"
            )

    def _find_changes(self, baselines: list[Baseline]) -> list[FileChange]:
        before: dict[str, str] = {}
        for baseline in baselines:
            for file, version in baseline.changed_files().items():
                if baseline.is_written or not is_disposable(file.removeprefix(f"{self._root}/")):
                    before.setdefault(file, version)
        changes = []
        for file, (after, modified_ns) in versions_of(before).items():
            if (before[file] or after) and (path := _stored_path(file, self._root)):
                disk = disk_of(file, self._root)
                changes.append(FileChange(path, before[file], after, modified_ns, disk))
        return changes

    def _note(self, change: FileChange) -> bool:
        """Returns whether a change is to be stored, and keeps track of its file."""
        path = change.path
        if not change.after:
            if path not in self._created and len(self._deleted) < NOTED_MAX:
                self._deleted.add(path)
            return path in self._deleted
        if path not in self._noted and (len(self._noted) < NOTED_MAX or path in self._deleted):
            self._noted.append(path)
            if not change.before and path not in self._deleted:
                self._created.add(path)
        return path in self._noted

    def note_removals(self) -> bool:
        """Adds an entry if the task has removed or renamed noted files. Returns whether it has."""
        removed = [path for path in self._noted if not self._exists(path)]
        if removed:
            self._noted = [path for path in self._noted if path not in removed]
            self._run.writer.add(Entry(HANDLED, body=b"{}", removed_files=removed))
        return bool(removed)

    async def store_removals(self) -> None:
        """Like `note_removals`, but also waits until the entry is stored."""
        if self.note_removals():
            await self._run.writer.flush()

    def _exists(self, path: str) -> bool:
        return os.path.isfile(self._absolute(path))  # noqa: PTH113 - it never raises

    def _absolute(self, path: str) -> str:
        return str(Path(self._root, path))


def _names(paths: list[str]) -> str:
    return join_names([repr(path) for path in paths], _NAMES_SHOWN)


def _in_thread[T](function: Callable[..., T], *args: object) -> asyncio.Future[T]:
    # Use an empty `contextvars` context, or the worker would count the thread as the task's own.
    pool = ThreadPoolExecutor(1, "coordq-files")
    job = Context().run(pool.submit, function, *args)
    pool.shutdown(wait=False)
    return asyncio.wrap_future(job)


def _stored_path(real_path: str, root: str) -> str | None:
    """Returns a path as the journal has it, or None if the check leaves it out."""
    path = Path(real_path)
    temporary = Path(os.path.realpath(tempfile.tempdir or "/tmp"))  # noqa: S108 - nothing is written
    is_temporary = path.is_relative_to(temporary) and not Path(root).is_relative_to(temporary)
    if path.is_relative_to(root):
        path = path.relative_to(root)
    elif _OF_SYSTEM.fullmatch(real_path) or is_disposable(real_path):
        return None
    is_ignored = is_temporary or any(map(IGNORED_NAME.fullmatch, path.parts))
    # An entry's header cannot hold a name that is not valid UTF-8.
    return str(path) if str(path).isprintable() and not is_ignored else None


@once
def install_audit_hook() -> None:
    """Installs the hook, which stays for the life of the process."""
    with suppress(OSError):
        tempfile.gettempdir()  # This sets `tempfile.tempdir`. The hook must not open files itself.
    pid = os.getpid()
    note_open_databases()

    def on_audit_event(event: str, args: tuple[Any, ...]) -> None:
        if event == "open":
            if args[2] & (os.O_WRONLY | os.O_RDWR):
                _on_use(args[0], is_written=True)
        elif event in _EVENTS:
            for path in _paths_of(event, args):
                _on_use(path)
        elif event == "sqlite3.connect":
            _on_connect(args[0])
        elif event == "os.chdir" and os.getpid() == pid:
            _on_chdir(args[0])

    sys.addaudithook(on_audit_event)
    statement_observers.append(_on_statement)
    before_async_command.append(_before_async_command)


def _paths_of(event: str, args: tuple[Any, ...]) -> Sequence[Any]:
    """Returns the files or folders that an audit event may change."""
    if event in {"subprocess.Popen", "os.system"}:
        return [args[2] or "."] if event == "subprocess.Popen" else ["."]
    if event == "os.truncate":
        return args[:1]
    # The arguments are paths, and then for each the descriptor of the folder that it is in, if any.
    paths, folders = args[: len(args) // 2], args[len(args) // 2 :]
    return [path for path, folder in zip(paths, folders, strict=True) if folder in {None, -1}]


def _on_connect(database: object) -> None:
    if path := sqlite_file(database):
        note_connection(path)
        _note_use(path, is_used=False)


def _on_statement(path: str, sql: str) -> None:
    if not _SELECT.fullmatch(sql):
        # A thread that belongs to no task, such as aiosqlite's, may be writing for any task.
        note_database(path, is_watched=bool(claims_of_caller()))
        _note_use(path)


async def _before_async_command(folder: str | bytes) -> None:
    for baseline in _note_use(folder):
        await _in_thread(baseline.wait)


def _on_use(file: str | bytes | int, *, is_written: bool = False) -> None:
    for baseline in _note_use(file, is_written=is_written):
        baseline.wait(HEAD_START_S if running_task() else None)


def _note_use(
    file: str | bytes | int, *, is_written: bool = False, is_used: bool = True
) -> list[Baseline]:
    inherit_variables()
    step, section = current_step.get(), current_section.get()
    if not isinstance(file, int) and (step or section):
        run = step.scope.run if step else section.run
        with suppress(OSError, TypeError, ValueError):  # The caller reports an invalid path itself.
            files: WrittenFiles = run.written_files
            return files.note_use(file, is_written=is_written, is_used=is_used)
    return []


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
