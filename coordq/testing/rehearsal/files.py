"""Finds the files that steps leave outside the workspace, which another machine would lack."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final

from coordq.base import clock
from coordq.base.wording import join_names
from coordq.testing.rehearsal.run import WatchedRun, current_run, is_inside
from coordq.work.replay.effects.call_stack import (
    START_FOLDER,
    CallStack,
    Place,
    is_disposable,
    shown_path,
)
from coordq.work.replay.files.file_versions import walk

SCANNED_MAX: Final = 50_000
"""The most entries that are read after a command. A rehearsal can afford more than a worker."""
CLOCK_TICK_MS: Final = 20
"""How much older than the clock a file's time may be, since the kernel updates it in ticks."""
_NAMES_SHOWN: Final = 3
_HIDDEN: Final = re.compile(r"(^|/)\.")
_CURE: Final = "Write into ctx.workspace(). If all workers share the disk, set check_files=False."


@dataclass(frozen=True)
class _Write:
    """A file that a step or section has written, or a folder in which it has run a command."""

    path: str
    place: Place
    step_id: str
    is_housekeeping: bool = False
    command_began_ms: int = 0
    """When the command was started, or 0 if `path` is a file."""


@dataclass
class _RunFiles:
    """What one run has done with files."""

    pending: list[_Write] = field(default_factory=list)
    """The writes of the steps and sections that have not finished."""
    written: set[str] = field(default_factory=set)
    """The files that Python code has written, in steps or outside."""
    replaced: set[str] = field(default_factory=set)
    """The files that the handler has emptied outside steps, as a replay does too."""
    left_by_commands: dict[str, int] = field(default_factory=dict)
    """When each file that a command has left was changed, so that the next one is not blamed."""


class FileCheck:
    """Collects the files that each run writes. All paths are absolute."""

    def __init__(self) -> None:
        self._runs: dict[WatchedRun, _RunFiles] = defaultdict(_RunFiles)
        self._temporary: set[str] = set()
        """The files and folders that the module `tempfile` has created."""
        self._left_behind: dict[str, str] = {}
        """Maps the temporary files that finished steps have left to the names of those steps."""
        self._first_reads: dict[str, dict[str, tuple[float, Place]]] = defaultdict(dict)
        """By task ID, the files that a replay has read, with their times and the reading lines."""

    def record_temporary(self, path: str) -> None:
        """Records a file or folder with a random name."""
        self._temporary.add(path)

    def _is_temporary(self, path: str) -> bool:
        return not self._temporary.isdisjoint(map(str, [path, *Path(path).parents]))

    def is_safe_to_extend(self, run: WatchedRun, path: str) -> bool:
        """Returns whether a replay starts with a new copy of the file, or the file is a log."""
        is_new = run.is_in_workspace(path) or self._is_temporary(path)
        return is_new or path in self._runs[run].replaced or is_disposable(path)

    def record_write(self, path: str, *, is_emptied: bool = False) -> None:
        """Records that the caller writes a file."""
        run = current_run()
        if run is None or run.is_in_workspace(path) or is_disposable(path):
            return
        files = self._runs[run]
        files.written.add(path)
        if not (step_id := run.enclosing_id):
            files.replaced |= {path} if is_emptied else set()
        elif not (stack := CallStack()).is_harmless:
            is_housekeeping = bool(stack.library and _HIDDEN.search(shown_path(path)))
            files.pending.append(_Write(path, run.place_of(stack), step_id, is_housekeeping))

    def record_read(self, path: str) -> None:
        """Reports a temporary file that a finished step has left, and that is used later."""
        run = current_run()
        if run is None:
            return
        if step := self._left_behind.get(path):
            message = f"reads {path}, which {step} wrote. Another machine will not have it. {_CURE}"
            run.report("file", run.place_of(CallStack()), message)
        is_input = run.dry_replay and path not in self._runs[run].written
        if is_input and not run.is_in_workspace(path) and not is_disposable(path):
            with suppress(OSError):
                read = Path(path).stat().st_mtime * 1000, run.place_of(CallStack())
                self._first_reads[run.ctx.task_id].setdefault(path, read)

    def changed_input(self, task_id: str, since_ms: int) -> tuple[str, Place] | None:
        """Returns a file that a replay has read, and that has changed since the task began."""
        reads = self._first_reads[task_id].items()
        changed = ((path, place) for path, (at_ms, place) in reads if at_ms > since_ms)
        return next(changed, None)

    def record_command(self, folder: str) -> None:
        """Records that the caller starts a program, whose writes Python does not see."""
        run = current_run()
        if run is None or not (step_id := run.enclosing_id) or (stack := CallStack()).is_harmless:
            return
        for path in {folder, str(START_FOLDER)}:
            write = _Write(path, run.place_of(stack), step_id, command_began_ms=clock.now_ms())
            self._runs[run].pending.append(write)

    def record_finished_step(self, run: WatchedRun, step_id: str, step: str) -> None:
        """Reports the files that a step or section leaves behind. `step` is its description."""
        files = self._runs[run]
        writes = [write for write in files.pending.copy() if is_inside(write.step_id, step_id)]
        faults: dict[Place, dict[str, None]] = defaultdict(dict)
        for write in writes:
            files.pending.remove(write)
            for path in _files_left_by(run, write, files):
                if self._is_temporary(path):
                    self._left_behind[path] = step
                elif write.is_housekeeping or not run.handler.check_files:
                    message = f"{step} writes {shown_path(path)}, which stays on this machine."
                    run.report("file", write.place, message, is_fault=False)
                else:
                    faults[write.place][shown_path(path)] = None
        for place, paths in faults.items():
            names = join_names(list(paths), _NAMES_SHOWN)
            problem = "A replay skips that, so another machine will not have the file"
            run.report("file", place, f"writes {names} in {step}. {problem}. {_CURE}")


def _files_left_by(run: WatchedRun, write: _Write, files: _RunFiles) -> Iterator[str]:
    if not write.command_began_ms:
        if Path(write.path).is_file():
            yield write.path
        return
    for path in sorted(filter(None, islice(walk(write.path), SCANNED_MAX))):
        with suppress(OSError):
            status = os.lstat(path)
            is_new = status.st_ctime * 1000 > write.command_began_ms - CLOCK_TICK_MS
            is_known = path in files.written or run.is_in_workspace(path)
            was_reported = files.left_by_commands.get(path) == status.st_ctime_ns
            if is_new and not is_known and not was_reported and not is_disposable(path):
                files.left_by_commands[path] = status.st_ctime_ns
                yield path
