"""`client.consensus`: leader elections, a registry and ordered logs in a consensus store."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self

from coordq.base import clock, settings
from coordq.base.durations import Duration
from coordq.base.names import check_name
from coordq.base.number_validation import whole
from coordq.coordination.consensus import arguments
from coordq.coordination.consensus.election import Election, LeaderInfo, LeaderLease
from coordq.coordination.consensus.log.api import AsyncConsensusLog
from coordq.coordination.consensus.model import (
    ConsensusStatus,
    ConsensusStoreProtocol,
    Register,
    VoterStatus,
)
from coordq.coordination.consensus.prefixed_store import ConflictRetries
from coordq.coordination.consensus.registry import RegistryEntry, ReplicatedRegistry, decode_entry
from coordq.coordination.consensus.runner import AsyncConsensusRunner
from coordq.coordination.consensus.store_connections import (
    OWN_REDIS,
    ScopeAddress,
    StoreConnections,
)
from coordq.coordination.consensus.store_url import configured_consensus_url
from coordq.engine.async_concurrency import sleep
from coordq.engine.redis_url import RedisURL, parse
from coordq.errors import ClientClosed, Conflict, InvalidOption

if TYPE_CHECKING:
    from coordq.client import AsyncClient

CHECK_EVERY_S: Final = 0.05
"""How often `wait_until_lost` checks whether the leader's term has ended early.

A term ends early if the leader resigns or its machine is suspended. The normal expiry of the lease
needs no such check, and is noticed immediately.
"""


class AsyncConsensusGroup:
    """A separate set of elections, keys and logs in the consensus store.

    Any call may raise NoMajority, in which case nothing was changed. A write may raise
    OutcomeUnknown, in which case it takes effect at most once. Without etcd, the store is the
    namespace's Redis, and calls raise UnsafeServer unless Redis is a single server with an
    append-only file.

    After StoreFull, as after OutcomeUnknown, read the key to find out whether the write took
    effect. If the code of UnsafeServer is `store-replaced`, the store was restored from a backup,
    so restart the program. Only `watch` and readers of a log notice a restore. Other calls continue
    with the restored data.

    The check misses a disconnected replica of Redis, and replication that a hosting service
    hides. Restoring a backup, a disk that does not sync, or another program that writes coordq's
    keys breaks the guarantees of elections, keys and logs.

    With etcd, a client talks to one member, and moves on to the next when that one fails or has no
    leader. It learns of new members automatically, so an address works as long as one of its
    members is running. While etcd elects a new leader, calls pause and then continue.
    """

    def __init__(self, runner: AsyncConsensusRunner, address: ScopeAddress) -> None:
        self._runner = runner
        self._address = address

    async def _on_registry[R](
        self, work: Callable[[ReplicatedRegistry], Coroutine[Any, Any, R]]
    ) -> R:
        return await self._runner.run(
            lambda stores: work(ReplicatedRegistry(stores.scope(self._address)))
        )

    async def _on_store[R](
        self, work: Callable[[ConsensusStoreProtocol], Coroutine[Any, Any, R]]
    ) -> R:
        return await self._runner.run(lambda stores: work(stores.scope(self._address).store))

    def group(self, name: str, *, consensus: str | None = None) -> AsyncConsensusGroup:
        """Returns a group within this one, with its own elections, keys and logs.

        Groups can be nested, and no transaction spans two of them. Epochs of different groups
        cannot be compared, so store a leader's reports under the name of its group.

        Groups that share a store have fewer conflicts, but all stop when that store does. A group
        with its own etcd continues alone, for as long as it needs no decision of another group.
        Never give the share of a silent group to another one, since it may only be cut off and
        still be using it. A caller that repeats a request has to go to the group that owns the
        decision.

        Args:
            consensus: The URL of a separate etcd cluster for the new group. Every user of the group
                must pass it. By default, the group uses its parent's store.
        """
        url = self._address.url if consensus is None else configured_consensus_url(consensus)
        prefix = f"{self._address.prefix}group/{check_name('group', name)}/"
        return AsyncConsensusGroup(self._runner, self._address._replace(url=url, prefix=prefix))

    def with_timeout(self, timeout: Duration) -> AsyncConsensusGroup:
        """Returns a view of this group whose requests time out after `timeout` seconds.

        The usual timeout is 10 seconds.
        """
        timeout_s = arguments.request_seconds(timeout)
        return AsyncConsensusGroup(self._runner, self._address._replace(timeout_s=timeout_s))

    @asynccontextmanager
    async def lead(
        self,
        name: str,
        *,
        lease: Duration = 10.0,
        timeout: Duration | None = None,
        holder: str | None = None,
        epoch_floor: int = 0,
    ) -> AsyncIterator[AsyncLeaderTerm]:
        """Waits until elected, renews the lease in the background, and resigns after the block.

        The block is not interrupted when the term ends, so check `term.is_valid`.

        The async client renews the lease on your event loop, so do not block the loop. A term that
        has ended never becomes valid again, so call `lead` again to return to the election. A
        leader that works in other threads can block in `term.wait_until_lost()`.

        The clocks of two machines are never compared, so a candidate knows that a leader is gone
        only after it has watched it for a whole lease. `term.is_valid` can be wrong if a virtual
        machine's clock stops. Checking `term.epoch` where you write protects against this too.

        Args:
            lease: Seconds from this leader's last renewal until another may take over, 0.1 to 3600.
                Defaults to 10.
            timeout: Seconds to wait for being elected. 0 tries once, and None waits without limit.
                To replace a leader that died, it must be longer than that leader's lease.
            holder: The name that `leader()` reports for this candidate, such as an address. By
                default, HOST:PID.
            epoch_floor: The new epoch will be greater than this value, which might be the highest
                epoch that another system has seen.

        Raises:
            WaitTimeout: Another candidate still leads after `timeout`.
            NoMajority: The consensus store still has no majority after `timeout`.
        """
        check_name("election", name)
        whole("epoch_floor", epoch_floor, 0, arguments.NUMBER_MAX)
        lease_s = arguments.lease_seconds(lease)
        timeout_s = arguments.wait_seconds(timeout)
        shown = arguments.holder_name(holder)
        token = object()

        def campaign(stores: StoreConnections) -> Coroutine[Any, Any, LeaderLease]:
            scope = stores.scope(self._address)
            observer = stores.observer(self._address, name)
            election = Election(scope, name, holder=shown, lease_s=lease_s, observer=observer)
            return stores.campaign(token, election, epoch_floor, timeout_s)

        won = None
        try:
            won = await self._runner.run(campaign)
            yield AsyncLeaderTerm(self._runner, token, won)
        finally:
            if won is not None:
                won.end()  # Stop renewing the lease now, in case `resign` is interrupted.
            with suppress(ClientClosed):
                await self._runner.run(lambda stores: stores.resign(token))

    async def leader(self, name: str, *, stale: bool = False) -> LeaderInfo | None:
        """Returns the latest winner of an election, or None if there is none or it has resigned.

        A crashed leader is still returned until a successor is elected, or until this client has
        seen no renewal for a whole lease. The time of the last renewal is not used, because it
        comes from another machine's clock.

        Args:
            stale: Accept a possibly outdated answer from a single voter.
        """
        check_name("election", name)
        return await self._runner.run(
            lambda stores: stores.observer(self._address, name).read_leader(
                stores.scope(self._address), stale=stale
            )
        )

    async def get(self, key: str, *, stale: bool = False) -> RegistryEntry:
        """Returns a key's latest value and version. For a missing key `exists` is False.

        With `stale`, this also works while etcd has no majority.

        Args:
            stale: Accept an answer from a single voter. The entry was committed, but may be
                arbitrarily old.
        """
        arguments.check_key(key)
        return await self._on_registry(lambda keys: keys.get(key, stale=stale))

    async def set(self, key: str, value: Any, *, if_version: int | None = None) -> RegistryEntry:
        """Writes a JSON value of at most 1,000,000 bytes, and returns it with its new version.

        There are no transactions over several keys, so put things that must change together into
        one value.

        Args:
            key: 1 to 200 letters, digits or characters from `_./:@=-`.
            if_version: Raise Conflict unless the key has this version. 0 requires a missing key.

        Raises:
            PayloadTooLarge: The value is too large.
            InvalidInput: A name is not valid (`invalid-name`), or a value would not be read back
                unchanged (`invalid-value`).
        """
        arguments.check_key(key)
        arguments.check_number("if_version", if_version)
        return await self._on_registry(lambda keys: keys.set(key, value, if_version=if_version))

    async def delete(self, key: str, *, if_version: int | None = None) -> bool:
        """Deletes a key, and returns whether it existed.

        Args:
            if_version: As for `set`.
        """
        arguments.check_key(key)
        arguments.check_number("if_version", if_version)
        return await self._on_registry(lambda keys: keys.delete(key, if_version=if_version))

    async def update(
        self, key: str, function: Callable[[Any], Any], *, default: Any = None
    ) -> RegistryEntry:
        """Replaces a value by `function(value)` atomically, and returns the new entry.

        The function gets `default` for a missing key. It runs again after a concurrent write, so
        it must have no side effects.

        Raises:
            Conflict: Concurrent writes kept winning until the request timed out.
        """
        if not callable(function):
            raise InvalidOption(f"{function!r:.60} is not callable: use set().", option="function")
        retries = ConflictRetries(key, self._address.timeout_s)
        # The retry loop is here so that `function` runs in the caller's thread. If it ran in the
        # sync client's I/O thread, a slow `function` would block other calls.
        while True:
            entry = await self.get(key)
            value = function(entry.value if entry else deepcopy(default))
            try:
                return await self.set(key, value, if_version=entry.version)
            except Conflict:
                await sleep(retries.lost())

    async def list(self, prefix: str = "") -> list[RegistryEntry]:
        """Returns the entries whose keys start with `prefix`, sorted by key.

        The result is not a snapshot, because each entry is read separately.
        """
        if prefix != "":
            arguments.check_key(prefix)
        return await self._on_registry(lambda keys: keys.list(prefix))

    def watch(
        self,
        key: str,
        *,
        after: int | None = None,
        timeout: Duration | None = None,
        stale: bool = False,
    ) -> AsyncIterator[RegistryEntry]:
        """Yields a key's current entry and then its changes, including deletions.

        The watch survives outages of the store. If the key changes in quick succession, only the
        last change may be yielded. Use a `log` if you need every change.

        Args:
            after: Yield only versions newer than this one.
            timeout: Seconds after which the iteration ends. By default it never does.
            stale: Allow the first entry to be outdated, as in `get`.

        Raises:
            UnsafeServer: The store has lost the last version that was seen (`store-replaced`).
        """
        arguments.check_key(key)
        arguments.check_number("after", after)
        return self._watch(key, after, arguments.deadline_after(timeout), stale=stale)

    async def _watch(
        self, key: str, after: int | None, deadline: float, *, stale: bool
    ) -> AsyncIterator[RegistryEntry]:
        seen = Register(version=after or 0)
        if after is None:
            seen = await self._on_registry(lambda keys: keys.scope.read(key, stale=stale))
            yield decode_entry(key, seen)
        while (left_s := deadline - clock.monotonic()) > 0:
            wait = partial(ReplicatedRegistry.wait_for_change, key=key, seen=seen, timeout_s=left_s)
            if (changed := await self._on_registry(wait)) is not None:
                seen = changed
                yield decode_entry(key, seen)

    def log(self, name: str) -> AsyncConsensusLog:
        """Returns an ordered log; it is empty until its first append."""
        return AsyncConsensusLog(self._runner, self._address, check_name("log", name))

    async def status(self, *, timeout: Duration = 3.0) -> ConsensusStatus:
        """Returns the voters, and whether a majority answers within `timeout` seconds."""
        timeout_s = min(arguments.request_seconds(timeout), self._address.timeout_s)
        return await self._on_store(lambda store: store.status(timeout_s=timeout_s))

    async def members(self, *, timeout: Duration = 3.0) -> tuple[VoterStatus, ...]:
        """Returns the voters and their states, waiting at most `timeout` seconds for answers."""
        return (await self.status(timeout=timeout)).voters

    async def add_voter(self, address: str, *, timeout: Duration = 120.0) -> None:
        """Adds the etcd member at HOST:PORT, which catches up before it votes. Safe to repeat.

        Args:
            timeout: Seconds to wait. While waiting, logs the command to run to start the new
                member. Defaults to 120.

        Raises:
            InvalidInput: The address is not valid (`invalid-url`).
            InvalidOption: An argument is not valid.
            InvalidSetting: The store is not etcd (`no-consensus-store`).
            Refused: The store cannot make the change now.
            OutcomeUnknown: The reply was lost. Repeat the call to finish the change.
        """
        await self._change_voters([address], [], timeout)

    async def replace_voter(self, old: str, new: str, *, timeout: Duration = 120.0) -> None:
        """Replaces a voter. The new member catches up before it votes. Safe to repeat.

        Args:
            old: The HOST:PORT of the voter that leaves.
            new: The HOST:PORT of its successor.
            timeout: As for `add_voter`. Defaults to 120.

        Raises:
            NotFound: `old` is not a voter.
            CoordqError: The errors of `add_voter`.
        """
        await self._change_voters([new], [old], timeout)

    async def remove_voters(self, *addresses: str, timeout: Duration = 120.0) -> None:
        """Removes voters, which requires a majority of the current voters. Safe to repeat.

        Args:
            *addresses: The HOST:PORT of each voter.
            timeout: As for `add_voter`. Defaults to 120.

        Raises:
            NotFound: An address is neither a voter nor in the store's URL.
            CoordqError: The errors of `add_voter`.
        """
        await self._change_voters([], addresses, timeout)

    async def _change_voters(
        self, new: Sequence[str], old: Sequence[str], timeout: Duration
    ) -> None:
        if not (new or old) or not all(isinstance(address, str) for address in (*new, *old)):
            raise InvalidOption("Give each voter as one argument, 'HOST:PORT'.", option="address")
        add = new[0] if new else None
        timeout_s = arguments.request_seconds(timeout)
        await self._on_store(
            lambda store: store.change_voters(add=add, remove=old, timeout_s=timeout_s)
        )


class AsyncConsensusAPI(AsyncConsensusGroup):
    """A namespace's elections, keys and logs, and the parent of its consensus groups.

    This object owns the connections to the consensus store, which open on first use.
    """

    def __init__(
        self, url: str | None, redis: RedisURL, timeout_s: float = 10.0, *, uses_redis: bool = False
    ) -> None:
        namespace = redis.namespace
        address = ScopeAddress(url or OWN_REDIS, f"{namespace}/user/", timeout_s)
        super().__init__(AsyncConsensusRunner(redis, url if uses_redis else None), address)
        internal = ScopeAddress(url, f"{namespace}/internal/", timeout_s)
        self._internal = AsyncConsensusGroup(self._runner, internal)
        """The consensus group for coordq's internal data.

        It requires etcd, and applications must not use it.
        """

    @classmethod
    def _for_client(cls, client: AsyncClient) -> Self:
        """Builds this API as an attribute of a client. Raises ClientClosed."""
        client._check_open()  # noqa: SLF001 - not for users
        return cls(client.consensus_url, client.engine.address, uses_redis=True)

    async def close(self) -> None:
        """Resigns from all elections and disconnects. Later calls raise ClientClosed."""
        await self._runner.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def connect_consensus_async(
    url: str | None = None, *, namespace: str | None = None, timeout: Duration = 10.0
) -> AsyncConsensusAPI:
    """Returns the API of `client.consensus` without a client. It connects on first use.

    With etcd, it needs no Redis.

    To renew certificates, replace the files that `ssl_ca_certs`, `ssl_certfile` and `ssl_keyfile`
    name in the address of etcd. Clients need no restart. While a file is incomplete, or the key
    does not match the certificate, they log a warning and keep the previous certificates. To change
    the certificate authority, first give all members and clients a file with both the old and the
    new one.

    Args:
        url: The address of etcd, as in `etcd://a,b,c`. The default is COORDQ_CONSENSUS, and without
            that the Redis that `connect()` would use.
        namespace: The default is `?ns=` in COORDQ_URL, COORDQ_NAMESPACE or "main".
        timeout: Seconds for which a request tries to reach the store. Defaults to 10.

    Raises:
        InvalidInput: The address of etcd or COORDQ_URL is malformed (`invalid-url`), or the
            namespace is not a valid name (`invalid-name`).
        InvalidOption: The timeout is not a positive duration (`invalid-time`).
    """
    redis = parse(namespace=namespace)
    timeout_s = arguments.request_seconds(timeout)
    uses_redis = settings.get("URL") is not None
    return AsyncConsensusAPI(configured_consensus_url(url), redis, timeout_s, uses_redis=uses_redis)


class AsyncLeaderTerm:
    """The period during which one candidate leads. Created by `client.consensus.lead`."""

    def __init__(self, runner: AsyncConsensusRunner, token: object, lease: LeaderLease) -> None:
        self._runner = runner
        self._token = token
        self._lease = lease

    @property
    def epoch(self) -> int:
        """The fencing token, which is greater than every earlier epoch of this election."""
        return self._lease.epoch

    @property
    def is_valid(self) -> bool:
        """Whether this process is still the leader, according to its own clock.

        The check sends no request, and an invalid term never becomes valid again. A process can be
        paused right after the check, so send `epoch` with each write, and have the receiver reject
        any epoch below the highest it has seen.
        """
        return self._lease.is_valid

    @property
    def remaining(self) -> float:
        """Seconds for which the term stays valid if no more renewals get through."""
        return self._lease.remaining_s

    def __bool__(self) -> bool:
        return self.is_valid

    def __repr__(self) -> str:
        return f"<term with epoch {self.epoch}, valid for {self.remaining:.3f} s>"

    async def wait_until_lost(self, timeout: Duration | None = None) -> bool:
        """Waits for the term to end. Returns False if it has not ended after `timeout` seconds."""
        deadline = arguments.deadline_after(timeout)
        while (left_s := min(self.remaining, deadline - clock.monotonic())) > 0:
            await sleep(min(left_s, CHECK_EVERY_S))
        return not self.is_valid

    async def resign(self) -> None:
        """Ends the term, so that the next candidate can lead immediately.

        If the store is unreachable, the next candidate has to wait for the lease to expire.
        """
        self._lease.end()
        with suppress(ClientClosed):
            await self._runner.run(lambda stores: stores.resign(self._token))
