"""Finds out which files have changed, and which disk they are on.

A *version* is a short digest of a file, or "" if there is no such file.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
import stat
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.work.replay.files.databases import databases
from coordq.work.replay.identity import running_task

# ruff: noqa: PTH116 - a scan makes thousands of these calls, and `Path` would double their cost

SCANNED_MAX: Final = 2000
"""The most entries of a folder and its subfolders that a scan reads, the nearest first."""
HASHED_MAX: Final = 256 * 1024
"""The version of a larger file depends on its size and time, and not on its content."""
_PART_OF_PROJECT: Final = (
    r"\.(git(hub|lab.*|ignore|attributes)|circleci|devcontainer|husky|vscode|env.*|editorconfig"
    r"|\w+(rc|ignore)|.+\.(js|md|toml|ya?ml)|\w+rc\.json)$"
)
IGNORED_NAME: Final = re.compile(
    rf"(?!{_PART_OF_PROJECT})\..*"
    r"|logs?|.*\.log(\..*)?|__pycache__|.*\.pyc|coordq-workspace-.*|.*-(wal|shm|journal)"
)
"""Matches hidden names, logs, bytecode, workspaces and SQLite's side files, also as folders.

Libraries keep their own state under countless hidden names, so only well-known ones count.
"""
_NOT_SCANNED: Final = re.compile(r"/(dev|proc|run|sys)|.*/(node_modules|site-packages)")
_DISK_ATTRIBUTE: Final = "user.coordq.disk"


class _Stamp(NamedTuple):
    size: int
    modified_ns: int
    log: object
    """The stamp of a database's write-ahead log, which gets the writes first."""


_known_versions: Final[dict[tuple[str, _Stamp], str]] = {}


class Baseline:
    """A file or a folder, as it was before a step did something that may change it."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.is_written = False
        """Whether the step opens the file for writing, so that it counts as changed."""
        self.is_used = False
        """Whether the step has done something that may change it, apart from connecting to it."""
        self._began_ms = clock.now_ms()
        self._stamps: dict[str, _Stamp] = {}
        self._versions: dict[str, str] = {}
        self._is_complete = False
        self._thread = None
        if running_task() and Path(path).is_dir():
            self._thread = BackgroundTasks.start_thread(self._read, name="coordq-scan")
        else:
            self._read()

    def _read(self) -> None:
        self._stamps, self._is_complete = _scan(self.path)
        open_files = cache(_open_files)
        for file, stamp in self._stamps.items():
            known = _known_versions.get((file, stamp))
            self._versions[file] = known or _version(file, stamp, open_files)

    @property
    def is_scanning(self) -> bool:
        """Whether a thread is still reading the folder, for a caller on an event loop."""
        return self._thread is not None and self._thread.is_alive()

    def wait(self, timeout_s: float | None = None) -> None:
        """Blocks until the folder has been read."""
        if self._thread is not None:
            self._thread.join(timeout_s)

    def changed_files(self) -> dict[str, str]:
        """Returns the earlier version of each file that has been created, changed or deleted."""
        self.wait()
        before = self._stamps
        now, _ = _scan(self.path)
        changed = [self.path] if self.is_written else []
        changed += [file for file in before.keys() - now.keys() if not _stamp(file)]
        for file, stamp in now.items():
            # A scan in a thread may have come too late, so the time of the change counts too.
            is_recent = self._began_ms < stamp.modified_ns // 10**6 <= clock.now_ms()
            is_known = file in before or self._is_complete
            if is_recent or (is_known and before.get(file) != stamp):
                changed.append(file)
        return {file: self._versions.get(file, "") for file in changed}


def versions_of(files: Iterable[str]) -> dict[str, tuple[str, int]]:
    """Returns the version of each file, and when it was changed. A missing file has the time 0."""
    open_files = cache(_open_files)
    stamps = {file: _stamp(file) for file in files}
    return {
        file: (_version(file, stamp, open_files), stamp.modified_ns) if stamp else ("", 0)
        for file, stamp in stamps.items()
    }


def _stamp(file: str) -> _Stamp | None:
    with suppress(OSError):
        status = os.stat(file)
        log = _stamp(f"{file}-wal") if file in databases else None
        if stat.S_ISREG(status.st_mode):
            return _Stamp(status.st_size, status.st_mtime_ns, log if log and log.size else None)
    return None


def _version(file: str, stamp: _Stamp, open_files: Callable[[], set[tuple[int, int]]]) -> str:
    content = repr(stamp).encode()
    with suppress(OSError):
        # Closing a file releases all of the process's locks on it, which can corrupt a database.
        if stamp.size <= HASHED_MAX and file not in databases:
            status = os.stat(file)
            if (status.st_dev, status.st_ino) not in open_files():
                content = Path(file).read_bytes()
    if len(_known_versions) > 2 * SCANNED_MAX:
        _known_versions.clear()
    version = _known_versions[file, stamp] = hashlib.sha256(content).hexdigest()[:12]
    return version


def _open_files(descriptors: Iterable[int] = ()) -> set[tuple[int, int]]:
    """Returns the device and inode of these descriptors, or else of all that the process has."""
    found = set()
    for descriptor in descriptors or map(int, os.listdir("/dev/fd")):  # noqa: PTH208
        with suppress(OSError):
            status = os.fstat(descriptor)
            found.add((status.st_dev, status.st_ino))
    return found


def _scan(path: str) -> tuple[dict[str, _Stamp], bool]:
    """Returns the stamp of a file or those of a folder's files, and whether that is all of them."""
    if stamp := _stamp(path):
        return {path: stamp}, True
    entries = list(islice(walk(path), SCANNED_MAX))
    stamps = {file: stamp for file in entries if file and (stamp := _stamp(file))}
    return stamps, len(entries) < SCANNED_MAX


def walk(top: str) -> Iterator[str]:
    """Yields the path of each file that counts, and "" for each other entry."""
    own_output = {inode for _, inode in _open_files([1, 2])}
    folders = [top]
    for folder in folders:
        with suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                counts = not IGNORED_NAME.fullmatch(entry.name) and entry.inode() not in own_output
                is_folder = entry.is_dir(follow_symlinks=False)
                if counts and is_folder and _is_scanned(entry.path):
                    folders.append(entry.path)
                yield entry.path if counts and entry.is_file(follow_symlinks=False) else ""


def _is_scanned(folder: str) -> bool:
    is_environment = os.access(f"{folder}/pyvenv.cfg", os.F_OK)
    return not (is_environment or _NOT_SCANNED.fullmatch(folder))


def disk_of(file: str, root: str) -> str:
    """Returns an ID that only the workers have which see this very file, and not a copy."""
    top = Path(file).parent
    while top.is_relative_to(root) and top != Path(root) and not os.path.ismount(top):
        top = top.parent
    mark = b""
    # Containers of one image have the same inodes, so the folder also gets a random mark.
    if sys.platform == "linux":
        with suppress(OSError):
            os.setxattr(top, _DISK_ATTRIBUTE, secrets.token_hex(4).encode(), os.XATTR_CREATE)
        with suppress(OSError):
            mark = os.getxattr(top, _DISK_ATTRIBUTE)
    with suppress(OSError):
        return f"{top.stat().st_ino} {mark.decode()}"
    return ""
