"""The scripts that claim and end RQ's jobs, when they race and when they are repeated."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from rq import Queue
from rq.utils import as_text

from coordq.base.ids import new_id
from coordq.engine import keys
from coordq.engine.call import Call
from coordq.engine.sync_engine import Engine, open_engine
from coordq.integrations.rq import calls
from coordq.integrations.rq.calls import RQClaimResult, RQQueueKeys
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.heartbeat import release
from tests.servers import Server

pytestmark = pytest.mark.integration


@pytest.fixture
def engine(rq_server: Server, queue: Queue) -> Iterator[Engine]:  # noqa: ARG001 - emptied first
    with open_engine(rq_server.url) as opened:
        yield opened


def claim_call(queue: Queue, claimant: str = "worker/0.0:a") -> Call[RQClaimResult]:
    spec = calls.task_spec("rq:default", attempts=3)
    return calls.claim_job(
        new_id(),
        [RQQueueKeys(spec, queue.name, queue.key, queue.started_job_registry.key)],
        claimant=claimant,
        lease_ms=60_000,
        job_prefix="rq:job:",
        suspended_key="rq:suspended",
    )


def claim(engine: Engine, queue: Queue) -> Claim:
    found = engine.run(claim_call(queue)).claim
    assert found is not None
    return found


def test_each_job_goes_to_one_of_many(engine: Engine, queue: Queue) -> None:
    """Six claimants race two that pop the list as RQ does; the counters are right afterwards."""
    jobs = queue.enqueue_many([queue.prepare_data("jobs.pid")] * 300)

    def pop() -> Any:
        return queue.connection.lpop(queue.key)

    def take(number: int) -> list[str]:
        if number < 2:
            return [as_text(one) for one in iter(pop, None)]
        taken = []
        while found := engine.run(claim_call(queue, f"worker/{number}.0:a")).claim:
            taken.append(calls.read_job_args(found.args).job)
            engine.run(calls.finish_job(found, b"snull"))
        return taken

    with ThreadPoolExecutor(8) as pool:
        taken = [job_id for ids in pool.map(take, range(8)) for job_id in ids]

    assert sorted(taken) == sorted(job.id for job in jobs)
    assert Audit(engine, dry_run=True).run().findings == []


def test_a_repeated_claim_takes_no_second_job(engine: Engine, queue: Queue) -> None:
    """Not even when its first grant has been released and forgotten."""
    _, second = (queue.enqueue("jobs.pid") for _ in range(2))
    call = claim_call(queue)
    first = engine.run(call).claim

    assert engine.run(call).claim == first
    engine.run(release(0, [], claimants=["worker/0.0:a"]))
    assert engine.run(call).claim is None
    assert queue.job_ids == [second.id]


def test_a_claimed_job_is_in_the_started_registry(engine: Engine, queue: Queue) -> None:
    """So RQ finds it if no coordq worker ever comes back. Its time in the queue is over."""
    job = queue.enqueue("jobs.pid", ttl=600, description="é" * 300)

    found = claim(engine, queue)

    assert queue.started_job_registry.get_job_ids() == [job.id]
    assert (job.get_status(), queue.connection.ttl(job.key)) == ("started", -1)
    assert calls.read_job_args(found.args).description == "é" * 99 + "..."


def test_a_call_drops_at_most_100_expired_jobs(engine: Engine, queue: Queue) -> None:
    """No call holds Redis for long."""
    queue.connection.rpush(queue.key, *range(250))

    assert [len(engine.run(claim_call(queue)).dropped) for _ in range(3)] == [100, 100, 50]


def test_only_the_holder_ends_a_task_and_the_committed_outcome_counts(
    engine: Engine, queue: Queue
) -> None:
    """The first holder has committed a success, and died before it could end the task."""
    queue.enqueue("jobs.pid")
    first = claim(engine, queue)
    assert engine.run(calls.finish_job(first)) == b"open"
    queue.connection.set(keys.rq_outcome(keys.root("main", 0), first.id), "snull")
    engine.run(release(0, [first.key], reason="crash"))
    second = claim(engine, queue)

    ends = [engine.run(calls.finish_job(one, b"f{}")) for one in (first, second, second, first)]

    assert ends == [b"stale", b"s", b"s", b"stale"]


def test_only_entries_of_unfinished_tasks_are_renewed(engine: Engine, queue: Queue) -> None:
    """RQ deals with the others in its own way."""
    ended, waiting = (queue.enqueue("jobs.pid") for _ in range(2))
    engine.run(calls.finish_job(claim(engine, queue), b"snull"))
    engine.run(release(0, [claim(engine, queue).key], reason="crash"))
    started = queue.started_job_registry
    queue.connection.delete(started.key)
    queue.connection.zadd(started.key, {f"{one}:1": 1 for one in (ended.id, waiting.id, "other")})

    renewed = [engine.run(calls.renew_started("rq:job:", started.key)) for _ in range(2)]

    assert renewed == [1, 0]
    assert sorted(started.get_expired_job_ids()) == sorted([ended.id, "other"])


def test_the_task_of_a_job_that_was_purged_cannot_be_ended(engine: Engine, queue: Queue) -> None:
    """A late worker must not bring back a part of a deleted record."""
    queue.enqueue("jobs.pid")
    held = claim(engine, queue)
    queue.connection.delete(keys.task(keys.root("main", 0), held.id))

    assert engine.run(calls.finish_job(held, b"snull")) == b"stale"


def test_a_queue_that_is_no_list_is_reported_and_not_waited_for(
    engine: Engine, queue: Queue
) -> None:
    """A blocking wait on such a key fails at once, so the worker would spin."""
    queue.connection.set(queue.key, "text")
    result = engine.run(claim_call(queue))
    assert (result.not_lists, result.empty) == ((queue.key,), ())
