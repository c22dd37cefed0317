"""What a consensus store offers: a linearizable compare-and-set on named registers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, Protocol

from coordq.consensus.register import Register, RegisterWrite
from coordq.errors import OutcomeUnknown, PayloadTooLarge

VALUE_BYTES_MAX: Final = 1024 * 1024


def check_value_size(key: str, write: RegisterWrite) -> None:
    """Raises PayloadTooLarge for a value of more than VALUE_BYTES_MAX."""
    if write.value and len(write.value) > VALUE_BYTES_MAX:
        raise PayloadTooLarge(
            f"The value for {key!r} has {len(write.value)} bytes, and the limit is "
            f"{VALUE_BYTES_MAX}. Store the data elsewhere, and write a reference."
        )


def outcome_unknown(key: str, why: str) -> OutcomeUnknown:
    """Returns the error for a write that was sent and not confirmed."""
    return OutcomeUnknown(
        f"A write to {key!r} was not confirmed, and may take effect: read it back. {why}", key=key
    )


class WriteResult(NamedTuple):
    """The result of a compare-and-set."""

    written: bool
    """True: the write took effect, once, and made version `if_version + 1`. False: it had none."""
    register: Register
    """The register at a moment during the call, after the write; others may have followed it."""


@dataclass(frozen=True, slots=True)
class VoterStatus:
    """One server of a store: a member of etcd, or the namespace's Redis."""

    address: str
    """HOST:PORT, as clients reach it; of a Redis its URL."""
    id: str
    state: Literal["voting", "catching-up", "unreachable", "wrong-identity"]
    version: str = ""
    """Of etcd; empty if it does not answer."""
    is_leader: bool = False
    """Only etcd has a leader."""
    round_trip_ms: float | None = None
    problem: str = ""
    """Why it does not vote, if that is known."""


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """The servers of a store, as this client reaches them."""

    kind: Literal["etcd", "redis"]
    url: str
    """The address of the store with its present voters, without a password."""
    voters: tuple[VoterStatus, ...]
    quorum: int
    """How many voters a decision needs."""
    has_majority: bool


class ConsensusStoreProtocol(Protocol):
    """A store of registers, for one event loop. It connects on first use; calls may overlap.

    A call tries again until `timeout_s` is over, and then raises NoMajority.
    """

    async def read(self, key: str, *, stale: bool = False, timeout_s: float) -> Register:
        """Returns the latest state; with `stale`, a state that was committed once, by any voter."""

    async def compare_and_set(
        self, key: str, write: RegisterWrite, *, timeout_s: float
    ) -> WriteResult:
        """Applies a write.

        Raises NoMajority only if this call certainly had no effect, else OutcomeUnknown. Then the
        write may still take effect later; it never does so twice.
        """

    async def wait_for_change(self, key: str, version: int, *, timeout_s: float) -> Register | None:
        """Returns a committed state newer than `version`; None if it learns of none in time.

        It does not disturb writers and does not raise NoMajority. It may skip versions.
        """

    async def list_keys(self, prefix: str, *, timeout_s: float) -> list[str]:
        """Returns, sorted, all keys written before the call. Some may have no value."""

    async def status(self, *, timeout_s: float) -> ConsensusStatus:
        """Asks each voter how it is; also works without a majority."""

    async def change_voters(
        self, *, add: str | None = None, remove: Sequence[str] = (), timeout_s: float
    ) -> None:
        """Adds a voter, which catches up before it votes, and removes others. Safe to repeat."""

    async def close(self) -> None:
        """Disconnects."""
