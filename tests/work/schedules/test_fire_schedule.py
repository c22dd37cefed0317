"""schedules/fire enqueues each occurrence once, whoever calls it and however often."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import coordq
from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import QueueFull, ReadOnly, StaleEpoch
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.testing import run_burst
from coordq.work.schedules import calls as schedule_calls
from coordq.work.tasks.model import TaskState
from tests.work.schedules.schedule_client import ScheduleClient
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.fixture
def engines(redis_url: str, namespace: str) -> Iterator[list[Engine]]:
    """Eight connections to the same shard."""
    opened = [open_engine(redis_url, namespace=namespace) for _ in range(8)]
    yield opened
    for engine in opened:
        engine.close()


# -- enqueueing ------------------------------------------------------------------------------------


def test_an_occurrence_becomes_a_task(schedule_client: ScheduleClient, shard: ShardClient) -> None:
    """It has the options of the schedule, and names it."""
    schedule_client.add(args={"n": 1}, queue="slow", priority="high", max_attempts=7)
    due = schedule_client.make_due()

    fired = shard.run(schedule_client.fire_call(due))

    task = shard.task(fired.detail)
    assert (task.name, task.queue, task.args, task.priority) == ("job", "slow", {"n": 1}, "high")
    assert (task.max_attempts, task.spec.schedule, task.spec.occurrence_ms) == (7, "s", due.next_ms)
    after = schedule_client.view()
    assert (after.fired, after.last_ms) == (1, due.next_ms)
    assert after.next_ms is not None
    assert after.next_ms > shard.now_ms()
    assert schedule_client.events() == [
        ("schedule-fired", f"{due.schedule.format_occurrence(due.next_ms or 0)} as {task.id}")
    ]


@pytest.mark.quick
def test_an_occurrence_is_enqueued_once(
    schedule_client: ScheduleClient, shard: ShardClient, engines: list[Engine]
) -> None:
    """Eight clients believe that they lead, with the same epoch, at the same time."""
    schedule_client.add(overlap="queue")
    for _ in range(5):
        due = schedule_client.make_due()
        calls = [schedule_client.fire_call(due) for _ in engines]
        with ThreadPoolExecutor(8) as threads:
            fired = list(threads.map(lambda engine, call: engine.run(call), engines, calls))
        assert sorted(one.outcome for one in fired) == ["changed"] * 7 + ["fired"]

    assert (shard.queue().enqueued, schedule_client.view().fired) == (5, 5)


def test_a_former_leader_enqueues_nothing(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """It was paused, and another one was elected."""
    schedule_client.add()
    schedule_client.epoch = 9
    schedule_client.fire()
    late = schedule_client.fire_call(schedule_client.make_due(), epoch=8)
    before = schedule_client.dump()

    with pytest.raises(StaleEpoch):
        shard.run(late)

    assert schedule_client.dump() == before


def test_events_have_the_epoch(schedule_client: ScheduleClient, shard: ShardClient) -> None:
    """They show which leader did it."""
    schedule_client.add()
    schedule_client.epoch = 77
    schedule_client.fire()

    (event,) = [event for event in shard.events() if event.kind == "schedule-fired"]
    assert (event.subject, event.fence) == ("s", 77)


def test_a_schedule_that_was_replaced_is_not_run(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """The leader had read the old one; the new one has its own occurrences."""
    schedule_client.add(args={"n": 1})
    call = schedule_client.fire_call(schedule_client.make_due())
    schedule_client.add(args={"n": 2}, replace=True)

    assert shard.run(call).outcome == "changed"
    assert shard.stats().queues == ()


def test_a_schedule_that_was_paused_is_not_run(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """Nor one that was deleted, or deleted and added again."""
    schedule_client.add()
    due = schedule_client.make_due()
    call = schedule_client.fire_call(due)
    shard.run(schedule_calls.delete_schedule(0, "s"))
    assert shard.run(call).outcome == "changed"
    schedule_client.add()
    shard.execute("ZADD", shard.key("schedules"), due.next_ms or 0, "s")
    assert shard.run(call).outcome == "changed"
    assert shard.stats().queues == ()


def test_an_occurrence_stays_due_while_the_queue_is_full(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """Nothing is lost: it is enqueued when there is room."""
    schedule_client.add()
    shard.set_queue_options(max_backlog=1)
    blocker = shard.enqueue()
    due = schedule_client.make_due()

    assert shard.run(schedule_client.fire_call(due)).outcome == "full"
    assert schedule_client.view() == due
    shard.cancel(blocker)
    assert shard.run(schedule_client.fire_call(due)).outcome == "fired"


def test_an_occurrence_that_can_never_fit_is_skipped(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """It would stay due for ever, and nothing would say why."""
    schedule_client.add()
    shard.set_queue_options(max_bytes=5)

    assert schedule_client.fire().outcome == "skipped"
    assert schedule_client.view().note.endswith("larger than max_bytes of queue default")


def test_an_occurrence_may_be_skipped_when_the_queue_is_full(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """With on_full="reject"; "force" enqueues it anyway."""
    shard.set_queue_options(max_backlog=1)
    shard.enqueue()
    schedule_client.add(on_full="reject")
    schedule_client.add("forced", on_full="force")

    assert schedule_client.fire() == ("skipped", "queue default is full")
    assert schedule_client.fire("forced").outcome == "fired"
    assert (schedule_client.view().skipped, schedule_client.view().fired) == (1, 0)
    assert schedule_client.view().note.endswith("queue default is full")


def test_a_read_only_fleet_starts_nothing(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """The occurrence stays due until the fleet accepts tasks again."""
    schedule_client.add()
    due = schedule_client.make_due()
    shard.execute("SET", shard.key("read-only"), "leader minority")

    with pytest.raises(ReadOnly):
        shard.run(schedule_client.fire_call(due))
    shard.execute("DEL", shard.key("read-only"))
    assert shard.run(schedule_client.fire_call(due)).outcome == "fired"


def test_a_key_of_another_type_leaves_nothing_half_done(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """The task cannot be enqueued, so the occurrence is still due."""
    shard.audit_at_end = False
    schedule_client.add()
    due = schedule_client.make_due()
    shard.execute("SET", shard.key("ready:default:2job"), "junk")
    shard.run(publish_epoch(0, schedule_client.epoch))
    before = schedule_client.dump()

    with pytest.raises(Exception, match="did not write"):
        shard.run(schedule_client.fire_call(due))

    assert schedule_client.dump() == before


# -- overlap -----------------------------------------------------------------------------------


def test_skip_omits_an_occurrence_while_a_run_is_unfinished(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """Whether it is ready, runs, or waits for a retry."""
    schedule_client.add()
    first = schedule_client.fire().detail
    assert schedule_client.fire() == ("skipped", f"run {first} had not ended")
    held = shard.claim_only()
    assert schedule_client.fire().outcome == "skipped"
    shard.finish_one(held, "retry", delay_ms=60_000)
    assert schedule_client.fire().outcome == "skipped"
    shard.cancel(first)

    assert schedule_client.fire().outcome == "fired"
    assert (schedule_client.view().fired, schedule_client.view().skipped) == (2, 3)
    assert [kind for kind, _ in schedule_client.events()] == [
        "schedule-fired",
        *["schedule-skipped"] * 3,
        "schedule-fired",
    ]


def test_a_dead_letter_does_not_block_its_schedule(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """It has ended; if it is retried, it counts again."""
    schedule_client.add()
    first = schedule_client.fire().detail
    shard.finish_one(shard.claim_only(), "failed")
    second = schedule_client.fire()
    assert second.outcome == "fired"
    shard.finish_one(shard.claim_only())
    shard.requeue(first)

    assert schedule_client.fire() == ("skipped", f"run {first} had not ended")


def test_queue_enqueues_every_occurrence(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """For tasks that must run as often as they are due."""
    schedule_client.add(overlap="queue")

    assert [schedule_client.fire().outcome for _ in range(3)] == ["fired"] * 3
    assert shard.queue().ready == 3


def test_cancel_oldest_replaces_the_earlier_run(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """A waiting one is cancelled at once; the worker of a running one is asked to stop it."""
    schedule_client.add(overlap="cancel-oldest")
    first = schedule_client.fire().detail
    second = schedule_client.fire().detail
    assert (shard.state(first), shard.state(second)) == ("cancelled", "ready")
    held = shard.claim_only()
    third = schedule_client.fire().detail

    assert shard.task(second).cancel_requested
    assert shard.heartbeat().cancelled == {held.key}
    assert shard.state(third) == "ready"
    assert (shard.task(first).error or {})["message"] == "the next run of schedule s is due"


# -- past runs ---------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["succeeded", "failed", "cancelled"])
def test_a_schedule_stores_how_a_run_ended(
    schedule_client: ScheduleClient, shard: ShardClient, kind: str
) -> None:
    """It needs no leader for that; the record may expire before the next occurrence."""
    schedule_client.add(result_ttl=5)
    task_id = schedule_client.fire().detail
    assert schedule_client.view().runs[0].state is TaskState.READY
    shard.finish_one(shard.claim_only(), kind)
    shard.execute("DEL", shard.key(f"t:{task_id}"))
    shard.execute("DEL", shard.key("dead"))
    shard.audit_at_end = False

    assert [(run.id, run.state) for run in schedule_client.view().runs] == [
        (task_id, TaskState(kind))
    ]


def test_past_runs_are_limited(schedule_client: ScheduleClient) -> None:
    """To the last twenty runs, latest first."""
    schedule_client.add(overlap="queue")
    fired = [schedule_client.fire().detail for _ in range(23)]

    assert [run.id for run in schedule_client.view().runs] == fired[:2:-1]
    assert schedule_client.view().fired == 23


def test_a_task_outlives_its_schedule(schedule_client: ScheduleClient, shard: ShardClient) -> None:
    """Deleting the schedule does not affect it, and its end does not restore the schedule."""
    schedule_client.add()
    schedule_client.fire()
    shard.run(schedule_calls.delete_schedule(0, "s"))

    assert shard.finish_one(shard.claim_only()) == "ok"
    assert [name for name in shard.keys_of_shard() if "schedule" in name] == []


def test_a_task_may_name_a_schedule_that_is_gone(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """Even if another program uses its key, the task can end."""
    schedule_client.add()
    schedule_client.fire()
    shard.execute("DEL", shard.key("schedule:s"))
    shard.execute("SET", shard.key("schedule:s"), "junk")

    assert shard.finish_one(shard.claim_only()) == "ok"


# -- missed occurrences, and runs by hand ----------------------------------------------------------


def test_missed_occurrences_are_counted_and_reported(schedule_client: ScheduleClient) -> None:
    """With the one that was enqueued, or without any."""
    schedule_client.add()
    schedule_client.fire(skipped=3)
    schedule_client.fire(occurrence_ms=None, skipped=2)

    after = schedule_client.view()
    assert (after.fired, after.skipped, after.missed_occurrences) == (1, 0, 5)
    kinds = schedule_client.events()
    assert [kind for kind, _ in kinds] == ["schedule-skipped", "schedule-fired", "schedule-skipped"]
    assert kinds[0][1].endswith("3 before it missed, because nothing could fire in time")
    assert kinds[2][1].endswith("2 with it missed, because nothing could fire in time")


def test_a_run_by_hand_ignores_pauses_and_earlier_runs(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """Somebody asked for it; the occurrences stay as they are."""
    view = schedule_client.add(paused=True)
    first = shard.run(schedule_calls.run_schedule(view, shard=0))
    second = shard.run(schedule_calls.run_schedule(view, shard=0))

    assert (first.outcome, second.outcome) == ("fired", "fired")
    after = schedule_client.view()
    assert (after.paused, after.next_ms, after.fired) == (True, None, 2)
    assert [run.occurrence_ms for run in after.runs] == [0, 0]
    assert schedule_client.events("schedule-fired")[0][1] == f"by hand as {first.detail}"


def test_a_run_by_hand_raises_when_the_queue_is_full(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """Somebody is there to be told."""
    shard.set_queue_options(max_backlog=1)
    shard.enqueue()
    schedule_client.add()
    view = schedule_client.view()

    with pytest.raises(QueueFull):
        shard.run(schedule_calls.run_schedule(view, shard=0))

    assert schedule_client.view() == view


def test_a_handler_knows_its_scheduled_time(shard: ShardClient, client: coordq.Client) -> None:
    """A run that was triggered by hand has none."""
    agent = coordq.Agent("clock")
    seen: list[int | None] = []

    @agent.task
    def job(ctx: coordq.Context) -> None:
        seen.append(round(ctx.scheduled_time.timestamp() * 1000) if ctx.scheduled_time else None)

    schedules = ScheduleClient(shard)
    schedules.add()
    due = schedules.make_due()
    shard.run(schedules.fire_call(due))
    run_burst(client, agent)
    client.schedules.trigger("s")
    run_burst(client, agent)

    assert seen == [due.next_ms, None]


def test_a_run_whose_record_is_gone_does_not_block_its_schedule(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """Its retention may be shorter than the interval."""
    schedule_client.add()
    first = schedule_client.fire().detail
    shard.finish_one(shard.claim_only())
    shard.delete(first)

    assert schedule_client.fire().outcome == "fired"


def test_an_occurrence_that_lacks_only_bytes_for_now_stays_due(
    schedule_client: ScheduleClient, shard: ShardClient
) -> None:
    """It will fit when the queue is empty."""
    shard.set_queue_options(max_bytes=1000)
    shard.enqueue(args={"text": "x" * 600})
    schedule_client.add(args={"text": "x" * 600})

    assert schedule_client.fire().outcome == "full"
    assert schedule_client.view().skipped == 0
