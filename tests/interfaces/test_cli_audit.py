"""Tests of `coordq queue audit`."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coordq import Client
from tests.fixtures.commands import Shell

pytestmark = pytest.mark.integration

WRONG = "it was ready, but in no ready list"


@pytest.fixture
def lost(client: Client) -> str:
    """A ready task that is missing in the index of its queue."""
    task_id = client.tasks.enqueue("echo", {}).id
    client.engine.execute(0, "DEL", f"cq:{{{client.namespace}.0}}:ready:default:2echo")
    return task_id


def test_audit_reports_problems_without_changes(
    shell: Shell, lost: str, stored: Callable[[], dict[bytes, bytes]]
) -> None:
    """The exit code is 1, and the output has the command for the repair."""
    before = stored()

    result = shell("queue", "audit")

    assert result.exit_code == 1
    assert result.stdout.splitlines()[1:] == [f"{lost}\t{WRONG}"]
    assert "coordq queue audit --repair" in result.stderr
    assert stored() == before


def test_audit_repairs_problems(shell: Shell, client: Client, lost: str) -> None:
    """A second audit finds none."""
    result = shell("queue", "audit", "--repair")

    assert result.exit_code == 0
    assert result.stdout.splitlines()[1:] == [f"{lost}\t{WRONG}: requeued"]
    assert client.tasks.get(lost).position == 0
    again = shell("queue", "audit")
    assert (again.exit_code, again.stdout) == (0, "")
    assert "no problems" in again.stderr


def test_audit_as_json(shell: Shell, lost: str) -> None:
    """Programs get the number of tasks, too."""
    found = shell.json("queue", "audit", "--repair")

    assert found == {
        "tasks": 1,
        "findings": [{"shard": 0, "subject": lost, "problem": f"{WRONG}: requeued"}],
        "repaired": True,
        "unsettled": [],
    }
