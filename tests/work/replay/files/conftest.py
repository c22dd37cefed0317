from __future__ import annotations

from pathlib import Path

import pytest

from coordq import Client
from tests.work.replay.files.support import Tasks


@pytest.fixture
def tasks(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Tasks:
    """Runs tasks on workers that start in an empty folder, and have a disk for workspaces."""
    disk = tmp_path / "disk"
    project = tmp_path / "project"
    disk.mkdir()
    project.mkdir()
    monkeypatch.setenv("COORDQ_WORKSPACE_DIR", str(disk))
    monkeypatch.chdir(project)
    return Tasks(client, disk)
