"""The voters of a `quorum://` store, their quorums, and the steps by which they change.

A change passes through a joint configuration, in which a decision needs a majority of the old
voters and one of the new (Ongaro and Ousterhout, "In Search of an Understandable Consensus
Algorithm", section 6). Votes are counted by id, so two addresses of one server are one vote.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Container, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from coordq.errors import InvalidOption
from coordq.json_fields import read_json
from coordq.quorum import majority

VOTERS_MIN: Final = 3
VOTERS_MAX: Final = 7


class Voter(NamedTuple):
    """A server that votes."""

    id: str
    """Random, and stored with its votes: a server that loses them loses its id too."""
    address: str


def check_voter_count(count: int) -> None:
    """Raises InvalidOption unless a store may have this many voters."""
    if not VOTERS_MIN <= count <= VOTERS_MAX:
        raise InvalidOption(
            f"A store has {VOTERS_MIN} to {VOTERS_MAX} voters, and this one would have {count}. "
            "Use 3, 5 or 7; replacing a voter keeps the number."
        )


def _checked(voters: Sequence[Voter]) -> tuple[Voter, ...]:
    check_voter_count(len(voters))
    addresses: dict[str, str] = {}
    for voter in voters:
        if voter.id in addresses:
            raise InvalidOption(
                f"{addresses[voter.id]} and {voter.address} are the same server, or one is a copy "
                "of the other. Give each voter a server of its own."
            )
        addresses[voter.id] = voter.address
    return tuple(voters)


@dataclass(frozen=True)
class VoterConfiguration:
    """The voters of a store in one generation."""

    group: str
    """The id of this Paxos group, which is one store; it never changes."""
    generation: int
    """Starts at 1. Each change adds two: one as it begins, and one as it ends."""
    voters: tuple[Voter, ...]
    next_voters: tuple[Voter, ...] = ()
    """The voters after the change that is under way; empty if there is none."""

    @classmethod
    def first(cls, voters: Sequence[Voter]) -> VoterConfiguration:
        """Returns a new store; the same servers make the same store. Raises InvalidOption."""
        ids = ",".join(sorted(voter.id for voter in voters))
        return cls(hashlib.sha256(ids.encode()).hexdigest()[:16], 1, _checked(voters))

    def begin_change(self, voters: Sequence[Voter]) -> VoterConfiguration:
        """Returns the joint configuration that leads to `voters`. Raises InvalidOption."""
        assert not self.next_voters
        return VoterConfiguration(self.group, self.generation + 1, self.voters, _checked(voters))

    def finish_change(self) -> VoterConfiguration:
        """Returns the configuration that follows once all registers are copied."""
        assert self.next_voters
        return VoterConfiguration(self.group, self.generation + 1, self.next_voters)

    @cached_property
    def all_voters(self) -> tuple[Voter, ...]:
        """The present and the next voters, each once."""
        return tuple({voter.id: voter for voter in self.voters + self.next_voters}.values())

    def is_quorum(self, ids: Container[str]) -> bool:
        """Tells whether these are a majority of the voters, and of the next voters if any."""
        for voters in (self.voters, self.next_voters):
            if voters and sum(voter.id in ids for voter in voters) < majority(len(voters)):
                return False
        return True

    def has_quorum_without(self, ids: Container[str]) -> bool:
        """Tells whether all other voters together are a quorum."""
        return self.is_quorum({voter.id for voter in self.all_voters if voter.id not in ids})

    @cached_property
    def encoded(self) -> bytes:
        """JSON: group, generation, voters and next voters; a voter is its id and its address."""
        fields = (self.group, self.generation, self.voters, self.next_voters)
        return json.dumps(fields, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, encoded: bytes) -> VoterConfiguration:
        """Reads `encoded`. Raises ValueError or TypeError."""
        group, generation, *lists = read_json(encoded)
        voters, next_voters = ([Voter(*map(str, pair)) for pair in pairs] for pairs in lists)
        return cls(str(group), int(generation), _checked(voters), tuple(next_voters))
