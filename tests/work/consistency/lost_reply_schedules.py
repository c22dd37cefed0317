"""Lost-reply cases for the scripts of schedules; see lost_reply_cases.py."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.engine.tick import run_checks
from coordq.work.schedules import calls
from coordq.work.schedules.model import make_schedule
from coordq.work.worker.schedule_registrar import declare_schedules
from coordq.work.worker.schedule_watcher import take_turn
from tests.work.consistency.lost_reply_cases import Check, case
from tests.work.schedules.schedule_client import ScheduleClient
from tests.work.shard_client import ShardClient


@case
def set_schedule(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The client gets the new version, and no conflict."""
    made = make_schedule("s", "job", every=60)

    def check(version: Any) -> None:
        assert version == ScheduleClient(shard).view().version

    call = calls.set_schedule(
        0, made, expected_version=0, anchor_ms=1, next_ms=shard.now_ms() + 60_000, paused=False
    )
    return call, check


@case
def get_schedules(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    ScheduleClient(shard).add()

    def check(seen: Any) -> None:
        assert [view.name for view in seen.schedules] == ["s"]

    return calls.list_schedules(0), check


@case
def fire_schedule(shard: ShardClient) -> tuple[Call[Any], Check]:
    """There is one task, one event and one run."""
    schedule_client = ScheduleClient(shard)
    schedule_client.add()
    call = schedule_client.fire_call(schedule_client.make_due())

    def check(fired: Any) -> None:
        assert fired.outcome == "fired"
        assert [run.id for run in schedule_client.view().runs] == [fired.detail]
        assert (
            shard.queue().enqueued,
            schedule_client.view().fired,
            len(schedule_client.events()),
        ) == (1, 1, 1)

    return call, check


@case
def run_schedule(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Somebody who starts a schedule by hand wants one run."""
    schedule_client = ScheduleClient(shard)

    def check(fired: Any) -> None:
        assert fired.outcome == "fired"
        assert (shard.queue().enqueued, schedule_client.view().fired) == (1, 1)

    return calls.run_schedule(schedule_client.add(), shard=0), check


@case
def delete_schedule(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Nothing is left."""
    ScheduleClient(shard).add()

    def check(_: Any) -> None:
        assert shard.run(calls.list_schedules(0)).schedules == ()
        assert not shard.execute("EXISTS", shard.key("schedule:s"))

    return calls.delete_schedule(0, "s"), check


@case
def take_schedules_turn(shard: ShardClient) -> tuple[Call[Any], Check]:
    """A worker must not be locked out by its own first call."""
    ScheduleClient(shard).add()

    def check(turn: Any) -> None:
        assert turn.is_mine

    return take_turn(0, "w"), check


@case
def take_schedules_turn_in_a_tick(shard: ShardClient) -> tuple[Call[Any], Check]:
    """A tick is as safe to repeat as its checks are."""
    turn, check_turn = take_schedules_turn(shard)

    def check(result: Any) -> None:
        ((reply,),) = result
        check_turn(turn.read(reply))

    return run_checks(0, [(turn.script, *turn.args)]), check


@case
def declare_own_schedules(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The worker is their declarer."""
    shard.heartbeat(worker="w")

    def check(live: Any) -> None:
        assert live.declarers == {"s": "w"}

    return declare_schedules(0, "w", ["s"]), check
