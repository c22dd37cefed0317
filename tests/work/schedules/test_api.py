"""client.schedules, in both clients."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, TaskState
from coordq.base.ids import shard_of
from coordq.errors import Conflict, InvalidOption, QueueFull, ReadOnly
from coordq.work.schedules import calls
from coordq.work.schedules.declared import declared_schedules
from coordq.work.tasks.shards.placement import shard_of_schedule
from tests.raising import raises_code
from tests.work.schedules.schedule_client import ScheduleClient


def test_the_lifecycle_of_a_schedule(client: Client) -> None:
    """A schedule is added, triggered, paused, resumed and deleted."""
    added = client.schedules.add("s", "job", {"n": 1}, every=timedelta(hours=1), queue="slow")
    assert (added.change, added.state, added.name) == ("added", "active", "s")

    handle = client.schedules.trigger("s")
    assert (handle.describe().queue, handle.describe().args) == ("slow", {"n": 1})
    handle.cancel()

    (listed,) = client.schedules.list()
    assert (listed.fired, listed.runs[0].state) == (1, TaskState.CANCELLED)
    assert client.schedules.pause("s").next_ms is None
    assert client.schedules.resume("s").next_ms == added.next_ms
    client.schedules.delete("s")
    assert client.schedules.list() == []


async def test_the_async_client_behaves_the_same(url: str) -> None:
    """Each method is called at least once."""
    async with coordq.connect_async(url) as client:
        added = await client.schedules.add("s", "job", {"n": 1}, every=3600)
        handle = await client.schedules.trigger("s")
        assert (await handle.describe()).args == {"n": 1}
        (listed,) = await client.schedules.list()
        assert (await client.schedules.get("s")).fired == listed.fired == 1
        assert (await client.schedules.pause("s")).state == "paused"
        assert (await client.schedules.resume("s")).next_ms == added.next_ms
        assert len(await client.schedules.next_runs("s", 3)) == 3
        await client.schedules.delete("s")
        with raises_code("schedule-not-found"):
            await client.schedules.get("s")


def test_pause_and_resume_are_idempotent(client: Client) -> None:
    """A repeated call returns the same view."""
    client.schedules.add("s", "job", every=3600)
    paused = client.schedules.pause("s")

    assert client.schedules.pause("s") == paused
    active = client.schedules.resume("s")
    assert client.schedules.resume("s") == active


def test_a_replaced_schedule_stays_paused(client: Client) -> None:
    """A deploy does not undo what an operator has done."""
    client.schedules.add("s", "job", every=3600)
    client.schedules.pause("s")

    assert client.schedules.add("s", "job", every=60, replace=True).state == "paused"


def test_next_runs_stops_at_the_end_of_the_schedule(client: Client) -> None:
    """It may return fewer times than requested; a negative count is refused."""
    now = client.schedules.add("probe", "job", every=3600).added_ms / 1000
    client.schedules.add("s", "job", every=60, start=now + 100, end=now + 300)

    moments = [when.timestamp() for when in client.schedules.next_runs("s", 10)]
    assert moments == pytest.approx([now + 100 + 60 * n for n in range(4)], abs=0.01)
    assert client.schedules.next_runs("s", 0) == []
    with pytest.raises(InvalidOption, match=r"^limit=-1"):
        client.schedules.next_runs("s", -1)


def test_a_trigger_is_refused_like_an_enqueue(client: Client) -> None:
    """It respects a full queue and read-only mode."""
    client.schedules.add("s", "job", every=3600)
    client.queues.set("default", max_backlog=1)
    client.schedules.trigger("s")

    with pytest.raises(QueueFull):
        client.schedules.trigger("s")
    client.engine.execute(0, "SET", f"cq:{{{client.namespace}.0}}:read-only", "operator x")
    with pytest.raises(ReadOnly):
        client.schedules.trigger("s")


def test_an_unreadable_schedule_may_be_replaced(client: Client) -> None:
    """It takes `replace=True`, so that nothing is overwritten by accident."""
    client.schedules.add("s", "job", every=3600)
    key = f"cq:{{{client.namespace}.0}}:schedule:s"
    client.engine.execute(0, "DEL", key)
    client.engine.execute(0, "SET", key, "junk")

    with pytest.raises(Conflict):
        client.schedules.add("s", "job", every=3600)
    assert client.schedules.add("s", "job", every=3600, replace=True).state == "active"


@pytest.mark.integration
def test_many_schedules_are_all_listed(sharded_url: str) -> None:
    """The list covers all pages of all shards, sorted by name."""
    names = [f"s{number:03}" for number in range(2 * calls.PAGE)]
    with coordq.connect(sharded_url) as client:
        for name in names:
            client.schedules.add(name, "job", every=3600)
        task = client.schedules.trigger(names[0])

        assert [view.name for view in client.schedules.list()] == names
        assert shard_of(task.id) == shard_of_schedule(names[0], 4), "a schedule's own shard"
        assert client.schedules.get(names[0]).runs[0].state is TaskState.READY


async def job() -> None:
    """An example task."""


def test_a_triggered_run_has_the_delay_of_its_schedule_from_now_on(client: Client) -> None:
    """It has no occurrence from which to count."""
    client.schedules.add("s", "job", every=3600, delay=600)

    assert client.schedules.trigger("s").describe().state is TaskState.SCHEDULED


def test_a_schedule_leaves_out_the_options_of_its_task_that_it_cannot_have(client: Client) -> None:
    """The task stays usable for both."""
    task = Agent("a").task(queue="slow", on_full="shed", unique="one")(job)

    view = client.schedules.add("s", task, every=3600, overlap="skip")

    assert view.schedule.options == {"queue": "slow"}


def test_two_tasks_cannot_declare_one_schedule() -> None:
    """Neither in one agent nor in two: one of them would silently never run."""
    first, second = Agent("first"), Agent("second")
    nightly = {"name": "nightly", "cron": "@daily"}
    first.task(name="a", schedule=nightly)(job)
    second.task(name="b", schedule=nightly)(job)

    with raises_code("invalid-agent", match="nightly"):
        first.task(name="c", schedule=nightly)(job)
    with raises_code("invalid-agent", match="nightly"):
        declared_schedules([first, second])


def test_a_schedule_that_is_over_can_be_paused_and_changed(
    client: Client, schedule_client: ScheduleClient
) -> None:
    """Nothing of it is due any more."""
    client.schedules.add("s", "job", every=3600)
    schedule_client.shard.execute("ZADD", schedule_client.shard.key("schedules"), "inf", "s")

    assert client.schedules.get("s").state == "over"
    assert client.schedules.pause("s").state == "paused"


def test_a_schedule_can_be_ended_while_a_run_is_due(
    client: Client, schedule_client: ScheduleClient
) -> None:
    """No later run falls before its end, but that one is not skipped."""
    client.schedules.add("s", "job", every=3600)
    due_ms = schedule_client.make_due(ago_ms=5000).next_ms
    assert due_ms is not None

    assert client.schedules.add("s", "job", every=3600, end=due_ms / 1000 + 1).next_ms == due_ms


def test_adding_an_overdue_schedule_again_logs_a_warning(
    client: Client, schedule_client: ScheduleClient, caplog: pytest.LogCaptureFixture
) -> None:
    """Its runs may overlap, so an unfinished one is not the reason."""
    options: dict[str, Any] = {"every": 3600, "missed": "all", "overlap": "queue"}
    client.schedules.add("s", "job", **options)
    client.schedules.trigger("s")
    schedule_client.make_due(ago_ms=60_000)

    client.schedules.add("s", "job", **options)

    assert "Schedule 's' is overdue: no worker is running" in caplog.text


def test_a_schedule_may_have_a_limit_that_is_not_ordered_on_any_shard(sharded_url: str) -> None:
    """Only an ordered key needs shard 0."""
    with coordq.connect(sharded_url) as client:
        client.limits.set("api", concurrency=1)

        assert client.schedules.add("s", "job", every=3600, limits=["api"]).change == "added"
