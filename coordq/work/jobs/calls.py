"""The script calls of jobs."""

from __future__ import annotations

from coordq.base.ids import shard_of
from coordq.engine.call import Call


def cancel_job(job_id: str, reason: str) -> Call[bool]:
    """Marks a job as cancelled, and cancels its first tasks. Timers and outboxes do the rest."""
    return Call("jobs/cancel", shard_of(job_id), (job_id, reason[:200]), bool)
