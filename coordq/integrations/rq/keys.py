"""The keys that RQ 2 and 3 write, for the commands that read them without rq."""

from __future__ import annotations

from coordq.base import settings


def _key(*parts: str) -> str:
    return ":".join((settings.rq_key_prefix(), *parts))


def queues() -> str:
    """The keys of all queues: SET."""
    return _key("queues")


def queue(name: str) -> str:
    """The ids of the queued jobs: LIST."""
    return _key("queue", name)


def scheduled(queue: str) -> str:
    """The ids of the scheduled jobs, by the second in which they are due: ZSET."""
    return _key("scheduled", queue)


def deferred(queue: str) -> str:
    """The ids of the jobs that wait for other jobs: ZSET."""
    return _key("deferred", queue)


def job(job_id: str) -> str:
    """A job: HASH."""
    return _key("job", job_id)


def results(job_id: str) -> str:
    """The results and failures of a job: STREAM."""
    return _key("results", job_id)


def workers(queue: str) -> str:
    """The keys of the workers of a queue, some of which may have expired: SET."""
    return _key("workers", queue)


def worker(name: str) -> str:
    """A worker: HASH, which expires without heartbeats."""
    return _key("worker", name)


def scheduler_lock(queue: str) -> str:
    """The scheduler that leads for a queue: STRING, expires."""
    return _key("scheduler-lock", queue)


def suspended() -> str:
    """Exists from `rq suspend` until `rq resume`: STRING."""
    return _key("suspended")
