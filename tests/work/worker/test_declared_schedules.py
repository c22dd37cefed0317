"""Schedules that are declared beside their task, from one deploy to the next."""

from __future__ import annotations

import signal
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from coordq import Agent, Client
from coordq.errors import Conflict, InvalidArguments
from tests.fixtures.processes import NewWorker
from tests.raising import raises_code
from tests.waiting import wait_until

SOURCE = """
from coordq import Agent
agent = Agent("reports")

@agent.task(queue="slow", priority="low", schedule={report})
async def report(days: int = 1) -> int:
    return days

@agent.task(schedule={sweep})
async def sweep() -> None: ...
"""


def targets(file: Path, *, report: object, sweep: object = None) -> tuple[str]:
    file.write_text(SOURCE.format(report=repr(report), sweep=repr(sweep)))
    return (str(file),)


async def report(days: int) -> int:
    return days


def test_a_declared_schedule_runs_with_a_worker_alone(
    client: Client, new_worker: NewWorker, tmp_path: Path
) -> None:
    """The run has the queue and the priority of its task, or no worker would take it."""
    new_worker(targets=targets(tmp_path / "one.py", report={"every": 1, "args": {"days": 7}}))
    wait_until(client.schedules.list)
    run = wait_until(lambda: client.schedules.get("report").runs)[0]

    assert client.tasks.result(run.id, timeout=60) == 7
    assert (client.tasks.get(run.id).queue, client.tasks.get(run.id).priority) == ("slow", "low")


@pytest.mark.long
def test_a_deploy_replaces_and_deletes_and_an_old_worker_does_not_undo_it(
    client: Client, new_worker: NewWorker, tmp_path: Path
) -> None:
    """What an operator did stays: a pause, and a schedule that was added by hand."""
    old = new_worker(targets=targets(tmp_path / "old.py", report="@daily", sweep=60), max_tasks=1)
    wait_until(lambda: len(client.schedules.list()) == 2)
    client.schedules.pause("report")
    client.schedules.add("manual", "sweep", every=60)

    new = new_worker(targets=targets(tmp_path / "new.py", report=5), queues=(("other", 1),))
    wait_until(lambda: "schedule report is replaced" in new.log())
    for _ in range(2):  # the second is run by a new child of the old worker
        client.tasks.enqueue("sweep").result(timeout=120)

    wait_until(lambda: len(old.children()) > 1)
    assert client.schedules.get("report").schedule.every_ms == 5000
    assert client.schedules.get("sweep").state == "active"

    old.signal(signal.SIGTERM)
    wait_until(lambda: "schedule sweep is deleted" in new.log())
    assert [(one.name, one.schedule.every_ms, one.state) for one in client.schedules.list()] == [
        ("manual", 60_000, "active"),
        ("report", 5000, "paused"),
    ]


@pytest.mark.parametrize(
    "schedule", ["0 25 * * *", "0s", 0, True, {}, {"every": 5, "evry": 1}, [{"every": 5}] * 2]
)
def test_a_wrong_declaration_is_refused_at_import(schedule: Any) -> None:
    """Nobody should learn of a mistake from a report that did not come."""
    with raises_code("invalid-agent", match="task 'report'"):
        Agent("a").task(schedule=schedule)(report)


def test_missing_arguments_are_refused_when_the_worker_starts() -> None:
    """Each run would be a dead letter."""
    agent = Agent("a")
    agent.task(schedule=timedelta(hours=1))(report)

    with raises_code("invalid-agent", match="days"):
        agent.prepare()


def test_add_takes_a_task_function_with_its_options(client: Client) -> None:
    """The options of the call win, and the arguments are checked at once."""
    task = Agent("a").task(queue="slow", priority="low", delay=5)(report)

    view = client.schedules.add("s", task, {"days": 2}, every=60, priority="high")

    assert view.schedule.options == {"queue": "slow", "priority": "high", "delay": 5}
    assert view.schedule.task_request(60_000, shard=0).template.delay == "@65000"
    with pytest.raises(InvalidArguments):
        client.schedules.add("s", task, {"dais": 2}, every=60)


def test_a_changed_call_replaces_the_schedule_of_the_same_task(client: Client) -> None:
    """An application that adds its schedules at its start must start after a change."""
    client.schedules.add("s", "report", every=60)

    assert client.schedules.add("s", "report", every=30).change == "replaced"
    with pytest.raises(Conflict, match="differs in task"):
        client.schedules.add("s", "sweep", every=30)
