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
from coordq.work.journal.workspaces.folder import OPEN_FOLDER, make_empty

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


def acquire(path: Path) -> int | None:
    """Locks a private folder, which is created if necessary, and returns its descriptor.

    The folder may hold the files of a dead worker. Returns None if another run still uses it.
    Raises OSError, and CoordqError (workspace-unusable) if somebody else has prepared the path.
    """
    with suppress(FileExistsError):
        path.mkdir(stat.S_IRWXU, parents=True)
    with suppress(FileNotFoundError):
        if not _is_own_folder(path.lstat()):
            raise CoordqError(
                f"The workspace cannot be created, because {path} exists and is not a folder of "
                "this user. Remove it, or set COORDQ_WORKSPACE_DIR to a folder that only the "
                "worker's user can write to.",
                code="workspace-unusable",
            )
    return _lock(path)


def remove(path: Path, descriptor: int) -> None:
    """Removes a private folder that the caller has locked, and unlocks it. Logs any error."""
    try:
        make_empty(descriptor)
        if _is_at(path, descriptor):
            path.rmdir()
    except Exception as error:  # noqa: BLE001 - the task's outcome does not depend on it
        warn_once(_log, f"the workspace {path} cannot be removed: {error}")
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # A forked process may have the descriptor too.
        os.close(descriptor)


def remove_abandoned() -> None:
    """Removes the private folders that this user's dead workers have left behind."""
    for path in base_folder().glob(f"{PREFIX}*"):
        with suppress(OSError):  # It is not a folder, or it belongs to another user.
            descriptor = _lock(path) if is_id(path.name.removeprefix(PREFIX)) else None
            if descriptor is not None:
                remove(path, descriptor)


def _is_own_folder(status: os.stat_result) -> bool:
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()


def _is_at(path: Path, descriptor: int) -> bool:
    """Returns whether an open folder belongs to this user, and is still at its path."""
    status = os.fstat(descriptor)
    with suppress(FileNotFoundError):
        return _is_own_folder(status) and os.path.samestat(status, path.lstat())
    return False


def _lock(path: Path) -> int | None:
    """Locks a folder of this user. Returns its descriptor, or None if it is in use or gone."""
    try:
        descriptor = os.open(path, OPEN_FOLDER)
    except FileNotFoundError:
        return None
    with suppress(BlockingIOError):
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # The previous holder of the lock may have removed the folder since it was opened.
        if _is_at(path, descriptor):
            return descriptor
    os.close(descriptor)
    return None
