"""Options of commands reach the client, in the right unit."""

from __future__ import annotations

from pathlib import Path

import pytest

import coordq
from coordq import Client
from coordq.coordination.verdicts.judges.files import write_judge_list
from tests.coordination.verdicts.simulator import list_of
from tests.fixtures.commands import Shell

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(("option", "listed"), [("--since", True), ("--until", False)])
def test_a_list_is_bounded_in_time(
    shell: Shell, client: Client, option: str, *, listed: bool
) -> None:
    """A duration means that long ago."""
    task_id = client.tasks.enqueue("job").id

    result = shell("list", option, "1h", "--json")

    assert result.exit_code == 0
    assert (task_id in result.stdout) is listed


def test_a_limit_gets_its_window_and_its_pause(shell: Shell, client: Client) -> None:
    """A bucket would allow bursts, and a pause without its duration would never end."""
    shell.line("queue", "limit", "set", "llm", "--rate", "5/min", "--window", "sliding")
    shell.line("queue", "limit", "pause", "llm", "--duration", "2h")

    view = client.limits.get("llm")
    assert view.limit
    assert view.limit.window == "sliding"
    assert view.paused_ms == pytest.approx(7_200_000, rel=0.1)


def test_the_options_of_a_quorum_are_stored(shell: Shell, client: Client, tmp_path: Path) -> None:
    """The judges read them from the headers of the task."""
    options = "--quorum judge --faults 2 --quorum-group law --quorum-timeout 5m --view-timeout 7s"
    quorum = coordq.Quorum(faults=2, agree="judge", group="law", timeout=300.0, view_timeout=7.0)
    judges = str(tmp_path / "judges")
    write_judge_list(judges, list_of(7, client.namespace, "law"))

    shell("enqueue", "review", *options.split(), COORDQ_JUDGES_FILE=judges)

    (task,) = client.tasks.list()
    name, expected = quorum.as_task("review")
    assert (task.name, task.spec.headers) == (name, expected["headers"])


def test_a_flow_can_be_rejected_by_a_full_queue(
    shell: Shell, client: Client, tmp_path: Path
) -> None:
    """Without the option, the command would wait for room."""
    client.queues.set("default", max_backlog=1)
    client.tasks.enqueue("job")
    (tmp_path / "flow.json").write_text('{"name": "one", "tasks": {"job": {}}}')

    result = shell("flow", "run", str(tmp_path / "flow.json"), "--on-full", "reject")

    assert "queue-full" in result.output
