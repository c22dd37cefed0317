"""Chapter 12. The command line."""

from __future__ import annotations

import json

import pytest

from coordq import Client
from tests.tutorial.conftest import Shell

AGENTS = """
from coordq import Agent

agent = Agent("echo")


@agent.task
async def echo(text: str, times: int = 1) -> str:
    return " ".join([text] * times)
"""
pytestmark = pytest.mark.usefixtures("worker")


def test_enqueue_and_wait(shell: Shell) -> None:
    """Arguments are `key=value`. The handler's hints decide what is a number and what a text."""
    assert shell("enqueue", "echo", "text=hi", "times=2", "--wait") == "hi hi"
    assert shell("enqueue", "echo", "text=1.10", "times=2", "--wait") == "1.10 1.10"


def test_enqueue_and_get_the_result_later(shell: Shell) -> None:
    """Without `--wait`, `enqueue` prints the id for `show`, `result`, `why` and `cancel`."""
    task_id = shell("enqueue", "echo", "text=hi")

    assert shell("result", task_id) == "hi"
    assert json.loads(shell("show", task_id, "--json"))["state"] == "succeeded"


def test_enqueue_a_file_of_tasks(shell: Shell, client: Client) -> None:
    """The file has one JSON object per line. Tasks are sent 500 per round trip."""
    lines = [json.dumps({"name": "echo", "args": {"text": f"line {n}"}}) for n in range(20)]
    (shell.folder / "tasks.jsonl").write_text("\n".join(lines))
    shell("enqueue", "--file", "tasks.jsonl", "--queue", "paper")

    assert client.queues.get("paper").enqueued == 20


def test_errors_have_a_code_and_an_exit_status(shell: Shell) -> None:
    """The status is 2 for wrong usage, 3 for not found, 4 for Redis unreachable, 5 for refused."""
    assert "invalid-name" in shell("enqueue", "no such name", code=2)
    assert "task-not-found" in shell("show", "0" * 22, code=3)


def test_commands_can_print_json(shell: Shell) -> None:
    """Use `--json` when jq or another program reads the output."""
    shell("enqueue", "echo", "text=hi", "--wait")
    queues = json.loads(shell("queue", "list", "--json"))

    assert "default" in [queue["name"] for queue in queues]
