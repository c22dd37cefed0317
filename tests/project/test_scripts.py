"""The programs in scripts/ explain themselves, and run from any folder."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import venv
from pathlib import Path

import pytest

import run
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

SCRIPTS = Path(__file__).parents[2] / "scripts"
PROGRAMS = (
    *(f"checks/{path.name}" for path in sorted(SCRIPTS.glob("checks/check_*.py"))),
    *(f"run.py {name}" for name in run.PROGRAMS),
)

DEV_ONLY = """agents fastembed langchain langchain_core langchain_openai langgraph matplotlib openai
    playwright psycopg pydantic_ai tree_sitter tree_sitter_lua tree_sitter_python"""
WITHOUT_DEV = f"""
import sys
sys.modules.update(dict.fromkeys({DEV_ONLY.split()}))
import run
sys.exit(run.main())
"""


def run_without_dev(line: str) -> subprocess.CompletedProcess[str]:
    """Runs a program of run.py without the packages that only the group `dev` has."""
    command = [sys.executable, "-c", WITHOUT_DEV, *line.split()]
    return subprocess.run(command, cwd=SCRIPTS, capture_output=True, text=True, check=False)


@pytest.mark.long
def test_peers_are_compared_with_the_packages_of_the_quick_tests() -> None:
    """The README's reader has installed nothing else."""
    done = run_without_dev("compare-peers --only=coordq --setups=defaults --scale=0.05 --rounds=1")

    assert done.returncode == 0, done.stderr
    assert "drained from a backlog" in done.stdout


def test_a_python_without_coordq_continues_in_the_checkouts_venv(tmp_path: Path) -> None:
    """The README's reader types `scripts/run.py`, which starts the system's Python."""
    shutil.copytree(SCRIPTS, tmp_path / "scripts")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    venv.create(tmp_path / "bare", symlinks=True)

    command = [f"{tmp_path}/bare/bin/python", "scripts/run.py", "compare-peers", "--help"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    assert "--rounds" in done.stdout


@pytest.mark.parametrize(
    "line",
    [
        "compare-peers --only=coordq --chart=peers.svg",
        "bench",
        "measure bulk workspace",
        "deploys",
        "mutate",
        "screenshots",
        "swarm",
    ],
)
def test_a_program_says_how_to_install_what_it_needs(line: str) -> None:
    """It says so before it measures anything."""
    done = run_without_dev(line)

    assert (done.returncode, done.stdout) == (1, "")
    assert re.fullmatch(r".* Run \./scripts/install/dev.*\n", done.stderr)


@pytest.mark.long
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_explains_itself(name: str, tmp_path: Path) -> None:
    """--help may be the only documentation that a user finds."""
    file, *words = name.split()
    output = subprocess.run(
        [sys.executable, SCRIPTS / file, *words, "--help"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
    )

    assert output.stdout.lower().startswith("usage:")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_is_on_the_list(name: str) -> None:
    """scripts/README.md lists every program."""
    listed = (SCRIPTS / "README.md").read_text()

    assert f"`scripts/{name}`" in listed


def test_a_command_is_frozen_now_and_then() -> None:
    """The command continues, ends with its own exit code, and no control group is left.

    It prints its control group, and waits for input.
    """
    frozen = "print(open('/proc/self/cgroup').read().replace('\\n', ' '), flush=True); input()"
    often = ["--gap", "0.01", "--longest", "300"]
    with subprocess.Popen(
        [sys.executable, SCRIPTS / "run.py", "stutter", *often, sys.executable, "-c", frozen],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as stutter:
        assert stutter.stdout
        where = stutter.stdout.readline()
        if where.startswith("usage"):
            pytest.skip(stutter.stdout.read())
        mounts = Path("/proc/self/mounts").read_text()
        (mount,) = re.findall(r"^\S+ (\S+) cgroup2 ", mounts, re.MULTILINE)
        (name,) = re.findall(r"0::(\S*/stutter-\d+)", where)
        group = Path(mount) / name.lstrip("/")
        wait_until(lambda: "frozen 1" in (group / "cgroup.events").read_text(), what="a stop")
        wait_until(lambda: "frozen 0" in (group / "cgroup.events").read_text(), what="its end")
        stutter.send_signal(signal.SIGTERM)

        assert stutter.wait(60) == 128 + signal.SIGTERM
    assert not group.exists()
