"""Decides which calls wait for the replicas of Redis.

That depends on the namespace's `Mode` and on each shard's replicas. The script
`durability/prepare_wait` knows both. While a shard's calls do not wait, each process runs it every
`ALONE_VALID_S`, pipelined with an ordinary request, so that it costs no extra round trip.

`durability_wait.py` does the waiting, and `durability_setting.py` changes the mode.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, Literal, NamedTuple

from coordq.base.clock import monotonic
from coordq.engine.call import Call
from coordq.engine.durability_distance import Distances
from coordq.engine.redis_url import RedisURL
from coordq.engine.wire import CommandEncoder
from coordq.errors import NotReplicated, RedisUnreachable, UnsafeServer

ALONE_VALID_S: Final = 2.0
"""How long a process caches the fact that its calls need not wait."""
NEW_PRIMARY_S: Final = 30.0
"""How long every call checks whether the replicas have found a new primary."""
PREPARE_WAIT: Final = "durability/prepare_wait"
NEVER_WAIT: Final = frozenset(
    {
        # Heartbeats and leases do not wait, so that a stalled replica cannot make a healthy process
        # look dead.
        "tasks/heartbeat",
        "tasks/list_worker_claims",
        "tasks/watch_leases",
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
    with _may_wait.set(False):
        yield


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


class Mode(StrEnum):
    """A namespace's durability setting."""

    AUTO = "auto"
    """Calls wait for the near replicas that keep up, and continue without replicas that fail."""
    REPLICAS = "replicas"
    """Calls wait for all replicas that keep up, and fail unless at least one confirms."""
    OFF = "off"

    @classmethod
    def read(cls, stored: bytes) -> Mode:
        """Returns the mode that a value from Redis stands for."""
        return {b"replicas": cls.REPLICAS, b"off": cls.OFF}.get(stored, cls.AUTO)


@dataclass(frozen=True, slots=True)
class DurabilityStatus:
    """A namespace's durability setting, and how many replicas are available for it."""

    mode: Mode
    replicas: int | None
    """The lowest number of in-sync replicas of any primary, or None if Redis does not report it."""
    awaited: int = 0
    """The lowest number of replicas that confirm the calls on any shard."""
    can_wait: bool = True
    """Whether the Redis user may run WAIT."""
    is_paused: bool = False
    """Whether the next call on some shard may have to wait for a replica that is missing."""


class WaitPlan(NamedTuple):
    """A reply of `durability/prepare_wait`, whose header explains the fields."""

    mode: Mode
    status: Literal["wait", "cut-off", "read-only", "alone", "lost", "replica", "no-info"]
    replication_id: bytes = b""
    required: Sequence[bytes] = ()
    offset: int = 0
    unrated: Sequence[bytes] = ()
    now_us: int = 0

    @classmethod
    def read(cls, reply: list[Any]) -> WaitPlan:
        """Parses the raw reply."""
        mode, status, *details = reply
        return cls(Mode.read(mode), status.decode(), *details)


@dataclass(slots=True)
class _ShardReplicas:
    """The state of a shard's replicas, as observed by recent calls."""

    are_awaited: bool = False
    """Whether calls wait for them in the mode `auto`."""
    replication_id: bytes = b""
    """The last primary that calls have seen, of a shard that has had replicas."""
    expected_until: float = -math.inf
    """Until when replicas may connect at any moment, because the primary is new."""
    is_cut_off: bool = False
    """Whether the primary seems to be cut off, so that calls in the mode `auto` may fail."""
    alone_until: float = -math.inf
    required: int = 1
    may_write: bool = True
    is_stall_logged: bool = False
    healthy_until: float = -math.inf
    distances: Distances = field(default_factory=Distances)


class Durability:
    """One engine's view of the durability setting and the replicas. Threads may share it.

    Args:
        on_giving_up: Called with the shard when calls stop waiting for its replicas.
    """

    def __init__(
        self, address: RedisURL, encoder: CommandEncoder, on_giving_up: Callable[[int], None]
    ) -> None:
        self.address = address
        self.encoder = encoder
        self.mode = Mode.REPLICAS if address.wants_durability else Mode.AUTO
        self.stored: bytes | None = None
        """The setting that Redis had when the engine connected, or None if it had none."""
        self.can_wait = True
        """False once the server has rejected a WAIT that its ACL allows."""
        self.shards: defaultdict[int, _ShardReplicas] = defaultdict(_ShardReplicas)
        self.unconfirmed = UnconfirmedCalls()
        self._on_giving_up = on_giving_up
        self._alone_until = -math.inf
        """Like a shard's `alone_until`, but for all shards."""
        self._applies = address.can_have_replicas

    @property
    def is_strict(self) -> bool:
        """Whether calls fail rather than continue without a replica."""
        return self._applies and self.mode is Mode.REPLICAS

    def ignore(self) -> None:
        """Turns durability off for this engine, regardless of the setting stored in Redis."""
        self._applies = False

    def note_setting(self, stored: bytes | None, *, asked_at: float) -> None:
        """Caches the durability setting that was read from Redis.

        If Redis has no setting (`stored` is None), the mode is left unchanged. Redis may have lost
        the setting, and that must not weaken durability.
        """
        self.stored = stored
        if stored is not None:
            self.mode = Mode.read(stored)
        self._alone_until = asked_at + ALONE_VALID_S if self.mode is Mode.OFF else -math.inf

    def prepare_wait(self, shard: int, *, is_repeat: bool = False) -> Call[WaitPlan]:
        """Returns the call that says which replicas to wait for. Pass its result to `note_plan`."""
        distances = self.shards[shard].distances
        flags = int(self.is_strict), int(is_repeat), int(self.can_wait)
        ratings = b" ".join(distances.near), b" ".join(distances.far)
        return Call(PREPARE_WAIT, shard, (*flags, *ratings), WaitPlan.read, raw=True)

    def note_plan(self, shard: int, plan: WaitPlan, *, asked_at: float) -> None:
        """Remembers whether the shard's next calls must wait."""
        self.mode = plan.mode
        replicas = self.shards[shard]
        replicas.distances.note_unrated(list(plan.unrated))
        if plan.status == "lost" and plan.replication_id != replicas.replication_id:
            replicas.are_awaited = False  # A new primary has no replicas yet, so none is given up.
            replicas.replication_id = plan.replication_id
            replicas.expected_until = asked_at + NEW_PRIMARY_S
        match plan.status:
            case "wait" | "cut-off":
                replicas.are_awaited = True
                replicas.replication_id = plan.replication_id
                replicas.is_cut_off = plan.status == "cut-off"
                self._alone_until = -math.inf
            case "alone":
                self.stop_waiting(shard, asked_at=asked_at)
                # Outside a Cluster all shards are on one server, so one check is enough.
                if self.mode is Mode.OFF or self.address.kind != "cluster":
                    self._alone_until = asked_at + ALONE_VALID_S
            case "lost" if self.address.kind != "sentinel":  # Otherwise the Sentinels must agree.
                self.stop_waiting(shard, asked_at=asked_at)

    def stop_waiting(self, shard: int, *, asked_at: float) -> None:
        """Lets the shard's calls return without a replica, until it is time to check again."""
        replicas = self.shards[shard]
        if asked_at >= replicas.expected_until:
            replicas.alone_until = asked_at + ALONE_VALID_S
        was_waiting = replicas.are_awaited
        replicas.are_awaited = replicas.is_cut_off = False
        if was_waiting and self.mode is Mode.AUTO:
            self._on_giving_up(shard)
            _log.warning(
                "Calls on shard %d continue without a replica of Redis, so a failover can lose the "
                "last writes. `coordq durability` says why.",
                shard,
            )

    def is_waiting(self, shard: int) -> bool:
        """Returns whether the shard's calls wait for replicas at present."""
        if self.mode is Mode.AUTO:
            return self._applies and self.shards[shard].are_awaited
        return self.is_strict

    def applies_to(self, operation: str, shard: int) -> bool:
        """Returns whether a request must wait for replicas, or find out whether it must."""
        if not self._applies:
            return False
        if not self.is_waiting(shard):
            now = monotonic()
            if now < self._alone_until or now < self.shards[shard].alone_until:
                return False
        return may_wait(operation)

    def needs_replica_check(self, shard: int) -> bool:
        """Returns whether the replicas must be checked before a request is sent.

        The check makes a call fail before it writes anything. Without the check, an enqueue would
        store its task and only then fail for lack of replicas. Each retry would store another task.
        """
        replicas = self.shards[shard]
        if not self.is_strict:
            return replicas.is_cut_off and self.is_waiting(shard)
        return replicas.may_write and monotonic() >= replicas.healthy_until

    def require_replica_check(self, shard: int) -> None:
        """Makes the shard's next request check the health of the replicas before it is sent.

        Called after a request has been rejected.
        """
        self.shards[shard].healthy_until = -math.inf

    def will_wait(self, operation: str, shard: int) -> bool:
        """Returns whether `operation` will be followed by WAIT, which blocks the connection."""
        return self.is_waiting(shard) and may_wait(operation)

    def may_overtake(self, operation: str, shard: int) -> bool:
        """Returns whether a call may get a connection without queueing behind other calls.

        This is allowed if other calls wait for replicas and this one does not. A heartbeat, for
        example, must not be stuck behind calls that are waiting for a stalled replica.
        """
        return self.is_waiting(shard) and not may_wait(operation)
