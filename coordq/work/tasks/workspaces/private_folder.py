"""Creates, locks and removes the private folder that holds a task's workspace.

A run holds an `flock` on that folder. The system releases the lock when the run's process dies, so
a folder without a lock belongs to nobody, and any worker of the same user may remove it.
"""

from __future__ import annotations

import fcntl
import logging
import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordq.base import settings
from coordq.base.ids import is_id
from coordq.base.wording import warn_once
from coordq.errors import CoordqError, InvalidSetting
from coordq.work.tasks.workspaces.folder import OPEN_FOLDER, delete

PREFIX: Final = "coordq-workspace-"

_log: Final = logging.getLogger("coordq.worker")


def base_folder() -> Path:
    """Returns the folder that holds all private folders. Raises InvalidSetting."""
    base = Path(settings.get("WORKSPACE_DIR") or tempfile.gettempdir())
    if not base.is_absolute():
        raise InvalidSetting(
            f"COORDQ_WORKSPACE_DIR is {str(base)!r}. Use an absolute path, which is the same on "
            "all workers."
        )
    return base.resolve()


def workspace_path(task_id: str) -> Path:
    """Returns the path of a task's workspace. Its parent is the private folder."""
    return base_folder() / f"{PREFIX}{task_id}" / "files"


def create(path: Path) -> int | None:
    """Creates and locks an empty private folder, and returns its descriptor.

    Returns None if another run still uses the path. Raises OSError, and CoordqError
    (workspace-unusable) if somebody else has put something there.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    with suppress(FileNotFoundError):
        if not _is_own_folder(path.lstat()):
            raise CoordqError(
                f"The workspace cannot be created, because {path} exists and is not a folder of "
                "this user. Remove it, or set COORDQ_WORKSPACE_DIR to a folder that only the "
                "worker's user can write to.",
                code="workspace-unusable",
            )
        _remove_unless_locked(path)
    try:
        path.mkdir(stat.S_IRWXU)
    except FileExistsError:
        return None
    return _lock(path)


def remove(path: Path, descriptor: int) -> None:
    """Removes a private folder that the caller has locked, and unlocks it. Raises OSError."""
    try:
        for name in os.listdir(descriptor):
            delete(descriptor, name)
        with suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(descriptor), path.lstat()):
                path.rmdir()
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # A forked process may have the descriptor too.
        os.close(descriptor)


def remove_abandoned() -> None:
    """Removes the private folders that this user's dead workers have left behind."""
    for path in base_folder().glob(f"{PREFIX}*"):
        try:
            if is_id(path.name.removeprefix(PREFIX)) and _is_own_folder(path.lstat()):
                _remove_unless_locked(path)
        except FileNotFoundError:
            continue  # Its run has just ended.
        except (OSError, RecursionError) as error:
            warn_once(_log, f"the abandoned workspace {path} cannot be removed: {error}")


def _is_own_folder(status: os.stat_result) -> bool:
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()


def _remove_unless_locked(path: Path) -> None:
    descriptor = _lock(path)
    if descriptor is not None:
        remove(path, descriptor)


def _lock(path: Path) -> int | None:
    """Locks a folder of this user. Returns its descriptor, or None if it is in use or gone."""
    try:
        descriptor = os.open(path, OPEN_FOLDER)
    except FileNotFoundError:
        return None
    with suppress(BlockingIOError, FileNotFoundError):
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # The previous holder of the lock may have removed the folder since it was opened.
        status = os.fstat(descriptor)
        if _is_own_folder(status) and os.path.samestat(status, path.lstat()):
            return descriptor
    os.close(descriptor)
    return None
