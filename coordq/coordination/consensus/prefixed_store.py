"""Access to a *scope*, which is the part of the consensus store under one key prefix.

Each coordq namespace has three scopes:

- `NAMESPACE/user/` holds the application's data.
- `NAMESPACE/internal/` holds coordq's own data.
- `NAMESPACE/fleet/` holds the supervisor election and the fleet's settings (`fleet_store.py`).

Within a scope, keys are named as follows:

- `group/NAME/` is the nested scope of a consensus group.
- `value/KEY` holds a value written with `set`.
- `leader/NAME` holds the leader of an election.
- `log/NAME/NUMBER` holds one batch of a log's entries.
- `log/NAME/bounds` records how far that log has been filled and trimmed.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from coordq.base import clock, metrics
from coordq.coordination.consensus.model import (
    WRITE_ID_BYTES,
    ConsensusStoreProtocol,
    Register,
    RegisterWrite,
    WriteResult,
)
from coordq.errors import Conflict, CoordqError

PAGE: Final = 16
"""How many registers one call reads or writes at a time."""
WAIT_MAX_S: Final = 10.0
"""The longest time that one request waits for a key to change.

Longer waits are split into several requests, so that the caller notices a lost connection or a
store that has lost data.
"""


@dataclass(frozen=True, slots=True)
class RegisterScope:
    """A view of the consensus store that adds a prefix to all keys.

    `timeout_s` limits each request, and `before_write` is awaited before each write.
    """

    store: ConsensusStoreProtocol
    prefix: str
    timeout_s: float = 10.0
    before_write: Callable[[], Awaitable[None]] | None = None

    def below(self, prefix: str) -> RegisterScope:
        """Returns a view of the store whose key prefix is extended by `prefix`."""
        return replace(self, prefix=self.prefix + prefix)

    def within(self, timeout_s: float) -> RegisterScope:
        """Returns this scope with a timeout of at most `timeout_s`."""
        return replace(self, timeout_s=min(timeout_s, self.timeout_s))

    async def read(self, key: str, *, stale: bool = False) -> Register:
        """Returns a register. Raises NoMajority."""
        return await self.store.read(self.prefix + key, stale=stale, timeout_s=self.timeout_s)

    async def write(
        self, key: str, value: bytes | None, if_version: int, **fields: Any
    ) -> WriteResult:
        """Writes `value` only if the key's current version is `if_version`.

        `fields` are passed to `RegisterWrite`. Raises NoMajority or OutcomeUnknown.
        """
        if self.before_write:
            await self.before_write()
        write = RegisterWrite(value, if_version, os.urandom(WRITE_ID_BYTES), **fields)
        began = clock.monotonic()
        try:
            result = await self.store.compare_and_set(
                self.prefix + key, write, timeout_s=self.timeout_s
            )
        except CoordqError:
            metrics.CONSENSUS_WRITES.add(1, "failed")
            raise
        metrics.CONSENSUS_WRITES.add(1, "committed" if result.written else "conflict")
        if result.written:
            metrics.COMMIT_DURATION.observe(clock.monotonic() - began)
        return result

    async def wait_for_change(self, key: str, version: int, timeout_s: float) -> Register | None:
        """Waits until a key is newer than `version`, and returns its state.

        Returns None after `timeout_s` or WAIT_MAX_S, whichever is shorter.
        """
        if (timeout_s := min(timeout_s, WAIT_MAX_S)) <= 0:
            return None
        return await self.store.wait_for_change(self.prefix + key, version, timeout_s=timeout_s)

    async def list_keys(self, prefix: str) -> list[str]:
        """Returns the keys with a prefix, sorted. Raises NoMajority."""
        keys = await self.store.list_keys(self.prefix + prefix, timeout_s=self.timeout_s)
        return [key.removeprefix(self.prefix) for key in keys]


class ConflictRetries:
    """Limits a writer's retries after conflicts, and adds jitter between them."""

    def __init__(self, name: str, timeout_s: float) -> None:
        self._name = name
        self._timeout_s = timeout_s
        self._began = clock.monotonic()
        self.count = 0

    def lost(self) -> float:
        """Records that another writer won a race, and returns the seconds to wait before retrying.

        Raises Conflict if the retries have exceeded the timeout.
        """
        self.count += 1
        if self.count > 1 and clock.monotonic() - self._began > self._timeout_s:
            raise Conflict(
                f"Other writers of {self._name!r} were first {self.count} times in "
                f"{self._timeout_s:g} s. Nothing was changed; try again, or use fewer writers.",
                key=self._name,
            )
        return random.uniform(0, 0.002 * min(self.count - 1, 25))


async def gather_all[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    """Runs calls concurrently and waits for all of them before raising the first error."""
    results = []
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results
