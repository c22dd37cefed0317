"""A kill neither loses nor doubles a repeat, or the permit of a rate limit."""

from __future__ import annotations

import os
import signal

import pytest
import rq
from rq import Queue, Repeat
from rq.job import Job
from rq.version import VERSION

from tests.integrations.rq.support import FAST_LEASE, NewWorker, result_of, runs, wait_for_run
from tests.waiting import wait_until

DIES_AFTER_COMMIT = ("--worker-class", "jobs.HorseDiesAfterCommit")
needs_rq_3 = pytest.mark.skipif(VERSION.startswith("2."), reason="rate limits came with rq 3")


def successes(job: Job) -> int:
    return sum(result.type.name == "SUCCESSFUL" for result in job.results())


def one_at_a_time() -> rq.RateLimit:
    return rq.RateLimit(key="reports", concurrency=1)


def permit_holders(queue: Queue) -> list[str]:
    return [one.decode() for one, _ in queue.connection.zscan_iter("rq:rl:reports:allowed")]


@pytest.mark.long
@pytest.mark.parametrize("interval", [0, 1])
def test_a_repeat_goes_on_once_after_its_worker_is_killed(
    new_worker: NewWorker, queue: Queue, interval: int
) -> None:
    """The run that was killed uses none of the repeats."""
    worker = new_worker(*FAST_LEASE)
    job = queue.enqueue("jobs.gated", repeat=Repeat(times=2, interval=interval))
    wait_for_run(job)

    worker.signal_all(signal.SIGKILL)
    new_worker(*FAST_LEASE)
    queue.connection.set("gate", 1)

    wait_until(lambda: successes(job) == 3, what="all repeats")
    assert (job.get_status().value, len(runs(job))) == ("finished", 4)
    assert queue.count == queue.scheduled_job_registry.count == 0


@pytest.mark.parametrize("attempts", ["1", pytest.param("3", marks=pytest.mark.long)])
def test_a_repeat_goes_on_once_after_a_kill_behind_its_commit(
    new_worker: NewWorker, queue: Queue, attempts: str
) -> None:
    """The job is queued again by then, which RQ takes for a horse that has died too early."""
    job = queue.enqueue("jobs.flaky", 0, repeat=Repeat(times=2))

    assert new_worker(*DIES_AFTER_COMMIT, "--attempts", attempts, "--burst").wait() == 0

    assert (job.get_status().value, len(runs(job)), successes(job)) == ("finished", 3, 3)


@needs_rq_3
@pytest.mark.long
def test_a_killed_job_keeps_its_permit_until_it_has_run_again(
    new_worker: NewWorker, queue: Queue
) -> None:
    """Another process is idle all the time, and the next job still waits."""
    worker = new_worker(*FAST_LEASE)
    first = queue.enqueue("jobs.gated", rate_limit=one_at_a_time())
    second = queue.enqueue("jobs.flaky", 0, rate_limit=one_at_a_time())
    wait_for_run(first)

    worker.signal_all(signal.SIGKILL)
    new_worker(*FAST_LEASE, "--processes", "2")
    wait_for_run(first, 2)

    assert (permit_holders(queue), second.get_status().value) == ([first.id], "rate_limited")
    queue.connection.set("gate", 1)
    assert (result_of(first), result_of(second)) == (2, 1)
    wait_until(lambda: not permit_holders(queue), what="a free permit")


@pytest.mark.long
@needs_rq_3
@pytest.mark.parametrize(
    ("victim", "result_ttl"),
    [("horse", 500), ("horse", 0), pytest.param("child", 500, marks=pytest.mark.long)],
)
def test_a_kill_behind_the_commit_leaks_no_permit(
    new_worker: NewWorker, queue: Queue, victim: str, result_ttl: int
) -> None:
    """RQ frees it after its commit, or else in its maintenance, ten minutes later."""
    queue.connection.set(f"kill-{victim}", 1)
    first = queue.enqueue("jobs.flaky", 0, rate_limit=one_at_a_time(), result_ttl=result_ttl)
    second = queue.enqueue("jobs.flaky", 0, rate_limit=one_at_a_time())

    assert new_worker(*DIES_AFTER_COMMIT, "--burst").wait() == 0

    assert (len(runs(first)), len(runs(second)), permit_holders(queue)) == (1, 1, [])


@pytest.mark.long
@needs_rq_3
def test_a_job_that_is_cancelled_and_killed_leaks_no_permit(
    new_worker: NewWorker, queue: Queue
) -> None:
    """RQ leaves the permit to the run that is going on, and that never ends."""
    first = queue.enqueue("jobs.gated", rate_limit=one_at_a_time())
    second = queue.enqueue("jobs.flaky", 0, rate_limit=one_at_a_time())
    worker = new_worker("--burst")
    horse = wait_for_run(first)

    first.cancel()
    os.kill(horse, signal.SIGKILL)

    assert worker.wait() == 0
    assert (len(runs(first)), len(runs(second)), permit_holders(queue)) == (1, 1, [])
