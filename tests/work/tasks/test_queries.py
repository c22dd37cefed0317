"""tasks/get_task, tasks/list_tasks and tasks/get_queues read without changing anything."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Client
from coordq.base.ids import new_id
from coordq.errors import TaskNotFound, UnrecognizedData
from coordq.work.flows.calls import add_dependent_task
from coordq.work.flows.model import Edge
from coordq.work.tasks.calls.enqueue import TaskRequest
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.calls.task_data import append_output
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.queues.calls import merge_queues
from tests.work.flows.flow_client import FlowClient, node
from tests.work.limits.limit_helpers import set_limit
from tests.work.shard_client import ShardClient, task_request, task_requests
from tests.work.tasks.listed import listed


def ids(shard: ShardClient, state: TaskState, **where: Any) -> list[str]:
    """The ids on a page."""
    return [task.id for task in listed(shard, state, **where)]


def test_reading_changes_nothing(shard: ShardClient) -> None:
    """Not a single byte."""
    shard.enqueue(delay=60)
    task_id = shard.enqueue()
    shard.claim_only()
    before = shard.dump()

    shard.details(task_id)
    shard.stats()
    for state in (
        TaskState.READY,
        TaskState.RUNNING,
        TaskState.SCHEDULED,
        TaskState.FAILED,
        TaskState.SUCCEEDED,
    ):
        ids(shard, state)

    assert shard.dump() == before


def test_a_ready_task_has_a_position(shard: ShardClient) -> None:
    """The number of tasks before it."""
    places = [shard.task(each.id).position for each in enqueue_all(shard, 5)]

    assert places == [0, 1, 2, 3, 4]


def enqueue_all(shard: ShardClient, amount: int) -> list[TaskRequest]:
    """Enqueue several tasks in one call."""
    orders = task_requests(amount)
    shard.enqueue_requests(orders)
    return orders


@pytest.mark.integration
def test_a_task_far_back_has_no_position(shard: ShardClient) -> None:
    """Counting to the end of a long list would block Redis."""
    for _ in range(3):
        last = enqueue_all(shard, 500)[-1]

    assert shard.task(last.id).position is None


def test_a_running_task_has_lease_and_progress(shard: ShardClient) -> None:
    """And the name of its worker."""
    task_id = shard.enqueue()
    claim = shard.claim_only()
    shard.run(append_output(claim.key, progress={"done": 3}))

    task = shard.task(task_id)

    assert (task.worker, task.progress, task.position) == ("w1/1", {"done": 3}, None)
    assert 0 < (task.lease_left_ms or 0) <= 60_000


def test_time_limits_show_the_remaining_time(shard: ShardClient) -> None:
    """Queue timeout and total timeout."""
    seen = shard.details(shard.enqueue(expires=1000, total_timeout=2000))

    assert 900_000 < (seen.expires_in_ms or 0) <= 1_000_000
    assert 1_900_000 < (seen.total_left_ms or 0) <= 2_000_000


def test_unknown_and_invalid_ids_are_not_found(shard: ShardClient) -> None:
    """Redis is not asked about invalid ones."""
    with pytest.raises(TaskNotFound):
        shard.task(new_id())
    for nonsense in ("", "x", "!" * 22, 7, None, new_id() + "0", new_id().upper()):
        with pytest.raises(TaskNotFound):
            get_task(nonsense)  # type: ignore[arg-type]


@pytest.mark.parametrize("command", [("SET", "junk"), ("RPUSH", "junk"), ("SET", "q1\nx y z\n{}")])
def test_an_unrecognized_record_is_an_error(shard: ShardClient, command: tuple[str, str]) -> None:
    """Even if it looks almost like a valid one."""
    shard.audit_at_end = False
    task_id = new_id()
    shard.execute(command[0], shard.key(f"t:{task_id}"), command[1])

    with pytest.raises(UnrecognizedData):
        shard.task(task_id)


def test_almost_valid_records_are_unrecognized(shard: ShardClient) -> None:
    """There is one error for all of them, and never a traceback."""
    shard.audit_at_end = False
    blobs = [
        b"",
        b"\n\n\n",
        b"z1\nq n\n{}",
        b"q1\nq\n{}",
        b"q1\nq n p=9\n{}",
        b"q1\nq n m=x\n{}",
        b"q1\nq n h=%7B\n{}",
        b"q1\nq n\nnot json",
        b"q1\nq n\n{}\nnot json",
        b"q1 \xff\nq n\n{}",
        b"qx\nq n\n{}",
    ]
    for blob in blobs:
        task_id = new_id()
        shard.execute("SET", shard.key(f"t:{task_id}"), blob)
        with pytest.raises(UnrecognizedData):
            shard.task(task_id)


# -- lists -------------------------------------------------------------------------------------


def test_each_state_has_its_list(shard: ShardClient) -> None:
    """People ask for these first."""
    ready, scheduled = shard.enqueue(), shard.enqueue(delay=60)
    for kind in ("succeeded", "failed", "cancelled"):
        shard.enqueue("job", priority="critical")
        shard.finish_one(shard.claim_only(), kind)
    shard.enqueue(priority="critical")
    running = shard.claim_only().id

    assert ids(shard, TaskState.READY) == [ready]
    assert ids(shard, TaskState.SCHEDULED) == [scheduled]
    assert ids(shard, TaskState.RUNNING) == [running]
    assert [shard.state(each) for each in ids(shard, TaskState.FAILED)] == ["failed"]
    assert [shard.state(each) for each in ids(shard, TaskState.SUCCEEDED)] == ["succeeded"]
    assert [shard.state(each) for each in ids(shard, TaskState.CANCELLED)] == ["cancelled"]


def test_ready_tasks_are_listed_in_order(shard: ShardClient) -> None:
    """Page by page, over all ready lists: the urgent ones, and the newest of each list first."""
    orders = enqueue_all(shard, 25)
    urgent = shard.enqueue(priority="critical")
    pages = [listed(shard, TaskState.READY, limit=10)]
    while pages[-1].cursor:
        pages.append(listed(shard, TaskState.READY, limit=10, cursor=pages[-1].cursor))

    found = [task.id for page in pages for task in page]
    assert found == [urgent, *(each.id for each in reversed(orders))]


def test_dead_letters_are_listed_newest_first(shard: ShardClient) -> None:
    """People look for what just failed."""
    dead = []
    for _ in range(3):
        dead.append(shard.enqueue())
        shard.finish_one(shard.claim_only(), "failed")
        shard.execute("ZADD", shard.key("dead"), len(dead), dead[-1])

    assert ids(shard, TaskState.FAILED) == dead[::-1]


def test_a_list_can_be_of_one_queue(shard: ShardClient) -> None:
    """In every state."""
    mine = shard.enqueue(queue="mine")
    shard.enqueue(queue="other")

    assert ids(shard, TaskState.READY, queue="mine") == [mine]
    shard.claim(2, queues="mine other")
    assert ids(shard, TaskState.RUNNING, queue="mine") == [mine]


def test_time_limits_are_no_scheduled_tasks(shard: ShardClient) -> None:
    """They are in the same index."""
    shard.enqueue(expires=10, total_timeout=20)

    assert ids(shard, TaskState.SCHEDULED) == []


def test_outdated_entries_are_not_listed(shard: ShardClient) -> None:
    """A list shows current states."""
    gone, stays = shard.enqueue(), shard.enqueue()
    shard.cancel(gone)

    assert ids(shard, TaskState.READY) == [stays]


def test_a_task_with_two_entries_is_listed_once(shard: ShardClient) -> None:
    """It was claimed by id and released, and has left its old entry behind."""
    task_id = shard.enqueue()
    shard.release(shard.claim_by_id(task_id))

    assert ids(shard, TaskState.READY) == [task_id]


def test_unrecognized_dead_letters_are_listed(shard: ShardClient) -> None:
    """So they can be seen and deleted."""
    shard.audit_at_end = False
    task_id = shard.enqueue()
    shard.execute("SET", shard.key(f"t:{task_id}"), b"\xffjunk")
    shard.claim(1)

    (task,) = listed(shard, TaskState.FAILED)

    assert (task.id, task.reason, task.raw) == (task_id, "unrecognized-data", "\ufffdjunk")


def test_waiting_tasks_are_listed(shard: ShardClient) -> None:
    """Those of flows, and others."""
    flows = FlowClient(shard)
    first = node("first")
    approval = node("approval", kind="approval")
    flows.start(first, approval, node("second", first), node("other", first, queue="q"))
    parent, waits = shard.enqueue("parent"), task_request()
    shard.run(add_dependent_task(waits, [Edge(parent)]))
    sleeper = shard.enqueue("sleeper")
    held = shard.claim_only(served=["sleeper"])
    shard.finish_one(held, "suspend", b'{"kind":"time","key":"nap"}', 60_000)

    first_page = listed(shard, TaskState.WAITING, limit=2)
    second_page = listed(shard, TaskState.WAITING, limit=2, cursor=first_page.cursor)

    assert len({task.id for task in first_page + second_page}) == 3
    assert second_page.cursor is None
    assert ids(shard, TaskState.SUSPENDED) == [sleeper, approval.id]
    assert [task.queue for task in listed(shard, TaskState.WAITING, queue="q")] == ["q"]


# -- stats -------------------------------------------------------------------------------------


def test_the_stats_count_everything(shard: ShardClient) -> None:
    """Queues by name, totals, and the age of the oldest ready task."""
    shard.enqueue(queue="b")
    shard.enqueue(queue="a", delay=60)
    shard.enqueue(queue="a")
    shard.finish_one(shard.claim_only(queues="a"), "failed")

    seen = shard.stats()

    assert [queue.name for queue in seen.queues] == ["a", "b"]
    assert (seen.running, seen.due, seen.dead_letters, seen.ended) == (0, 1, 1, 1)
    assert 0 <= (seen.queues[1].oldest_ready_ms or 0) < 60_000
    assert seen.queues[0].oldest_ready_ms is None


def test_the_parts_of_a_queue_add_up(shard: ShardClient) -> None:
    """A queue has a part on each shard."""
    shard.enqueue()
    (part,) = shard.stats().queues

    assert merge_queues([part, part]).ready == 2


def test_a_worker_with_invalid_info_is_still_listed(shard: ShardClient) -> None:
    """It is alive, but its info is empty."""
    shard.heartbeat()
    shard.execute("SET", shard.key("worker:w1"), b"\xffjunk", "PX", 60_000)

    (view,) = shard.stats().workers

    assert (view.name, view.info) == ("w1", {})


def test_a_queue_with_invalid_fields_is_an_error(shard: ShardClient) -> None:
    """Lists leave it out, so that it does not hide the other queues."""
    shard.audit_at_end = False
    shard.enqueue()
    shard.execute("HSET", shard.key("queue:default"), "ready", "many")

    assert shard.stats().queues == ()
    with pytest.raises(UnrecognizedData):
        shard.queue()


@pytest.mark.parametrize(
    "where", [{"queue": "default"}, {"name": "job"}, {"tenant": "acme"}], ids=str
)
def test_an_unrecognized_dead_letter_matches_no_filter(
    shard: ShardClient, client: Client, where: dict[str, Any]
) -> None:
    """It may belong to anybody, so a tenant must not see it."""
    shard.audit_at_end = False
    task_id = new_id()
    shard.execute("RPUSH", shard.key(f"t:{task_id}"), "junk")
    shard.execute("ZADD", shard.key("dead"), shard.now_ms(), task_id)

    assert [task.id for task in client.tasks.list(state="failed")] == [task_id]
    assert list(client.tasks.list(state="failed", **where)) == []


def test_a_record_of_another_type_does_not_hide_its_queue(shard: ShardClient) -> None:
    """The age of a queue is read from its first records."""
    shard.audit_at_end = False
    key = shard.key(f"t:{shard.enqueue()}")
    shard.execute("DEL", key)
    shard.execute("RPUSH", key, "junk")

    assert shard.queue().ready == 1


def test_a_queue_of_another_type_does_not_hide_the_others(shard: ShardClient) -> None:
    """It is not taken for an empty one either."""
    shard.audit_at_end = False
    shard.enqueue()
    shard.enqueue(queue="other")
    shard.execute("SET", shard.key("queue:default"), "junk")

    assert [queue.name for queue in shard.stats().queues] == ["other"]


def test_a_task_that_has_lost_its_place_can_still_be_read(shard: ShardClient) -> None:
    """The operator needs to see it before an audit gives it a new one."""
    shard.audit_at_end = False
    set_limit(shard, "x", ordered=True)
    task_id = shard.enqueue(limits=["x"])
    shard.execute("DEL", shard.key("limit-order:x"))

    assert shard.details(task_id).place is None
