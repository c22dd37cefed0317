"""Signed votes, and the messages that carry them. Each has exactly one encoding."""

from __future__ import annotations

import struct
from enum import IntEnum
from hashlib import sha256
from typing import Final, NamedTuple

from coordq.coordination.verdicts.protocol.encoding import VALUE_BYTES_MAX, canonical_json
from coordq.coordination.verdicts.protocol.signing_key import (
    SIGNATURE_BYTES,
    SigningKey,
    is_signed_by,
)

JUDGES_MAX: Final = 64
"""The maximum number of judges in one decision."""
NO_VALUE: Final = bytes(32)
"""The digest that stands for no value. A judge signs it in three cases:

- The judge has no answer.
- The judge begins a new voting round, and has not seen a quorum accept any value.
- The judge proposes to end the decision without agreement.
"""
NEVER: Final = -1
"""The `prepared_view` of a judge that has not seen a quorum accept a value in any round."""
_VIEW_MAX: Final = 2**30
_MAGIC: Final = b"cqv1"
_HEADER: Final = struct.Struct(">4s32sB")  # magic, decision id, number of votes in the proof
_VOTE: Final = struct.Struct(">BBI32si64s")  # the fields of SignedVote, in order


class Phase(IntEnum):
    """The type of a vote. `judge_machine.py` explains the phases and views."""

    ANSWER = 1
    PRE_PREPARE = 2
    PREPARE = 3
    REJECT = 4
    COMMIT = 5
    VIEW_CHANGE = 6


def digest_of(value: bytes | None) -> bytes:
    """Returns the SHA-256 of a value, and NO_VALUE for None."""
    return NO_VALUE if value is None else sha256(value).digest()


def vote_context(namespace: str, group: str, list_version: int, decision_id: str) -> bytes:
    """Returns the prefix that is signed with each vote, which binds the vote to one decision."""
    return canonical_json(["coordq vote 1", namespace, group, list_version, decision_id])


class SignedVote(NamedTuple):
    """One statement of one judge."""

    phase: Phase
    judge: int
    """The judge's index in `Decision.judges`."""
    view: int
    digest: bytes
    prepared_view: int = NEVER
    """The latest voting round in which the judge saw a quorum accept the value with `digest`.

    Only a VIEW_CHANGE vote sets this field.
    """
    signature: bytes = b""

    @property
    def ballot(self) -> tuple[Phase, int]:
        """The vote's phase and view (voting round). An honest judge votes at most once per ballot.

        A REJECT vote has the same ballot as a PREPARE vote, because a judge must not both reject
        and accept a proposal.
        """
        phase = Phase.PREPARE if self.phase is Phase.REJECT else self.phase
        return phase, self.view

    def contradicts(self, other: SignedVote) -> bool:
        """Returns whether the two votes differ although they have the same `ballot`."""
        says_the_same = self[:-1] == other[:-1]  # Compare all fields except the signature.
        return self.ballot == other.ballot and not says_the_same

    def signed(self, context: bytes, key: SigningKey) -> SignedVote:
        """Returns the vote with a signature over the context and all its other fields."""
        return self._replace(signature=key.sign(self._statement(context)))

    def is_signed_by(self, context: bytes, public_key: str) -> bool:
        return is_signed_by(public_key, self._statement(context), self.signature)

    def _statement(self, context: bytes) -> bytes:
        return context + self.encode()[:-SIGNATURE_BYTES]

    def encode(self) -> bytes:
        return _VOTE.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> SignedVote:
        """Reads a vote without checking its signature. Raises ValueError."""
        if len(data) != _VOTE.size:
            raise ValueError("a vote has the wrong length")
        phase, *others = _VOTE.unpack(data)
        vote = cls(Phase(phase), *others)
        last_view = 0 if phase == Phase.ANSWER else _VIEW_MAX
        last_prepared = vote.view - 1 if phase == Phase.VIEW_CHANGE else NEVER
        if vote.view > last_view or not NEVER <= vote.prepared_view <= last_prepared:
            raise ValueError("a vote names an impossible view")
        return vote


class VoteMessage(NamedTuple):
    """A signed vote, together with the value voted for and any supporting votes.

    The signature covers only `vote`. The value is checked against the vote's digest, and each
    supporting vote has its own signature.
    """

    decision_id: str
    vote: SignedVote
    proof: tuple[SignedVote, ...] = ()
    """The votes that support `vote`. They depend on the vote's phase in the PBFT protocol.

    - VIEW_CHANGE: a quorum of PREPARE votes.
    - PRE_PREPARE: a quorum of VIEW_CHANGE votes, and the proof of the last prepared value.
    - COMMIT or ANSWER: optionally, the other votes that complete a verdict's certificate.
    """
    value: bytes | None = None

    @property
    def is_certificate(self) -> bool:
        return bool(self.proof) and self.vote.phase in (Phase.ANSWER, Phase.COMMIT)

    def encode(self) -> bytes:
        header = _HEADER.pack(_MAGIC, bytes.fromhex(self.decision_id), len(self.proof))
        votes = (vote.encode() for vote in (self.vote, *self.proof))
        return b"".join((header, *votes, self.value or b""))

    @classmethod
    def decode(cls, data: bytes) -> VoteMessage:
        """Parses a message, and checks that its value matches the vote's digest.

        Does not verify signatures. Raises ValueError.
        """
        decision_id = decision_id_of(data)
        if decision_id is None:
            raise ValueError("it is not a message of a judge")
        _, _, proof_votes = _HEADER.unpack_from(data)
        end = _HEADER.size + (1 + proof_votes) * _VOTE.size
        if proof_votes > 2 * JUDGES_MAX or len(data) - end > VALUE_BYTES_MAX:
            raise ValueError("it is too long")
        starts = range(_HEADER.size, end, _VOTE.size)
        vote, *proof = [SignedVote.decode(data[start : start + _VOTE.size]) for start in starts]
        carries_value = bool(proof) or vote.phase in (Phase.ANSWER, Phase.PRE_PREPARE)
        if carries_value and vote.digest != NO_VALUE:
            if digest_of(data[end:]) != vote.digest:
                raise ValueError("the value is not the one that was signed")
            return cls(decision_id, vote, tuple(proof), data[end:])
        if len(data) > end:
            raise ValueError("it has a value that nobody signed")
        return cls(decision_id, vote, tuple(proof))


def decision_id_of(data: bytes) -> str | None:
    """Returns the decision that a message claims to belong to; None if it is not a message."""
    if len(data) < _HEADER.size or not data.startswith(_MAGIC):
        return None
    _, decision_id, _ = _HEADER.unpack_from(data)
    return bytes.hex(decision_id)


def read_message(data: bytes) -> VoteMessage | None:
    """Parses a message without checking its signatures. Returns None if it is malformed."""
    try:
        return VoteMessage.decode(data)
    except ValueError:
        return None
