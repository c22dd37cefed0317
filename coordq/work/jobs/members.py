"""Reads the unfinished tasks of a job, and the approvals that they wait for."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from coordq.base.ids import is_id
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.engine.scan import scan_pairs
from coordq.work.jobs import keys as job_keys
from coordq.work.jobs.model import JobStatus
from coordq.work.tasks.calls.approvals_and_signals import ApprovalRequest
from coordq.work.tasks.listing.search import read_specs
from coordq.work.tasks.operations import list_approvals


async def read_status(engine: AsyncEngine, job_id: str, limit: int) -> JobStatus:
    """Reads a job's status, with up to `limit` of its unfinished and of its failed tasks."""
    ids: list[str] = []
    failed_ids: list[str] = []
    unfinished = failed = 0
    for shard in range(engine.shards):
        root = keys.root(engine.namespace, shard)
        key = job_keys.job_members(root, job_id)
        if amount := await engine.execute(shard, "ZCARD", key):
            unfinished += amount
            ids += await engine.execute_text(shard, "ZRANGE", key, 0, limit - 1)
        key = job_keys.job_failed(root, job_id)
        if amount := await engine.execute(shard, "SCARD", key):
            failed += amount
            failed_ids += await engine.execute_text(shard, "SRANDMEMBER", key, limit)
    ids = sorted(filter(is_id, ids))[:limit]
    tasks = [task for task in (await read_specs(engine, ids)).values() if not task.state.ended]
    failed_tasks = await read_specs(engine, sorted(filter(is_id, failed_ids))[:limit])
    # A task that has just ended, or that a worker of 0.5.0 has ended, may still be listed.
    unfinished -= len(ids) - len(tasks)
    reason = await engine.execute_text(
        0, "GET", job_keys.job_cancelled(keys.root(engine.namespace, 0), job_id)
    )
    return JobStatus(job_id, reason, unfinished, tuple(tasks), failed, (*failed_tasks.values(),))


async def list_member_approvals(engine: AsyncEngine, job_id: str) -> list[ApprovalRequest]:
    """Returns the pending approvals of the tasks that a job has caused."""
    requests: list[ApprovalRequest] = []
    for shard in range(engine.shards):
        root = keys.root(engine.namespace, shard)
        members = await scan_pairs(engine, shard, "ZSCAN", job_keys.job_members(root, job_id))
        for ids in chunks(list(members)):
            scores = await engine.execute(shard, "ZMSCORE", keys.approvals(root), *ids)
            for task_id, score in zip(ids, scores, strict=True):
                if score is not None:
                    requests += await list_approvals(engine, task_id)
    return requests
