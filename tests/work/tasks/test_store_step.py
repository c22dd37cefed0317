"""tasks/store_step stores each step once, and only for the claim that is held."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq.engine.call import Call
from coordq.errors import PayloadTooLarge
from coordq.work.tasks.calls import steps
from coordq.work.tasks.calls.approvals_and_signals import list_approvals
from coordq.work.tasks.calls.steps import StoredStep, get_steps, store_step
from tests.work.handlers.waits.wait_helpers import suspended_task, wait
from tests.work.shard_client import ShardClient


def step(key: str, body: bytes = b"1") -> StoredStep:
    """A step with a result."""
    return StoredStep(key, 1, 1, 0.5, 0, "", body)


def test_racing_and_repeated_calls_store_each_step_once(shard: ShardClient) -> None:
    """As parallel steps do, whose replies may be lost."""
    held = shard.claim_by_id(shard.enqueue())
    calls: list[Call[bool]] = [store_step(held.key, step(f"s{n % 20}")) for n in range(60)]

    with ThreadPoolExecutor(6) as pool:
        assert all(pool.map(shard.run, calls))

    found, more = shard.run(get_steps(held.id, 0))
    assert (sorted(found), more) == (sorted(step(f"s{n}") for n in range(20)), False)


def test_later_runs_get_the_result_with_which_the_run_went_on(shard: ShardClient) -> None:
    """A handler's timeout may come between the write and its reply. Then it repeats the step."""
    held = shard.claim_by_id(shard.enqueue())
    for one in step("s", b"1"), step("other"), step("s", b"2"):
        assert shard.run(store_step(held.key, one))

    assert shard.run(get_steps(held.id, 0)) == ([step("s", b"2"), step("other")], False)


def test_a_lost_claim_stores_nothing(shard: ShardClient) -> None:
    """Else two workers could go on with different results of one step."""
    first = shard.claim_by_id(shard.enqueue())
    shard.finish_one(first, "release")
    second = shard.claim_by_id(first.id)

    assert not shard.run(store_step(first.key, step("s", b"1")))
    assert shard.run(store_step(second.key, step("s", b"2")))
    assert shard.run(get_steps(first.id, 0)) == ([step("s", b"2")], False)


def test_steps_have_a_limit_and_large_ones_come_in_small_pages(
    shard: ShardClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No call blocks Redis for long."""
    monkeypatch.setattr(steps, "STEPS_MAX", 3)
    held = shard.claim_by_id(shard.enqueue())
    for key in "abc":
        shard.run(store_step(held.key, step(key, b"1" * 150_000)))

    with pytest.raises(PayloadTooLarge, match=r"ctx\.spawn"):
        shard.run(store_step(held.key, step("d")))
    pages = [shard.run(get_steps(held.id, skip)) for skip in (0, 2)]
    assert [(len(found), more) for found, more in pages] == [(2, True), (1, False)]


def test_pending_approvals_come_in_pages(shard: ShardClient) -> None:
    """A task that no longer waits is not among them."""
    ids = [suspended_task(shard, wait("approval")).id for _ in range(102)]
    shard.cancel(ids.pop(0))

    after, first = shard.run(list_approvals(shard.shard, "-", "+"))
    end, second = shard.run(list_approvals(shard.shard, f"({after}", "+"))

    assert ([one.task_id for one in first + second], end) == (ids, "")
    assert shard.execute("ZCARD", shard.key("approvals")) == len(ids)
