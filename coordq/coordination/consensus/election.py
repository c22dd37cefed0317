"""Leader election, modelled on the leases of Kubernetes' client-go.

The leader is recorded in one register, which is a versioned key in the consensus store (see
`model.py`). The leader renews its lease by rewriting the register. It counts the lease from the
moment before it sent the write.

A candidate takes over with a compare-and-set once it has seen the same version for a whole lease.
The candidate starts counting later than the leader, so the leader always gives up first. Clocks of
different machines are never compared.
"""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import suppress
from dataclasses import asdict, dataclass
from math import inf
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.json_fields import JSONFields
from coordq.coordination.consensus.model import Register, decode_value, encode_value
from coordq.coordination.consensus.prefixed_store import RegisterScope
from coordq.errors import CoordqError, NoMajority, OutcomeUnknown, WaitTimeout

DRIFT_MARGIN: Final = 0.01
"""The fraction by which a leader shortens its own lease, in case its clock runs slow."""
RENEWALS_PER_LEASE: Final = 3
_SHAPE: Final = {
    "holder": str,
    "epoch": int,
    "lease": float,
    "renewed_at_ms": int,
    "candidate_id": str,
}
RENEWAL_IDS: Final = 2
"""How many IDs of recent writes are stored with a lease renewal (see `RegisterWrite`).

The number is small to save space, because etcd keeps every renewal until the next compaction.
"""
RETRY_S: Final = 0.02
REQUEST_MIN_S: Final = 2.0
"""The minimum timeout of each request that a candidate sends to the consensus store.

It applies even if the caller is willing to wait less than this to be elected.
"""
RESIGN_S: Final = 2.0
LATE_WINS_MAX: Final = 2
RENEWAL_OVERDUE_S: Final = 0.05
"""How late the leader's lease renewal may be before a waiting candidate rereads the election.

The candidate rereads in case the leader crashed while renewing.
"""
_log = logging.getLogger("coordq.consensus")


@dataclass(frozen=True, slots=True)
class LeaderInfo(JSONFields):
    """The winner of an election, as recorded in the consensus store."""

    holder: str = ""
    """The leader's name, or an empty string after the leader has resigned."""
    epoch: int = 0
    lease: float = 0.0
    """The length of the lease in seconds."""
    renewed_at_ms: int = 0
    """The time of the last renewal according to the leader's clock. Use it only for display."""
    candidate_id: str = ""
    """A random ID that distinguishes candidates with the same `holder`."""


def encode_leader(leader: LeaderInfo) -> bytes:
    """Serializes a leader for the election's register."""
    return encode_value(asdict(leader))


def decode_leader(register: Register, *, key: str) -> LeaderInfo:
    """Parses the leader from an election's register. Raises UnrecognizedData."""
    if register.value is None:
        return LeaderInfo()
    fields = decode_value(register.value, key=key, shape=_SHAPE)
    return LeaderInfo(**{name: fields[name] for name in _SHAPE})


@dataclass(frozen=True, slots=True)
class LeaderObservation:
    """A version of the election's register, and the local time at which it was first seen."""

    leader: LeaderInfo
    version: int
    seen_at: float

    def after(self, earlier: LeaderObservation | None) -> LeaderObservation:
        """Returns `earlier` if it saw the same leader and version, and otherwise `self`.

        A candidate counts the leader's lease from when it first saw a version, so reading that
        version again must not restart the count.
        """
        if earlier and (earlier.version, earlier.leader) == (self.version, self.leader):
            return earlier
        return self

    def wait_s(self, now: float, candidate_id: str | None = None) -> float:
        """Returns how many seconds a candidate must still wait for the holder's lease to expire."""
        if not self.leader.holder or self.leader.candidate_id == candidate_id:
            return 0.0
        return max(0.0, self.seen_at + self.leader.lease - now)


def next_epoch(last: int, *, floor: int, now_us: int) -> int:
    """Returns the epoch of a new term.

    The epoch is at least the current time in microseconds, so epochs keep increasing even if the
    store has lost the previous epoch.
    """
    return max(last + 1, floor + 1, now_us)


def valid_until(sent_at: float, lease_s: float) -> float:
    """Returns when the lease ends, given that a write sent at `sent_at` was confirmed."""
    return sent_at + lease_s * (1 - DRIFT_MARGIN)


class LeaderLease:
    """The right to lead in one epoch. It is thread-safe, and once invalid it stays invalid."""

    def __init__(self, epoch: int, until: float) -> None:
        self.epoch = epoch
        self._until = until
        self._pid = os.getpid()
        self._has_ended = False
        self.was_given_up = False

    @property
    def remaining_s(self) -> float:
        """The seconds left on the lease, or 0 if the lease has ended or the process has forked."""
        left_s = self._until - clock.lease_time()
        if left_s <= 0 or self._pid != os.getpid():
            self._has_ended = True
        return 0.0 if self._has_ended else left_s

    @property
    def is_valid(self) -> bool:
        """Whether the lease holder is currently the leader."""
        return self.remaining_s > 0

    def set_end(self, until: float) -> None:
        """Sets the time at which the lease ends, unless the lease has already ended."""
        if self.is_valid:
            self._until = until

    def end(self) -> None:
        """Invalidates the lease before it expires."""
        self.was_given_up = self.was_given_up or self.is_valid
        self._has_ended = True


class LeaderObserver:
    """Tracks how long an election's register has been unchanged, across separate calls."""

    def __init__(self, name: str) -> None:
        self.key = f"leader/{name}"
        self._latest: LeaderObservation | None = None

    def observe(self, register: Register) -> LeaderObservation:
        """Records a register state that was just received. Raises UnrecognizedData."""
        leader = decode_leader(register, key=self.key)
        seen = LeaderObservation(leader, register.version, clock.lease_time())
        self._latest = seen.after(self._latest)
        return self._latest

    async def read_leader(self, scope: RegisterScope, *, stale: bool) -> LeaderInfo | None:
        """Returns the last winner, unless it has resigned or is known to have lost its lease."""
        asked_at = clock.lease_time()
        register = await scope.read(self.key, stale=stale)
        # Do not check whether the leader's lease has expired. A stale read may miss recent
        # renewals, so a live leader could look expired.
        if stale:
            leader = decode_leader(register, key=self.key)
            return leader if leader.holder else None
        seen = self.observe(register)
        return seen.leader if seen.wait_s(asked_at) > 0 else None


class Election:
    """One candidate in one election. It runs one campaign at a time; call `resign` at the end."""

    def __init__(
        self,
        scope: RegisterScope,
        name: str,
        *,
        holder: str,
        lease_s: float,
        observer: LeaderObserver | None = None,
    ) -> None:
        self._scope = scope
        self._name = name
        self._holder = holder
        self._lease_s = lease_s
        self._observer = observer or LeaderObserver(name)
        self._key = self._observer.key
        self._id = os.urandom(12).hex()
        self._renewal = BackgroundTasks()
        self._lease: LeaderLease | None = None
        self._may_hold = False
        """Whether the store might list this candidate as leader, so that `resign` must check."""
        self._late_wins = 0

    async def campaign(
        self, *, epoch_floor: int = 0, timeout_s: float | None = None
    ) -> LeaderLease:
        """Waits to be elected with an epoch above `epoch_floor`, then keeps renewing the lease.

        If this candidate already leads, it ends its term and gets the next epoch without waiting.
        After `timeout_s`, raises WaitTimeout, or NoMajority if the store is unavailable.
        """
        await self._end_term()
        deadline = clock.lease_time() + (inf if timeout_s is None else timeout_s)
        has_warned = False
        while True:
            try:
                return await self._campaign_until(deadline, epoch_floor)
            except (NoMajority, OutcomeUnknown) as error:
                if clock.lease_time() >= deadline:
                    raise NoMajority(f"Not elected as {self._name!r}: {error}") from error
                if not has_warned:
                    _log.warning("the election %r waits for its store: %s", self._name, error)
                has_warned = True
            await asyncio.sleep(RETRY_S)

    async def _campaign_until(self, deadline: float, floor: int) -> LeaderLease:
        def scope() -> RegisterScope:
            return self._scope.within(max(deadline - clock.lease_time(), REQUEST_MIN_S))

        first = seen = self._observer.observe(await scope().read(self._key))
        while True:
            now = clock.lease_time()
            if wait_s := seen.wait_s(now, self._id):
                overdue_s = seen.leader.lease / RENEWALS_PER_LEASE + RENEWAL_OVERDUE_S
                wait_s = min(wait_s, overdue_s, deadline - now)
                register = await self._scope.wait_for_change(self._key, seen.version, wait_s)
            else:
                epoch = next_epoch(seen.leader.epoch, floor=floor, now_us=clock.now_ms() * 1000)
                self._may_hold = True
                won, register = await scope().write(self._key, self._record(epoch), seen.version)
                lease = LeaderLease(epoch, valid_until(now, self._lease_s))
                has_time_to_renew = lease.remaining_s > self._lease_s / RENEWALS_PER_LEASE
                if won and has_time_to_renew:
                    self._lease = lease
                    self._late_wins = 0
                    self._renewal.start(self._keep_renewing(lease, seen.version + 1))
                    return lease
                if won and await self._back_off_if_too_slow(deadline):
                    register = await scope().read(self._key)
            if register is not None:
                seen = self._observer.observe(register)
            if clock.lease_time() >= deadline:
                raise self._not_elected(seen.leader, has_changed=seen != first)

    def _not_elected(self, leader: LeaderInfo, *, has_changed: bool) -> WaitTimeout:
        advice = "Try again, or wait longer."
        if leader.holder and not has_changed:
            advice = (
                "If it has died, only a client that has watched it for its whole lease can replace "
                f"it: give a timeout of more than {leader.lease:g} s."
            )
        message = f"Not elected as {self._name!r} in time; the last leader is {leader.holder!r}"
        return WaitTimeout(f"{message}. {advice}", holder=leader.holder, lease=leader.lease)

    async def _back_off_if_too_slow(self, deadline: float) -> bool:
        """Handles an election win that was confirmed too late to renew the lease in time.

        The first time, the candidate simply tries again. But to other candidates, repeated wins
        look like lease renewals, so they would keep waiting. From the second time on, this
        candidate therefore resigns and pauses, to let a faster candidate win.

        Returns whether the candidate paused.
        """
        self._late_wins += 1
        if self._late_wins < LATE_WINS_MAX:
            return False
        if self._late_wins == LATE_WINS_MAX:
            _log.warning(
                "%r cannot lead %r: the store answers too slowly for a lease of %g s",
                self._holder,
                self._name,
                self._lease_s,
            )
        await self.resign()
        await asyncio.sleep(min(self._lease_s, deadline - clock.lease_time()))
        return True

    def _record(self, epoch: int) -> bytes:
        return encode_leader(
            LeaderInfo(self._holder, epoch, self._lease_s, clock.now_ms(), self._id)
        )

    async def _keep_renewing(self, lease: LeaderLease, version: int) -> None:
        renew_below_s = self._lease_s * (1 - 1 / RENEWALS_PER_LEASE)
        reason = "its lease was not renewed in time"
        while True:
            await asyncio.sleep(max(lease.remaining_s - renew_below_s, 0))
            if not lease.is_valid:
                break
            try:
                version = await self._renew(lease, version)
            except CoordqError as error:
                reason = str(error)
                await asyncio.sleep(RETRY_S)
        if not lease.was_given_up:
            _log.warning("%r no longer leads %r: %s", self._holder, self._name, reason)

    async def _renew(self, lease: LeaderLease, version: int) -> int:
        """Attempts one renewal, and returns the register version for the next renewal."""
        sent_at = clock.lease_time()
        scope = self._scope.within(lease.remaining_s)
        record = self._record(lease.epoch)
        written, register = await scope.write(self._key, record, version, kept_ids=RENEWAL_IDS)
        if self._observer.observe(register).leader.candidate_id != self._id:
            lease.set_end(-inf)
        # Extend the lease only if this write was applied. If an earlier renewal was applied
        # instead, counting from `sent_at` would overestimate the time left.
        elif written:
            lease.set_end(valid_until(sent_at, self._lease_s))
        return register.version

    async def wait_until_lost(self) -> None:
        """Waits until this candidate is no longer the leader."""
        lease = self._lease
        while lease is not None and (wait_s := lease.remaining_s) > 0:
            if self._renewal:
                await self._renewal.wait(wait_s)
            else:
                await asyncio.sleep(wait_s)

    async def resign(self) -> None:
        """Ends the term and clears the stored leader, so that a successor need not wait.

        If the store is unreachable, the next candidate waits for the lease to expire.
        """
        await self._end_term()
        if not self._may_hold:
            return
        scope = self._scope.within(RESIGN_S)
        with suppress(CoordqError):
            register = await scope.read(self._key)
            while (leader := self._observer.observe(register).leader).candidate_id == self._id:
                vacant = encode_leader(LeaderInfo(epoch=leader.epoch))
                _, register = await scope.write(self._key, vacant, register.version)
        self._may_hold = False

    async def _end_term(self) -> None:
        if self._lease is not None:
            self._lease.end()
        await self._renewal.close()
