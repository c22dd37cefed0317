"""Records what clients of a consensus store see, and checks it against a versioned register."""

from __future__ import annotations

import asyncio
import random
import secrets
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

from chaos.checks.linearizability import TimedCall, find_violation
from coordq.base import clock
from coordq.coordination.consensus.model import (
    WRITE_ID_BYTES,
    ConsensusStoreProtocol,
    Register,
    RegisterWrite,
)
from coordq.errors import NoMajority, OutcomeUnknown

RegisterState = tuple[int, bytes | None]
"""Version and value."""
NEW_REGISTER: Final[RegisterState] = (0, None)
TIMEOUTS_S: Final = (0.01, 0.1, 1.0, 3.0)
"""Short ones abandon calls halfway, as a client does that is killed."""


class RegisterCall(NamedTuple):
    """A read of a version and a value, or a write with its `if_version` and its value."""

    kind: Literal["read", "write", "conflict"]
    version: int
    value: bytes | None = None


def register_step(state: RegisterState, call: RegisterCall) -> RegisterState | None:
    """The sequential model of a register. It shares no code with the stores."""
    version, _ = state
    if call.kind == "read":
        return state if state == (call.version, call.value) else None
    if call.kind == "conflict":
        return state if version != call.version else None
    return (call.version + 1, call.value) if version == call.version else None


class RegisterHistory:
    """The calls of all clients in this process, by key.

    Each write has a value of its own. One that raises NoMajority is left out, so that it is a
    violation if anybody sees it.
    """

    def __init__(self) -> None:
        self.calls: defaultdict[str, list[TimedCall[RegisterCall]]] = defaultdict(list)
        self.written = self.conflicts = self.unknown = 0
        self.running = True
        """False makes the clients end after their present call."""

    def violations(self) -> dict[str, TimedCall[RegisterCall]]:
        """Returns the first impossible call of each key that has one."""
        return {
            key: violation
            for key, calls in self.calls.items()
            if (violation := find_violation(calls, NEW_REGISTER, register_step))
        }

    async def run_client(
        self, store: ConsensusStoreProtocol, keys: Sequence[str], *, seed: int, pause_s: float
    ) -> None:
        """Reads and writes at random, with pauses of at most `pause_s`."""
        choices = random.Random(seed)
        versions = dict.fromkeys(keys, 0)
        while self.running:
            key = choices.choice(keys)
            timeout_s = choices.choice(TIMEOUTS_S)
            with suppress(NoMajority, OutcomeUnknown):
                if choices.random() < 0.6:
                    versions[key] = (await self.read(store, key, timeout_s=timeout_s)).version
                if choices.random() < 0.7:
                    register = await self.write(store, key, versions[key], timeout_s=timeout_s)
                    versions[key] = register.version
            await asyncio.sleep(choices.uniform(0, pause_s))

    async def read(
        self, store: ConsensusStoreProtocol, key: str, *, stale: bool = False, timeout_s: float
    ) -> Register:
        """Reads. `stale` plants a bug, since the result is recorded as if it were fresh."""
        began = clock.monotonic()
        register = await store.read(key, stale=stale, timeout_s=timeout_s)
        self._record(key, began, RegisterCall("read", register.version, register.value))
        return register

    async def write(
        self, store: ConsensusStoreProtocol, key: str, if_version: int, *, timeout_s: float
    ) -> Register:
        """Writes a new value. The register that comes back counts as a read."""
        value = secrets.token_bytes(WRITE_ID_BYTES)
        began = clock.monotonic()
        call = RegisterCall("write", if_version, value)
        try:
            written, register = await store.compare_and_set(
                key, RegisterWrite(value, if_version, value), timeout_s=timeout_s
            )
        except OutcomeUnknown:
            self.unknown += 1
            self.calls[key].append(TimedCall(call, began))
            raise
        if written:
            self.written += 1
        else:
            self.conflicts += 1
        self._record(key, began, call if written else RegisterCall("conflict", if_version))
        self._record(key, began, RegisterCall("read", register.version, register.value))
        return register

    def _record(self, key: str, began: float, call: RegisterCall) -> None:
        self.calls[key].append(TimedCall(call, began, clock.monotonic()))
