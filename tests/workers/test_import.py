"""The ready-made agents are the same in a checkout as in the wheel."""

import subprocess
import sys
from pathlib import Path

import pytest

from coordq.work.worker.child.startup.loader import builtin_workers, load


@pytest.mark.integration
def test_the_agents_can_be_imported(tmp_path: Path) -> None:
    """Also in an editable install, from any folder."""
    code = "from coordq.workers import audit, echo, http, shell"

    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)


def test_their_folder_can_be_given_by_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """`coordq worker workers` loads all files, although the folder is a package."""
    monkeypatch.chdir(builtin_workers().parent)

    assert {agent.name for agent in load(["workers"])} >= {"echo", "shell"}
