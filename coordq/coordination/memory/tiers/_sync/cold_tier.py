# Generated from ../cold_tier.py by scripts/generate: do not edit.
"""Access to the cold tier. Each use verifies that this process has the fleet's cold store."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final

from coordq.base.untrusted_data import read_each
from coordq.coordination.memory import calls
from coordq.coordination.memory import keys as memory_keys
from coordq.coordination.memory.model import MemoryEntry
from coordq.coordination.memory.search._sync.memory_search import MemorySearch
from coordq.coordination.memory.search.embedder import MemoryEmbedder
from coordq.coordination.memory.search.rows import read_stored
from coordq.coordination.memory.stores.choose_store import ENV_VAR, ChosenStore, choose_store
from coordq.coordination.memory.stores.model import MemoryRow, MemoryStoreProtocol, RowFilter
from coordq.coordination.memory.tiers import calls as tier_calls
from coordq.coordination.memory.tiers import retention
from coordq.coordination.memory.tiers.calls import BATCH, IN_REDIS, TierStatus
from coordq.engine import dry_run, keys
from coordq.engine.call import Argument, as_dict, as_text
from coordq.engine.sync_concurrency import run_in_thread
from coordq.engine.sync_engine import Engine
from coordq.errors import (
    ColdStoreUnreachable,
    InvalidSetting,
    Refused,
    WrongColdStore,
    suppress_errors,
)

STORE_ERRORS: Final = (ColdStoreUnreachable, WrongColdStore, InvalidSetting)
TOMBSTONE_MS: Final = 600_000
"""The minimum time that Redis keeps a forgotten entry's tombstone.

If there is a cold store, the tombstone is not removed until it has been copied there.
"""
_log = logging.getLogger("coordq")


class ColdTier:
    """Operations on the cold tier. They raise STORE_ERRORS.

    Each call to the store runs in a thread, so that no event loop waits for it.

    Args:
        epoch: The leader's epoch, or "" in a client.
    """

    def __init__(self, engine: Engine, epoch: str = "") -> None:
        self.epoch = epoch
        self.limits = retention.TierLimits()
        self._engine = engine
        self._announced_embedder = ""

    @cached_property
    def _chosen(self) -> ChosenStore:
        return choose_store(self._engine.address)

    def blocking[T](self, function: Callable[..., T], *args: object) -> T:
        """Runs a blocking function in a thread."""
        return run_in_thread(partial(function, *args))

    def command(self, name: str, key: Callable[[str], str], *args: Argument) -> Any:
        """Runs a Redis command on the key that `key`, a function from `memory_keys`, builds."""
        root = keys.root(self._engine.namespace, calls.SHARD)
        return self._engine.execute(calls.SHARD, name, key(root), *args)

    def chosen(self) -> ChosenStore:
        """Returns this process's configured cold store. The first call may import psycopg."""
        if "_chosen" not in vars(self):
            self.blocking(lambda: self._chosen)
        return self._chosen

    def open(self) -> tuple[MemoryStoreProtocol | None, TierStatus]:
        """Returns the verified cold store, or None if there is no store, and the tier status."""
        chosen = self.chosen()
        status = self._engine.run(tier_calls.tier_status())
        store = chosen.store if chosen.file is None or chosen.file.exists() else None
        if status.has_store and (store is None or self.blocking(store.identity) != status.identity):
            ours = "another store of that name" if chosen.shown == status.shown else chosen.shown
            raise WrongColdStore(
                f"The cold entries of this memory are in {status.shown}, and this process has "
                f"{ours}. Give all clients and supervisors the same {ENV_VAR}; only Postgres "
                "serves several machines. If that store is lost, call memory.adopt_cold_store().",
                store=status.shown,
            )
        return store, status

    def bind(self, *, force: bool = False) -> tuple[MemoryStoreProtocol | None, str]:
        """Registers this process's store for the fleet, and returns the store and its identity.

        Another registered store is replaced only if `force` is set.
        """
        chosen = self.chosen()
        while True:
            # With `force`, read the status directly. `open` would raise if the fleet has registered
            # a different cold store.
            if force:
                status = self._engine.run(tier_calls.tier_status())
            else:
                _, status = self.open()
            store = chosen.store
            identity = IN_REDIS if store is None else self.blocking(store.identity)
            if identity == status.identity:
                return store, identity
            call = tier_calls.bind_store(self.epoch, status.identity, identity, chosen.shown)
            # Register the store. If another process has just registered its own store, the call
            # returns False and the loop tries again.
            if self._engine.run(call):
                return store, identity

    def collect(self, search: MemorySearch, embedder: MemoryEmbedder) -> bool:
        """Adds the store's candidates to a search. Returns whether some rows still lack a vector.

        Call this after reading the warm tier's index. In the opposite order, a search would miss an
        entry that moves from warm to cold between the two reads.
        """
        try:
            store, _ = self.open()
            if store is None:
                return False
            is_behind = self.blocking(_collect, store, search, embedder)
        except (ColdStoreUnreachable, WrongColdStore) as error:
            advice = "You can still search the hot and warm tiers."
            raise type(error)(f"{error} {advice}", code=error.code, **error.facts) from None
        if search.embedder not in {"", self._announced_embedder}:
            with suppress(Refused):
                self.command("HSET", memory_keys.memory_totals, "embedder", search.embedder)
                self._announced_embedder = search.embedder
        return is_behind

    def get(self, entry_id: str) -> MemoryEntry:
        """Returns an entry of any tier. Raises NotFound (memory-entry-not-found)."""
        _, page = self._engine.run(calls.read_page([entry_id]))
        if page:
            return page[0].entry
        store, _ = self.open()
        rows = {} if store is None else self.blocking(store.get, [entry_id])
        entries = [stored.entry for stored in read_stored(list(rows.values()))]
        valid = self._engine.run(calls.use(entries, 1, count=False, superseded=True))
        if not valid:
            raise calls.not_found(entry_id)
        return valid[0]

    def states(self, ids: Sequence[bytes]) -> list[MemoryEntry]:
        """Returns the given entries as Redis knows them, with metadata but no content."""
        states = self.command("HMGET", memory_keys.memory_known, *ids) if ids else []
        known = [[entry_id, state] for entry_id, state in zip(ids, states, strict=True) if state]
        return read_each("memory entry", tier_calls.entry_from_state, as_text(known))

    def page(self, after_id: str, limit: int, where: RowFilter) -> list[MemoryRow]:
        """Returns the next page of cold store rows, ordered by ID. Rows may be out of date."""
        store, _ = self.open()
        return [] if store is None else self.blocking(store.page, after_id, limit, where)

    def forget(self, since_us: int) -> None:
        """Deletes the cold store rows of the entries that were forgotten since `since_us`.

        If the store fails, the tombstones in Redis keep those rows hidden.
        """
        try:
            done = 0
            while tombstones := self._tombstones(since_us, "+inf", done):
                store, _ = self.open()
                self._copy_tombstones(store, tombstones)
                done += BATCH
            if done:
                self.purge()
        except STORE_ERRORS as error:
            _log.warning("forgotten memory entries will be purged from the store later: %s", error)

    def purge(self) -> int:
        """Moves a batch of old tombstones from Redis to the cold store. Returns their number."""
        store, status = self.open()
        tombstones = self._tombstones("-inf", (status.now_ms - TOMBSTONE_MS) * 1000)
        if not tombstones:
            return 0
        self._copy_tombstones(store, tombstones)
        call = tier_calls.move(self.epoch, status.identity, "purge", tombstones)
        return self._engine.run(call)

    def _copy_tombstones(
        self, store: MemoryStoreProtocol | None, tombstones: list[MemoryEntry]
    ) -> None:
        if store is not None:
            self.blocking(store.forget, {entry.id: entry.version for entry in tombstones})

    def _tombstones(self, lowest: Argument, highest: Argument, skip: int = 0) -> list[MemoryEntry]:
        span = (lowest, highest, "WITHSCORES", "LIMIT", skip, BATCH)
        reply = self.command("ZRANGEBYSCORE", memory_keys.memory_forgotten, *span)
        return read_each(
            "memory tombstone",
            lambda entry_id, score: MemoryEntry(entry_id.decode(), "", version=int(float(score))),
            as_dict(reply).items(),
        )

    def embed_some(self, embedder: MemoryEmbedder) -> set[str]:
        """Embeds a batch of rows that lack a vector, and returns their IDs.

        The embedder must already be loaded.
        """
        store, _ = self.open()
        return set() if store is None else self.blocking(_embed, store, embedder)

    def describe(self) -> str:
        """Describes where cold entries are kept, without contacting the store."""
        status = self._engine.run(tier_calls.tier_status())
        shown = status.shown or (self.chosen()).shown
        if shown != IN_REDIS:
            return shown
        return (
            "Redis, which has room for a limited number. For more, give clients and supervisors "
            f"{ENV_VAR}=postgres://..."
        )

    def close(self) -> None:
        """Closes the connection to the store. It blocks."""
        if "_chosen" in vars(self) and self._chosen.store is not None:
            self._chosen.store.close()


def _collect(store: MemoryStoreProtocol, search: MemorySearch, embedder: MemoryEmbedder) -> bool:
    is_behind = bool(search.vector and store.unembedded(embedder.name, 1))
    if is_behind:
        # Search even if the missing vectors cannot be added, as in a read-only store.
        with suppress_errors(ColdStoreUnreachable, "invalid-embedding"):
            _embed(store, embedder)
            is_behind = bool(store.unembedded(embedder.name, 1))
    search.collect({"cold": store})
    return is_behind


def _embed(store: MemoryStoreProtocol, embedder: MemoryEmbedder) -> set[str]:
    dry_run.refuse("A write to the cold store of the memory")
    vectors = embedder.embed_rows(store.unembedded(embedder.name, BATCH))
    if vectors:
        store.set_vectors(embedder.name, vectors)
    return set(vectors)
