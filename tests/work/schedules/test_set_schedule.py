"""Calls that set and read schedules: schedules/set and schedules/get."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.base.ids import new_id
from coordq.errors import Conflict
from coordq.work.schedules import calls
from coordq.work.schedules.model import make_schedule
from tests.raising import raises_code
from tests.work.schedules.schedule_client import HOUR_MS, ScheduleClient
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

# -- adding schedules ------------------------------------------------------------------------------


def test_adding_an_equal_schedule_changes_nothing(schedule_client: ScheduleClient) -> None:
    """Each deployment adds its schedules again; they must not start anew."""
    schedule_client.add(args={"n": 1})
    schedule_client.fire()
    before = schedule_client.dump()

    again = schedule_client.add(args={"n": 1})

    assert again.change == "unchanged"
    assert schedule_client.dump() == before


def test_replacing_a_different_schedule_needs_permission(schedule_client: ScheduleClient) -> None:
    """Two teams that choose the same name must notice."""
    schedule_client.add(args={"n": 1})
    before = schedule_client.dump()

    with pytest.raises(Conflict, match="differs in args, every"):
        schedule_client.add(args={"n": 2}, every=60)

    assert schedule_client.dump() == before


def test_a_replaced_schedule_keeps_its_past_runs(schedule_client: ScheduleClient) -> None:
    """Its runs stay listed."""
    schedule_client.add()
    schedule_client.fire()

    after = schedule_client.add(replace=True, every=60)

    assert (after.change, after.fired, len(after.runs)) == ("replaced", 1, 1)
    assert after.schedule.every_ms == 60_000


def test_new_arguments_do_not_shift_an_interval(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """Only a new interval or start does."""
    before = schedule_client.add(args={"n": 1})
    shard.execute("HSET", shard.key("schedule:s"), "anchor", before.anchor_ms - HOUR_MS // 2)

    after = schedule_client.add(args={"n": 2}, replace=True)
    other = schedule_client.add(args={"n": 2}, every=60, replace=True)

    assert after.anchor_ms == before.anchor_ms - HOUR_MS // 2
    assert after.next_ms == after.anchor_ms + HOUR_MS
    assert other.anchor_ms >= before.anchor_ms


def test_a_schedule_without_any_occurrence_is_refused(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """Nothing is stored."""
    with raises_code("invalid-schedule", match="never run"):
        schedule_client.add(end=1e9)

    assert shard.run(calls.list_schedules(0)).schedules == ()


def test_of_two_concurrent_changes_one_is_refused(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """The slower client has to read again, or it would undo a change that it has not seen."""
    made = make_schedule("s", "job", every=60)
    other = make_schedule("s", "job", every=90)

    first = shard.run(
        calls.set_schedule(0, made, expected_version=0, anchor_ms=0, next_ms=1, paused=False)
    )
    second = shard.run(
        calls.set_schedule(0, other, expected_version=0, anchor_ms=0, next_ms=1, paused=False)
    )

    assert first is not None
    assert second is None
    assert schedule_client.view().schedule == made


# -- reading -----------------------------------------------------------------------------------


def test_due_schedules_are_read_page_by_page(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """Only due ones are listed; the reply also has the time of the next one, by Redis's clock."""
    for number in range(105):
        schedule_client.add(f"s{number}")
        if number:
            schedule_client.make_due(f"s{number}", ago_ms=1000)

    first, second = (
        shard.run(calls.get_due_schedules(0)),
        shard.run(calls.get_due_schedules(0, offset=100)),
    )

    assert (len(first.schedules), len(second.schedules)) == (100, 4)
    assert first.next_ms == schedule_client.view("s0").next_ms
    assert abs(first.now_ms - shard.now_ms()) < 60_000


@pytest.mark.parametrize(
    "spoil", [("DEL",), ("SET", "junk"), ("HSET", "what", "junk"), ("HSET", "version", "x")]
)
def test_an_unreadable_schedule_does_not_affect_others(
    schedule_client: ScheduleClient, shard: ShardClient, spoil: tuple[str, ...]
) -> None:
    """Another program, or a later version, may have written it."""
    schedule_client.add("fine")
    schedule_client.add("spoilt")
    key = shard.key("schedule:spoilt")
    if spoil[0] != "HSET":
        shard.execute("DEL", key)
    if spoil[0] != "DEL":
        shard.execute(spoil[0], key, *spoil[1:])

    found = {view.name: view for view in shard.run(calls.list_schedules(0)).schedules}

    assert {name: view.state for name, view in found.items()} == {
        "fine": "active",
        "spoilt": "unreadable",
    }
    assert found["spoilt"].problem


def test_a_run_whose_record_expired_has_no_state(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """No end was recorded for it."""
    schedule_client.add()
    shard.execute("HSET", shard.key("schedule:s"), "runs", f"1000 {new_id()} - 2000")

    assert [run.state for run in schedule_client.view().runs] == [None]


@pytest.mark.parametrize(
    ("changes", "is_stored"), [({}, True), ({"anchor_ms": 5}, False), ({"paused": True}, False)]
)
def test_a_concurrent_change_counts_as_stored_only_if_it_is_the_same(
    shard: ShardClient, changes: dict[str, Any], *, is_stored: bool
) -> None:
    """A pause must not be reported as done because another client has stored the definition."""
    made = make_schedule("s", "job", every=60)
    first: dict[str, Any] = {"expected_version": 0, "anchor_ms": 0, "next_ms": 1, "paused": False}
    shard.run(calls.set_schedule(0, made, **first))

    version = shard.run(calls.set_schedule(0, made, **(first | changes)))

    assert (version is not None) is is_stored
