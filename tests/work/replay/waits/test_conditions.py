"""How Redis keeps a wait for several things, under races, repeats and damage."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from coordq.work.journal.calls import read_page
from tests.work.replay.waits.wait_helpers import (
    condition,
    first_of,
    resolve,
    send_signal_page,
    suspend,
    suspended_task,
    wait_result,
)
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def test_of_signals_at_the_same_moment_one_wins(shard: ShardClient) -> None:
    """The journal has one entry."""
    what = first_of(*[condition("signal", name, id="k", is_alternative=True) for name in "abcd"])
    with ThreadPoolExecutor() as pool:
        held = suspended_task(shard, what)
        woken = list(pool.map(lambda name: send_signal_page(shard, name).woken, "abcd"))
    assert sum(woken) == len(shard.run(read_page(held.id))[0]) == 1
    assert wait_result(shard, held.id)["name"] == "abcd"[woken.index(1)]


@pytest.mark.parametrize("ttl", [0, 60])
def test_a_repeated_signal_answers_one_of_parallel_waits(shard: ShardClient, ttl: int) -> None:
    """Each is sent twice, as after a lost reply, and all but the first find the task ready."""
    votes = [condition("signal", "vote", id=key) for key in "abcd"]
    task_id = suspended_task(shard, first_of(*votes)).id
    for value in "aabbcc":
        send_signal_page(shard, "vote", value, ttl=ttl, nonce=value)
    for answered in (1, 2, 3):
        suspend(shard, shard.claim_by_id(task_id), first_of(*votes[answered:]))

    expected = [{"value": key} for key in "abc"]
    assert [wait_result(shard, task_id, key) for key in "abcd"] == [*expected, None]


@pytest.mark.parametrize("then", ["succeeded", "failed", "cancel", "wait"])
def test_open_conditions_leave_nothing_behind(shard: ShardClient, then: str) -> None:
    """A held answer must not count for a later question."""
    approvals = [condition("approval", key) for key in "abc"]
    task_id = suspended_task(shard, first_of(*approvals, condition("signal", "s"))).id
    resolve(shard, task_id, key="a")
    resolve(shard, task_id, key="b")

    if then == "wait":
        suspend(shard, shard.claim_by_id(task_id), condition("signal", "other"))
        assert shard.state(task_id) == "suspended"
    if then in {"cancel", "wait"}:
        shard.cancel(task_id)
    else:
        shard.finish_one(shard.claim_by_id(task_id), then)

    assert shard.execute("EXISTS", *map(shard.key, ("approvals", "signal-waiters:s"))) == 0
    kept_for_a_retry = [] if then == "succeeded" else [b"first_requests"]
    assert shard.execute("HKEYS", shard.key(f"checkpoint:{task_id}")) == kept_for_a_retry


@pytest.mark.parametrize("conditions", [[], [1], [{}], [condition("time", "t", timeout_ms="x")]])
def test_invalid_conditions_make_a_dead_letter(shard: ShardClient, conditions: Any) -> None:
    """The script does not stop half-way."""
    held = shard.claim_by_id(shard.enqueue("waiter"))
    assert suspend(shard, held, first_of(*conditions)) == "senseless-wait"
