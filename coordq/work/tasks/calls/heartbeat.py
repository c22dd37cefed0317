"""Script calls for worker heartbeats, and for releasing or reclaiming claims.

A full heartbeat runs the script tasks/heartbeat. A brief heartbeat renews the same entries with
cheaper plain commands, and the worker falls back to the script when a reply is unexpected.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordq.engine import keys
from coordq.engine.call import SMALL_PAGE, Argument, Call, paged, sum_of_pages
from coordq.engine.schema import read_time
from coordq.work.tasks.calls.claim import LEASE_MS

COMMAND_TTL_S: Final = 60
"""How long a command stays in a worker's inbox. After that, the worker is assumed to be gone."""
INFO_LEASES: Final = 3
"""How many lease periods a worker's stored description lasts without a heartbeat.

Must match lua/tasks/heartbeat.lua.
"""


@dataclass(frozen=True, slots=True)
class HeartbeatRequest:
    """What a worker sends with each heartbeat."""

    worker: str
    members: tuple[str, ...] = ()
    """The worker's claims, each as `id|fence`. At most 1,000."""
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
    lease_expires_in_ms: int | None
    """The time until the shard's next lease expires, for any worker. None if there are none."""
    lost: tuple[str, ...]
    """Claims that the worker has lost. It should stop their runs, whose outcomes are now stale."""
    cancelled: tuple[str, ...]
    """Claims whose tasks were cancelled."""
    now_ms: int
    """The time, by Redis's clock."""

    @property
    def has_expired_leases(self) -> bool:
        """Whether a lease on the shard has expired: call `reclaim_expired`."""
        return self.lease_expires_in_ms is not None and self.lease_expires_in_ms <= 0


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
    """The time until the next lease can be reclaimed, or None if nothing is claimed."""


def heartbeat(shard: int, request: HeartbeatRequest) -> Call[HeartbeatReply]:
    """Sends one heartbeat. It extends the leases of all claims that are still held."""

    def read(reply: Any) -> HeartbeatReply:
        known, expires_in_ms, lost, cancelled, now_ms = reply
        lost_keys = tuple(map(bytes.decode, lost))
        cancelled_keys = tuple(map(bytes.decode, cancelled))
        return HeartbeatReply(known != 0, expires_in_ms, lost_keys, cancelled_keys, now_ms)

    joins = "1" if request.may_join else ""
    args: tuple[Argument, ...] = (request.worker, request.lease_ms, request.info, joins)
    return Call("tasks/heartbeat", shard, args + request.members, read)


@dataclass(frozen=True, slots=True)
class BriefHeartbeatReply:
    """The parsed replies to `brief_heartbeat`. If `ok` is False, call `heartbeat` next."""

    ok: bool
    """Whether all is well, so that the worker can skip the full heartbeat script.

    It is False if the worker is no longer registered. If `detailed` is set, it is also False if the
    worker's stored description is missing, a task was cancelled, or a lease has expired.
    """
    claims_missing: bool = False
    """Whether any of the worker's claims could not be renewed."""
    detailed: bool = False
    """Whether `brief_heartbeat` was called with `detailed=True`.

    Only then are `lease_expires_in_ms` and `now_ms` set.
    """
    lease_expires_in_ms: int | None = None
    """The time until the shard's next lease expires, for any worker. None if there are none."""
    now_ms: int = 0


def brief_heartbeat(
    root: str, request: HeartbeatRequest, now_ms: int, *, detailed: bool = False
) -> list[tuple[Argument, ...]]:
    """Builds a heartbeat from plain Redis commands, which are cheaper than the Lua script.

    `read_brief_reply` parses the replies. The ZADD flag XX prevents re-adding a lost claim, or a
    worker that was declared dead. GT prevents an older timestamp from replacing a newer one.

    Args:
        root: The prefix of the shard's keys.
        request: The worker and its claims.
        now_ms: An estimate of Redis's clock. It may lag slightly, but must never be ahead.
        detailed: Whether to also renew the worker's stored description, check for cancelled
            tasks, and read the next lease expiry and Redis's clock.
    """
    flags = ("XX", "GT", "CH")
    worker_renewal = ("ZADD", keys.workers(root), *flags, now_ms, request.worker)
    lease_renewal: list[Argument] = ["ZADD", keys.lease(root), *flags]
    for member in request.members:
        lease_renewal += [now_ms + request.lease_ms, member]
    commands: list[tuple[Argument, ...]] = [worker_renewal]
    if request.members:
        commands.append(tuple(lease_renewal))
    if not detailed:
        return commands
    info = keys.worker(root, request.worker)
    keep_ms = request.lease_ms * INFO_LEASES
    info_renewal: tuple[Argument, ...] = ("PEXPIRE", info, keep_ms)
    if request.info:
        info_renewal = ("SET", info, request.info, "XX", "PX", keep_ms)
    oldest = ("ZRANGE", keys.lease(root), 0, 0, "WITHSCORES")
    return [*commands, info_renewal, oldest, ("EXISTS", keys.cancels(root)), ("TIME",)]


def read_brief_reply(
    request: HeartbeatRequest, replies: Sequence[Any] | None
) -> BriefHeartbeatReply:
    """Parses the replies to `brief_heartbeat`. `replies` is None if the commands failed."""
    if replies is None or replies[0] != 1:
        return BriefHeartbeatReply(ok=False)
    status = list(replies[1:])
    claims_missing = False
    if request.members:
        leases_renewed = status.pop(0)
        claims_missing = leases_renewed < len(request.members)
    if not status:
        return BriefHeartbeatReply(ok=True, claims_missing=claims_missing)
    info_renewed, oldest, cancels, redis_time = status
    now_ms = read_time(redis_time)
    expires_in_ms = math.ceil(float(oldest[1]) - now_ms) if oldest else None
    ok = bool(info_renewed) and not cancels and (expires_in_ms is None or expires_in_ms > 0)
    return BriefHeartbeatReply(
        ok, claims_missing, detailed=True, lease_expires_in_ms=expires_in_ms, now_ms=now_ms
    )


def unregister_worker(shard: int, worker: str) -> Call[bool]:
    """Unregisters a worker on graceful shutdown. The reply is whether it was registered."""
    return Call("tasks/unregister_worker", shard, (worker,), lambda reply: reply == 1)


def send_worker_command(worker: str, command: str) -> Call[bool]:
    """Puts a command, such as "drain", into the inbox of a worker."""
    args = (worker, json.dumps({"do": command}), COMMAND_TTL_S)
    return Call("tasks/send_worker_command", 0, args, bool)


def reclaim_expired(
    shard: int, *, limit: int = SMALL_PAGE, epoch: int | None = None
) -> Call[ReclaimResult]:
    """Reclaims tasks whose lease has expired.

    Args:
        shard: The number of the shard.
        limit: The maximum number of tasks to reclaim.
        epoch: The leader's epoch, or None. Running the call raises StaleEpoch if a newer leader has
            taken over.
    """
    args: tuple[Argument, ...] = ("" if epoch is None else epoch, limit)
    return Call("tasks/reclaim_expired", shard, args, lambda reply: ReclaimResult(*reply))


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
    return paged("tasks/release", shard, args, lambda reply: tuple(map(bytes.decode, reply[1])))
