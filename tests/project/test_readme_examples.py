"""The examples of the README run as they are written."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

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
    """A folder with the README's first example, and the environment of a pod, without settings."""
    (tmp_path / "greet.py").write_text(blocks("python")[0])
    environment = {key: value for key, value in os.environ.items() if key[:7] != "COORDQ_"}
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    environment["XDG_DATA_HOME"] = environment["HOME"] = str(tmp_path / "home")
    environment["KUBERNETES_SERVICE_HOST"] = "10.0.0.1"
    return tmp_path, environment


def run_in_bash(project: tuple[Path, dict[str, str]], commands: list[str]) -> str:
    """Runs commands that must all succeed, and returns what they print."""
    folder, environment = project
    prelude = ["set -e", "trap 'kill $(jobs -p) 2>/dev/null || true' EXIT"]
    done = subprocess.run(
        ["bash", "-c", "\n".join([*prelude, *commands])],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def beside_worker(file: str, commands: str) -> list[str]:
    """Returns the commands of a reader who starts the README's worker in another terminal."""
    assert f"`coordq worker {file}`" in README
    return [
        f"coordq worker {file} 2> worker.log &",
        "until grep -qs serves: worker.log; do kill -0 $!; sleep 0.1; done",
        commands,
        "kill $!; wait $!",
    ]


def test_the_first_task_runs_without_a_warning(project: tuple[Path, dict[str, str]]) -> None:
    """Nothing but the package: no server, no setting."""
    folder, environment = project
    del environment["KUBERNETES_SERVICE_HOST"]

    output = run_in_bash(project, beside_worker("greet.py", "python greet.py 2>&1"))

    assert output == "Hello, Ada!\n"
    assert "WARNING" not in (folder / "worker.log").read_text().upper()


def test_the_three_uses_run_as_pasted(project: tuple[Path, dict[str, str]]) -> None:
    """The fleet also runs the tasks that the command and the service have enqueued before it."""
    folder, _ = project
    (folder / "fleet.toml").write_text(block_with("toml", "[groups."))
    (folder / "service.py").write_text(block_with("python", "connect_async"))
    *start_fleet, stop_fleet = block_with("sh", "coordq fleet up").splitlines()
    commands = [
        "set -m",
        "{",
        block_with("sh", "coordq list"),
        "python service.py",
        "} > enqueued.txt",
        *start_fleet,
        "for id in $(grep -oE '[0-9a-z]{22}' enqueued.txt | sort -u); do coordq result $id; done",
        stop_fleet,
        "wait $!",
    ]

    output = run_in_bash(project, commands)

    assert set(re.findall(r"Hello, (\w+)!", output)) == {"Grace", "Alan", "Edsger"}


def test_the_durable_agent_runs_as_pasted_and_pays_once(
    project: tuple[Path, dict[str, str]],
) -> None:
    folder, _ = project
    (folder / "editor.py").write_text(block_with("python", "ctx.step"))
    print_spent = "print(coordq.connect().tasks.budgets('$id')[0].spent)"
    commands = [block_with("sh", "editor.py"), f'python -c "import coordq; {print_spent}"']

    output = run_in_bash(project, commands)

    assert output.splitlines()[-2:] == ["All about bees.", "1200.0"]


def test_the_durable_agent_passes_its_rehearsal(project: tuple[Path, dict[str, str]]) -> None:
    folder, _ = project
    (folder / "editor.py").write_text(block_with("python", "ctx.step"))

    output = run_in_bash(project, [block_with("sh", "coordq rehearse")])

    assert "found no fault" in output


def test_the_team_runs_as_pasted_and_has_one_bill(project: tuple[Path, dict[str, str]]) -> None:
    folder, _ = project
    (folder / "team.py").write_text(block_with("python", "ctx.ask"))

    output = run_in_bash(project, beside_worker("team.py", block_with("sh", "enqueue report")))

    assert output.startswith("An answer to 'Why bees?'\n")
    assert "expert: 800 units" in output
