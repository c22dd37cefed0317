"""Reads and writes registers on a group of voters, by the rules of coordq.consensus.caspaxos."""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import AsyncIterator, Callable
from functools import partial
from operator import itemgetter
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from coordq.clock import monotonic
from coordq.consensus import caspaxos
from coordq.consensus.caspaxos import AcceptorState, AcceptorStates, Ballot
from coordq.consensus.register import Register, RegisterWrite
from coordq.consensus.store import WriteResult
from coordq.consensus.voter_configuration import VoterConfiguration
from coordq.engine.consensus import voter_keys
from coordq.engine.consensus.bounded_table import remember
from coordq.engine.consensus.voter_group import VoterGroup
from coordq.engine.consensus.voter_round import VoterRound
from coordq.errors import CoordqError, OutcomeUnknown

PAGE_SIZE: Final = 128
CALLS_AT_ONCE: Final = 64
"""More calls wait their turn. Thousands at once would all time out, and all be sent again."""
REMEMBERED_MAX: Final = 1024
"""A proposer keeps so many promises, and as many ids of unconfirmed writes."""
READS_BEFORE_REPAIR: Final = 4
"""A reader looks so often at an unfinished write before it takes the writer for dead."""
PROMISE_ROUND_TRIPS: Final = 32
"""A promise is used for about this long. An old one is as safe, but others may have written
KEPT_WRITE_IDS times since, and a conflict could then not be told from a lost reply."""
CONTENDED_WRITES: Final = 8
CONTENDED_PAUSE_ROUND_TRIPS: Final = 8
"""After a conflict, each of the next CONTENDED_WRITES winners pauses this long before it writes
again. Else the winner, who needs one round trip, would always beat the others, who need four."""


class _Promise(NamedTuple):
    """The ballot that a quorum promised when it accepted our last write."""

    ballot: Ballot
    register: Register
    """Without its value, which the next write does not need."""
    is_contended: bool
    until: float
    """When the pause ends if it is contended, else when it is too old to use."""


def read_acceptor_state(name: bytes, reply: Any) -> AcceptorState:
    """Reads a reply of voter/read or voter/prepare."""
    _, promised, accepted, state, committed = reply
    key = voter_keys.key_of(name)
    register = Register.decode(state, key=key)
    return AcceptorState(
        Ballot.decode(promised),
        Ballot.decode(accepted),
        register,
        register if committed == 1 else Register.decode(committed, key=key),
    )


class Proposer:
    """Runs CASPaxos. Its methods try until a monotonic deadline, and then raise NoMajority."""

    def __init__(self, group: VoterGroup) -> None:
        self._group = group
        self._promises: dict[bytes, _Promise] = {}
        self._unconfirmed: dict[bytes, None] = {}
        self._slots = asyncio.Semaphore(CALLS_AT_ONCE)
        self._locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    async def read(self, name: bytes, deadline: float) -> Register:
        """Returns the latest state. It takes a ballot only to finish an abandoned write."""
        async with self._group.holding(self._slots, deadline):
            return (await self._read(name, deadline))[0]

    async def _read(self, name: bytes, deadline: float) -> tuple[Register, AcceptorStates]:
        first: AcceptorStates = {}
        attempt = 0
        while True:
            configuration, replies = await self._read_quorum(name, deadline)
            first = first or dict(replies.results)
            result = partial(caspaxos.read_result, configuration, first, replies.results)
            await replies.wait_unless_overdue(deadline, result)
            if register := result():
                self._announce(name, register, replies.results)
                return register, replies.results
            attempt += 1
            if attempt >= READS_BEFORE_REPAIR and (
                register := await self._propose(name, replies.results, deadline)
            ):
                return register, replies.results
            await self._back_off(attempt - 1, deadline)

    async def _read_quorum(
        self, name: bytes, deadline: float
    ) -> tuple[VoterConfiguration, VoterRound[AcceptorState]]:
        read = partial(read_acceptor_state, name)
        return await self._group.ask_quorum("read", name, -1, read=read, deadline=deadline)

    async def rewrite(self, name: bytes, deadline: float) -> None:
        """Makes sure that a quorum of the present configuration has accepted the register."""
        for attempt in itertools.count(1):
            configuration, replies = await self._read_quorum(name, deadline)
            if caspaxos.accepted_by_quorum(configuration, replies.results):
                return
            if await self._propose(name, replies.results, deadline):
                return
            await self._back_off(attempt, deadline)

    async def compare_and_set(
        self, name: bytes, write: RegisterWrite, deadline: float
    ) -> WriteResult:
        """Applies a write. Raises OutcomeUnknown instead if a voter may have accepted it."""
        sent: list[VoterRound[int]] = []
        try:
            register = await self._write_in_turn(name, write, sent, deadline)
        except (CoordqError, asyncio.CancelledError) as error:
            if all(replies.had_no_effect for replies in sent):
                raise
            unknown = self._outcome_unknown(name, write, str(error))
            if isinstance(error, asyncio.CancelledError):
                raise
            raise unknown from error
        outcome = write.outcome(register)
        if outcome == "unknown" and (
            write.id in self._unconfirmed or not all(replies.had_no_effect for replies in sent)
        ):
            raise self._outcome_unknown(name, write, "Too many writes have followed it.")
        promise = self._promises.get(name)
        if outcome != "written" and not (promise and promise.register.version == register.version):
            self._group.notify("mark_contended", name, CONTENDED_WRITES)
        return WriteResult(outcome == "written", register)

    def _outcome_unknown(self, name: bytes, write: RegisterWrite, why: str) -> OutcomeUnknown:
        remember(self._unconfirmed, write.id, None, REMEMBERED_MAX)
        key = voter_keys.key_of(name)
        return OutcomeUnknown(
            f"The write to {key!r} was not confirmed, and may take effect: read it back. {why}",
            key=key,
        )

    async def _write_in_turn(
        self, name: bytes, write: RegisterWrite, sent: list[VoterRound[int]], deadline: float
    ) -> Register:
        """Writes after this client's earlier writes to the register, which it would outbid."""
        lock = self._locks.setdefault(name, asyncio.Lock())
        async with self._group.holding(lock, deadline), self._group.holding(self._slots, deadline):
            register = await self._write_with_promise(name, write, sent, deadline)
            attempt = 0
            while register is None:
                # the pre-vote: without a majority or the right version, no ballot is raised
                current, states = await self._read(name, deadline)
                if current.version != write.if_version:
                    return current
                register = await self._propose(name, states, deadline, write, sent)
                attempt += 1
                if register is None:
                    await self._back_off(attempt, deadline)
            return register

    async def _write_with_promise(
        self, name: bytes, write: RegisterWrite, sent: list[VoterRound[int]], deadline: float
    ) -> Register | None:
        """Writes in one round trip, if our own write was the last one and nobody else waits."""
        promise, group = self._promises.get(name), self._group
        if promise is None or promise.register.version != write.if_version:
            return None
        del self._promises[name]  # a ballot must never carry two states
        now = monotonic()
        if promise.is_contended:
            await asyncio.sleep(min(promise.until - now, (deadline - now) / 4))
            return None
        configuration = await group.configured(deadline)
        responsive = {
            each.id for each in configuration.all_voters if group.connection_to(each).is_responsive
        }
        if (
            now > promise.until
            or promise.ballot.generation != configuration.generation
            or not configuration.is_quorum(responsive)
        ):
            return None
        register = write.apply(promise.register)
        return await self._accept(
            configuration, name, promise.ballot, register, sent=sent, deadline=deadline
        )

    async def _propose(
        self,
        name: bytes,
        seen: AcceptorStates,
        deadline: float,
        write: RegisterWrite | None = None,
        sent: list[VoterRound[int]] | None = None,
    ) -> Register | None:
        """Runs both phases once. Returns the committed register; None if a phase failed."""
        group = self._group
        configuration = await group.configured(deadline)
        ballot = caspaxos.next_ballot(configuration, seen, secrets.randbits(64))
        read = partial(read_acceptor_state, name)
        promises = group.send(configuration, "prepare", name, ballot.encode(), read=read)
        if not await group.wait_for_quorum(configuration, promises, deadline):
            return None
        current = caspaxos.highest_accepted(promises.results)
        register = write.apply(current) if write else current
        if register is current:
            sent = None
        return await self._accept(
            configuration, name, ballot, register, sent=sent, deadline=deadline
        )

    async def _accept(
        self,
        configuration: VoterConfiguration,
        name: bytes,
        ballot: Ballot,
        register: Register,
        *,
        sent: list[VoterRound[int]] | None,
        deadline: float,
    ) -> Register | None:
        """Runs the second phase. sent: gets the round, if it carries a write of ours."""
        group, successor = self._group, ballot.successor()
        args = (name, ballot.encode(), successor.encode(), register.encode())
        replies: VoterRound[int] = group.send(configuration, "accept", *args, read=itemgetter(1))
        if sent is not None:
            sent.append(replies)
        if not await group.wait_for_quorum(configuration, replies, deadline):
            return None
        group.notify("commit", name, register.version, args[-1])
        if sent is not None:
            is_contended = any(replies.results.values())
            round_trips = CONTENDED_PAUSE_ROUND_TRIPS if is_contended else PROMISE_ROUND_TRIPS
            until = monotonic() + group.random_pause_s(round_trips)
            header = Register(None, register.version, register.write_ids)
            remember(
                self._promises,
                name,
                _Promise(successor, header, is_contended, until),
                REMEMBERED_MAX,
            )
        return register

    def _announce(self, name: bytes, committed: Register, states: AcceptorStates) -> None:
        """Sends a committed state to the voters, if one of these replies lacks it."""
        informed = {
            voter for voter, state in states.items() if state.committed.version >= committed.version
        }
        if len(informed) < len(states):
            self._group.notify("commit", name, committed.version, committed.encode(), skip=informed)

    async def _back_off(self, attempt: int, deadline: float) -> None:
        pause_s = self._group.random_pause_s(2 ** min(attempt, 5))
        await asyncio.sleep(min(pause_s, deadline - monotonic()))
        if monotonic() >= deadline:
            raise self._group.no_majority("voters were lost, or other writers were first")

    async def list_names(
        self, prefix: bytes, deadline: Callable[[], float]
    ) -> AsyncIterator[list[bytes]]:
        """Yields the sorted names of all registers with this prefix, each page from a quorum."""
        start, end = b"[" + prefix, b"(" + prefix + b"\xff"  # no UTF-8 text has this byte
        while True:
            _, replies = await self._group.ask_quorum(
                "list_registers", start, end, PAGE_SIZE, read=itemgetter(1), deadline=deadline()
            )
            # beyond the first PAGE_SIZE of the union, a voter may have names that it did not send
            names = sorted(set().union(*replies.results.values()))[:PAGE_SIZE]
            yield names
            if len(names) < PAGE_SIZE:
                return
            start = b"(" + names[-1]
