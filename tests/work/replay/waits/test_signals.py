"""A signal reaches all tasks that wait for it, each once, and later ones if it is kept."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from coordq.errors import Conflict, InvalidInput, PayloadTooLarge
from coordq.work.flows.flow import Flow
from coordq.work.tasks.calls.approvals_and_signals import SignalResult, send_signal, signal_task
from coordq.work.tasks.calls.claim import Claim
from tests.raising import raises_code
from tests.work.flows.flow_client import FlowClient
from tests.work.replay.waits.test_approvals import waiting_node
from tests.work.replay.waits.wait_helpers import (
    condition,
    first_of,
    send_signal_page,
    suspend,
    wait,
    wait_result,
)
from tests.work.replay.waits.wait_helpers import suspended_task as waiter
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def suspended_task(shard: ShardClient, name: str = "go") -> Claim:
    """A task that waits for a signal."""
    return waiter(shard, wait("signal", name=name))


def test_all_waiting_tasks_receive_it(shard: ShardClient) -> None:
    """Handlers run again, and nodes succeed; tasks that wait for another signal stay suspended."""
    held = [suspended_task(shard) for _ in range(3)]
    task_id = waiting_node(shard, "s:go")
    other = suspended_task(shard, "stop")

    assert send_signal_page(shard, "go", [1, 2]).woken == 4

    assert [wait_result(shard, one.id) for one in held] == [{"value": [1, 2]}] * 3
    assert (shard.state(task_id), shard.task(task_id).result) == ("succeeded", [1, 2])
    assert shard.state(other.id) == "suspended"


def test_a_signal_without_waiting_tasks_is_lost(shard: ShardClient) -> None:
    """Unless it is kept."""
    assert send_signal_page(shard, "go").woken == 0

    held = suspended_task(shard)

    assert shard.state(held.id) == "suspended"


def test_a_kept_signal_reaches_later_tasks(shard: ShardClient) -> None:
    """They are not even suspended."""
    send_signal_page(shard, "go", "now", ttl=60)

    held = suspended_task(shard)

    assert (shard.state(held.id), wait_result(shard, held.id)) == ("ready", {"value": "now"})
    assert 0 < shard.execute("PTTL", shard.key("signal:go")) <= 60_000


def test_many_tasks_are_woken_page_by_page(shard: ShardClient) -> None:
    """A call must not block Redis; the nonce makes the pages one signal."""
    ids = {waiting_node(shard, "s:go") for _ in range(100)}

    pages: list[SignalResult] = []
    while not pages or pages[-1].more:
        pages.append(send_signal_page(shard, "go", 1))

    assert [page.woken for page in pages] == [40, 40, 20]
    assert {shard.state(one) for one in ids} == {"succeeded"}


def test_a_repeated_signal_reaches_a_task_once(shard: ShardClient) -> None:
    """A page, or a call whose reply was lost, is repeated, but the signal was sent once."""
    held = suspended_task(shard)
    assert send_signal_page(shard, "go").woken == 1
    again = shard.claim_only(served=("waiter",))
    assert suspend(shard, again, wait("signal", "second", name="go")) == "ok"

    assert send_signal_page(shard, "go").woken == 0
    assert shard.state(held.id) == "suspended"
    assert send_signal_page(shard, "go", nonce="another").woken == 1


@pytest.mark.parametrize(
    ("name", "how", "error"),
    [
        ("", {}, "invalid-name"),
        ("with space", {}, "invalid-name"),
        (7, {}, "invalid-name"),
        ("go", {"ttl": -1}, InvalidInput),
        ("go", {"ttl": 31 * 86_400}, InvalidInput),
        ("go", {"ttl": float("nan")}, InvalidInput),
        ("go", {"ttl": True}, InvalidInput),
        ("go", {"ttl": "long"}, InvalidInput),
        ("go", {"value": object()}, InvalidInput),
        ("go", {"value": "x" * 65_536}, PayloadTooLarge),
    ],
)
def test_an_invalid_signal_is_refused(
    name: Any, how: dict[str, Any], error: str | type[Exception]
) -> None:
    """Nothing is sent."""
    with raises_code(error):
        send_signal(0, name, how.pop("value", None), nonce="n", **how)


def test_the_ttl_may_be_a_timedelta() -> None:
    """It is converted to seconds."""
    assert send_signal(0, "go", ttl=timedelta(minutes=1), nonce="n").args[2] == 60_000


def test_an_outdated_waiter_is_skipped(shard: ShardClient) -> None:
    """A wrong index entry does not end a task that waits for something else."""
    held = waiter(shard, wait("approval"))
    for who in (held.id, "0" * 22):
        shard.execute("ZADD", shard.key("signal-waiters:go"), 1, who)

    assert send_signal_page(shard, "go").woken == 0
    assert shard.state(held.id) == "suspended"
    assert shard.execute("EXISTS", shard.key("signal-waiters:go")) == 0


def receive(shard: ShardClient, task_id: str, key: str) -> Any:
    """Let a ready task wait for the signal; returns what it has at once, or None."""
    assert suspend(shard, shard.claim_by_id(task_id), wait("signal", key, name="go")) == "ok"
    return (wait_result(shard, task_id, key) or {}).get("value")


def test_kept_signals_are_a_queue_for_each_task(shard: ShardClient) -> None:
    """Equal values are two signals, a repeated call is one, and no task takes one from another."""
    early, late = suspended_task(shard).id, shard.enqueue("waiter")
    for nonce, value in (("a", 1), ("b", 2), ("b", 2), ("c", 2)):
        send_signal_page(shard, "go", value, ttl=60, nonce=nonce)

    assert wait_result(shard, early) == {"value": 1}
    assert [receive(shard, early, key) for key in "xyz"] == [2, 2, None]
    assert [receive(shard, late, key) for key in "wxyz"] == [1, 2, 2, None]


def test_a_kept_signal_does_not_overtake_an_older_one(shard: ShardClient) -> None:
    """The first sender is slow, or was killed, after its first page."""
    for _ in range(40):
        waiting_node(shard, "s:go")
    last = suspended_task(shard).id

    assert send_signal_page(shard, "go", 1, ttl=60, nonce="a").more
    send_signal_page(shard, "go", 2, ttl=60, nonce="b")

    assert (wait_result(shard, last), receive(shard, last, "x")) == ({"value": 1}, 2)


def test_too_many_kept_signals_are_refused_until_one_expires(shard: ShardClient) -> None:
    """None is dropped silently, and expired ones are passed over."""
    for value in range(1000):
        send_signal_page(shard, "go", value, ttl=600, nonce=str(value))
    with pytest.raises(Conflict, match="1,000 of that name"):
        send_signal_page(shard, "go", ttl=600)
    first, second = shard.execute("ZRANGE", shard.key("signal:go"), 0, 1)

    shard.execute("PEXPIREAT", shard.key(f"signal-value:go:{first.decode()}"), 1)
    send_signal_page(shard, "go", ttl=600)
    shard.execute("PEXPIREAT", shard.key(f"signal-value:go:{second.decode()}"), 1)

    assert receive(shard, shard.enqueue("waiter"), "x") == 2


def test_nodes_after_each_other_need_a_signal_each(shard: ShardClient) -> None:
    """A node beside them shares the first one."""
    flow = Flow("f")
    flow.chain(*(flow.signal("go", key=key) for key in "abc"))
    flow.signal("go", key="beside")
    nodes = flow.compile().nodes
    send_signal_page(shard, "go", 1, ttl=60, nonce="a")
    send_signal_page(shard, "go", 2, ttl=60, nonce="b")

    FlowClient(shard).start(*nodes)

    results = {one.key: shard.task(one.id).result for one in nodes}
    assert results == {"a": 1, "b": 2, "c": None, "beside": 1}


def test_a_signal_for_one_task_reaches_only_a_handler_that_waits_for_it(shard: ShardClient) -> None:
    """A node of a flow has no handler to resume."""
    others = [
        suspended_task(shard, "other").id,
        shard.enqueue(),
        waiting_node(shard, "s:go"),
        "0" * 22,
    ]
    meant = suspended_task(shard).id

    woken = [shard.run(signal_task(one, "go", 1, nonce=one, keep_s=60)) for one in (*others, meant)]

    assert woken == [False, False, False, False, True]


@pytest.mark.parametrize("positions", ["junk", "7"])
def test_a_task_with_damaged_positions_gets_the_oldest_kept_signal(
    shard: ShardClient, positions: str
) -> None:
    """Better to get a signal again than never to end."""
    task_id = shard.enqueue()
    send_signal_page(shard, "go", 1, ttl=60)
    shard.execute("HSET", shard.key(f"checkpoint:{task_id}"), "signals", positions)

    assert receive(shard, task_id, "k") == 1


def test_a_kept_signal_ends_a_wait_for_several_at_once(shard: ShardClient) -> None:
    """The task is not suspended at all."""
    send_signal_page(shard, "go", 1, ttl=60)

    held = waiter(shard, first_of(condition("signal", "other"), condition("signal", "go")))

    assert (shard.state(held.id), wait_result(shard, held.id, "go")) == ("ready", {"value": 1})
