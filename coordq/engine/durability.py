"""Delays a call's result until the replicas have all data that the call wrote or read.

With `durability=replicas`, three commands are pipelined after each request:

1. The script `durability/prepare_wait` says which replicas are required.
2. WAIT blocks until that many replicas have confirmed.
3. INFO shows which replicas have confirmed. WAIT only counts them, so it might have counted a
   replica that has just joined in place of one that was promoted.

Together they form a *round*, which is repeated until all required replicas have confirmed. Reads
wait too, since they could return data that a failover would lose.

The setting is stored in Redis. While durability is off, each process rereads the setting every
`SETTING_VALID_S`. That read is pipelined with an ordinary request, so it costs no extra round trip.

This module contains the logic, and the engines do the I/O. `durability_setting.py` changes the
setting.
"""

from __future__ import annotations

import logging
import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.clock import monotonic
from coordq.base.wording import pluralize
from coordq.engine import keys
from coordq.engine.call import Call
from coordq.engine.deadline import Deadline
from coordq.engine.redis_errors import (
    NoScriptError,
    ignore_refused_command,
    translate,
)
from coordq.engine.redis_url import RedisURL
from coordq.engine.wire import CommandEncoder, pack
from coordq.errors import NotReplicated, RedisUnreachable, UnsafeServer

SETTING_VALID_S: Final = 2.0
"""How long a process caches the fact that durability is off."""
HEALTH_VALID_S: Final = 2.0
"""How long replicas count as healthy after confirming a write.

During this time, requests are sent without checking the replicas first.
"""
WAIT_MS: Final = 200
"""The timeout of one WAIT command.

Between WAITs, the number of required replicas is read again, since it may have changed.
"""
ROUND_S: Final = 0.35
"""The longest time that one WAIT command can take.

It exceeds WAIT_MS, because Redis checks timeouts only ten times a second.
"""
LOG_AFTER_S: Final = 10.0
READER_PAUSE_S: Final = 0.02
READER_GRACE_S: Final = 7.0
"""How long a read-only Redis user waits for a missing replica.

After this time, confirmation by one replica is enough. For users with write access,
lua/durability/prepare_wait.lua keeps a similar timer in Redis instead.
"""

_PREPARE_WAIT: Final = "durability/prepare_wait"
_INFO: Final = pack(("INFO", "replication"))
_REPLICA_LINE: Final = rb"\nslave\d+:(\S*?)state=online,offset=(\d+)"
"""Matches the address and offset in "slave0:ip=10.0.0.2,port=6379,state=online,offset=42"."""
NEVER_WAIT: Final = frozenset(
    {
        # Heartbeats and leases do not wait, so that a stalled replica cannot make a healthy process
        # look dead.
        "tasks/heartbeat",
        "tasks/reclaim_expired",
        "tasks/unregister_worker",
        "rq/renew_started",
        "agents/heartbeat",
        "agents/reserve_name",
        "bus/extend_consumer",
        "bus/extend_visibility",
        "bus/renew_listeners",
        # Election scripts need not wait for replicas. A failover may lose their writes, but it also
        # invalidates all earlier leaders. See lua/lib/epoch.lua.
        "supervisor/acquire_leadership",
        "supervisor/release_leadership",
        "supervisor/register_candidate",
        "supervisor/confirm_leader",
        "supervisor/get_election_mode",
        "supervisor/publish_epoch",
        "supervisor/report_majority",
        # Writing progress and log lines need not wait, since no caller relies on their durability.
        # Reading them does wait for replicas.
        "tasks/append_output",
        # The catalog need not wait for replicas, since workers redeclare entries that a failover
        # loses.
        "catalog/get_declarations",
        # These scripts must work while no replica is available, so that a client can still connect
        # and change the durability setting.
        "engine/check_rights",
        "engine/hello",
        "engine/copy_layout",
        "durability/get",
        "durability/set",
        # These commands need not wait, since they return no application data. BZPOPMIN is used only
        # to wake a process.
        *("ACL", "BZPOPMIN", "INFO", "PING", "PUBSUB", "SCRIPT", "TIME", "WAIT"),
    }
)
_log = logging.getLogger("coordq")
_may_wait: ContextVar[bool] = ContextVar("coordq_may_wait_for_replicas", default=True)


@contextmanager
def skip_replica_wait() -> Iterator[None]:
    """Skips the wait for replicas in the block, and in asyncio tasks that the block starts.

    This is for monitoring, which is needed most when the replicas are gone.
    """
    token = _may_wait.set(False)
    try:
        yield
    finally:
        _may_wait.reset(token)


def may_wait(operation: str = "") -> bool:
    """Returns whether durability applies to this script or command in the current context."""
    return operation not in NEVER_WAIT and _may_wait.get()


def unsupported(address: RedisURL, needed: str) -> UnsafeServer:
    """Returns the error for a server or user that lacks a feature required for durability."""
    return UnsafeServer(
        f"durability=replicas needs {needed}, which the Redis at {address.shown} does not give "
        "this user. Allow it, or leave durability out of the URL and run `coordq durability off`.",
        code="durability-unsupported",
    )


def with_ids(error: NotReplicated, ids: Sequence[str]) -> NotReplicated:
    """Returns a copy of the error that includes the IDs of the call's tasks or flow."""
    others = f" and {len(ids) - 1} more" if len(ids) > 1 else ""
    return NotReplicated(f"{error.message} The call's id is {ids[0]}{others}.", ids=list(ids))


class UnconfirmedCalls:
    """Remembers the nonces of calls that raised NotReplicated.

    A retry of such a call reuses the nonce, so that Redis does not apply the call twice.
    """

    def __init__(self) -> None:
        self._last: dict[str, tuple[object, str]] = {}
        """Maps an object ID to the content and nonce of the last call that changed the object.

        Only calls that the replicas have not confirmed are kept.
        """

    @contextmanager
    def nonce(self, subject: str, content: object, new_nonce: Callable[[], str]) -> Iterator[str]:
        """Yields a call's deduplication nonce, which is reused if the call is a retry.

        Args:
            subject: The ID of the object that the call changes. Only the very next call for a
                subject can count as a retry.
            content: A value that is equal for a call and its retry.
            new_nonce: Creates the nonce if the call is not a retry.
        """
        last_content, last_nonce = self._last.pop(subject, (None, ""))
        is_repeat = last_content == content
        nonce = last_nonce if is_repeat else new_nonce()
        try:
            yield nonce
        except RedisUnreachable as error:
            # Save the nonce for the next retry if Redis may already have the write. It may have the
            # write if this call raised NotReplicated, or is the retry of a call that did.
            if is_repeat or isinstance(error, NotReplicated):
                self._last[subject] = (content, nonce)
            raise


@dataclass(frozen=True, slots=True)
class DurabilityStatus:
    """A namespace's durability setting, and how many replicas are available for it."""

    is_on: bool
    replicas: int | None
    """The lowest number of in-sync replicas of any primary, or None if Redis does not report it."""


@dataclass(slots=True)
class _ShardReplicas:
    """The state of a shard's replicas, as observed by recent calls."""

    required: int = 1
    may_write: bool = True
    is_stall_logged: bool = False
    healthy_until: float = -math.inf


class Durability:
    """One engine's view of the durability setting and the replicas. Threads may share it."""

    def __init__(self, address: RedisURL, encoder: CommandEncoder) -> None:
        self.address = address
        self.encoder = encoder
        self.is_on = address.wants_durability
        self.stored: bytes | None = None
        """The durability setting as last read from Redis, or None if Redis had no such setting."""
        self.shards: defaultdict[int, _ShardReplicas] = defaultdict(_ShardReplicas)
        self.unconfirmed = UnconfirmedCalls()
        self._read_at = -math.inf
        self._applies = address.can_have_replicas

    def ignore(self) -> None:
        """Turns durability off for this engine, regardless of the setting stored in Redis."""
        self._applies = False
        self.is_on = False

    def note_setting(self, stored: bytes | None, *, asked_at: float) -> None:
        """Caches the durability setting that was read from Redis.

        If Redis has no setting (`stored` is None), `is_on` is left unchanged. Redis may have lost
        the setting, and that must not turn durability off.
        """
        self.stored = stored
        self._read_at = asked_at
        if stored is not None:
            self.is_on = stored == b"replicas" and self._applies

    def applies_to(self, operation: str) -> bool:
        """Returns whether a request must wait for replicas or reread the durability setting."""
        if not self._applies:
            return False
        is_surely_off = not self.is_on and monotonic() < self._read_at + SETTING_VALID_S
        return not is_surely_off and may_wait(operation)

    def needs_replica_check(self, shard: int) -> bool:
        """Returns whether the replicas must be checked before a request is sent.

        The check makes a call fail before it writes anything. Without the check, an enqueue would
        store its task and only then fail for lack of replicas. Each retry would store another task.
        """
        if not self.is_on:
            return False
        replicas = self.shards[shard]
        return replicas.may_write and monotonic() >= replicas.healthy_until

    def require_replica_check(self, shard: int) -> None:
        """Makes the shard's next request check the health of the replicas before it is sent.

        Called after a request has been rejected.
        """
        self.shards[shard].healthy_until = -math.inf

    def will_wait(self, operation: str) -> bool:
        """Returns whether `operation` will be followed by WAIT, which blocks the connection."""
        return self.is_on and may_wait(operation)

    def may_overtake(self, operation: str) -> bool:
        """Returns whether a call may get a connection without queueing behind other calls.

        This is allowed if durability is on and the call does not wait for replicas. A heartbeat,
        for example, must not be stuck behind calls that are waiting for a stalled replica.
        """
        return self.is_on and not may_wait(operation)


def _count_confirmed(required: list[bytes], info: bytes, offset: int) -> int:
    """Returns how many of the required replicas have reached `offset`, according to INFO."""
    replicas = re.findall(_REPLICA_LINE, info)
    # These are not sets, because replicas behind a proxy may share an address.
    up_to_date = Counter(address for address, reached in replicas if int(reached) >= offset)
    return (Counter(required) & up_to_date).total()


class Confirmation:
    """Tracks one request's wait for the replicas.

    All its commands must use the request's connection, because WAIT covers only that connection's
    writes.
    """

    def __init__(self, durability: Durability, shard: int, deadline: Deadline) -> None:
        self._durability = durability
        self._shard = shard
        self._replicas = durability.shards[shard]
        self._deadline = deadline
        self._asked_at = monotonic()
        self._answered_at = math.inf
        """When the first reply arrived.

        The wait for replicas is measured from here, so that it excludes the time for which the
        request itself blocked.
        """
        self._reads_setting = not durability.is_on
        self._is_script_missing = False
        self._offset = b""
        self._replication_id = b""
        self._confirmed = 0
        self._has_waited = False
        self.pause_s = 0.0
        """How long to sleep before checking the replicas again."""

    def next_round(self) -> list[bytes]:
        """Returns the commands for the next check of the replicas.

        Raises NotReplicated if the deadline has passed.
        """
        encoder = self._durability.encoder
        if self._reads_setting:
            meta = keys.meta(keys.root(encoder.namespace, self._shard))
            return [pack(("HGET", meta, "durability"))]
        if self._has_waited:
            self._check_time()
        call = Call(_PREPARE_WAIT, self._shard, (self._offset,), list)
        script = encoder.pack_eval(call) if self._is_script_missing else encoder.pack(call)
        if not self._replicas.may_write:
            return [script, _INFO]
        return [script, pack(("WAIT", self._replicas.required, WAIT_MS)), _INFO]

    def is_complete(self, replies: list[Any]) -> bool:
        """Returns whether the wait for replicas is over, given the replies to `next_round`.

        Raises:
            ConnectionError: If the server was replaced, so that the request must be repeated.
            UnsafeServer: If the server cannot confirm anything (`durability-unsupported`).
        """
        durability = self._durability
        self._answered_at = min(self._answered_at, monotonic())
        reply, *later_replies = replies
        if isinstance(reply, Exception):
            error = translate(reply, _PREPARE_WAIT, durability.address)
            if not isinstance(error, NoScriptError):
                raise reply
            self._is_script_missing = True
            return False
        self._is_script_missing = False
        if self._reads_setting or reply == b"off":
            durability.note_setting(reply, asked_at=self._asked_at)
            self._reads_setting = False
            if not durability.is_on:
                self._end_stall("durability was turned off")
            return not durability.is_on
        if reply == b"unsupported":
            raise unsupported(durability.address, "the list of replicas in INFO")
        return self._have_enough_confirmed(reply, later_replies)

    def _have_enough_confirmed(self, reply: list[Any], later_replies: list[Any]) -> bool:
        addresses, self._offset, replication_id, has_written = reply
        *wait_replies, info = later_replies
        if has_written and wait_replies:
            self._raise_if_wait_failed(wait_replies[0])
        if isinstance(info, Exception):
            raise info
        self._replication_id = self._replication_id or replication_id
        if b"master_replid:" + self._replication_id not in info:
            raise ConnectionError("the server's data was replaced while the call waited")
        required = max(len(addresses), 1)
        confirmed = _count_confirmed(addresses, info, int(self._offset))
        if not has_written and monotonic() - self._answered_at > READER_GRACE_S:
            required = 1
        replicas = self._replicas
        # Count this WAIT only if it asked for enough replicas. If the required number has just
        # grown, it may have returned too early, so another WAIT is allowed before the deadline is
        # checked.
        self._has_waited = replicas.required >= required
        self._confirmed = confirmed
        self.pause_s = 0.0 if has_written else READER_PAUSE_S
        replicas.required = required
        replicas.may_write = bool(has_written)
        is_enough = confirmed >= required
        replicas.healthy_until = monotonic() + HEALTH_VALID_S if is_enough else -math.inf
        if is_enough:
            self._end_stall("the replicas confirm them again")
        return is_enough

    def _end_stall(self, reason: str) -> None:
        """Logs that calls have resumed, if `_check_time` had warned about stalled replicas."""
        if self._replicas.is_stall_logged:
            self._replicas.is_stall_logged = False
            _log.info("Calls have resumed: %s", reason)

    def _raise_if_wait_failed(self, reply: int | Exception) -> None:
        if isinstance(reply, int):
            return
        if "replica instances" in str(reply):
            raise ConnectionError("the server is a replica now")
        with ignore_refused_command():
            raise reply
        raise unsupported(self._durability.address, "the command WAIT")

    def _problem(self) -> str:
        required = pluralize(self._replicas.required, "required replica")
        return (
            f"{self._confirmed} of {required} of the Redis at {self._durability.address.shown} "
            "confirmed in time. Bring the replicas back, or continue without them: "
            "`coordq durability off`."
        )

    def _check_time(self) -> None:
        """Raises NotReplicated at the deadline, and logs a warning if the wait is long."""
        if self._deadline.left_s < ROUND_S:
            raise NotReplicated(
                f"{self._problem()} The call may have taken effect, so repeat it with the same id "
                "or unique key if it takes one. A message also needs once=True.",
                ids=[],
            )
        if monotonic() - self._answered_at > LOG_AFTER_S and not self._replicas.is_stall_logged:
            self._replicas.is_stall_logged = True
            _log.warning("Calls are waiting for replicas: %s", self._problem())
