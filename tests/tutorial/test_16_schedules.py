"""Chapter 16. Schedules.

A schedule enqueues a task periodically. `coordq supervisor` runs the schedules, as Celery beat
does. Add one as below, or declare it beside the task: `@agent.task(schedule="0 9 * * *")`.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest

from coordq import Client
from coordq.errors import Conflict
from tests.raising import raises_code
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

AGENTS = """
from coordq import Agent, Context

agent = Agent("maintenance")


@agent.task
async def vacuum(ctx: Context, table: str) -> str:
    return f"{table} vacuumed for {ctx.scheduled_time.isoformat() if ctx.scheduled_time else 'now'}"
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


@pytest.fixture(scope="module")
def supervisor(shell: Shell) -> Iterator[None]:
    """Runs `coordq supervisor`. In production run two, so that one can take over."""
    with shell.start("supervisor", "--leader-lease", "1s") as process:
        yield
        process.terminate()
        try:
            process.communicate(timeout=60)
        except subprocess.TimeoutExpired:
            process.kill()


@pytest.mark.usefixtures("supervisor")
def test_a_schedule_enqueues_its_task_at_an_interval(client: Client) -> None:
    """`every` counts from `start=` or from when the schedule was added, regardless of restarts."""
    client.schedules.add("orders", "vacuum", {"table": "orders"}, every=1)

    done = wait_until(
        lambda: [run for run in client.schedules.get("orders").runs if run.state == "succeeded"],
    )

    slot = datetime.fromisoformat(client.tasks.result(done[0].id).split(" for ")[1])
    assert slot.timestamp() * 1000 == done[0].slot_ms, "the handler knows its scheduled time"
    client.schedules.delete("orders")


def test_cron_uses_a_time_zone(client: Client) -> None:
    """The task runs at 9:00 Berlin time, both in summer and in winter."""
    client.schedules.add(
        "report", "vacuum", {"table": "reports"}, cron="0 9 * * mon-fri", tz="Europe/Berlin"
    )

    assert {(run.hour, run.weekday() < 5) for run in client.schedules.next_runs("report", 500)} == {
        (9, True)
    }
    assert len({run.utcoffset() for run in client.schedules.next_runs("report", 500)}) == 2


def test_adding_the_same_schedule_again_changes_nothing(client: Client) -> None:
    """Every deployment can add its schedules. A changed one replaces the old one by default."""
    client.schedules.add("daily", "vacuum", {"table": "users"}, cron="@daily")

    assert client.schedules.add("daily", "vacuum", {"table": "users"}, cron="@daily").change == (
        "unchanged"
    )
    with pytest.raises(Conflict, match="differs in cron"):
        client.schedules.add("daily", "vacuum", {"table": "users"}, cron="@hourly", replace=False)
    changed = client.schedules.add("daily", "vacuum", {"table": "users"}, cron="@hourly")
    assert changed.change == "replaced"


def test_a_schedule_takes_task_options(client: Client) -> None:
    """Each run gets the options, such as queue, priority, timeout and retries."""
    client.schedules.add(
        "low", "vacuum", {"table": "archive"}, every=timedelta(days=1), priority="low", timeout=30
    )

    task = client.schedules.trigger("low").get()

    assert (task.priority, task.spec.timeout_ms, task.spec.schedule) == ("low", 30_000, "low")


def test_overlap_sets_the_policy_for_unfinished_runs(client: Client) -> None:
    """`overlap` applies when a run is due and the previous one has not ended.

    It is `skip`, `queue` (enqueue anyway) or `cancel-oldest`.
    """
    view = client.schedules.add("slow", "vacuum", {"table": "events"}, every=60, overlap="queue")

    assert view.schedule.overlap == "queue"
    with raises_code("invalid-schedule", match="skip, queue, cancel-oldest"):
        client.schedules.add("slower", "vacuum", every=60, overlap="sometimes")


def test_one_missed_run_is_caught_up_by_default(client: Client) -> None:
    """`missed` applies to runs due while no supervisor ran: `skip`, `one` (latest) or `all`."""
    assert client.schedules.get("slow").schedule.missed == "one"


def test_a_schedule_can_be_paused_and_triggered(client: Client) -> None:
    """Runs that are due during a pause are skipped. `trigger` runs the task now, even if paused."""
    client.schedules.add("invoices", "vacuum", {"table": "invoices"}, every=3600)
    assert client.schedules.pause("invoices").state == "paused"

    assert client.schedules.trigger("invoices").result(timeout=60) == "invoices vacuumed for now"
    assert client.schedules.resume("invoices").state == "active"


def test_an_invalid_schedule_is_refused_with_a_hint(client: Client) -> None:
    """The error comes when you add the schedule, not when it is first due."""
    with raises_code("invalid-schedule", match="did you mean 'Europe/Berlin'"):
        client.schedules.add("x", "vacuum", cron="0 9 * * *", tz="Berlin")
    with raises_code("invalid-schedule", match="the hour '25' is not possible: use 0-23"):
        client.schedules.add("x", "vacuum", cron="0 25 * * *")
    with raises_code("schedule-not-found"):
        client.schedules.get("x")


def test_schedules_on_the_command_line(client: Client, shell: Shell) -> None:
    """`coordq schedule` has `add`, `list`, `show`, `pause`, `resume`, `trigger` and `delete`."""
    output = shell("schedule", "add", "logs", "vacuum", "table=logs", "--cron", "30 6 * * tue")
    task_id = shell("schedule", "trigger", "logs")

    assert output.startswith("schedule logs is added; next run at ")
    assert "At 06:30 on Tuesday, UTC" in shell("schedule", "show", "logs")
    assert client.tasks.get(task_id).spec.schedule == "logs"
