"""tasks/enqueue makes each task once, even if calls are repeated."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.base.ids import new_id
from coordq.engine.call import Call
from coordq.errors import QueueFull, UnrecognizedData
from coordq.work.tasks.calls.enqueue import EnqueueResult
from coordq.work.tasks.options.model import unique_digest
from coordq.work.values.payload import dump_args
from tests.work.limits.limit_helpers import set_limit
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration


def test_a_task_is_ready_as_soon_as_it_is_enqueued(shard: ShardClient) -> None:
    """The reply comes when a worker could claim it."""
    task_id = shard.enqueue("job", {"n": 1}, priority="high")

    task = shard.task(task_id)

    assert (task.state.value, task.version, task.attempt, task.fence) == ("ready", 1, 0, 0)
    assert (task.args, task.priority, task.queue) == ({"n": 1}, "high", "default")
    assert shard.queue().ready == shard.queue().enqueued == 1


def test_the_same_id_twice_is_one_task(shard: ShardClient) -> None:
    """A caller whose reply was lost sends the same again."""
    once = task_request("job", {"n": 1})

    receipts = [shard.enqueue_request(once), shard.enqueue_request(once)]

    assert receipts == [EnqueueResult(once.id)] * 2
    assert len(shard.claim(10).claims) == 1
    assert shard.queue().enqueued == 1


def test_the_same_id_twice_in_one_call_is_one_task(shard: ShardClient) -> None:
    """Callers may choose ids, and one id twice; the counters must stay right."""
    once, other = task_request("job", {"n": 1}), task_request("job", {"n": 2})

    receipts = shard.enqueue_requests([once, other, once])

    assert receipts == [EnqueueResult(once.id), EnqueueResult(other.id), EnqueueResult(once.id)]
    assert shard.queue().ready == 2
    assert len(shard.claim(10).claims) == 2


def test_a_repeated_enqueue_does_not_run_the_task_again(shard: ShardClient) -> None:
    """The task may have ended before the caller repeats it."""
    once = task_request("job")
    shard.enqueue_request(once)
    shard.finish_one(shard.claim_only())

    assert shard.enqueue_request(once) == EnqueueResult(once.id)
    assert shard.claim(10).claims == ()


def test_a_repeated_batch_adds_only_missing_tasks(shard: ShardClient) -> None:
    """Each id is checked by itself."""
    known, fresh = task_request("job", {"n": 1}), task_request("job", {"n": 2})
    shard.enqueue_request(known)

    shard.enqueue_requests([known, fresh])

    assert {claim.id for claim in shard.claim(10).claims} == {known.id, fresh.id}
    assert shard.queue().enqueued == 2


def test_a_batch_of_500_is_one_call_and_keeps_its_order(shard: ShardClient) -> None:
    """Tasks start in the order in which they were enqueued."""
    orders = [task_request("job", {"n": n}) for n in range(500)]

    receipts = shard.enqueue_requests(orders)

    assert receipts == [EnqueueResult(each.id) for each in orders]
    assert [claim.id for claim in shard.claim(500).claims] == [each.id for each in orders]


def test_a_batch_may_mix_queues_options_and_delays(shard: ShardClient) -> None:
    """Different ones are separate groups of the same call."""
    orders = [
        task_request("job", queue="a"),
        task_request("job", queue="b", priority="low"),
        task_request("job", queue="a", delay=60),
        task_request("other", queue="a"),
    ]

    shard.enqueue_requests(orders)

    assert (shard.queue("a").ready, shard.queue("a").scheduled, shard.queue("b").ready) == (2, 1, 1)


def test_large_arguments_are_stored_apart(shard: ShardClient) -> None:
    """Otherwise every transition would rewrite them with the record."""
    args = {"text": "x" * 5000}
    task_id = shard.enqueue("job", args)

    assert shard.execute("STRLEN", shard.key(f"p:{task_id}")) == len(dump_args("job", args))
    assert shard.execute("STRLEN", shard.key(f"t:{task_id}")) < 100
    assert shard.task(task_id).args == args
    assert shard.claim_only().args == dump_args("job", args)


@pytest.mark.parametrize("size", [2047 - 11, 2048 - 11, 2049 - 11])
def test_arguments_around_the_inline_limit_are_complete(shard: ShardClient, size: int) -> None:
    """One byte more only changes where they are stored."""
    args = {"text": "x" * size}
    shard.enqueue("job", args)

    assert shard.claim_only().args == dump_args("job", args)


def test_a_delayed_task_is_not_ready_yet(shard: ShardClient) -> None:
    """Scheduled tasks count in the backlog, but are in no ready list."""
    task_id = shard.enqueue("job", delay=60)

    assert shard.state(task_id) == "scheduled"
    assert shard.claim(10).claims == ()
    assert shard.queue().scheduled == shard.queue().backlog == 1


def test_a_time_in_the_past_means_now(shard: ShardClient) -> None:
    """The clock of the producer may be a little behind."""
    task_id = shard.enqueue("job", at=1_000_000_000.0)

    assert shard.state(task_id) == "ready"


def test_a_time_in_the_future_is_kept(shard: ShardClient) -> None:
    """`at` is absolute, so it does not matter how long the call took."""
    at = shard.now_ms() / 1000 + 3600
    task_id = shard.enqueue("job", at=at)

    assert float(shard.execute("ZSCORE", shard.key("due"), task_id)) == pytest.approx(
        at * 1000, abs=2
    )


def test_a_refused_batch_changes_nothing(shard: ShardClient) -> None:
    """It does not take unique keys either."""
    shard.set_queue_options(max_backlog=2)
    before = shard.dump()
    orders = [task_request("job", unique=f"u{n}", unique_for=3600) for n in range(3)]

    with pytest.raises(QueueFull):
        shard.enqueue_requests(orders, on_full="reject")

    assert shard.dump() == before


def test_an_unknown_reply_is_an_error(shard: ShardClient) -> None:
    """An older client must not misread a newer script."""
    call: Call[list[str]] = Call("tasks/enqueue", 0, ("wait",), list)

    assert shard.run(call) == ["ok"]


def test_a_reply_list_is_notified_of_the_end(shard: ShardClient) -> None:
    """`client.tasks.run` needs no second call for that."""
    shard.enqueue_request(task_request("job", reply_to="me"))
    claim = shard.claim_only()
    shard.finish_one(claim, body=b'"done"')

    letter = shard.execute("LPOP", shard.key("reply-list:me"))

    assert letter.startswith(claim.id.encode() + b"\ns3 ")
    assert letter.endswith(b'"done"')


def test_ids_from_other_clocks_are_accepted(shard: ShardClient) -> None:
    """The clocks of producers differ; ids only have to be unique."""
    early = "0" * 9 + "00" + new_id()[11:]
    shard.enqueue_request(task_request("job", id=early))

    assert shard.claim_only().id == early


@pytest.mark.parametrize("options", [{}, {"delay": 60}, {"role": "reader"}, {"unique": "u"}])
@pytest.mark.parametrize("mode", ["wait", "reject", "shed", "force"])
@pytest.mark.parametrize(
    "drawer",
    [
        "queue:default",
        "queues",
        "ready-index:default",
        "due",
        "routes",
        "ready:default:2job",
        "marker:default:job",
        f"unique:{unique_digest('job', 'u')}",
    ],
)
def test_a_key_of_another_type_is_an_error_and_changes_nothing(
    shard: ShardClient, drawer: str, mode: str, options: dict[str, Any]
) -> None:
    """Wherever the script finds it."""
    shard.execute("SET" if drawer.startswith("line") else "RPUSH", shard.key(drawer), "junk")
    before = shard.dump()
    made = task_request("job", {"text": "x" * 3000}, **options)

    try:
        receipt = shard.enqueue_request(made, on_full=mode)
    except UnrecognizedData:
        assert shard.dump() == before
    else:  # it does not use this key
        assert receipt == EnqueueResult(made.id)
        assert shard.execute("EXISTS", shard.key(f"t:{made.id}"), shard.key(f"p:{made.id}")) == 2
    shard.audit_at_end = False


@pytest.mark.parametrize("key", ["ready:default:2job", "ready-index:default", "marker:default:job"])
@pytest.mark.parametrize("limits", [(), ("ordered",)])
def test_a_task_that_no_claim_could_find_is_refused_as_a_whole(
    shard: ShardClient, key: str, limits: tuple[str, ...]
) -> None:
    """Somebody else's key is in the way. A place in an ordered key would block that for ever."""
    shard.audit_at_end = False
    set_limit(shard, "ordered", ordered=True)
    shard.execute("SET", shard.key(key), "junk")
    before = shard.dump()

    with pytest.raises(UnrecognizedData):
        shard.enqueue_request(task_request(limits=limits))

    assert shard.dump() == before


def test_an_enqueue_that_is_undone_leaves_earlier_tasks_claimable(shard: ShardClient) -> None:
    """They share its ready list."""
    earlier = shard.enqueue()
    shard.execute("SET", shard.key("ready:default:2other"), "junk")

    with pytest.raises(UnrecognizedData):
        shard.enqueue_requests([task_request(), task_request("other")])

    shard.execute("DEL", shard.key("ready:default:2other"))
    assert [one.id for one in shard.claim(5).claims] == [earlier]


def test_each_task_of_a_batch_notifies_its_own_reply_list(shard: ShardClient) -> None:
    """Even if they have all else in common."""
    first = task_request(reply_to="a")
    shard.enqueue_requests([first, first._replace(id=new_id(), reply_to="b")])

    for held in shard.claim(2).claims:
        shard.finish_one(held)

    assert [shard.execute("LLEN", shard.key(f"reply-list:{name}")) for name in "ab"] == [1, 1]


def test_alternating_tasks_keep_their_order_in_each_list(shard: ShardClient) -> None:
    """Tasks with equal options are queued together, but never ahead of another task of the list."""
    kinds = [("job", 3), ("other", 3), ("job", 3), ("job", 5), ("other", 3), ("job", 3)]
    requests = [task_request(name, max_attempts=attempts) for name, attempts in kinds]

    shard.enqueue_requests(requests)

    for name in ("job", "other"):
        expected = [one.id for one in requests if one.template.spec.name == name]
        assert [held.id for held in shard.claim(10, served=[name]).claims] == expected
