"""The call that replaces one of RQ's jobs by an ordinary task. It needs no rq."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from coordq.engine.call import Call
from coordq.errors import Conflict
from coordq.work.enqueue import EnqueueResult, TaskRequest, enqueue

SEARCH_MAX: Final = 10_000
"""rq/move looks for a job among so many ids at the front of its queue."""
DUE_MARGIN_S: Final = 60
"""rq/move leaves a job to a running scheduler if it is due within this time."""
CHANGED: Final = "was taken or changed meanwhile"
DUE: Final = "is due within a minute, and a scheduler runs"
"""CHANGED and DUE are the reasons why rq/move leaves a job in RQ, as the report words them."""


class StoredRQJob(NamedTuple):
    """A job as it was read, and RQ's keys for it."""

    id: bytes
    source: str
    """The key of its queue, or of its scheduled registry."""
    due_s: float | None
    """When a scheduled job is due, in seconds since 1970."""
    scheduler_lock: str
    """The key of the lock that the scheduler of its queue holds."""
    fields: Mapping[bytes, bytes]
    """Its hash. The job is moved only if that is still the same."""
    keys: tuple[bytes, ...]
    """The keys of its hash, its dependents, its dependencies and its results."""


def move_job(
    job: StoredRQJob, request: TaskRequest, *, on_full: str | None = None
) -> Call[EnqueueResult]:
    """Delete a job and enqueue a task. The reply raises QueueFull, or Conflict: CHANGED or DUE."""
    call = enqueue(request, on_full=on_full)

    def read(reply: Any) -> EnqueueResult:
        if reply[0] in {b"changed", b"due"}:
            raise Conflict(DUE if reply[0] == b"due" else CHANGED)
        return call.read(reply)

    fields = b"".join(
        b"%d %d %b%b" % (len(name), len(value), name, value) for name, value in job.fields.items()
    )
    score = "" if job.due_s is None else repr(job.due_s)
    args = (job.id, job.source, score, job.scheduler_lock, fields, *job.keys, *call.args)
    return Call("rq/move", call.shard, args, read)
