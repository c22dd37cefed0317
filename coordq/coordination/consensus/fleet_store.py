"""Reads and changes the fleet's settings in the consensus store, and copies them to Redis.

The settings are the topology, the expected number of workers, and the agent profile fields that
operators have overridden. A fleet is in one of two modes, which its `StoreBinding` in Redis
records:

- In *lease mode*, the fleet has no consensus store. The settings live only in Redis, and this
  module changes nothing.
- A *bound* fleet uses a consensus store. One register (a versioned key) there holds the
  authoritative settings. Redis holds a copy, which all processes read.

A writer changes the register with compare-and-set, and then copies it to Redis. If the writer dies
in between, the leader or the next writer completes the copy in `refresh`. Each copy carries the
register's version, so a delayed copy never replaces a newer one.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from coordq.base.untrusted_data import count_or_zero
from coordq.coordination.consensus.model import (
    VALUE_BYTES_MAX,
    ConsensusStoreProtocol,
    Register,
    WriteResult,
)
from coordq.coordination.consensus.prefixed_store import RegisterScope
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.engine.redis_errors import wrong_store
from coordq.engine.scan import scan_pairs
from coordq.errors import Conflict, CoordqError, NoMajority, OutcomeUnknown, Refused, StaleEpoch
from coordq.fleet.agents.calls import get_agents
from coordq.fleet.supervisor.election_mode import StoreBinding, get_binding
from coordq.fleet.supervisor.stored_settings import (
    NO_OVERRIDES,
    OVERRIDES_PAGE,
    CommittedSettings,
    StoredSettings,
    StoredTopology,
    copy_overrides,
    copy_settings,
)
from coordq.fleet.topology.calls import get_topology

TIMEOUT_S: Final = 5.0
TRIES: Final = 50
"""How many times to try a change that collides with other changes, before raising Conflict."""

StoreWork = Callable[[ConsensusStoreProtocol], Coroutine[Any, Any, Any]]
Edit = Callable[[StoredSettings], Awaitable[StoredSettings]]
"""A function that computes new settings from the current settings.

The function may also read Redis's copy of the settings. `change` refreshes that copy first, so it
is never older than the function's argument.
"""


class FleetStore:
    """The settings of one fleet in the consensus store.

    Args:
        run: Calls a function with the store, on the event loop that owns the store's connections.
        timeout_s: How long each request to the store may take.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        run: Callable[[StoreWork], Awaitable[Any]],
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        self._engine = engine
        self._on_store = run
        self.timeout_s = timeout_s

    async def run[T](self, work: Callable[[ConsensusStoreProtocol], Coroutine[Any, Any, T]]) -> T:
        """Runs work on the consensus store."""
        result: T = await self._on_store(work)
        return result

    def key(self, name: str) -> str:
        """Returns the consensus store key for a piece of the fleet's own state.

        Applications cannot access these keys through `client.consensus`.
        """
        return f"{self._engine.namespace}/fleet/{name}"

    async def read_id(self, *, create: bool = False) -> str:
        """Returns the store's random ID, or "" if it has none.

        The ID survives changes of voters.
        """
        register = await self._read("id")
        if create and register.value is None:
            new_id = secrets.token_hex(8).encode()
            register = (await self._write("id", new_id, register.version)).register
        return (register.value or b"").decode(errors="replace")

    async def change(self, edit: Edit, *, epoch: int | None = None) -> bool:
        """Changes the settings in the consensus store, and copies them to Redis.

        Returns False without changing anything if the fleet uses no consensus store.

        Args:
            edit: Computes the new settings. It is called again after a concurrent change.
            epoch: As for `refresh`.

        Raises:
            CoordqError: The errors of `refresh` and of `edit`.
        """
        for _ in range(TRIES):
            current = await self.refresh(epoch=epoch)
            if current is None:
                return False
            settings = await edit(current.settings)
            if settings == current.settings:
                return True
            if await self._commit(settings, current.version):
                committed = CommittedSettings(current.store_id, current.version + 1, settings)
                return await self._copy_change(committed)
        raise _too_many_changes()

    async def _copy_change(self, committed: CommittedSettings) -> bool:
        """Copies a committed change from the consensus store to Redis.

        Returns False if the fleet has stopped using the store in the meantime.
        """
        try:
            if not await self._copy(committed):
                # Redis rejects the copy if it has newer settings, or if the fleet has stopped using
                # the store. Call `refresh` to find out which. If that raises, assume newer
                # settings, which already include this change.
                with suppress(NoMajority, Conflict):
                    return await self.refresh() is not None
        except CoordqError as error:
            raise OutcomeUnknown(
                "The change is committed in the consensus store, and takes effect when the leader "
                f"has copied it to Redis. This client could not: {error}"
            ) from error
        return True

    async def refresh(self, *, epoch: int | None = None) -> CommittedSettings | None:
        """Copies the settings from the consensus store to Redis if needed, and returns them.

        Returns None if the fleet uses no consensus store.

        Args:
            epoch: The caller's epoch, if the caller is the leader. The epoch is stored with the
                settings, so that changes from earlier leaders are rejected.

        Raises:
            WrongConsensusStore: If the fleet is bound to another store.
            StaleEpoch: If there is a newer leader.
            NoMajority, OutcomeUnknown: If the store does not answer.
        """
        for _ in range(TRIES):
            binding = await self._engine.run(get_binding())
            if not binding.store_id and binding.unbound_us:
                return None  # An operator has detached the fleet from the store.
            store_id = await self.read_id()
            if binding.store_id not in ("", store_id):
                raise wrong_store(binding.url)
            register = await self._read("settings")
            stored = None if register.value is None else StoredSettings.decode(register.value)
            if stored is None and not binding.store_id:
                return None  # the fleet has never used this store
            _check_not_older(register, binding)
            settings = _with_epoch(await self._settings_to_keep(stored, binding), epoch)
            current = CommittedSettings(store_id, register.version, settings)
            is_copied = binding.store_id and binding.copied == register.version
            if settings != stored:
                # Ignore whether this commit succeeds. Even if another process commits first, the
                # next iteration reads the stored settings and copies them to Redis.
                await self._commit(settings, register.version)
            elif is_copied or await self._copy(current):
                return current
        raise _too_many_changes()

    async def _settings_to_keep(
        self, stored: StoredSettings | None, binding: StoreBinding
    ) -> StoredSettings:
        """Returns the settings that the register should hold, which are usually `stored`."""
        # Take the settings from Redis in two cases: the consensus store has no settings, or they
        # are outdated because the fleet has since run without the store.
        if stored is None or stored.unbound_us < binding.unbound_us:
            expected_workers = await self._engine.execute(
                0, "HGET", keys.policy(self._root), "expect"
            )
            overrides = await _overrides_of_agents(self._engine)
            return StoredSettings(
                await _topology_in_redis(self._engine),
                count_or_zero(expected_workers or b"0"),
                {name: text for name, text in overrides.items() if text != NO_OVERRIDES},
                unbound_us=binding.unbound_us,
            )
        # Redis has no copy of the settings, which means that it lost its data.
        if not binding.copying:
            # A different topology may have been set in Redis since the data loss. Give the restored
            # topology a higher version, because clients detect changes by the version.
            other = await _topology_in_redis(self._engine)
            if other.version >= stored.topology.version and other.text != stored.topology.text:
                return replace(stored, topology=replace(stored.topology, version=other.version + 1))
        return stored

    async def _copy(self, current: CommittedSettings) -> bool:
        """Copies the settings to Redis. Returns False if Redis already has newer settings."""
        if not await self._engine.run(copy_settings(*current)):
            return False
        wanted = current.settings.overrides
        copied = dict.fromkeys(wanted, NO_OVERRIDES) | await self._copied_overrides()
        in_agents = await _overrides_of_agents(self._engine)
        # Redis stores an agent's profile overrides twice: in a hash for all agents, and in the
        # agent's own record. Rewrite them if either copy differs.
        present = (*copied.items(), *in_agents.items())
        differing = {name for name, text in present if text != wanted.get(name, NO_OVERRIDES)}
        # Send at least one page, even if nothing differs, because the last page marks the copy as
        # complete.
        pages = list(chunks(sorted(differing), OVERRIDES_PAGE)) or [[]]
        for page in pages:
            call = copy_overrides(current.version, current.settings, page, last=page is pages[-1])
            if not await self._engine.run(call):
                return False
        return True

    async def _copied_overrides(self) -> dict[str, str]:
        return await scan_pairs(self._engine, 0, "HSCAN", keys.agent_overrides(self._root))

    @property
    def _root(self) -> str:
        return keys.root(self._engine.namespace, 0)

    async def _commit(self, settings: StoredSettings, version: int) -> bool:
        """Writes the settings if the register still has `version`, and returns whether it wrote."""
        value = settings.encode()
        if len(value) > VALUE_BYTES_MAX:
            raise Refused(
                f"Topology and overrides would take {len(value):,} bytes in the consensus store, "
                f"which keeps {VALUE_BYTES_MAX:,}. Move long texts into the code of the agents."
            )
        return (await self._write("settings", value, version)).written

    async def _read(self, name: str) -> Register:
        return await self.run(lambda store: store.read(self.key(name), timeout_s=self.timeout_s))

    async def _write(self, name: str, value: bytes, version: int) -> WriteResult:
        return await self.run(
            lambda store: RegisterScope(store, self.key(""), self.timeout_s).write(
                name, value, version
            )
        )


async def _topology_in_redis(engine: AsyncEngine) -> StoredTopology:
    """Reads the topology without parsing it, so that a corrupt topology can still be replaced."""
    version, at_ms, who, why, text = await engine.run(get_topology().with_reader(list))
    return StoredTopology(version, count_or_zero(at_ms), text, who, why, "as in the store")


async def _overrides_of_agents(engine: AsyncEngine) -> dict[str, str]:
    agents = await engine.run(get_agents(live=False))
    records = agents.records.items()
    return {name: record.overrides for name, record in records if record}


def _with_epoch(settings: StoredSettings, epoch: int | None) -> StoredSettings:
    """Adds a leader's epoch to the settings. Raises StaleEpoch if the stored epoch is newer."""
    if epoch is None:
        return settings
    if epoch < settings.epoch:
        raise StaleEpoch(
            f"The consensus store has a newer leader, with epoch {settings.epoch}.",
            epoch=settings.epoch,
        )
    return replace(settings, epoch=epoch)


def _check_not_older(register: Register, binding: StoreBinding) -> None:
    if register.version < binding.copying:
        raise Refused(
            f"The consensus store has version {register.version} of the fleet's settings, and "
            f"Redis version {binding.copying}: was the store restored from a backup? To keep "
            "Redis's copy, stop the supervisors, run `coordq fleet lease-mode`, and restart them."
        )


def _too_many_changes() -> Conflict:
    return Conflict("Other clients keep changing the fleet's settings. Try again.")
