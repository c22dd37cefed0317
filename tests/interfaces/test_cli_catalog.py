"""The command line lists, completes and checks tasks with the catalog."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordq import Agent, Client
from coordq.testing import run_burst
from tests.fixtures.commands import Shell

agent = Agent("shop")


@agent.task(queue="parcels", headers={"team": "shop"})
def ship(zip_code: str, amount: int = 1) -> str:
    """Ships an order."""
    return zip_code * amount


@pytest.fixture(autouse=True)
def _declared(client: Client) -> None:
    run_burst(client, agent)


def test_tasks_are_listed_shown_and_deleted(shell: Shell) -> None:
    """The group alone lists them too."""
    listed = shell("catalog", "list").stdout
    assert "ship(zip_code: str, amount: int = 1) -> str\n    Ships an" in listed
    assert "queue: parcels" in listed
    assert "description:\n  Ships an order." in shell("catalog", "show", "ship").stdout
    assert '"type": "integer"' in shell("catalog", "show", "ship").stdout
    assert shell.json("catalog", "list")[0]["options"]["queue"] == "parcels"
    assert shell.json("catalog", "delete", "ship") == {"deleted": "ship"}
    assert shell.json("catalog", "list") == []


def test_wrong_arguments_store_nothing(shell: Shell, client: Client, tmp_path: Path) -> None:
    """In each command that takes a task."""
    flow = tmp_path / "flow.yaml"
    flow.write_text("name: f\ntasks:\n  a: {task: ship, args: {zip_code: 10115, amount: many}}\n")
    lines = '{"zip_code": "1"}\n{"zip_code": "1", "amount": "many"}\n'

    for result in (
        shell("enqueue", "ship", "zip_code=10115", "amount=many"),
        shell("enqueue", "ship", "--file", "-", input=lines),
        shell("schedule", "add", "s", "ship", "zip_code=1", "amount=many", "--every", "1h"),
        shell("flow", "run", str(flow)),
    ):
        assert result.exit_code == 2
        assert "argument 'amount': Input should be a valid integer" in result.stderr

    assert (list(client.tasks.list()), client.schedules.list(), client.flows.list()) == ([], [], [])


@pytest.mark.integration
def test_a_number_may_still_be_meant_as_text(shell: Shell, client: Client) -> None:
    """The header that says so does not replace the declared ones."""
    task_id = shell.json("enqueue", "ship", "zip_code=10115")["id"]
    run_burst(client, agent)

    task = client.tasks.get(task_id)
    assert (task.result, task.spec.headers["team"]) == ("10115", "shop")


def test_an_unknown_name_is_enqueued_with_a_suggestion(shell: Shell, client: Client) -> None:
    """Its worker may start later."""
    result = shell("enqueue", "shipp")

    assert "did you mean 'ship'?" in result.stderr
    assert "waits until a worker declares it" in result.stderr
    assert client.tasks.get(result.stdout.strip()).name == "shipp"


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("coordq enqueue sh", "plain,ship"),
        ("coordq schedule add nightly sh", "plain,ship"),
        pytest.param(
            "coordq enqueue --url redis://127.0.0.1:1 sh", "", marks=pytest.mark.integration
        ),
    ],
)
def test_names_are_completed(shell: Shell, line: str, offered: str) -> None:
    """Without Redis, the shell gets nothing instead of an error."""
    result = shell(
        _COORDQ_COMPLETE="bash_complete", COMP_WORDS=line, COMP_CWORD=str(line.count(" "))
    )

    assert (result.stdout.strip(), result.stderr) == (offered, "")
