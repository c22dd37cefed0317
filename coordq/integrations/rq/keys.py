"""The keys that RQ 2 and 3 write, for counting the backlog without rq."""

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


def job(job_id: str) -> str:
    """A job: HASH."""
    return _key("job", job_id)
