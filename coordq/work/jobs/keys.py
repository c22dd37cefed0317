"""The Redis keys of jobs. Each shard has its own, for the tasks that it stores."""

from __future__ import annotations


def job_members(root: str, job_id: str) -> str:
    """The ZSET of a job's unfinished tasks, without the first. See lua/jobs/lib/members.lua."""
    return f"{root}job-members:{job_id}"


def job_cancelled(root: str, job_id: str) -> str:
    """The expiring STRING that holds the reason for which a job was cancelled."""
    return f"{root}job-cancelled:{job_id}"
