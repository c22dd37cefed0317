# Generated from ../api.py by scripts/generate: do not edit.
"""Writes the stored files of a task's workspace to a new folder."""

from __future__ import annotations

import os
import shutil
from functools import partial
from pathlib import Path

from coordq.engine.sync_concurrency import run_in_thread
from coordq.engine.sync_engine import Engine
from coordq.errors import InvalidInput, NotFound
from coordq.work.tasks.blobs._sync import api as blobs
from coordq.work.tasks.journal._sync.api import get_journal
from coordq.work.tasks.journal.calls import reading_journal
from coordq.work.tasks.workspaces.folder import Folder
from coordq.work.tasks.workspaces.model import load_changes


def save_files(engine: Engine, task_id: str, path: str | os.PathLike[str]) -> list[str]:
    """Creates a folder with a task's stored files. See `client.tasks.save_files`."""
    target = Path(path)
    journal = get_journal(engine, task_id)
    stored = [entry.workspace for entry in journal.calls() if entry.workspace]
    if not stored:
        raise NotFound(
            f"Task {task_id} has no stored files. Files are stored only inside `with "
            "ctx.workspace()`, and only if they change after the block's first step has begun.",
            id=task_id,
        )
    descriptor = run_in_thread(partial(_create, target))
    try:
        folder = Folder(descriptor, ".")
        with reading_journal(task_id):
            for change_set in journal.change_sets_for(stored[-1]):
                data = blobs.load(engine, change_set["data"].encode())
                run_in_thread(partial(_apply, folder, data))
        return folder.file_paths()
    except BaseException:
        shutil.rmtree(target, ignore_errors=True)
        raise
    finally:
        os.close(descriptor)


def _create(target: Path) -> int:
    try:
        target.mkdir(parents=True)
    except OSError as error:
        message = f"The folder {target} cannot be created: {error.strerror}. Name a new folder."
        raise InvalidInput(message) from error
    return os.open(target, os.O_RDONLY)


def _apply(folder: Folder, data: bytes) -> None:
    # The starting point is not stored, so its folders are missing.
    folder.apply(load_changes(data), creates_folders=True)
