"""The Redis keys of jobs. Each shard has its own, for the tasks that it stores."""

from __future__ import annotations


def job_members(root: str, job_id: str) -> str:
    """The ZSET of a job's unfinished tasks, without the first. See lua/jobs/lib/members.lua."""
    return f"{root}job-members:{job_id}"


def job_sessions(root: str, job_id: str) -> str:
    """The SET of the open sessions that a cancel of a job closes."""
    return f"{root}job-sessions:{job_id}"


def job_failed(root: str, job_id: str) -> str:
    """The SET of a job's failed tasks, without the first."""
    return f"{root}job-failed:{job_id}"


def job_cancelled(root: str, job_id: str) -> str:
    """The expiring STRING that holds the reason for which a job was cancelled."""
    return f"{root}job-cancelled:{job_id}"


def bill(root: str, name: str) -> str:
    """The expiring HASH of the cost of a job, or of a tenant's hour. See lua/jobs/lib/bills.lua."""
    return f"{root}bill:{name}"


def bills(root: str, kind: str) -> str:
    """The expiring ZSET of the bills of "jobs" or of "tenants", scored by their last change."""
    return f"{root}bills:{kind}"


def call_holder(root: str, holder: str) -> str:
    """The expiring STRING that shows that a listener's model call is alive. Shard 0 only."""
    return f"{root}call-holder:{holder}"


def job_log(root: str, job_id: str) -> str:
    """The STREAM of a job's chunks, messages, starts and approvals. See lua/jobs/lib/log.lua."""
    return f"{root}job-log:{job_id}"


def job_messages(root: str, job_id: str) -> str:
    """The expiring LIST that says where a job's latest messages are stored."""
    return f"{root}job-messages:{job_id}"


def job_logs(root: str) -> str:
    """The ZSET of the jobs that have a log, scored by its last write or review."""
    return f"{root}job-logs"
