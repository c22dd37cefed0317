"""Several processes on one server: each task is claimed once, and each fence commits once."""

from __future__ import annotations

import multiprocessing
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from coordq.engine.sync_engine import open_engine
from coordq.errors import Conflict
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.enqueue import enqueue
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.model import TaskState
from tests.forms import by_form
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient, claim_request, task_request, task_requests
from tests.work.tasks.listed import listed

pytestmark = pytest.mark.integration

TASKS = by_form(short=3_000, long=10_000)
PROCESSES = 4
_SPAWN = multiprocessing.get_context("spawn")

Report = dict[str, Any]


def at_once(
    shard: ShardClient,
    redis_url: str,
    part: Callable[[ShardClient, int], Report],
    amount: int = PROCESSES,
) -> list[Report]:
    """Run `part` in several processes, each with its own engine."""
    shard.execute("DEL", shard.key("gate"))
    work = [(part, redis_url, shard.engine.namespace, number, amount) for number in range(amount)]
    with _SPAWN.Pool(amount) as pool:
        return pool.map(_play, work, chunksize=1)


def _play(work: tuple[Callable[[ShardClient, int], Report], str, str, int, int]) -> Report:
    part, url, namespace, number, amount = work
    with open_engine(url, namespace=namespace) as engine:
        shard = ShardClient(engine)
        wait_for_all(shard, "gate", amount)
        return part(shard, number)


def wait_for_all(shard: ShardClient, gate: str, amount: int = PROCESSES) -> None:
    """Wait until all processes are ready, since they start at different speeds."""
    key = shard.key(gate)
    shard.execute("INCR", key)
    wait_until(lambda: int(shard.execute("GET", key)) >= amount, within=120, what=f"all at {gate}")


def enqueue_in_batches(shard: ShardClient, amount: int, **options: Any) -> list[str]:
    """Enqueue in full batches."""
    ids = []
    for start in range(0, amount, 500):
        orders = task_requests(min(500, amount - start), **options)
        shard.enqueue_requests(orders)
        ids += [each.id for each in orders]
    return ids


# -- claims ------------------------------------------------------------------------------------


def claim_all(shard: ShardClient, number: int) -> Report:
    """Claim in all three ways until nothing is left."""
    claimant = f"w{number}/1:a"
    taken: list[Claim] = []
    while claims := shard.claim(random.randint(1, 40), claimant=claimant).claims:
        if not taken:
            wait_for_all(shard, "begun")  # none is through before another has run at all
        taken += claims
        outcomes = [TaskOutcome("succeeded", each.id, each.fence, b"1") for each in claims]
        done = shard.finish(*outcomes, then=claim_request(20, claimant=f"w{number}/1:b"))
        assert set(done.statuses) == {"ok"}
        taken += done.claimed.claims
    return {"claims": [(each.id, each.fence) for each in taken]}


@pytest.mark.has_long_form
def test_thousands_of_tasks_are_each_claimed_once(shard: ShardClient, redis_url: str) -> None:
    """No fence is given out twice."""
    ids = enqueue_in_batches(shard, TASKS)

    reports = at_once(shard, redis_url, claim_all)

    claims = [tuple(claim) for report in reports for claim in report["claims"]]
    assert Counter(task_id for task_id, _ in claims) == Counter(ids)
    assert len({fence for _, fence in claims}) == TASKS
    assert all(report["claims"] for report in reports)


# -- all operations at once ------------------------------------------------------------------------


def work_badly(shard: ShardClient, number: int) -> Report:
    """Claim tasks, and finish, renew, lose, crash, cancel, retry or finish them again or late."""
    dice = random.Random(number)
    claimant = f"w{number}/1:a"
    committed: list[tuple[str, int, str]] = []
    old: list[Claim] = []
    idle = 0
    while idle < 50:
        claims = shard.claim(5, claimant=claimant).claims
        idle = 0 if claims else idle + 1
        for held in claims:
            _mistreat(shard, held, dice, committed, old)
        if dice.random() < 0.3:
            shard.reclaim_expired()
            shard.heartbeat(worker=f"w{number}")
        if old and dice.random() < 0.5:
            late = dice.choice(old)
            status = shard.finish_one(late, dice.choice(("succeeded", "retry", "failed")))
            if status == "ok":
                committed.append((late.id, late.fence, "late"))
    return {"committed": committed}


def _mistreat(
    shard: ShardClient,
    held: Claim,
    dice: random.Random,
    committed: list[tuple[str, int, str]],
    old: list[Claim],
) -> None:
    fate = dice.choice(("finish", "finish", "twice", "reclaim", "crash", "cancel", "retry", "beat"))
    if fate == "reclaim":
        shard.expire_leases(held)
        old.append(held)
        return
    if fate == "crash":
        shard.release(held, reason="shutdown")
        old.append(held)
        return
    if fate == "cancel":
        shard.cancel(held.id)
    if fate == "beat":
        shard.heartbeat(worker=held.key[-3:])
    kind = "retry" if fate == "retry" and held.attempt < 3 else "succeeded"
    status = shard.finish_one(held, kind)
    if status == "ok":
        committed.append((held.id, held.fence, kind))
    if fate == "twice":
        assert shard.finish_one(held, "failed") != "ok"
    old.append(held)


@pytest.mark.long
def test_each_fence_commits_once_with_crashes_and_cancels(
    shard: ShardClient, redis_url: str
) -> None:
    """Every task ends, and no claim has two outcomes."""
    ids = enqueue_in_batches(shard, 400)

    reports = at_once(shard, redis_url, work_badly)

    fences = Counter(
        (task_id, fence) for report in reports for task_id, fence, _ in report["committed"]
    )
    assert max(fences.values()) == 1
    shard.reclaim_expired()
    while rest := shard.claim(100).claims:
        for held in rest:
            shard.finish_one(held)
    ended = Counter(shard.state(task_id) for task_id in ids)
    assert set(ended) <= {"succeeded", "cancelled", "failed"}
    assert ended["succeeded"] > 200


# -- producers ---------------------------------------------------------------------------------


def enqueue_unique(shard: ShardClient, number: int) -> Report:
    """Enqueue with the same two hundred keys as the other processes."""
    receipts = [shard.engine.run(enqueue(task_request(unique=f"u{n}"))) for n in range(200)]
    return {"created": [n for n, receipt in enumerate(receipts) if receipt.created], "by": number}


def test_of_many_producers_with_one_key_one_succeeds(shard: ShardClient, redis_url: str) -> None:
    """Each key makes exactly one task."""
    reports = at_once(shard, redis_url, enqueue_unique)

    assert sorted(n for report in reports for n in report["created"]) == list(range(200))
    assert shard.queue().ready == 200


def enqueue_into_a_full_queue(shard: ShardClient, number: int) -> Report:
    """Enqueue, and count the accepted tasks."""
    receipts = [shard.engine.run(enqueue(task_request())) for _ in range(200)]
    return {"accepted": sum(receipt.created for receipt in receipts), "by": number}


def test_max_backlog_holds_against_many_producers(shard: ShardClient, redis_url: str) -> None:
    """Not one task is too many."""
    shard.set_queue_options(max_backlog=333)

    reports = at_once(shard, redis_url, enqueue_into_a_full_queue)

    assert sum(report["accepted"] for report in reports) == 333
    assert shard.queue().ready == 333


def claim_listed(shard: ShardClient, number: int) -> Report:
    """List ready tasks and claim them by id, like the other processes."""
    won, states = 0, set()
    for task in listed(shard, TaskState.READY, limit=200):
        try:
            shard.claim_by_id(task.id, task.version, claimant=f"w{number}/1:a")
        except Conflict as conflict:
            states.add(conflict.state)
        else:
            won += 1
    return {"won": won, "states": states}


@pytest.mark.long
def test_a_task_claimed_by_id_goes_to_one_process(shard: ShardClient, redis_url: str) -> None:
    """The others get a conflict."""
    enqueue_in_batches(shard, 200)

    reports = at_once(shard, redis_url, claim_listed)

    assert sum(report["won"] for report in reports) == 200
    assert set.union(*(report["states"] for report in reports)) <= {"running"}
