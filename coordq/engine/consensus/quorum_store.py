"""The store behind `quorum://`: CASPaxos on 3 to 7 Redis or Valkey servers that only vote."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from coordq.clock import monotonic
from coordq.consensus import caspaxos
from coordq.consensus.caspaxos import AcceptorState
from coordq.consensus.register import Register, RegisterWrite
from coordq.consensus.store import (
    ConsensusStatus,
    VoterStatus,
    WriteResult,
    check_value_size,
)
from coordq.consensus.voter_configuration import Voter, VoterConfiguration
from coordq.engine.consensus import voter_keys
from coordq.engine.consensus.proposer import CALLS_AT_ONCE, Proposer, read_acceptor_state
from coordq.engine.consensus.store_url import StoreURL, parse_address
from coordq.engine.consensus.voter_changes import VoterChange
from coordq.engine.consensus.voter_connection import SILENCE_MAX_S, wait_for_event
from coordq.engine.consensus.voter_group import WRONG_IDENTITY, VoterGroup, VoterIdentity
from coordq.engine.consensus.voter_round import VoterRound
from coordq.errors import CoordqError, NoMajority, StoreAccessDenied, UnsafeServer
from coordq.quorum import majority

WATCH_POLL_S: Final = 0.5
"""Voters publish commits. A watcher also reads this often, as a writer may die before that."""
WATCH_POLLS_PER_S: Final = 100
"""Of all watchers of a client together: many watchers read less often."""


class QuorumStore:
    """Implements ConsensusStoreProtocol, which describes the methods."""

    def __init__(self, url: StoreURL) -> None:
        self._group = VoterGroup(url)
        self._proposer = Proposer(self._group)
        self._stale_slots = asyncio.Semaphore(CALLS_AT_ONCE)

    async def read(self, key: str, *, stale: bool = False, timeout_s: float) -> Register:
        name, deadline = voter_keys.register_name(key), monotonic() + timeout_s
        if not stale:
            return await self._proposer.read(name, deadline)
        configuration, replies = await self._read_any(name, -1, deadline)
        await replies.wait_unless_overdue(
            deadline, lambda: configuration.is_quorum(replies.results)
        )
        return caspaxos.newest_committed(configuration, replies.results)

    async def _read_any(
        self, name: bytes, known_version: int, deadline: float
    ) -> tuple[VoterConfiguration, VoterRound[AcceptorState]]:
        """Returns a round in which at least one voter has answered."""
        group, read = self._group, partial(read_acceptor_state, name)
        while True:
            async with group.holding(self._stale_slots, deadline):
                configuration = await group.configured(deadline)
                replies = group.send(configuration, "read", name, known_version, read=read)
                await replies.wait_unless_silent(deadline, partial(len, replies.results))
            if replies.results:
                return configuration, replies
            if not configuration.has_quorum_without(replies.failed_with(CoordqError)):
                replies.raise_lasting_error()
            await group.recover(configuration, replies, deadline)

    async def compare_and_set(
        self, key: str, write: RegisterWrite, *, timeout_s: float
    ) -> WriteResult:
        check_value_size(key, write)
        name = voter_keys.register_name(key)
        return await self._proposer.compare_and_set(name, write, monotonic() + timeout_s)

    async def wait_for_change(self, key: str, version: int, *, timeout_s: float) -> Register | None:
        name, deadline = voter_keys.register_name(key), monotonic() + timeout_s
        channel = voter_keys.register(name)
        with self._group.watching(channel) as published, suppress(NoMajority):
            while monotonic() < deadline:
                for voter in (await self._group.configured(deadline)).all_voters:
                    self._group.connection_to(voter).subscribe(channel)
                if register := await self._poll(name, version, published, deadline):
                    return register
        return None

    async def _poll(
        self, name: bytes, version: int, published: asyncio.Event, deadline: float
    ) -> Register | None:
        """Returns a committed state after `version`; None when it is time to ask again."""
        configuration, replies = await self._read_any(name, version, deadline)
        states = replies.results

        def newer() -> Register | None:
            register = caspaxos.newest_committed(configuration, states)
            return register if register.version > version else None

        await replies.wait_unless_overdue(deadline, newer)
        pause_s = max(WATCH_POLL_S, self._group.watcher_count / WATCH_POLLS_PER_S)
        next_poll = min(deadline, monotonic() + pause_s)
        if (
            not newer()
            and configuration.is_quorum(states)
            and caspaxos.highest_accepted(states).version > version
        ):
            # a write is under way: a read waits for it, and finishes it if it was abandoned
            with suppress(NoMajority):
                register = await self._proposer.read(name, deadline)
                if register.version > version:
                    return register
        if not newer():
            await wait_for_event(published, next_poll)
        return newer()

    async def list_keys(self, prefix: str, *, timeout_s: float) -> list[str]:
        deadline = monotonic() + timeout_s
        pages = self._proposer.list_names(voter_keys.register_name(prefix), lambda: deadline)
        return [voter_keys.key_of(name) async for page in pages for name in page]

    async def status(self, *, timeout_s: float) -> ConsensusStatus:
        group, deadline = self._group, monotonic() + timeout_s
        if group.configuration is None:
            await group.discover(deadline - timeout_s / 2)
        else:
            group.identify(group.url.addresses)  # its names may lead to other voters by now
        while True:
            configuration = group.configuration
            voters = (
                configuration.all_voters
                if configuration
                else [Voter("", address) for address in group.url.addresses]
            )
            addresses = {voter: group.connection_to(voter).address for voter in voters}
            for voter in voters:
                group.connection_to(voter).check_soon()
            replies = group.identify(addresses.values())
            await replies.wait(
                min(deadline, monotonic() + SILENCE_MAX_S),
                partial(lambda asked: group.configuration is not asked, configuration),
            )
            if (
                not configuration
                and monotonic() < deadline
                and any(each.configuration for each in replies.results.values())
            ):
                await group.discover(deadline)
            if group.configuration is configuration:
                break
        if not replies.results and (denied := replies.failed_with(StoreAccessDenied)):
            raise replies.errors[min(denied)]
        rows = tuple(self._voter_status(*each, replies) for each in addresses.items())
        answering = {row.id for row in rows if row.state in {"voting", "catching-up"}}
        present = configuration.voters if configuration else voters
        url = group.url.with_addresses(voter.address for voter in present)
        has_majority = bool(configuration and configuration.is_quorum(answering))
        return ConsensusStatus("quorum", url.shown, rows, majority(len(present)), has_majority)

    def _voter_status(
        self, voter: Voter, address: str, replies: VoterRound[VoterIdentity]
    ) -> VoterStatus:
        row = partial(VoterStatus, voter.address, voter.id)
        identity, configuration = replies.results.get(address), self._group.configuration
        if identity is None:
            error = replies.errors.get(address, "no reply")
            return row(
                "unsafe" if isinstance(error, UnsafeServer) else "unreachable", problem=str(error)
            )
        connection = self._group.connection(address)
        row = partial(
            row,
            version=connection.server_version,
            round_trip_ms=1000 * connection.round_trip.mean_s,
        )
        if configuration is None:
            return row("wrong-identity", problem="it is in no store")
        if (
            identity.id != voter.id
            or (identity.configuration or configuration).group != configuration.group
        ):
            return row("wrong-identity", problem=WRONG_IDENTITY)
        if voter not in configuration.voters:
            return row("catching-up", problem="it is being added; if that has stopped, repeat it")
        if configuration.next_voters and voter not in configuration.next_voters:
            return row("voting", problem="it is being removed; if that has stopped, repeat it")
        return row("voting")

    async def add_voter(self, address: str, *, timeout_s: float) -> None:
        await self._change(timeout_s).add(parse_address(address, "quorum"))

    async def replace_voter(self, old: str, new: str, *, timeout_s: float) -> None:
        await self._change(timeout_s).replace(
            parse_address(old, "quorum"), parse_address(new, "quorum")
        )

    async def remove_voters(self, addresses: Sequence[str], *, timeout_s: float) -> None:
        await self._change(timeout_s).remove([parse_address(each, "quorum") for each in addresses])

    def _change(self, timeout_s: float) -> VoterChange:
        return VoterChange(self._group, self._proposer, timeout_s)

    async def close(self) -> None:
        await self._group.close()
