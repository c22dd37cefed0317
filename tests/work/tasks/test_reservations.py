"""A task whose run waits in a worker's memory, in the scripts."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq.work.explain._sync.api import explain_task
from coordq.work.journal import run_cache_calls as run_cache
from coordq.work.journal.calls import read_page
from coordq.work.journal.model import CANCELLED, SUCCEEDED, WAIT, Entry
from coordq.work.tasks.calls.claim import Claim
from tests.work.replay.waits.wait_helpers import cached_run, resolve
from tests.work.shard_client import CLAIMANT, ShardClient

pytestmark = pytest.mark.integration

OTHER = "other/0.0:a"
PROCESS = CLAIMANT.partition(":")[0]


def hand_over(shard: ShardClient, *, ago_ms: int = -60_000) -> Claim:
    """Returns the first claim of a task that another worker has left to it, so long ago."""
    first = cached_run(shard)
    resolve(shard, first.id)
    refused = shard.claim(claimant=OTHER)
    assert (refused.claims, refused.next_due_ms) == ((), 2000)
    due_ms = shard.now_ms() - ago_ms + 2000
    for key in ("due", f"reroute:{PROCESS}"):
        assert shard.execute("ZADD", shard.key(key), "XX", "CH", due_ms, first.id) == 1
    return first


def test_another_claimant_hands_the_task_over(shard: ShardClient) -> None:
    """Its process is woken, and gets the answer that it lacks."""
    first = hand_over(shard)

    assert shard.execute("EXISTS", shard.key(f"process-marker:{PROCESS}"))
    assert shard.claim_only().id == first.id
    assert shard.run(run_cache.read_answer(first.key)).entry.call == "wait k"
    assert shard.event_kinds(first.id)[-3:] == ["handed-over", "ready", "running"]


def test_why_names_the_process(shard: ShardClient) -> None:
    """Nobody has scheduled the task, although that is its state."""
    why = explain_task(shard.engine, hand_over(shard).id)

    assert why.startswith(f"Its wait is over, and it is left to {PROCESS}, which has its run")


def test_of_racing_claimants_only_its_own_gets_it(shard: ShardClient) -> None:
    """Two runs of one task must not be open at a time."""
    resolve(shard, cached_run(shard).id)
    names = [*(f"w{number}/0.0:a" for number in range(10, 17)), CLAIMANT]

    with ThreadPoolExecutor(len(names)) as pool:
        amounts = list(pool.map(lambda name: len(shard.claim(claimant=name).claims), names))

    assert amounts == [0] * 7 + [1]


@pytest.mark.parametrize("has_died", [False, True])
def test_without_its_run_it_returns_to_the_head_of_its_list(
    shard: ShardClient, *, has_died: bool
) -> None:
    """Behind a backlog of new tasks, those that have begun would never end."""
    first = hand_over(shard)
    shard.enqueue()
    if has_died:
        shard.execute("DEL", shard.key(f"cached:{first.id}"))
        shard.make_due(first.id)
    else:
        shard.run(run_cache.evict(first.key, has_clean_up=False))

    assert shard.claim_only(claimant=OTHER).id == first.id
    assert shard.run(run_cache.read_answer(first.key)) is None


def test_a_renewal_names_the_runs_that_have_to_go(shard: ShardClient) -> None:
    """The others stay, also if their task was handed over only just now."""
    waiting, ended, expired = cached_run(shard), cached_run(shard), cached_run(shard)
    shard.execute("DEL", shard.key(f"cached:{expired.id}"))
    resolve(shard, ended.id)
    shard.finish_one(shard.claim_only())
    overdue = hand_over(shard, ago_ms=600)
    claims = (waiting, ended, expired, overdue)

    leaving = shard.run(run_cache.renew([claim.key for claim in claims]))

    assert leaving == [ended.key, expired.key, overdue.key]
    shard.claim_only()
    assert shard.run(run_cache.renew([hand_over(shard).key])) == []


@pytest.mark.parametrize(("field", "value"), [("last_write", "7 1"), ("length", "2")])
def test_a_run_cannot_go_on_after_other_writes(shard: ShardClient, field: str, value: str) -> None:
    """The run in memory does not know what has been written to its journal since."""
    first = cached_run(shard)
    assert shard.run(run_cache.read_answer(first.key)) is not None

    shard.execute("HSET", shard.key(f"journal:{first.id}"), field, value)

    assert shard.run(run_cache.read_answer(first.key)) is None
    shard.execute("DEL", shard.key(f"journal:{first.id}"))


def test_the_reservation_belongs_to_one_claim(shard: ShardClient) -> None:
    """After a failover, Redis may have that of an earlier wait, without the steps since."""
    first = cached_run(shard)
    later_key = f"{first.id}|{first.fence + 1}"

    assert shard.run(run_cache.read_answer(later_key)) is None
    shard.run(run_cache.evict(later_key, has_clean_up=False))
    assert shard.run(run_cache.read_answer(first.key)) is not None


@pytest.mark.parametrize(("has_clean_up", "state"), [(False, "cancelled"), (True, "ready")])
def test_after_an_eviction_a_cancel_needs_a_worker_only_for_a_clean_up(
    shard: ShardClient, state: str, *, has_clean_up: bool
) -> None:
    """By then the handler has unwound, as if it had never been cached."""
    first = cached_run(shard)
    shard.run(run_cache.evict(first.key, has_clean_up=has_clean_up))

    shard.cancel(first.id)

    assert shard.state(first.id) == state


@pytest.mark.parametrize("is_answered", [False, True])
def test_a_cancelled_wait_resumes_its_task_unless_the_answer_was_first(
    shard: ShardClient, *, is_answered: bool
) -> None:
    """The wait has exactly one outcome, even if the eviction is sent twice."""
    first = cached_run(shard)
    if is_answered:
        resolve(shard, first.id, value="yes")
    cancellation = Entry(WAIT, "k", CANCELLED, body=b"3.5")

    for _ in range(2):
        shard.run(run_cache.evict(first.key, has_clean_up=False, cancellation=cancellation))

    entries, _ = shard.run(read_page(first.id))
    expected = [SUCCEEDED] if is_answered else [CANCELLED]
    assert [entry.status for entry in entries if entry.kind == WAIT] == expected
    assert shard.claim_only(claimant=OTHER).id == first.id
