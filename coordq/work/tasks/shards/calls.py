"""Script calls that share queue capacity, updates and permits between shards.

See lua/shards/backlog_share.lua, lua/shards/lib/outbox.lua and lua/limits/lib/shared_limits.lua.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from coordq.base.ids import shard_of
from coordq.engine.call import Argument, Call, NamedArguments, named_call
from coordq.errors import QueueFull
from coordq.work.limits.model import LIMITS_SHARD
from coordq.work.tasks.calls.claim import ClaimRequest, ClaimResult, read_claim_result
from coordq.work.tasks.calls.enqueue import TaskRequest, queue_full_error


class Backlog(NamedTuple):
    """A queue's backlog, on one shard or in total, and its limits. 0 means no limit."""

    version: int
    tasks: int
    bytes: int
    max_backlog: int
    resume_at: int
    max_bytes: int

    def has_room(self, tasks: int, size: int) -> bool:
        """Returns whether the queue has room for this many more tasks and bytes."""
        too_many = 0 < self.max_backlog < self.tasks + tasks
        too_large = 0 < self.max_bytes < self.bytes + size
        return not (too_many or too_large)


class RoomNeeded(NamedTuple):
    """The room that a caller needs in a queue, on one shard."""

    shard: int
    queue: str
    tasks: int
    bytes: int


def room_for(requests: Sequence[TaskRequest]) -> RoomNeeded:
    """Returns the queue capacity that the tasks need. They must share a queue and a shard."""
    first = requests[0]
    size = sum(map(size_of, requests))
    return RoomNeeded(shard_of(first.id), first.template.spec.queue, len(requests), size)


def size_of(request: TaskRequest) -> int:
    """Returns the bytes of a task that count against `max_bytes`."""
    return len(request.template.spec_line.encode()) + 1 + len(request.args)


def backlog_share(
    shard: int, action: str, queue: str, version: int = 0, share: tuple[int, int] = (0, 0)
) -> Call[Backlog | None]:
    """Reads or changes how much of a queue's capacity one shard may use.

    `action` is "read", "freeze" (shrink the share to what is in use) or "grant" (set it to
    `share`). The reply is None if another caller is redistributing the capacity.
    """
    tasks, size = share
    args: NamedArguments = {
        "action": action,
        "queue": queue,
        "version": version,
        "tasks": tasks,
        "bytes": size,
    }
    return named_call(
        "shards/backlog_share", shard, args, lambda row: Backlog(*row) if row else None
    )


def full_error(backlog: Backlog, queue: str) -> QueueFull:
    """Builds the QueueFull error for a queue with this backlog."""
    facts = (backlog.tasks, backlog.max_backlog, backlog.bytes, backlog.max_bytes)
    return queue_full_error(("full", queue, *facts))


def check_can_fit(backlog: Backlog, request: TaskRequest) -> None:
    """Raises QueueFull for a task that is too large even for the empty queue."""
    size = size_of(request)
    if not backlog.max_bytes or size <= backlog.max_bytes:
        return
    spec = request.template.spec
    raise QueueFull(
        f"Task {spec.name!r} has {size:,} bytes, so it does not fit into the empty queue "
        f"{spec.queue!r}, whose max_bytes is {backlog.max_bytes:,}. Pass smaller arguments, or "
        "raise the limit with `coordq queue set`.",
        queue=spec.queue,
        depth=backlog.tasks,
        max_backlog=backlog.max_backlog,
        bytes=backlog.bytes,
        retry_after=None,
    )


def read_shards(members: Sequence[bytes], shards: int) -> list[int]:
    """Parses the members of the Redis set `outboxes` as shard numbers, ignoring invalid ones."""
    return [shard for shard in range(shards) if b"%d" % shard in members]


def read_outbox(source: int, target: int, *, applied: int = 0) -> Call[list[bytes]]:
    """Reads a page of the updates that shard `source` has queued for shard `target`.

    The entries up to the sequence number `applied` have been delivered, and are deleted first.
    """
    return Call("shards/read_outbox", source, (target, applied), list, raw=True)


def apply_outbox(source: int, target: int, entries: Sequence[bytes]) -> Call[tuple[int, list[str]]]:
    """Idempotently applies the updates that shard `source` has queued for shard `target`.

    The reply is the sequence number of the last applied entry, and a list of errors.
    """
    args: tuple[Argument, ...] = (source, *entries)
    return Call("shards/apply_outbox", target, args, lambda reply: (int(reply[0]), reply[1]))


def grant_permits(requests: Sequence[bytes]) -> Call[list[bytes]]:
    """Asks shard 0, which stores all limits, whether tasks on another shard may start.

    `requests` comes from `ClaimResult.permit_requests`. The reply has one decision per request.
    """
    return Call("shards/grant_permits", LIMITS_SHARD, tuple(requests), list, raw=True)


def refuse_all(requests: Sequence[bytes]) -> list[bytes]:
    """Returns a "wait" decision for each unanswered permit request, so its task retries later."""
    fields = (request.split(b" ", 2) for request in requests)
    return [b"%b %b wait -" % (task_id, ticket) for task_id, ticket, _ in fields]


def claim_permitted(
    shard: int, request: ClaimRequest, decisions: Sequence[bytes]
) -> Call[ClaimResult]:
    """Claims the tasks that got a permit, and lets the others wait for their limit."""
    args: tuple[Argument, ...] = (request.claimant, request.nonce, request.lease_ms, *decisions)
    return Call("shards/claim_permitted", shard, args, read_claim_result, raw=True)
