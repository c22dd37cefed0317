"""Real voters, and clients of them, for one test."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from typing import Any, TypeVar

from coordq.consensus.register import Register, RegisterWrite
from coordq.consensus.store import WriteResult
from coordq.consensus.voter_configuration import VoterConfiguration
from coordq.engine import scripts
from coordq.engine.consensus import voter_keys
from coordq.engine.consensus.quorum_store import QuorumStore
from coordq.engine.consensus.store_url import StoreURL
from coordq.engine.consensus.voter_group import form_store
from tests.proxy import LossyProxy
from tests.servers import Server

T = TypeVar("T")
LONG_S = 60.0
SHORT_S = 0.3
"""For calls that must fail."""


def run_script(server: Server, name: str, *args: Any) -> Any:
    return server.ask("EVAL", scripts.load(f"voter/{name}").source, 1, voter_keys.ROOT, *args)


def script_sha(name: str) -> bytes:
    return scripts.load(f"voter/{name}").sha.encode()


def record_key(key: str) -> bytes:
    return voter_keys.register(voter_keys.register_name(key))


async def write(
    store: QuorumStore, key: str, version: int = 0, timeout_s: float = LONG_S
) -> WriteResult:
    """Sets a register to its own key."""
    change = RegisterWrite(key.encode(), version, os.urandom(8))
    return await store.compare_and_set(key, change, timeout_s=timeout_s)


class Voters:
    """Servers by index. All stores share one event loop, which runs only inside `run`."""

    def __init__(self, new_server: Callable[..., Server], stack: ExitStack) -> None:
        self.servers: list[Server] = []
        self.addresses: list[str] = []
        self.proxies: list[LossyProxy] = []
        self._new_server, self._stack = new_server, stack
        self._runner = stack.enter_context(asyncio.Runner())

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return self._runner.run(work)

    def together(self, *work: Coroutine[Any, Any, Any]) -> list[Any]:
        async def gather() -> list[Any]:
            return await asyncio.gather(*work)

        return self.run(gather())

    def start(self, count: int, *, proxied: bool = False) -> None:
        for _ in range(count):
            server = self._new_server(appendonly="yes", appendfsync="always")
            self.servers.append(server)
            if proxied:
                self.proxies.append(self._stack.enter_context(LossyProxy(server.port)))
            self.addresses.append(f"127.0.0.1:{self.proxies[-1].port if proxied else server.port}")

    def url(self, *which: int | str) -> StoreURL:
        addresses = (self.addresses[each] if isinstance(each, int) else each for each in which)
        return StoreURL("quorum", tuple(addresses))

    def form(self, *which: int | str) -> VoterConfiguration:
        return self.run(form_store(self.url(*which), timeout_s=LONG_S))

    def store(self, *which: int | str) -> QuorumStore:
        return self.open(self.url(*which))

    def open(self, url: StoreURL) -> QuorumStore:
        store = QuorumStore(url)
        self._stack.callback(lambda: self.run(store.close()))
        return store

    def group(self, size: int = 3, *, spares: int = 0, proxied: bool = False) -> QuorumStore:
        """Starts and forms a store; returns a client that is connected to all of it."""
        self.start(size + spares, proxied=proxied)
        self.form(*range(size))
        store = self.store(*range(size))
        self.states(store)
        return store

    def read(self, store: QuorumStore, key: str, *, stale: bool = False) -> Register:
        return self.run(store.read(key, stale=stale, timeout_s=LONG_S))

    def states(self, store: QuorumStore) -> dict[int, str]:
        """The state of each voter. All earlier requests of this client have arrived by then."""
        status = self.run(store.status(timeout_s=LONG_S))
        return {self.addresses.index(voter.address): voter.state for voter in status.voters}

    def ask(self, index: int, script: str, *args: Any) -> Any:
        """Runs a script on one voter, as a proposer that dies afterwards."""
        voter_id, encoded = run_script(self.servers[index], "identify", "")
        own = VoterConfiguration.decode(encoded)
        return run_script(
            self.servers[index], script, voter_id, own.group, own.generation, encoded, *args
        )

    def field(self, index: int, key: str, name: str) -> Any:
        return self.servers[index].ask("HGET", record_key(key), name)

    def kill(self, *indexes: int) -> None:
        for index in indexes:
            self.servers[index].kill9()
