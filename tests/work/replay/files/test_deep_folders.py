"""Folders that are nested deeper than Python can recurse."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from coordq.work.journal.workspaces.folder import OPEN_FOLDER, Folder, make_empty


def test_deep_folders_are_named_as_the_cause_and_can_be_removed(tmp_path: Path) -> None:
    top = os.open(tmp_path, OPEN_FOLDER)
    folder = os.dup(top)
    for _ in range(1100):
        os.mkdir("a", dir_fd=folder)
        outer, folder = folder, os.open("a", OPEN_FOLDER, dir_fd=folder)
        os.close(outer)
    os.close(folder)

    try:
        with pytest.raises(OSError, match="nested more than 200 levels"):
            Folder(top, "a").scan()
    finally:
        make_empty(top)
        os.close(top)

    assert not list(tmp_path.iterdir())
