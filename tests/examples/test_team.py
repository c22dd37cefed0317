"""Tests of the example in docs/examples/team."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

import coordq

pytestmark = pytest.mark.integration
PROGRAM = [sys.executable, str(Path(__file__).parents[2] / "docs/examples/team/team.py")]


@pytest.mark.long
def test_the_team_does_better_with_memory(tmp_path: Path, redis_url: str) -> None:
    """No offline edit is lost unreported, and the lesson came out of a search."""
    subprocess.run([*PROGRAM, "--url", redis_url, "--report", tmp_path / "report"], check=True)

    report = json.loads((tmp_path / "report").read_text())
    first, second = report["rounds"]
    assert {"item": "deploy", "error": "no such column: coupon"} in first["attempts"]
    assert [one["item"] for one in second["attempts"]] == ["build", "migrate", "deploy", "announce"]
    assert (first["failures"], second["failures"], first["helped"]) == (1, 0, [])
    (lesson,) = second["helped"]
    with coordq.connect(redis_url, namespace=report["namespace"]) as client:
        assert client.memory.get(lesson["id"]).uses > 0

    apart = {"writer": "The draft is ready. ", "planner": "Mention the delay. "}
    assert first["offline"]["descriptions"] == apart
    assert all(note in first["plan"]["announce"]["description"] for note in apart.values())
    (conflict,) = first["conflicts"]
    sides = {conflict[f"{side}_by"]: conflict[side] for side in ("kept", "lost")}
    assert sides == {"ada": "high", "eve": "low"}
    assert first["plan"]["announce"]["priority"] == conflict["kept"]

    for one in report["rounds"]:
        assert one["digests"] == one["digests"][:1] * 5
        done = {item["assignee"] for item in one["plan"].values() if item["status"] == "done"}
        assert done == {"ben", "cleo", "dan", "eve"}


@pytest.mark.long
def test_without_memory_the_mistake_is_repeated() -> None:
    """So it is the memory that helps. This runs as a user does, with its own Redis."""
    command = [*PROGRAM, "--no-memory"]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    for text in ("deploy FAILED: no such column", "5 of 5 replicas", "Memory that helped: none"):
        assert done.stdout.count(text) == 2
    assert "announce.priority: kept" in done.stdout
    assert done.stdout.endswith("Failures without memory: 1, then 1.\n")
