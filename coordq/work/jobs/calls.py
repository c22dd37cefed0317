"""The script calls of jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from coordq.base.ids import shard_of
from coordq.engine.call import Call, as_dict
from coordq.work.jobs.cost import CostGroup, read_groups

BILLS_PAGE: Final = 10
"""The most bills that one call reads."""


class BillParts(NamedTuple):
    """What one shard has of some bills."""

    parts: list[CostGroup]
    complete_since_ms: int


def cancel_job(job_id: str, reason: str) -> Call[bool]:
    """Marks a job as cancelled, and cancels its first tasks. Timers and outboxes do the rest."""
    return Call("jobs/cancel", shard_of(job_id), (job_id, reason[:200]), bool)


def get_bills(shard: int, names: Sequence[str]) -> Call[BillParts]:
    """Reads one shard's parts of up to `BILLS_PAGE` bills."""

    def read(reply: list[Any]) -> BillParts:
        since_ms, bills = reply
        return BillParts([part for one in bills for part in read_groups(as_dict(one))], since_ms)

    return Call("jobs/get_bills", shard, tuple(names), read)


def delete_bills(shard: int, tenant: str, names: Sequence[str]) -> Call[int]:
    """Deletes one shard's parts of the named bills: only those of `tenant`, unless that is ""."""
    return Call("jobs/delete_bills", shard, (tenant, *names), int)


class JobActivity(NamedTuple):
    """What one shard knows of a job. See lua/bus/get_job_activity.lua for the fields."""

    is_busy: int
    last: int
    deleted_ms: int
    state: str
    flow: str


def get_activity(shard: int, job_id: str) -> Call[JobActivity]:
    """Reads whether a job still has tasks or messages to handle on a shard."""
    return Call("bus/get_job_activity", shard, (job_id,), JobActivity._make)


def expire_logs(shard: int) -> Call[bool]:
    """Deletes a page of the logs that jobs no longer need. Returns whether there may be more."""
    return Call("jobs/expire_logs", shard, (), bool)
