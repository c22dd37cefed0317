"""The rules of a leader election on one register, after the leases of Kubernetes' client-go.

The leader rewrites the register to renew its lease, and counts the lease from before its request.
A candidate takes over, by compare-and-set, a version that it has known for a whole lease. It saw
that version after the leader sent it, so the leader's count ends first. Clocks are never compared.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Final

from coordq.base.json_fields import JSONFields
from coordq.coordination.consensus.model import Register, decode_value, encode_value

DRIFT_MARGIN: Final = 0.01
"""The share of its lease that a leader leaves unused, because its clock may be that much slower."""
RENEWALS_PER_LEASE: Final = 3
_SHAPE: Final = {
    "holder": str,
    "epoch": int,
    "lease": float,
    "renewed_at_ms": int,
    "candidate_id": str,
}


@dataclass(frozen=True, slots=True)
class LeaderInfo(JSONFields):
    """The winner of an election, as its register holds it."""

    holder: str = ""
    """What the leader calls itself. Empty after it has resigned."""
    epoch: int = 0
    lease: float = 0.0
    """In seconds."""
    renewed_at_ms: int = 0
    """By the leader's clock, for display only."""
    candidate_id: str = ""
    """Random, so that candidates with the same `holder` exclude each other too."""

    def encode(self) -> bytes:
        """Returns the value of the register."""
        return encode_value(asdict(self))

    @classmethod
    def decode(cls, register: Register, *, key: str) -> LeaderInfo:
        """Reads a register. Raises UnrecognizedData."""
        if register.value is None:
            return cls()
        fields = decode_value(register.value, key=key, shape=_SHAPE)
        return cls(**{name: fields[name] for name in _SHAPE})


@dataclass(frozen=True, slots=True)
class LeaderObservation:
    """A version of the register, and when this process first saw it, in seconds of its clock."""

    leader: LeaderInfo
    version: int
    seen_at: float

    def after(self, earlier: LeaderObservation | None) -> LeaderObservation:
        """Returns the observation to keep: seeing the same again does not restart the wait."""
        if earlier and (earlier.version, earlier.leader) == (self.version, self.leader):
            return earlier
        return self

    def wait_s(self, now: float, candidate_id: str | None = None) -> float:
        """Returns how long a candidate must still wait. The holder's lease counts, not its own."""
        if not self.leader.holder or self.leader.candidate_id == candidate_id:
            return 0.0
        return max(0.0, self.seen_at + self.leader.lease - now)


def next_epoch(last: int, *, floor: int, now_us: int) -> int:
    """Returns the epoch of a new term. The time keeps epochs growing if a store is set up anew."""
    return max(last + 1, floor + 1, now_us)


def valid_until(sent_at: float, lease_s: float) -> float:
    """Returns until when a leader may act, if a write that it began at `sent_at` was confirmed."""
    return sent_at + lease_s * (1 - DRIFT_MARGIN)
