"""Parallel waits stay open while their task runs, and its next wait takes over their answers."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordq.engine.codes import DUE
from coordq.errors import Conflict
from coordq.work.tasks.calls.claim import Claim
from tests.work.replay.waits.wait_helpers import (
    condition,
    first_of,
    resolve,
    send_signal_page,
    suspend,
    suspended_task,
    wait,
    wait_result,
)
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

GO = condition("signal", "go")


def running_beside(shard: ShardClient, *still_open: dict[str, Any]) -> Claim:
    """A task that runs again after one of its waits has ended."""
    task_id = suspended_task(shard, first_of(GO, *still_open)).id
    send_signal_page(shard, "go")
    return shard.claim_by_id(task_id)


def test_an_answer_during_a_run_ends_the_next_wait_at_once(shard: ShardClient) -> None:
    """It does not start a second run."""
    ship = condition("approval", "ship")
    held = running_beside(shard, ship)

    resolve(shard, held.id, value=7)

    assert suspend(shard, held, first_of(ship)) == "ok"
    assert (shard.state(held.id), wait_result(shard, held.id, "ship")["value"]) == ("ready", 7)


def test_the_losers_of_an_answered_call_are_not_opened_again(shard: ShardClient) -> None:
    """One call has one winner."""
    one, two = (condition("signal", name, id="race", is_alternative=True) for name in ("a", "b"))
    held = running_beside(shard, one, two)
    send_signal_page(shard, "b", 2)

    suspend(shard, held, first_of(one))

    assert (shard.state(held.id), wait_result(shard, held.id, "race")) == ("ready", None)


def test_an_answer_after_the_deadline_is_refused_also_during_a_run(shard: ShardClient) -> None:
    """The wait has timed out, although the task has not been told yet."""
    held = running_beside(shard, condition("approval", "ship", timeout_ms=60_000))
    key = shard.key(f"checkpoint:{held.id}")
    stored = json.loads(shard.execute("HGET", key, "wait"))
    stored["conditions"][0]["until_ms"] = "1"
    shard.execute("HSET", key, "wait", json.dumps(stored))

    with pytest.raises(Conflict):
        resolve(shard, held.id)


@pytest.mark.parametrize("timeouts_ms", [(60_000, 90_000), (90_000, 60_000)])
def test_the_earliest_timeout_comes_first(shard: ShardClient, timeouts_ms: tuple[int, int]) -> None:
    """In whatever order the waits began."""
    sleeps = [condition("time", str(ms), timeout_ms=ms) for ms in timeouts_ms]
    task_id = suspended_task(shard, first_of(*sleeps)).id

    shard.make_due(DUE.WAIT_TIMEOUT + task_id)
    shard.promote()

    assert wait_result(shard, task_id, "60000") == {"value": None}
    assert wait_result(shard, task_id, "90000") is None


def test_the_open_waits_of_a_task_end_with_it(shard: ShardClient) -> None:
    """Nobody is asked for an approval that would change nothing."""
    held = running_beside(shard, condition("approval", "ship"), condition("signal", "stop"))

    shard.finish_one(held)

    assert shard.execute("EXISTS", shard.key("approvals"), shard.key("signal-waiters:stop")) == 0


def test_an_approval_without_a_key_answers_the_first_of_parallel_ones(shard: ShardClient) -> None:
    """They do not exclude each other, so it need not be named."""
    task_id = suspended_task(
        shard, first_of(condition("approval", "a"), condition("approval", "b"))
    ).id

    resolve(shard, task_id, value=1)

    assert (wait_result(shard, task_id, "a")["value"], wait_result(shard, task_id, "b")) == (
        1,
        None,
    )


def test_a_wait_for_all_tasks_keeps_its_deadline_when_one_ends(shard: ShardClient) -> None:
    """Otherwise each end would give the others the whole timeout again."""
    ids = [shard.enqueue(), shard.enqueue()]
    conditions = [condition("tasks", one, id="all", timeout_ms=60_000) for one in ids]
    task_id = suspended_task(shard, first_of(*conditions) | {"ids": ids}).id
    deadline = shard.execute("HGET", shard.key(f"checkpoint:{task_id}"), "until")

    shard.cancel(ids[0])

    stored = json.loads(shard.execute("HGET", shard.key(f"checkpoint:{task_id}"), "wait"))
    assert shard.state(task_id) == "ready"
    assert {one["until_ms"] for one in stored["conditions"]} == {deadline.decode()}


def test_a_task_with_a_damaged_wait_is_resumed_by_the_end_of_the_other(shard: ShardClient) -> None:
    """Its handler looks at the other task itself."""
    other = shard.enqueue()
    task_id = suspended_task(shard, wait("tasks", ids=(other,))).id
    shard.execute("HSET", shard.key(f"checkpoint:{task_id}"), "wait", "junk")

    shard.cancel(other)

    assert shard.state(task_id) == "ready"


@pytest.mark.parametrize("is_suspended", [False, True])
def test_an_edge_of_an_earlier_wait_resumes_nothing(
    shard: ShardClient, *, is_suspended: bool
) -> None:
    """The task is running by now, or waits for something else."""
    shard.audit_at_end = False
    other = shard.enqueue()
    suspended_task(shard, wait("tasks", ids=(other,)))
    held = shard.claim_by_id(shard.enqueue())
    if is_suspended:
        suspend(shard, held, wait("approval"))
    else:
        shard.execute("HSET", shard.key(f"checkpoint:{held.id}"), "open", 1)
    shard.execute("RPUSH", shard.key(f"children:{other}"), f"{held.id}aw")

    shard.cancel(other)

    assert shard.state(held.id) == ("suspended" if is_suspended else "running")
