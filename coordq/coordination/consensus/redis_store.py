"""The consensus store on Redis, which `client.consensus` uses unless etcd is configured.

One server orders all calls, so they are linearizable as long as it loses no confirmed write. Each
script therefore checks that the server is not replicated and has an append-only file. `fake://` is
accepted unchecked, for unit tests.

The store is only as durable as the append-only file. The embedded server has `appendfsync always`.
With `appendfsync everysec`, a crash can undo the writes of the last two seconds.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from coordq.base import clock
from coordq.coordination.consensus.model import (
    ConsensusStatus,
    Register,
    RegisterWrite,
    VoterStatus,
    WriteResult,
    check_value_size,
    outcome_unknown,
)
from coordq.coordination.consensus.store_url import parse_store_url
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Argument, Call, as_text
from coordq.engine.redis_url import RedisURL
from coordq.errors import CoordqError, InvalidSetting, NoMajority, RedisFull, UnsafeServer

PAGE_KEYS: Final = 1000
POLL_MIN_S: Final = 0.002
POLL_MAX_S: Final = 0.1
_NEVER_ALONE: Final = {"sentinel": "a Sentinel monitors it", "cluster": "it is part of a Cluster"}
_log = logging.getLogger("coordq")


async def announce_store(address: RedisURL, url: str) -> None:
    """Records that the etcd at `url` is the store, so that `RedisStore` rejects further calls."""
    engine = AsyncEngine(address, redis_timeout_s=None, name="coordq:consensus")
    try:
        await engine.run(Call("consensus/announce_store", 0, (parse_store_url(url).shown,), int))
    except CoordqError as error:
        _log.warning("Redis has not recorded that etcd is the consensus store: %s", error)
    finally:
        await engine.close()


class RedisStore:
    """Implements `ConsensusStoreProtocol` on a single Redis server.

    Besides the protocol's errors, calls can raise UnsafeServer or RedisFull. They raise
    WrongConsensusStore if the fleet or another program uses etcd.
    """

    def __init__(self, address: RedisURL) -> None:
        self._address = address
        self._engine = AsyncEngine(address, redis_timeout_s=None, name="coordq:consensus")
        self._engine.durability.ignore()  # This store rejects a server that has replicas.
        self._is_greeted = False
        self._greeting = asyncio.Lock()

    @asynccontextmanager
    async def _request(self, timeout_s: float, *, stale: bool = False) -> AsyncIterator[None]:
        """Connects on first use, and raises NoMajority if the block exceeds `timeout_s`."""
        try:
            async with asyncio.timeout(timeout_s):
                async with self._greeting:
                    if not self._is_greeted:
                        # Do a dummy read, which fails if the server is not a safe consensus store,
                        # for example because it is a replica. This must come before `greet`, whose
                        # writes would wait forever on a replica.
                        await self._run("consensus/read_register", "", 0, stale=stale)
                        await self._engine.greet()
                        self._is_greeted = True
                yield
        except TimeoutError:
            raise NoMajority(
                f"The Redis at {self._address.shown}, which is the consensus store, did not answer "
                f"within {timeout_s:.3g} s. Check that it runs.",
                url=self._address.shown,
            ) from None

    async def _run(self, script: str, key: str, *args: Argument, stale: bool = False) -> Register:
        """Runs a script that returns a key's value and version.

        With `stale`, the script skips the check that Redis is persistent and not replicated.
        """

        def read(reply: Any) -> Register:
            refusal, data = reply
            if refusal:
                raise self._unsafe(as_text(refusal))
            return Register.decode(data, key=key)

        verify = not stale and self._address.kind != "fake"
        if verify and self._address.kind in _NEVER_ALONE:
            raise self._unsafe(_NEVER_ALONE[self._address.kind])
        return await self._engine.run(Call(script, 0, (int(verify), key, *args), read, raw=True))

    def _unsafe(self, reason: str) -> UnsafeServer:
        return UnsafeServer(
            f"The Redis at {self._address.shown} cannot be the consensus store, because {reason}: "
            "it could lose a decision. Set COORDQ_CONSENSUS to an etcd cluster (etcd://a,b,c), or "
            "use a single server with `appendonly yes` and `maxmemory-policy noeviction`.",
            url=self._address.shown,
        )

    async def read(self, key: str, *, stale: bool = False, timeout_s: float) -> Register:
        async with self._request(timeout_s, stale=stale):
            return await self._run("consensus/read_register", key, 0, stale=stale)

    async def compare_and_set(
        self, key: str, write: RegisterWrite, *, timeout_s: float
    ) -> WriteResult:
        check_value_size(key, write)
        is_sent = False
        try:
            async with self._request(timeout_s):
                register = await self._run("consensus/read_register", key, 0)
                if register.version == write.if_version:
                    data = write.apply(register).encode()
                    is_sent = True
                    register = await self._run(
                        "consensus/compare_and_set", key, write.if_version, data
                    )
        except CoordqError as error:
            if is_sent and not isinstance(error, RedisFull):
                raise outcome_unknown(key, error.message) from None
            raise
        return write.result(key, register, was_sent=is_sent)

    async def wait_for_change(self, key: str, version: int, *, timeout_s: float) -> Register | None:
        pause_s = POLL_MIN_S
        with suppress(NoMajority):
            async with self._request(timeout_s):
                while True:
                    register = await self._run("consensus/read_register", key, version)
                    if register.version > version:
                        return register
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, POLL_MAX_S)
        return None

    async def list_keys(self, prefix: str, *, timeout_s: float) -> list[str]:
        index = keys.registers(keys.root(self._address.namespace, 0))
        names: list[bytes] = []
        end = b"(" + prefix.encode() + b"\xff"  # UTF-8 never contains 0xFF.
        async with self._request(timeout_s):
            await self._run("consensus/read_register", "", 0)  # Raises UnsafeServer if needed.
            while page := await self._engine.execute(
                0,
                *("ZRANGEBYLEX", index, b"(" + names[-1] if names else f"[{prefix}", end),
                *("LIMIT", 0, PAGE_KEYS),
            ):
                names += page
        return list(map(as_text, names))

    async def status(self, *, timeout_s: float) -> ConsensusStatus:
        shown = self._address.shown
        began = clock.monotonic()
        try:
            await self.read("", timeout_s=timeout_s)
        except NoMajority:
            voter = VoterStatus(shown, "", "unreachable")
        else:
            took_ms = 1000 * (clock.monotonic() - began)
            voter = VoterStatus(shown, "", "voting", round_trip_ms=took_ms)
        return ConsensusStatus("redis", shown, (voter,), 1, has_majority=voter.state == "voting")

    async def change_voters(
        self,
        *,
        add: str | None = None,
        remove: Sequence[str] = (),
        timeout_s: float,
    ) -> None:
        raise InvalidSetting(
            "Only etcd has voters to change, and this store is the namespace's Redis. Set "
            "COORDQ_CONSENSUS or --consensus to etcd://a,b,c.",
            code="no-consensus-store",
        )

    async def close(self) -> None:
        await self._engine.close()
