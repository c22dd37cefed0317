"""The rules of a proposer in CASPaxos (Rystsov, "Replicated State Machines without logs", 2018).

A proposer gets a quorum to promise a ballot, changes the register that they accepted with the
highest ballot, and gets a quorum to accept the result, which is then committed. The rules of the
acceptor are in lua/voter.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from coordq.consensus.register import Register
from coordq.consensus.voter_configuration import VoterConfiguration


class Ballot(NamedTuple):
    """Orders the attempts to write one register."""

    generation: int = 0
    """Of the configuration. It comes first, as new voters do not know what old ones promised."""
    counter: int = 0
    nonce: int = 0
    """64 random bits: no two attempts have one ballot, and no proposer always wins a tie."""

    def successor(self) -> Ballot:
        """Returns the ballot that a voter promises when it accepts this one."""
        return Ballot(self.generation, self.counter + 1, self.nonce)

    def encode(self) -> bytes:
        """Returns 46 digits, which sort as ballots do in every locale."""
        return b"%010d%016d%020d" % self

    @classmethod
    def decode(cls, digits: bytes) -> Ballot:
        """Reads what `encode` wrote; nothing is the lowest ballot. Raises ValueError."""
        return cls(int(digits[:10]), int(digits[10:26]), int(digits[26:])) if digits else cls()


_NO_BALLOT: Final = Ballot()
_UNWRITTEN: Final = Register()


class AcceptorState(NamedTuple):
    """The data of one voter about one register."""

    promised: Ballot = _NO_BALLOT
    accepted: Ballot = _NO_BALLOT
    register: Register = _UNWRITTEN
    """As it was accepted; it may never be committed."""
    committed: Register = _UNWRITTEN
    """The newest state that this voter knows to be committed."""


AcceptorStates = Mapping[str, AcceptorState]
"""Replies, by the id of the voter."""


def next_ballot(configuration: VoterConfiguration, states: AcceptorStates, nonce: int) -> Ballot:
    """Returns a ballot above all that these voters have promised."""
    counter = max((state.promised.counter for state in states.values()), default=0)
    return Ballot(configuration.generation, counter + 1, nonce)


def highest_accepted(states: AcceptorStates) -> Register:
    """Returns the register with the highest ballot. In a quorum, it includes every commit."""
    return max(states.values(), key=lambda state: state.accepted).register


def accepted_by_quorum(
    configuration: VoterConfiguration, states: AcceptorStates
) -> Register | None:
    """Returns the register that a quorum holds with one ballot, which proves it committed.

    A ballot of an earlier generation proves nothing: it needed another quorum.
    """
    for state in states.values():
        if state.accepted.generation == configuration.generation and configuration.is_quorum(
            {voter for voter, other in states.items() if other.accepted == state.accepted}
        ):
            return state.register
    return None


def newest_committed(configuration: VoterConfiguration, states: AcceptorStates) -> Register:
    """Returns the newest register that these replies, however few, prove to be committed."""
    proven = [state.committed for state in states.values()]
    proven.append(accepted_by_quorum(configuration, states) or _UNWRITTEN)
    return max(proven, key=lambda register: register.version)


def read_result(
    configuration: VoterConfiguration, first: AcceptorStates, latest: AcceptorStates
) -> Register | None:
    """Returns the result of a linearizable read that writes nothing; None if there is none yet.

    first: the replies of the first quorum after the read began. No earlier commit is newer than
    their highest register, so any committed state from that version on is a right answer.
    latest: the same replies, or later ones. A busy writer therefore cannot starve a reader.
    """
    committed = newest_committed(configuration, latest)
    return committed if committed.version >= highest_accepted(first).version else None
