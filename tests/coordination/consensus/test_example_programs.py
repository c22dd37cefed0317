"""The hybrid and the hierarchy run as a reader would run them, and print what they promise."""

from __future__ import annotations

import ast
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.coordination.consensus.stores import require_etcd

pytestmark = pytest.mark.integration

PROGRAMS = Path(__file__).parents[2] / "tutorial" / "programs"


def run(name: str, **environment: str) -> list[str]:
    """Runs a program, and returns the lines that it printed, without the titles."""
    require_etcd()
    with subprocess.Popen(
        [sys.executable, str(PROGRAMS / name)],
        env={**os.environ, **environment},
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output, _ = process.communicate(timeout=300)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 0, output
    return [line for line in output.splitlines() if not line.startswith("--")]


@pytest.mark.long
def test_a_hundred_members_follow_the_newest_epoch(redis_url: str) -> None:
    """The news of a former leader reaches all of them last, and changes nothing."""
    lines = run("hybrid.py", COORDQ_URL=redis_url)

    old, new = sorted(set(map(int, re.findall(r"epoch (\d+)", "".join(lines)))))
    assert lines == [
        f"100 heard v1 (epoch {old}), and follow v1 (epoch {old})",
        f"100 heard v3 (epoch {new}), and follow v3 (epoch {new})",
        f"100 heard v2 (epoch {old}), and follow v3 (epoch {new})",
        "she tries v4, and the voters keep v3",
        f"1 heard v3 (epoch {new}), and follow v3 (epoch {new})",
    ]


@pytest.mark.long
def test_a_group_without_a_majority_stops_no_other() -> None:
    """That holds for a region and for the top group, and both catch up."""
    lines = run("hierarchy.py")

    assert [re.sub("gives (v1|nothing)$", "answers", line) for line in lines] == [
        "eu decides v1",
        "us decides v1",
        "eu: no majority; a stale read answers",
        "us decides v2",
        "top: eu v1, us v2",
        "top, about eu: no majority; a stale read answers",
        "eu decides v3",
        "us decides v3",
        "top: eu v3, us v3",
    ]


def test_the_programs_use_public_names_only() -> None:
    """Readers copy them."""
    text = "\n".join(path.read_text() for path in PROGRAMS.glob("*.py"))

    attributes = {one.attr for one in ast.walk(ast.parse(text)) if isinstance(one, ast.Attribute)}
    assert not [name for name in attributes if name.startswith("_")]
    assert set(re.findall(r"(?:from|import) (coordq\S*)", text)) == {"coordq", "coordq.errors"}
