"""Explores every order of the messages of a few proposers, on one register.

Ballots, quorums, configurations, the choice of a value and the rule for reads are the product's.
The acceptor is written again here; test_acceptor.py shows that the Lua does the same. A request may
arrive at any time or never, an accept also twice; a refusal changes nothing, and equals a loss.

It checks that everything committed or read lies on one history, and that no read misses a commit.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Literal, NamedTuple, TypeVar

from coordq.consensus import caspaxos
from coordq.consensus.caspaxos import AcceptorState, Ballot
from coordq.consensus.register import WRITE_ID_BYTES, Register, RegisterWrite
from coordq.consensus.voter_configuration import Voter, VoterConfiguration

T = TypeVar("T")
OLD, JOINT, NEW = 1, 2, 3
NO_BALLOT = Ballot()


class Violation(Exception):
    """The register is not linearizable."""


class Acceptor(NamedTuple):
    """A voter. Each method returns its next state, or None if it refuses."""

    id: str
    generation: int = OLD
    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    state: bytes = b""

    def check_identity(self, voter_id: str, generation: int) -> Acceptor | None:
        if voter_id != self.id or generation < self.generation:
            return None
        return self if generation == self.generation else self._replace(generation=generation)

    def prepare(self, ballot: Ballot) -> Acceptor | None:
        return None if ballot < self.promised else self._replace(promised=ballot)

    def accept(self, ballot: Ballot, state: bytes) -> Acceptor | None:
        if ballot == self.accepted:
            return self
        if ballot < self.promised:
            return None
        return self._replace(promised=ballot.successor(), accepted=ballot, state=state)


class Client(NamedTuple):
    """One attempt. "write again" uses the promise that the client before it got with its commit."""

    does: Literal["write", "write again", "read", "copy"]
    generation: int = OLD
    counter: int = 1


class Progress(NamedTuple):
    """How far a client is."""

    phase: Literal["list", "ask", "accept", "done"] = "ask"
    replies: frozenset[tuple[str, Ballot, bytes]] = frozenset()
    proposal: bytes = b""
    least_version: int = 0
    """Of a read: what was committed when it began."""


class World(NamedTuple):
    acceptors: tuple[Acceptor, ...]
    clients: tuple[Progress, ...]
    history: bytes = b""
    """The ids of all committed writes, newest first."""
    change_finished: bool = False


def replaced(items: tuple[T, ...], index: int, item: T) -> tuple[T, ...]:
    return (*items[:index], item, *items[index + 1 :])


def extended(history: bytes, committed: bytes) -> bytes:
    """Returns the longer of two histories, of which one must continue the other."""
    shorter, longer = sorted((history, committed), key=len)
    if not longer.endswith(shorter):
        raise Violation(f"both {shorter!r} and {longer!r} were committed")
    return longer


class Model:
    """Voters are letters. bug: the planted bug. wipes: the first voter may lose its disk."""

    def __init__(
        self,
        *clients: Client,
        old: str = "abc",
        new: str = "abc",
        wipes: bool = False,
        bug: str = "",
    ) -> None:
        first = VoterConfiguration.first([Voter(each, each) for each in old])
        joint = first.begin_change([Voter(each, each) for each in new])
        self.configurations = {OLD: first, JOINT: joint, NEW: joint.finish_change()}
        self.ids = [voter.id for voter in joint.all_voters]
        self.clients, self.wipes, self.bug = clients, wipes, bug
        self.deliver, self.decide = cache(self._deliver), cache(self._decide)
        self.longest_history = 0

    def explore(self) -> int:
        """Returns the number of reachable states. Raises Violation."""
        progress = (Progress("list" if each.does == "copy" else "ask") for each in self.clients)
        start = World(tuple(map(Acceptor, self.ids)), tuple(progress))
        seen, todo = {start}, [start]
        while todo:
            fresh = [world for world in self.steps(todo.pop()) if world not in seen]
            seen.update(fresh)
            todo += fresh
        self.longest_history = max(len(world.history) for world in seen) // WRITE_ID_BYTES
        return len(seen)

    def steps(self, world: World) -> Iterator[World]:
        acceptors, clients, history, finished = world
        if self.wipes:
            empty = Acceptor(self.ids[0] if self.bug == "voter forgets" else "")
            yield world._replace(acceptors=replaced(acceptors, 0, empty))
        for index, client in enumerate(self.clients):
            if (progress := self.begin(world, index)) is None:
                continue
            for position, acceptor in enumerate(acceptors):
                if step := self.deliver(index, progress, self.ids[position], acceptor):
                    after, committed = self.decide(index, step[1])
                    yield World(
                        replaced(acceptors, position, step[0]),
                        replaced(clients, index, after),
                        extended(history, committed) if committed else history,
                        finished or (client.does == "copy" and after.phase == "done"),
                    )

    def begin(self, world: World, index: int) -> Progress | None:
        """Returns the progress of a client; None if it cannot have begun."""
        client, progress = self.clients[index], world.clients[index]
        if client.generation == NEW and not world.change_finished:
            return None
        if progress.phase != "ask" or progress.replies:
            return progress
        if client.does == "read":
            return Progress(least_version=len(world.history) // WRITE_ID_BYTES)
        if client.does == "write again":
            before = world.clients[index - 1]
            return self.propose(index, decode(before.proposal)) if before.phase == "done" else None
        return progress

    def ballot(self, index: int) -> Ballot:
        does, generation, counter = self.clients[index]
        if does == "write again":
            return self.ballot(index - 1).successor()
        seen = {"": AcceptorState(promised=Ballot(counter=counter - 1))}
        ballot = caspaxos.next_ballot(self.configurations[generation], seen, index)
        return (
            ballot._replace(generation=OLD) if self.bug == "ballots without generation" else ballot
        )

    def _deliver(
        self, index: int, progress: Progress, voter: str, acceptor: Acceptor
    ) -> tuple[Acceptor, Progress] | None:
        """Returns the acceptor and the client after the client's present request has arrived."""
        does, generation, _ = self.clients[index]
        after = acceptor.check_identity(voter, OLD if self.bug == "no fence" else generation)
        if not after or Voter(voter, voter) not in self.configurations[generation].all_voters:
            return None
        reply = (voter, after.accepted, after.state)
        if progress.proposal:
            after, reply = self.accept(after, index, progress.proposal), (voter, NO_BALLOT, b"")
        elif progress.phase == "done" or any(each[0] == voter for each in progress.replies):
            return None
        elif progress.phase == "list":
            reply = (voter, NO_BALLOT, b"listed" if after.state else b"")
        elif does != "read":
            after = after.prepare(self.ballot(index))
        if progress.phase != "done":
            progress = progress._replace(replies=progress.replies | {reply})
        return (after, progress) if after else None

    def accept(self, acceptor: Acceptor, index: int, state: bytes) -> Acceptor | None:
        if self.bug == "no ballot check":
            acceptor = acceptor._replace(promised=NO_BALLOT)
        after = acceptor.accept(self.ballot(index), state)
        if after and after is not acceptor and self.bug == "next ballot is not promised":
            return after._replace(promised=after.accepted)
        return after

    def _decide(self, index: int, progress: Progress) -> tuple[Progress, bytes]:
        """Ends a phase at its first quorum. Also returns the history that is now confirmed."""
        does, generation, _ = self.clients[index]
        configuration = self.configurations[generation]
        if not configuration.is_quorum({reply[0] for reply in progress.replies}):
            return progress, b""
        if progress.phase == "accept":
            return Progress("done", proposal=progress.proposal), decode(progress.proposal).write_ids
        if progress.phase == "list":
            copies = any(reply[2] for reply in progress.replies) and self.bug != "no copy"
            return Progress("ask" if copies else "done"), b""
        states = {
            voter: AcceptorState(accepted=accepted, register=decode(state))
            for voter, accepted, state in sorted(progress.replies)
        }
        current = caspaxos.highest_accepted(states)
        if does == "read":
            if current.version < progress.least_version:
                raise Violation("a read may miss a commit")
            result = caspaxos.read_result(configuration, states, states) or Register()
            return Progress("done"), (
                current if self.bug == "read without proof" else result
            ).write_ids
        if self.bug == "first value":
            current = next(
                (each.register for each in states.values() if each.register.version), current
            )
        return self.propose(index, current), b""

    def propose(self, index: int, register: Register) -> Progress:
        if self.clients[index].does != "copy":
            register = RegisterWrite(b"", register.version, b"write %d " % index).apply(register)
        return Progress("accept", proposal=register.encode())


@cache
def decode(state: bytes) -> Register:
    return Register.decode(state, key="model")
