"""Finds, reads and applies the changes to a folder. Every call blocks, and none follows a link.

Other processes may change the folder at any moment. So each path is opened one name at a time,
relative to the descriptor of the folder above it.
"""

from __future__ import annotations

import errno
import fnmatch
import os
import re
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Final

from coordq.base.ids import new_id
from coordq.work.journal.workspaces.model import STORED_KINDS, Change, Changes

OPEN_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_PERMISSIONS: Final = 0o777
"""The bits of a mode that are restored. The setuid, setgid and sticky bits are not."""
_HAS_BEEN_REPLACED: Final = (errno.ENOENT, errno.EISDIR, errno.ELOOP, errno.EINVAL)
DEPTH_MAX: Final = 200
"""The most levels of folders. Each takes a descriptor and a part of the stack during a scan."""
_TICK_POLL_S: Final = 0.001
_TICK_POLLS_MAX: Final = 3000

Stamp = tuple[int, int, int, int, int]
"""A path's mode, size, modification time, change time and inode, which show whether it has changed.

It is a plain tuple, because a named tuple would make a scan noticeably slower.
"""
Stamps = dict[str, Stamp]
"""Stamps by their paths, which are relative to the folder."""
_DELETED: Final[Stamp] = (0, 0, 0, 0, 0)
_IMPOSSIBLE_SIZE: Final = -1


class MissingFolder(Exception):
    """A change needs a folder that does not exist. The argument is the folder's path."""


class Folder:
    """A folder, and what it held when its changes were last stored or restored.

    Args:
        parent: The descriptor of the folder above it. That folder stays, even if a step removes
            this one and creates it again.
        name: The folder's name in `parent`.
        exclude: Patterns for the names or paths to leave out.
        on_special_file: Called with each pipe, socket or device that a scan leaves out.
    """

    def __init__(
        self,
        parent: int,
        name: str,
        exclude: Sequence[str] = (),
        on_special_file: Callable[[str], object] = str,
    ) -> None:
        self._parent = parent
        self._name = name
        self._is_excluded = re.compile("|".join(map(_regular_expression, exclude))).fullmatch
        self._stamps: Stamps = {}
        self._on_special_file = on_special_file

    # -- Finding and reading changes ---------------------------------------------------------------

    def scan(self, *, checks_contents: bool = True) -> Stamps:
        """Returns the stamps of the changed paths. Once stored, they go to `set_baseline`.

        Args:
            checks_contents: If False, the scan is faster, but misses changes to existing files.
        """
        stamps: Stamps = {}
        with suppress(FileNotFoundError), _opened(self._parent, self._name) as folder:
            self._scan(folder, "", stamps, checks_contents=checks_contents)
        if stamps == self._stamps:
            return {}
        changed = {path: stamp for path, stamp in stamps.items() if self._stamps.get(path) != stamp}
        # SQLite writes the index of its log through a memory map, which may change no stamp.
        indexes = {path.removesuffix("wal") + "shm" for path in changed if path.endswith("-wal")}
        changed |= {path: stamps[path] for path in indexes & stamps.keys()}
        self._wait_for_clock(changed)
        return changed | dict.fromkeys(self._stamps.keys() - stamps.keys(), _DELETED)

    def _scan(self, folder: int, prefix: str, stamps: Stamps, *, checks_contents: bool) -> None:
        if prefix.count("/") > DEPTH_MAX:
            problem = f"Folders are nested more than {DEPTH_MAX} levels deep"
            raise OSError(errno.ELOOP, problem, prefix.partition("/")[0])
        for entry in list(os.scandir(folder)):
            path = prefix + entry.name
            known = self._stamps.get(path)
            # A restored path stays, even if a deploy has since excluded it.
            if known is None and self._is_excluded(path):
                continue
            may_skip = not checks_contents and entry.is_file(follow_symlinks=False)
            if may_skip and known and stat.S_ISREG(known[0]):
                stamps[path] = known
                continue
            try:
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    with _opened(folder, entry.name) as inner:
                        self._scan(inner, f"{path}/", stamps, checks_contents=checks_contents)
            except FileNotFoundError, NotADirectoryError:
                continue  # A parallel step or a background process has just removed it.
            if stat.S_IFMT(status.st_mode) in STORED_KINDS:
                stamps[path] = _stamp(status)
            else:
                self._on_special_file(path)

    def _wait_for_clock(self, stamps: Stamps) -> None:
        """Waits until the disk's clock has passed these stamps.

        That clock moves in ticks of some milliseconds. A second write within the same tick would
        leave a file's stamp unchanged, and no scan would notice it.
        """
        newest_ns = max((changed_ns for _, _, _, changed_ns, _ in stamps.values()), default=0)
        for _ in range(_TICK_POLLS_MAX):
            os.utime(self._parent)
            if os.fstat(self._parent).st_ctime_ns != newest_ns:
                return
            time.sleep(_TICK_POLL_S)

    def set_baseline(self, stamps: Stamps) -> None:
        """Makes later scans compare with these stamps."""
        for path, stamp in stamps.items():
            if stamp == _DELETED:
                self._stamps.pop(path, None)
            else:
                self._stamps[path] = stamp

    def mark_changed(self) -> None:
        """Makes the next scan report the paths that have changed so far, even if they change back.

        For example, a step may delete a file that the handler has just created. A replay creates
        the file again and skips the step, so the deletion has to be stored. Changes to an existing
        file need no mark, since its change time never goes back.
        """
        for path, (mode, *_) in self.scan(checks_contents=False).items():
            kind = stat.S_IFDIR if self._is_existing_folder(path, mode) else 0
            self._stamps[path] = kind, _IMPOSSIBLE_SIZE, 0, 0, 0

    def _is_existing_folder(self, path: str, new_mode: int) -> bool:
        old_mode = self._stamps.get(path, _DELETED)[0]
        return stat.S_ISDIR(old_mode) and stat.S_ISDIR(new_mode)

    def read(self, stamps: Stamps) -> Changes:
        """Returns the changes for the result of a scan.

        A file that has been removed or replaced since the scan counts as deleted, also in `stamps`.
        The next scan then reports whatever is at its path.
        """
        changes = {}
        for path, (mode, size, modified_ns, _, _) in stamps.items():
            is_existing_folder = self._is_existing_folder(path, mode)
            content = self._content(path, mode, size) if mode and not stat.S_ISDIR(mode) else b""
            if content is None:
                stamps[path] = _DELETED
                changes[path] = Change()
            else:
                changes[path] = Change(mode, modified_ns, is_existing_folder, content)
        return changes

    def _content(self, path: str, mode: int, size: int) -> bytes | None:
        try:
            with self._open_parent(path) as (folder, name):
                if stat.S_ISLNK(mode):
                    return os.readlink(os.fsencode(name), dir_fd=folder)
                with open(name, "rb", opener=partial(_open_file, folder)) as file:
                    return file.read(size)
        except MissingFolder:
            return None
        except OSError as error:
            if error.errno in _HAS_BEEN_REPLACED:
                return None
            error.filename = path
            raise

    # -- Applying changes --------------------------------------------------------------------------

    def apply(self, changes: Changes, *, creates_folders: bool) -> None:
        """Gives each path the state that its change describes, whatever is there now.

        Raises:
            MissingFolder: A change writes into a folder that does not exist, and `creates_folders`
                is false.
        """
        with suppress(FileExistsError):
            os.mkdir(self._name, dir_fd=self._parent)
        # In this order, each folder comes before its contents.
        ordered = sorted(changes.items())
        for path, change in ordered:
            if not change.mode:
                with suppress(MissingFolder), self._open_parent(path) as (folder, name):
                    _delete(folder, name)
            elif not change.is_existing_folder:
                with self._open_parent(path, creates_folders=creates_folders) as (folder, name):
                    _write(folder, name, change)
        # Set modes and times last, because writing into a folder changes its modification time.
        stamps = dict.fromkeys(changes, _DELETED)
        for path, change in reversed(ordered):
            if change.mode:
                with suppress(MissingFolder, FileNotFoundError, NotADirectoryError):
                    stamps[path] = self._set_attributes(path, change)
        self._wait_for_clock(stamps)
        self.set_baseline(stamps)

    def _set_attributes(self, path: str, change: Change) -> Stamp:
        with self._open_parent(path) as (parent, name):
            if stat.S_ISDIR(change.mode):
                with _opened(parent, name) as folder:
                    os.fchmod(folder, change.mode & _PERMISSIONS)
            times = change.modified_ns, change.modified_ns
            os.utime(name, ns=times, dir_fd=parent, follow_symlinks=False)
            return _stamp(os.lstat(name, dir_fd=parent))

    @contextmanager
    def _open_parent(
        self, path: str, *, creates_folders: bool = False
    ) -> Iterator[tuple[int, str]]:
        """Yields the descriptor of the folder that holds a path, and the path's last name."""
        *folder_names, name = path.split("/")
        folder = self._parent
        with ExitStack() as stack:
            for folder_name in [self._name, *folder_names]:
                if creates_folders:
                    _write(folder, folder_name, Change(stat.S_IFDIR))
                try:
                    folder = stack.enter_context(_opened(folder, folder_name))
                except FileNotFoundError, NotADirectoryError:
                    raise MissingFolder("/".join(folder_names)) from None
            yield folder, name


def sizes_of(stamps: Stamps) -> dict[str, int]:
    """Returns the bytes of content that each of these paths has."""
    return {path: size for path, (_, size, _, _, _) in stamps.items()}


def _regular_expression(pattern: str) -> str:
    """Translates a pattern. As in Git, a slash before its end anchors it at the folder's top."""
    pattern = pattern.rstrip("/")
    if "/" in pattern and not pattern.startswith("**/"):
        return fnmatch.translate(pattern.removeprefix("./").lstrip("/"))
    return "(?s:.*/)?" + fnmatch.translate(pattern.removeprefix("**/"))


def _stamp(status: os.stat_result) -> Stamp:
    if stat.S_ISDIR(status.st_mode):
        return status.st_mode, 0, status.st_mtime_ns, 0, 0
    # uv and pnpm link the files of a shared cache. Each new link elsewhere sets the change time.
    changed_ns = status.st_ctime_ns if status.st_nlink == 1 else status.st_mtime_ns
    return status.st_mode, status.st_size, status.st_mtime_ns, changed_ns, status.st_ino


@contextmanager
def _opened(parent: int, name: str) -> Iterator[int]:
    """Yields the descriptor of a folder. Raises NotADirectoryError for a link."""
    descriptor = os.open(name, OPEN_FOLDER, dir_fd=parent)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _open_file(folder: int, name: str, flags: int) -> int:
    """Opens a file without following a link, or waiting for the other end of a pipe."""
    return os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)


@contextmanager
def _writable(folder: int) -> Iterator[None]:
    """Lets the block add and remove names in a folder, even if a step has made it read-only."""
    mode = stat.S_IMODE(os.fstat(folder).st_mode)
    if mode & stat.S_IWUSR:
        yield
        return
    os.fchmod(folder, mode | stat.S_IWUSR)
    try:
        yield
    finally:
        os.fchmod(folder, mode)


def _status(folder: int, name: str) -> os.stat_result | None:
    try:
        return os.lstat(name, dir_fd=folder)
    except FileNotFoundError:
        return None


def make_empty(folder: int) -> None:
    """Removes all that a folder holds, and leaves the folder accessible only to its owner."""
    os.fchmod(folder, stat.S_IRWXU)
    for name in os.listdir(folder):
        _delete(folder, name)


def _delete(parent: int, name: str) -> None:
    """Removes a file, a link, or a folder with all that it holds, if the name exists."""
    pending = [name]

    def delete(folder: int, name: str, depth: int) -> None:
        status = _status(folder, name)
        if status is None:
            return
        is_folder = stat.S_ISDIR(status.st_mode)
        if is_folder:
            if not status.st_mode & stat.S_IRUSR:
                os.chmod(name, stat.S_IRWXU, dir_fd=folder, follow_symlinks=False)
            with _opened(folder, name) as inner:
                os.fchmod(inner, stat.S_IRWXU)
                if depth > DEPTH_MAX:
                    # Move the rest to the top and delete it from there, to bound the recursion.
                    pending.append(new_id())
                    with _writable(parent):
                        os.rename(name, pending[-1], src_dir_fd=folder, dst_dir_fd=parent)
                    return
                for inner_name in os.listdir(inner):  # noqa: PTH208 - it is a descriptor
                    delete(inner, inner_name, depth + 1)
        remove = os.rmdir if is_folder else os.unlink
        with suppress(FileNotFoundError), _writable(folder):
            remove(name, dir_fd=folder)

    while pending:
        delete(parent, pending.pop(), 0)


def _write(folder: int, name: str, change: Change) -> None:
    """Creates or replaces a file, a link or a folder. An existing folder keeps its contents."""
    status = _status(folder, name)
    if stat.S_ISDIR(change.mode) and status is not None and stat.S_ISDIR(status.st_mode):
        return
    descriptor = _open_own_file(folder, name) if stat.S_ISREG(change.mode) else None
    if descriptor is None:
        _delete(folder, name)
        with _writable(folder):
            if stat.S_ISDIR(change.mode):
                os.mkdir(name, dir_fd=folder)
                return
            if stat.S_ISLNK(change.mode):
                os.symlink(change.content, name, dir_fd=folder)
                return
            descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
    with os.fdopen(descriptor, "wb") as file:
        file.write(change.content)
        file.truncate()
        os.fchmod(descriptor, change.mode & _PERMISSIONS)


def _open_own_file(folder: int, name: str) -> int | None:
    """Opens a file to overwrite it in place, or returns None if it has to be replaced.

    A file is overwritten because the handler may have it open, as with SQLite. But a file with a
    second hard link may also have a name outside the workspace.
    """
    with suppress(OSError):
        descriptor = _open_file(folder, name, os.O_WRONLY)
        status = os.fstat(descriptor)
        if stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
            return descriptor
        os.close(descriptor)
    return None
