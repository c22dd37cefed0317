"""Writes the stored files of a task's workspace to a new folder."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import os
import shutil
from functools import partial
from pathlib import Path

from coordq.engine.async_concurrency import run_in_thread
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import InvalidInput, NotFound
from coordq.work.journal.api import get_journal
from coordq.work.journal.calls import reading_journal
from coordq.work.journal.workspaces.folder import Folder
from coordq.work.journal.workspaces.model import load_changes
from coordq.work.tasks.blobs import api as blobs


async def save_files(engine: AsyncEngine, task_id: str, path: str | os.PathLike[str]) -> list[str]:
    """Creates a folder with a task's stored files. See `client.tasks.save_files`."""
    target = Path(path)
    journal = await get_journal(engine, task_id)
    stored = [entry.change_set_ids for entry in journal.calls() if entry.change_set_ids]
    if not stored:
        raise NotFound(
            f"Task {task_id} has no stored files. Files are stored only inside `with "
            "ctx.workspace()`, and only if they change after the block's first step has begun.",
            id=task_id,
        )
    await run_in_thread(partial(_create, target))
    try:
        with reading_journal(task_id):
            for change_set in journal.change_sets_for(stored[-1]):
                data = await blobs.load(engine, change_set["data"].encode())
                await run_in_thread(partial(_apply, data, target))
    except BaseException:
        await run_in_thread(partial(shutil.rmtree, target, ignore_errors=True))
        raise
    return await run_in_thread(partial(_list_files, target))


def _create(target: Path) -> None:
    try:
        target.mkdir(parents=True)
    except OSError as error:
        message = f"The folder {target} cannot be created: {error.strerror}. Name a new folder."
        raise InvalidInput(message) from error


def _apply(data: bytes, target: Path) -> None:
    descriptor = os.open(target, os.O_RDONLY)
    try:
        # The starting point is not stored, so its folders are missing.
        Folder(descriptor, ".").apply(load_changes(data), creates_folders=True)
    finally:
        os.close(descriptor)


def _list_files(target: Path) -> list[str]:
    files = (path for path in target.rglob("*") if path.is_symlink() or path.is_file())
    return sorted(str(path.relative_to(target)) for path in files)
