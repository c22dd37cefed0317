"""Script calls for worker heartbeats, and for listing, releasing or reclaiming claims."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from coordq.engine.call import SMALL_PAGE, Argument, Call, paged, read_into, sum_of_pages
from coordq.work.tasks.calls.claim import LEASE_MS

COMMAND_TTL_S: Final = 60
"""How long a command stays in a worker's inbox. After that, the worker is assumed to be gone."""


@dataclass(frozen=True, slots=True)
class HeartbeatRequest:
    """What a worker sends with each heartbeat."""

    worker: str
    info: bytes = b""
    """A JSON description of the worker, or empty if it has not changed."""
    lease_ms: int = LEASE_MS
    may_join: bool = True
    """Whether to register the worker with `info` if Redis does not know it.

    If False, the reply reports the worker as unknown instead.
    """


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """Redis's reply to a heartbeat."""

    known: bool
    """Whether Redis still lists the worker.

    If False, the worker was declared dead, and must rejoin with its next heartbeat.
    """
    lease_expires_in_ms: int
    """The time until the shard's next lease expires. If it is not positive, one has expired."""
    held: int
    """How many claims Redis has for the worker."""
    cancelled: frozenset[str]
    """Claims of the worker whose tasks were cancelled. With very many, it is only a sample."""


@dataclass(frozen=True, slots=True)
class ReclaimResult:
    """The result of one `reclaim_expired` call."""

    count: int
    """The number of claims that were reclaimed."""
    grace_ms: int
    """How much of the grace period after a Redis outage is left.

    Expired leases are not reclaimed during that period.
    """
    lease_expires_in_ms: int | None = None
    """The time until the next lease can be reclaimed, or None if there is no lease."""


def heartbeat(shard: int, request: HeartbeatRequest) -> Call[HeartbeatReply]:
    """Sends one heartbeat. It renews the worker's lease, and so keeps all its claims."""
    joins = "1" if request.may_join else ""
    args: tuple[Argument, ...] = (request.worker, request.lease_ms, request.info, joins)
    return Call("tasks/heartbeat", shard, args, read_into(HeartbeatReply))


def list_worker_claims(shard: int, worker: str) -> Call[set[str]]:
    """Lists a worker's claims, each as `id|fence`. A claim may be missed if others change."""
    return paged("tasks/list_worker_claims", shard, (worker,), lambda reply: set(reply[1]))


def count_claims(shard: int) -> Call[list[int]]:
    """Counts all claims of a shard, and those whose lease has expired."""
    return Call("tasks/count_claims", shard, (), list)


def watch_leases(shard: int) -> Call[int | None]:
    """Returns the milliseconds until the next lease expires. See lua/tasks/watch_leases.lua."""
    return Call("tasks/watch_leases", shard, (), lambda expires_in_ms: expires_in_ms)


def unregister_worker(shard: int, worker: str) -> Call[bool]:
    """Unregisters a worker on graceful shutdown. The reply is whether it was registered."""
    return Call("tasks/unregister_worker", shard, (worker,), lambda reply: reply == 1)


def send_worker_command(worker: str, command: str) -> Call[bool]:
    """Puts a command, such as "drain", into the inbox of a worker."""
    args = (worker, json.dumps({"do": command}), COMMAND_TTL_S)
    return Call("tasks/send_worker_command", 0, args, bool)


def reclaim_expired(
    shard: int, *, limit: int = SMALL_PAGE, epoch: int | None = None, unknown: Sequence[str] = ()
) -> Call[ReclaimResult]:
    """Reclaims tasks whose lease has expired.

    Args:
        shard: The number of the shard.
        limit: The maximum number of tasks to reclaim.
        epoch: The leader's epoch, or None. Running the call raises StaleEpoch if a newer leader has
            taken over.
        unknown: Claims of the calling worker that none of its children knows, to release too.
    """
    args: tuple[Argument, ...] = ("" if epoch is None else epoch, limit, *unknown)
    return Call("tasks/reclaim_expired", shard, args, read_into(ReclaimResult))


def release_worker_claims(shard: int, worker: str, *, reason: str = "crash") -> Call[int]:
    """Releases all claims of a dead worker. The reply is the number released.

    Args:
        shard: The number of the shard.
        worker: The name of the worker.
        reason: As for `release`.
    """
    return paged("tasks/release_worker_claims", shard, (worker, reason), sum_of_pages)


def release(
    shard: int,
    claim_keys: Sequence[str],
    *,
    claimants: Sequence[str] = (),
    reason: str = "shutdown",
) -> Call[tuple[str, ...]]:
    """Releases claims before their lease ends. The reply lists the claims that were still held.

    Args:
        shard: The number of the shard.
        claim_keys: The claims, each as `id|fence`.
        claimants: Also releases the last batch of tasks that each of these claimants claimed. This
            covers a batch whose reply never arrived.
        reason: "shutdown"; "crash", which counts as a crash of each task; or "lone-crash", which
            also says that nothing else ran in the process.
    """
    args: tuple[Argument, ...] = (reason, " ".join(claimants), *claim_keys)
    return paged("tasks/release", shard, args, lambda reply: tuple(reply[1]))
