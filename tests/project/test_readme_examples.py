"""The examples of the README run as they are written."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq.testing import InProcessWorker
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

README = (Path(__file__).parents[2] / "README.md").read_text()


def blocks(language: str) -> list[str]:
    """The code blocks in a language, in order."""
    return re.findall(rf"```{language}\n(.*?)```", README, re.DOTALL)


def block_with(language: str, text: str) -> str:
    """The first code block in a language that contains a text."""
    return next(code for code in blocks(language) if text in code)


@pytest.fixture
def project(tmp_path: Path) -> tuple[Path, dict[str, str]]:
    """A folder with the README's first example, and an environment without any settings."""
    (tmp_path / "greet.py").write_text(blocks("python")[0])
    environment = {key: value for key, value in os.environ.items() if key[:7] != "COORDQ_"}
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    environment["XDG_DATA_HOME"] = environment["HOME"] = str(tmp_path / "home")
    return tmp_path, environment


def test_the_first_example_runs_as_pasted(project: tuple[Path, dict[str, str]]) -> None:
    """Nothing but the package: no server, no setting. Only the install line is left out."""
    folder, environment = project
    commands = blocks("sh")[0].splitlines()
    assert commands.pop(0).startswith("pip install")
    script = "set -m\n" + "\n".join(commands) + "\nwait\n"
    done = subprocess.run(
        ["bash", "-c", script],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )

    assert "Hello, Ada!" in done.stdout, done.stdout + done.stderr
    assert done.returncode == 0, done.stderr


def test_the_three_uses_run_as_pasted(project: tuple[Path, dict[str, str]]) -> None:
    """The fleet also runs the tasks that the command and the service have enqueued before it."""
    folder, environment = project
    (folder / "fleet.toml").write_text(block_with("toml", "[groups."))
    (folder / "service.py").write_text(block_with("python", "connect_async"))
    *start_fleet, stop_fleet = block_with("sh", "coordq fleet up").splitlines()
    commands = [
        "set -em",
        "trap 'kill $(jobs -p) 2>/dev/null || true' EXIT",
        "{",
        block_with("sh", "coordq list"),
        "python service.py",
        "} > enqueued.txt",
        *start_fleet,
        "for id in $(grep -oE '[0-9a-z]{22}' enqueued.txt | sort -u); do coordq result $id; done",
        stop_fleet,
        "wait $!",
    ]
    done = subprocess.run(
        ["bash", "-c", "\n".join(commands)],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert set(re.findall(r"Hello, (\w+)!", done.stdout)) == {"Grace", "Alan", "Edsger"}


def test_the_front_page_of_the_docs_has_the_same_examples() -> None:
    """So the tests of the README hold for it too."""
    front_page = (Path(__file__).parents[2] / "docs/index.md").read_text()
    examples = re.findall(r"```\w+\n.*?```", front_page, re.DOTALL)

    assert examples
    assert [example for example in examples if example not in README] == []


def test_the_example_of_steps_pays_once(client: coordq.Client) -> None:
    """Its handler runs twice."""
    names: dict[str, Any] = {"__name__": "readme"}
    exec(next(code for code in blocks("python") if "ctx.step" in code), names)  # noqa: S102
    with InProcessWorker(client, names["agent"]):
        handle = names["publish"].enqueue(client, "bees")
        wait_until(client.tasks.approvals)
        client.tasks.approve(handle.id)

        assert [item.chunk for item in handle.stream(timeout=60)] == [handle.result(60), None]
    assert client.tasks.budgets(handle.id)[0].spent == 1200
