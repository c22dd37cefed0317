"""The scheduler enqueues each of RQ's jobs once, when it is due."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest
from rq import Queue
from rq.job import JobStatus

from coordq.integrations.rq.worker.job_scheduler import PAGE, JobScheduler

PAST = datetime(2020, 1, 1, tzinfo=UTC)


def scheduler(
    queue: Queue, name: str = "one", on_lead: Callable[[Queue], None] = lambda _: None
) -> JobScheduler:
    return JobScheduler([queue], name=name, lease_s=600, on_lead=on_lead)


def test_only_jobs_that_are_due_and_wanted_are_enqueued(queue: Queue) -> None:
    """A damaged one goes to a worker, which says what is wrong."""
    due, cancelled, damaged = (queue.enqueue_at(PAST, "jobs.pid") for _ in range(3))
    later = queue.enqueue_in(timedelta(hours=1), "jobs.pid")
    cancelled.set_status(JobStatus.CANCELED)
    queue.connection.set(damaged.key, "text")

    assert not scheduler(queue).run_once()

    assert sorted(queue.job_ids) == sorted([due.id, damaged.id])
    assert due.get_status() == "queued"
    assert queue.scheduled_job_registry.get_job_ids() == [later.id]


def test_a_full_page_asks_for_another_round(queue: Queue) -> None:
    """A backlog of due jobs must not drain at only one page for each interval."""
    for _ in range(PAGE + 1):
        queue.enqueue_at(PAST, "jobs.pid")

    assert [scheduler(queue).run_once() for _ in range(2)] == [True, False]
    assert queue.count == PAGE + 1


def test_a_scheduler_that_has_just_lost_its_lock_enqueues_nothing(queue: Queue) -> None:
    """The new holder of the lock enqueues the same jobs, which would then run twice."""
    queue.enqueue_at(PAST, "jobs.pid")

    def lose_lock(_: Queue) -> None:
        queue.connection.set("rq:scheduler-lock:default", "other")

    scheduler(queue, on_lead=lose_lock).run_once()

    assert queue.job_ids == []


def test_due_jobs_keep_to_their_rate_limit(queue: Queue) -> None:
    """Jobs that fall due together would otherwise all hit the limited service at once."""
    limit = pytest.importorskip("rq.rate_limit").RateLimit("api", 1)
    jobs = [queue.enqueue_at(PAST, "jobs.pid", rate_limit=limit) for _ in range(2)]

    scheduler(queue).run_once()

    assert sorted(job.get_status().value for job in jobs) == ["queued", "rate_limited"]
