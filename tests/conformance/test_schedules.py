"""Schedules behave the same on every engine."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordq import Client, connect
from coordq.work.schedules import calls
from coordq.work.schedules.occurrences import choose_missed
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.shards.placement import shard_of_schedule
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.fixture
def client(engine_url: str, namespace: str) -> Iterator[Client]:
    """A client of each engine in turn."""
    with connect(engine_url, namespace=namespace) as client:
        yield client


def test_an_occurrence_fires_once_and_its_outcome_is_recorded(client: Client) -> None:
    """A repeated call must not enqueue a second task."""
    client.schedules.add("s", "job", {"n": 1}, every=3600)
    shard_index = shard_of_schedule("s", client.engine.shards)
    shard = ShardClient(client.engine, shard_index)
    shard.execute("ZADD", shard.key("schedules"), shard.now_ms() - 5, "s")
    (view,) = client.engine.run(calls.get_due_schedules(shard_index)).schedules
    due_ms = view.next_ms or 0
    found = choose_missed(
        view.schedule, anchor_ms=view.anchor_ms, due_ms=due_ms, now_ms=shard.now_ms()
    )
    call = calls.fire_schedule(
        view,
        shard=shard_index,
        epoch=1,
        occurrence_ms=due_ms,
        next_ms=found.next_ms,
        skipped=found.skipped,
    )

    first, again = client.engine.run(call), client.engine.run(call)

    assert (first.outcome, first) == ("fired", again)
    claim = shard.claim_only()
    assert (claim.id, claim.spec.occurrence_ms) == (first.detail, due_ms)
    assert shard.finish_one(claim) == "ok"
    after = client.schedules.get("s")
    assert [(run.id, run.state) for run in after.runs] == [(claim.id, TaskState.SUCCEEDED)]
    assert (after.fired, after.next_ms) == (1, found.next_ms)
    shard.audit()


def test_the_schedules_api_works_on_all_shards(client: Client) -> None:
    """Ten schedules fall on several shards of a Cluster."""
    names = [f"s{number}" for number in range(10)]
    for name in names:
        client.schedules.add(name, "job", cron="@daily", tz="Asia/Tokyo")

    assert [view.name for view in client.schedules.list()] == names
    assert client.schedules.trigger("s3").describe().spec.schedule == "s3"
    client.schedules.pause("s4")
    assert client.schedules.get("s4").paused
    for name in names:
        client.schedules.delete(name)
    assert client.schedules.list() == []
