"""Forms a store of voters, finds its configuration, and sends requests to all of its voters.

A URL only says where to ask. Quorums always come from the configuration that the voters store.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Callable, Container, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final, NamedTuple, TypeVar

from coordq.clock import monotonic
from coordq.consensus.round_trip_estimate import RoundTripEstimate
from coordq.consensus.voter_configuration import Voter, VoterConfiguration, check_voter_count
from coordq.engine.call import Argument
from coordq.engine.consensus.store_url import StoreURL
from coordq.engine.consensus.voter_connection import (
    RECONNECT_AFTER_S,
    SILENCE_MAX_S,
    VoterConnection,
)
from coordq.engine.consensus.voter_round import (
    ROUND_TIMEOUT_MIN_S,
    RequestRejected,
    VoterRound,
    WrongVoterIdentity,
)
from coordq.errors import CoordqError, InvalidURL, NoMajority, Refused
from coordq.quorum import majority

T = TypeVar("T")
PAUSE_MAX_S: Final = 0.5
_PAUSE_UNIT_MIN_S: Final = 0.001
WRONG_IDENTITY: Final = (
    "it has lost its data or is another server; add it again with `coordq consensus replace`"
)


class VoterIdentity(NamedTuple):
    """A server's id, empty if it has none, and its configuration if it is in a store."""

    id: str
    configuration: VoterConfiguration | None


class VoterGroup:
    """A client's view of the voters. It stays with the first store that it finds.

    All deadlines are monotonic times in seconds.
    """

    def __init__(self, url: StoreURL) -> None:
        self.url = url
        self.configuration: VoterConfiguration | None = None
        self._connections: dict[str, VoterConnection] = {}
        self._id_at: dict[str, str] = {}  # who answers at each address of the URL
        self._last_round_s = 0.0
        self.watcher_count = 0
        self._watchers: dict[bytes, set[asyncio.Event]] = {}

    def connection(self, address: str) -> VoterConnection:
        if address not in self._connections:
            self._connections[address] = VoterConnection(address, self.url, self._wake_watchers)
        return self._connections[address]

    def connection_to(self, voter: Voter) -> VoterConnection:
        """Prefers the URL's address for a voter: behind NAT the stored one may not work."""
        if self._id_at.get(voter.address) != voter.id:
            for address, voter_id in self._id_at.items():
                if voter_id == voter.id:
                    return self.connection(address)
        return self.connection(voter.address)

    def adopt(self, configuration: VoterConfiguration) -> None:
        """Uses a decided configuration from now on, if it is a newer one of this store."""
        own = self.configuration
        if own is None or (
            own.group == configuration.group and own.generation < configuration.generation
        ):
            self.configuration = configuration

    def identify(
        self, addresses: Iterable[str], *, assign_ids: bool = False
    ) -> VoterRound[VoterIdentity]:
        """Asks servers who they are; the replies are by address."""

        def read(address: str, reply: Any) -> VoterIdentity:
            configuration = VoterConfiguration.decode(reply[1]) if reply[1] else None
            identity = VoterIdentity(reply[0].decode(), configuration)
            if identity.id and address in self.url.addresses:
                self._id_at[address] = identity.id
            if self.configuration and configuration:
                self.adopt(configuration)
            return identity

        replies = VoterRound(read)
        for address in dict.fromkeys(addresses):
            new_id = secrets.token_hex(8) if assign_ids else ""
            replies.send(address, self.connection(address), "identify", new_id)
        return replies

    async def assign_ids(
        self, addresses: Sequence[str], deadline: float
    ) -> dict[str, VoterIdentity]:
        """Waits until each of these servers has an id. Raises NoMajority or UnsafeServer."""
        while True:
            replies = self.identify(addresses, assign_ids=True)
            await replies.wait(self.round_deadline(deadline))
            if len(replies.results) == len(replies.addresses):
                return replies.results
            replies.raise_lasting_error()
            if not await _pause_before_retry(deadline):
                raise NoMajority(
                    f"A new voter does not answer ({replies.describe_failures()}). "
                    "Start it with `coordq consensus up`, and try again."
                )

    async def discover(self, deadline: float) -> VoterRound[VoterIdentity]:
        """Asks the servers of the URL once for their configuration. Raises InvalidURL."""
        replies = self.identify(self.url.addresses)

        def found() -> list[VoterConfiguration]:
            return [each for each in dict(replies.results.values()).values() if each]

        def of_majority() -> list[VoterConfiguration]:
            counts = Counter(each.group for each in found())
            needed = majority(len(self.url.addresses))
            return [each for each in found() if counts[each.group] >= needed]

        # the first reply is not enough: an outdated address may belong to another store by now
        await replies.wait(self.round_deadline(deadline), found)
        now = monotonic()
        await replies.wait(min(now + SILENCE_MAX_S, (now + deadline) / 2), of_majority)
        configurations = of_majority() or found()
        if self.configuration is None and len({each.group for each in configurations}) > 1:
            raise InvalidURL(
                f"The servers of {self.url} belong to different stores. "
                "Name the voters of one store."
            )
        for configuration in configurations:
            self.adopt(configuration)
        return replies

    async def configured(self, deadline: float) -> VoterConfiguration:
        """Returns the newest known configuration; at first it asks for one. Raises NoMajority."""
        while self.configuration is None:
            replies = await self.discover(deadline)
            if any(each.configuration for each in replies.results.values()):
                continue
            if len(replies.failed_with(CoordqError)) >= majority(len(replies.addresses)):
                replies.raise_lasting_error()
            if not await _pause_before_retry(deadline):
                empty = [f"{address}: it is in no store" for address in replies.results]
                raise self.no_majority("; ".join([*empty, replies.describe_failures()]).strip("; "))
        return self.configuration

    def send(
        self,
        configuration: VoterConfiguration,
        script: str,
        *args: Argument,
        read: Callable[[Any], T],
        voters: Iterable[Voter] = (),
    ) -> VoterRound[T]:
        """Sends a script to `voters`, by default to all; the replies are by id."""

        def read_unless_refused(voter_id: str, reply: Any) -> T:
            if reply[0] == b"ok":
                return read(reply)
            if reply[0] == b"wrong-identity":
                self._id_at = {at: each for at, each in self._id_at.items() if each != voter_id}
                raise WrongVoterIdentity(WRONG_IDENTITY)
            if reply[0] == b"outdated":
                self.adopt(VoterConfiguration.decode(reply[1]))
                raise RequestRejected("the voters have changed")
            raise RequestRejected("another writer was first")

        replies = VoterRound(read_unless_refused)
        for voter in voters or configuration.all_voters:
            identity = _identity_arguments(configuration, voter)
            replies.send(voter.id, self.connection_to(voter), script, *identity, *args)
        return replies

    def notify(self, script: str, *args: Argument, skip: Container[str] = ()) -> None:
        """Sends a script soon, to all voters but those with these ids, and ignores the replies."""
        assert self.configuration
        for voter in self.configuration.all_voters:
            if voter.id not in skip:
                identity = _identity_arguments(self.configuration, voter)
                self.connection_to(voter).run(script, identity + args, None)

    async def wait_for_quorum(
        self, configuration: VoterConfiguration, replies: VoterRound[T], deadline: float
    ) -> bool:
        """Returns True as soon as a quorum has agreed, False when this round is lost.

        Raises UnsafeServer, StoreFull and the like if such voters alone rule out a quorum.
        """

        def agreed() -> bool:
            return configuration.is_quorum(replies.results)

        began, end = monotonic(), self.round_deadline(deadline)
        await replies.wait_unless_silent(
            deadline, lambda: agreed() or replies.failed_with(RequestRejected)
        )
        await replies.wait_unless_overdue(end, agreed)
        self._last_round_s = monotonic() - began
        if agreed():
            return True
        if not configuration.has_quorum_without(replies.failed_with(CoordqError)):
            replies.raise_lasting_error()
        return False

    async def ask_quorum(
        self, script: str, *args: Argument, read: Callable[[Any], T], deadline: float
    ) -> tuple[VoterConfiguration, VoterRound[T]]:
        """Repeats a script until a quorum has answered one round. Raises NoMajority."""
        while True:
            configuration = await self.configured(deadline)
            replies = self.send(configuration, script, *args, read=read)
            if await self.wait_for_quorum(configuration, replies, deadline):
                return configuration, replies
            await self.recover(configuration, replies, deadline)

    async def recover(
        self, configuration: VoterConfiguration, replies: VoterRound[T], deadline: float
    ) -> None:
        """Prepares the next try after too few replies. Raises NoMajority if the time is over."""
        if self.configuration is configuration:
            self.identify(self.url.addresses)  # its names may lead to newer voters by now
            if not await _pause_before_retry(deadline):
                raise self.no_majority(replies.describe_failures())

    @asynccontextmanager
    async def holding(
        self, lock: asyncio.Lock | asyncio.Semaphore, deadline: float
    ) -> AsyncIterator[None]:
        """Holds a lock. Raises NoMajority if it is not free in time."""
        try:
            async with asyncio.timeout(deadline - monotonic()):
                await lock.acquire()
        except TimeoutError:
            raise self.no_majority("earlier calls of this client still wait") from None
        try:
            yield
        finally:
            lock.release()

    def no_majority(self, why: str) -> NoMajority:
        return NoMajority(
            f"No majority of the voters of {self.url} agreed in time ({why}). "
            "See `coordq consensus status`."
        )

    @property
    def round_trip(self) -> RoundTripEstimate:
        """The estimate for the slowest voter of the fastest majority."""
        if self.configuration:
            connections = [self.connection_to(voter) for voter in self.configuration.voters]
        else:
            connections = list(self._connections.values())
        estimates = sorted(each.round_trip for each in connections if each.is_ready)
        return max(estimates[: majority(len(connections))], default=RoundTripEstimate())

    def round_deadline(self, deadline: float) -> float:
        """Returns when a round that starts now is given up and sent anew."""
        return min(deadline, monotonic() + max(ROUND_TIMEOUT_MIN_S, 4 * self.round_trip.timeout_s))

    def random_pause_s(self, round_trips: float) -> float:
        """Returns a random time of about so many round trips."""
        # one stall raises the mean for long, and a client that pauses measures little
        unit_s = max(min(self.round_trip.mean_s, self._last_round_s), _PAUSE_UNIT_MIN_S)
        return min(round_trips * unit_s, PAUSE_MAX_S) * random.uniform(0.5, 1.5)

    @contextmanager
    def watching(self, channel: bytes) -> Iterator[asyncio.Event]:
        """Yields an event that each message sets; the last watcher ends the subscriptions."""
        event = asyncio.Event()
        watchers = self._watchers.setdefault(channel, set())
        watchers.add(event)
        self.watcher_count += 1
        try:
            yield event
        finally:
            watchers.remove(event)
            self.watcher_count -= 1
            if not watchers:
                del self._watchers[channel]
                for connection in self._connections.values():
                    connection.unsubscribe(channel)

    def _wake_watchers(self, channel: bytes) -> None:
        for event in self._watchers.get(channel, ()):
            event.set()

    async def close(self) -> None:
        connections, self._connections = self._connections, {}
        await asyncio.gather(*(connection.close() for connection in connections.values()))


def _identity_arguments(configuration: VoterConfiguration, voter: Voter) -> tuple[Argument, ...]:
    return voter.id, configuration.group, configuration.generation, configuration.encoded


async def _pause_before_retry(deadline: float) -> bool:
    """Pauses, and tells whether there is time left."""
    await asyncio.sleep(min(RECONNECT_AFTER_S * random.uniform(0.2, 0.8), deadline - monotonic()))
    return monotonic() < deadline


async def form_store(url: StoreURL, *, timeout_s: float) -> VoterConfiguration:
    """Makes a store of the 3 to 7 empty servers of `url`, which must all answer.

    It is safe to repeat, also after an interruption or at the same time. If one of the servers is
    in a store, no other is formed. Call it only when an operator asks for a new store: servers that
    have all lost their data look like new ones.

    Raises Refused for a server that is not a voter of the store that the others are in, NoMajority
    for one that does not answer within `timeout_s` seconds, UnsafeServer and InvalidOption.
    """
    check_voter_count(len(url.addresses))
    deadline = monotonic() + timeout_s
    group = VoterGroup(url)
    try:
        while True:
            identities = await group.assign_ids(url.addresses, deadline)
            configuration = _configuration_for(url, identities)
            waiting = [
                Voter(each.id, address)
                for address, each in identities.items()
                if not each.configuration
            ]
            if not waiting:
                return configuration
            # one by one in the order of ids: of two callers, the first to reach the lowest decides
            replies = group.send(configuration, "configure", read=bool, voters=[min(waiting)])
            await replies.wait(group.round_deadline(deadline))
            replies.raise_lasting_error()
    finally:
        await group.close()


def _configuration_for(url: StoreURL, identities: dict[str, VoterIdentity]) -> VoterConfiguration:
    """Returns the configuration that these servers are in, or else a new one. Raises Refused."""
    voters = [Voter(identities[address].id, address) for address in url.addresses]
    existing = [each.configuration for each in identities.values() if each.configuration]
    if not existing:
        return VoterConfiguration.first(voters)
    newest = max(existing, key=lambda each: each.generation)
    if any(each.group != newest.group for each in existing):
        raise Refused(f"The servers of {url} belong to different stores. Name only empty servers.")
    ids = {voter.id for voter in newest.all_voters}
    if outsiders := [voter.address for voter in voters if voter.id not in ids]:
        raise Refused(
            f"{url} is a store already, and these servers are new to it or have lost their data: "
            f"{', '.join(outsiders)}. Add each with `coordq consensus replace`."
        )
    return newest
