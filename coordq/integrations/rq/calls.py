"""Builds the calls to the scripts in lua/rq, which claim and finish RQ jobs.

Each time a job is taken from its RQ queue, a coordq task is created to hold its lease and fencing
token. All these tasks are on shard 0. This module does not import rq.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from zlib import crc32

from coordq.base.json_fields import read_json
from coordq.base.names import NAME
from coordq.engine.call import Call, NamedArguments, as_text, named_call
from coordq.engine.codes import STATE
from coordq.work.tasks.calls.claim import Claim, read_claim
from coordq.work.tasks.options.builtin_names import RQ_JOB
from coordq.work.tasks.options.spec import TaskSpec, write_spec

TASK_NAME: Final = RQ_JOB
TASK_FIELD: Final = "coordq_task"
"""The field of a job's hash that holds the id of its latest task."""
# An outcome is one of these states, followed by JSON: a result, or an error.
SUCCEEDED: Final = STATE.SUCCEEDED.encode()
FAILED: Final = STATE.FAILED.encode()
CANCELLED: Final = STATE.CANCELLED.encode()
# Reasons for cancelling a job's coordq task while the job itself continues in RQ.
RETRIED: Final = "rq-retried"
RETURNED: Final = "rq-returned"
SKIPPED: Final = "rq-skipped"


class RQJobArgs(NamedTuple):
    """The arguments of an `rq.job` task, which describe the job as it was when dequeued."""

    job: str
    """The RQ job ID."""
    queue: str
    """The RQ queue name."""
    description: str
    """The job's description, truncated to 200 bytes."""
    enqueued_at: str
    """When RQ enqueued the job. A later timestamp on the job means that it was enqueued again."""


class RQQueueKeys(NamedTuple):
    """One of RQ's queues, with the fields in the order in which rq/claim reads them."""

    spec: str
    """The encoded name and options of this queue's coordq tasks. See `task_spec`."""
    name: str
    list: str
    """The key of the queue's list of job IDs."""
    started: str
    """The key of the queue's StartedJobRegistry."""


@dataclass(frozen=True, slots=True)
class RQClaimResult:
    """The parsed reply of the rq/claim script."""

    claim: Claim | None
    suspended: bool = False
    """Whether `rq suspend` is in force."""
    empty: tuple[str, ...] = ()
    """The keys of the empty queues, on which the worker may block until a job comes."""
    dropped: tuple[str, ...] = ()
    """Job IDs that were removed from a queue because the jobs have expired or were deleted."""
    not_lists: tuple[str, ...] = ()
    """The Redis keys of any queues that have the wrong type. An RQ queue must be a list."""


def task_queue(rq_queue: str, prefix: str = "rq") -> str:
    """Returns the coordq queue name for an RQ queue, such as `rq:default` for `default`.

    A name that coordq does not allow is simplified, and gets a checksum.

    Args:
        prefix: The prefix of RQ's keys.
    """
    name = f"{prefix}:{rq_queue}"
    if NAME.match(name):
        return name
    simple = re.sub(r"[^A-Za-z0-9_.:-]|^[.:-]", "_", name)[:90]
    return f"{simple}-{crc32(name.encode(errors='replace')):08x}"


def task_spec(queue: str, *, attempts: int) -> str:
    """Returns the encoded name and options of the coordq task that runs an RQ job.

    `max_crashes` is `attempts + 1`. After the last attempt has crashed, a worker must claim the
    task once more to mark the job as failed in RQ.

    Args:
        attempts: The maximum number of starts for a job whose workers keep dying.
    """
    return write_spec(TaskSpec(queue, TASK_NAME, max_attempts=1, max_crashes=attempts + 1))


def attempts_of(claim: Claim) -> int:
    """Returns how many times a claimed job may be started if its workers keep dying.

    This is the `attempts` value that was passed to `task_spec`.
    """
    return max(1, claim.spec.max_crashes - 1)


def started_entry(job_id: str, claim: Claim) -> str:
    """Returns the temporary entry that lua/rq/claim.lua adds to RQ's StartedJobRegistry."""
    return f"{job_id}:{claim.id}"


def is_held(claim: Claim, record: bytes | None) -> bool:
    """Returns whether a task's record is in the running state with this claim's fencing token."""
    state, _, rest = (record or b"").partition(b" ")
    return state.startswith(STATE.RUNNING.encode()) and rest.startswith(b"%d " % claim.fence)


def read_job_args(args: bytes) -> RQJobArgs:
    """Parses the arguments of an `rq.job` task. Raises one of READ_ERRORS if they are invalid."""
    fields = read_json(args.decode(errors="replace"))
    return RQJobArgs(*(str(fields[name]) for name in RQJobArgs._fields))


def claim_job(
    task_id: str,
    queues: Sequence[RQQueueKeys],
    *,
    claimant: str,
    lease_ms: int,
    job_prefix: str,
    suspended_key: str,
) -> Call[RQClaimResult]:
    """Claims the next RQ job.

    This is either an existing coordq task whose worker was lost, or a job from an RQ queue. In the
    second case, a coordq task with the ID `task_id` is created for the job.
    """

    def read(reply: Any) -> RQClaimResult:
        granted, suspended, *lists = reply
        claim = read_claim(*granted) if granted else None
        return RQClaimResult(claim, suspended == 1, *map(tuple, as_text(lists)))

    words = (word for queue in queues for word in queue)
    args: NamedArguments = {
        "claimant": claimant,
        "id": task_id,
        "lease_ms": lease_ms,
        "jobs": job_prefix,
        "suspended": suspended_key,
        "queues": words,
    }
    return named_call("rq/claim", 0, args, read, raw=True)


def finish_job(
    claim: Claim, default: bytes = b"", *, release: str = "", name: str = TASK_NAME
) -> Call[bytes]:
    """Ends an RQ job's coordq task with the outcome that was stored in RQ's final transaction.

    If no outcome was stored, `default` is used. The history lists the task under `name`.

    The reply is one of:

    - SUCCEEDED, FAILED or CANCELLED: the task's final state.
    - b"open": the task has not ended, because there is neither an outcome nor a default.
    - b"stale": the claim was lost.
    """
    return Call("rq/finish", 0, (claim.key, default, release or "-", name), bytes, raw=True)


def renew_started(job_prefix: str, started_key: str) -> Call[int]:
    """Extends the StartedJobRegistry entries of the jobs that are waiting to run again.

    If an entry expired, RQ would fail its job. The call returns the number of entries extended.
    """
    return Call("rq/renew_started", 0, (job_prefix, started_key), int)
