"""Tests of `coordq demo team`."""

from __future__ import annotations

import subprocess
import sys

import pytest

import coordq
from tests.interfaces.conftest import Shell

pytestmark = pytest.mark.integration


def test_the_team_does_better_with_memory(shell: Shell, redis_url: str) -> None:
    """The cut is real, no edit is lost unreported, and the lesson came out of a search."""
    report = shell.json("demo", "team", "--url", redis_url)

    first, second = report["rounds"]
    assert {"item": "deploy", "error": "no such column: coupon"} in first["attempts"]
    assert [one["item"] for one in second["attempts"]] == ["build", "migrate", "deploy", "announce"]
    assert (first["failures"], second["failures"], first["helped"]) == (1, 0, [])
    (lesson,) = second["helped"]
    with coordq.connect(redis_url, namespace=report["namespace"]) as client:
        assert client.memory.get(lesson["id"]).uses > 0

    apart = {"writer": "The draft is ready. ", "planner": "Mention the delay. "}
    assert first["cut"]["connections"] > 0
    assert first["cut"]["descriptions"] == apart
    assert all(note in first["plan"]["announce"]["description"] for note in apart.values())
    (conflict,) = first["conflicts"]
    sides = {conflict[f"{side}_by"]: conflict[side] for side in ("kept", "lost")}
    assert sides == {"ada": "high", "eve": "low"}
    assert first["plan"]["announce"]["priority"] == conflict["kept"]

    for one in report["rounds"]:
        assert one["digests"] == one["digests"][:1] * 5
        done = {item["assignee"] for item in one["plan"].values() if item["status"] == "done"}
        assert done == {"ben", "cleo", "dan", "eve"}


def test_without_memory_the_mistake_is_repeated() -> None:
    """So it is the memory that helps. This runs as a user does, with the demo's own Redis."""
    command = [sys.executable, "-m", "coordq", "demo", "team", "--no-memory"]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    for text in ("deploy FAILED: no such column", "5 of 5 replicas", "Memory that helped: none"):
        assert done.stdout.count(text) == 2
    assert "announce.priority: kept" in done.stdout
    assert done.stdout.endswith("Without memory: 1 failure in round 1, 1 failure in round 2.\n")


def test_an_option_of_another_demo_is_refused(shell: Shell) -> None:
    """Somebody who forgets the word `team` should not wait for the audit instead."""
    result = shell("demo", "--no-memory")

    assert result.exit_code == 2
    assert "--no-memory is for `coordq demo team`" in result.stderr


def test_a_missing_extra_is_named(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """The demo may be the first thing that somebody runs after a plain installation."""
    monkeypatch.setitem(sys.modules, "loro", None)

    result = shell("demo", "team")

    assert (result.exit_code, result.stdout) == (2, "")
    assert "pip install 'coordq[plans]'" in result.stderr


def test_an_address_that_cannot_be_cut_is_refused(shell: Shell) -> None:
    """A client of a cluster would go around the proxy."""
    result = shell("demo", "team", "--url", "redis+cluster://:secret@127.0.0.1:1")

    assert result.exit_code == 2
    assert "Leave out --url" in result.stderr
    assert "secret" not in result.stderr
