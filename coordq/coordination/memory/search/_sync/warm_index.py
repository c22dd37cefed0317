# Generated from ../warm_index.py by scripts/generate: do not edit.
"""A client's local search index over the entries stored in Redis, and the index's lock."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import batched
from typing import Final

from coordq.base.clock import redis_now_ms
from coordq.coordination.memory import calls
from coordq.coordination.memory.model import StoredEntry
from coordq.coordination.memory.search.rows import to_row
from coordq.coordination.memory.stores.model import MemoryRow
from coordq.coordination.memory.stores.sqlite_store import SQLiteStore
from coordq.coordination.memory.validation import TIERS
from coordq.engine._sync.api_base import APIBase
from coordq.engine.call import as_text
from coordq.engine.sync_concurrency import Lock, lock_scope
from coordq.engine.sync_engine import Engine

PAGES_AT_ONCE: Final = 10
"""How many pages are requested together, and then indexed in one transaction."""


class WarmIndex:
    """Holds one in-memory search store for each tier. Not safe for concurrent use."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.stores = {tier: SQLiteStore() for tier in TIERS}
        self._cursor = ""
        self._versions: dict[str, dict[str, int]] = {tier: {} for tier in TIERS}
        self._expires_ms: dict[str, int] = {}
        self._next_expiry_ms = math.inf
        """No entry expires before this time, so most searches can skip the expiry scan."""

    def stores_of(self, tiers: Sequence[str]) -> dict[str, SQLiteStore]:
        """Returns the non-empty stores of the given tiers."""
        return {tier: self.stores[tier] for tier in tiers if self._versions[tier]}

    def unembedded(self, embedder: str) -> list[MemoryRow]:
        """Returns up to one page of rows that lack a vector from this embedder."""
        stores = self.stores_of(TIERS).values()
        rows = [row for store in stores for row in store.unembedded(embedder, calls.PAGE)]
        return rows[: calls.PAGE]

    def catch_up(self) -> None:
        """Updates the index with all changes made before this call. Safe to interrupt.

        If the change stream has a gap, as on the first call or after a failover, the versions of
        all entries are compared instead.
        """
        status, cursor, ids = self._engine.run(calls.read_changes(self._cursor))
        # Collect all changed IDs first, and read the entries afterwards. Reading entries inside
        # this loop could make it too slow to ever catch up with busy writers.
        while status == "more":
            status, cursor, more = self._engine.run(calls.read_changes(cursor))
            ids += more
        if status == "lost":
            ids = self._outdated_ids()
        if (now_ms := redis_now_ms()) >= self._next_expiry_ms:
            ids += [entry_id for entry_id, at_ms in self._expires_ms.items() if at_ms <= now_ms]
            self._next_expiry_ms = min(self._expires_ms.values(), default=math.inf)
        if ids:
            # Clear the cursor during the read. If the read is interrupted, the next call then
            # compares the versions of all entries, and misses no change.
            self._cursor = ""
            self._read(list(dict.fromkeys(ids)))
        self._cursor = cursor

    def _outdated_ids(self) -> list[str]:
        """Returns the IDs of entries added, changed or removed in Redis since the last indexing."""
        held = {key: version for tier in self._versions.values() for key, version in tier.items()}
        outdated = []
        after = b""
        while page := self._engine.run(calls.list_versions(after)):
            after = next(reversed(page))
            for raw_id, version in page.items():
                entry_id = as_text(raw_id)
                if entry_id not in held or b"%d" % held.pop(entry_id) != version:
                    outdated.append(entry_id)
        return [*held, *outdated]

    def _read(self, ids: list[str]) -> None:
        while ids:
            asked = list(batched(ids[: PAGES_AT_ONCE * calls.PAGE], calls.PAGE, strict=False))
            replies = self._engine.run_many(map(calls.read_page, asked))
            read: list[str] = []
            unread: list[str] = []  # A reply stops early if its entries are large.
            for page_ids, (amount, _) in zip(asked, replies, strict=True):
                read += page_ids[:amount]
                unread += page_ids[amount:]
            self._replace(read, [stored for _, page in replies for stored in page])
            ids[: len(read) + len(unread)] = unread

    def _replace(self, ids: Sequence[str], page: Sequence[StoredEntry]) -> None:
        for tier, versions in self._versions.items():
            if held := [entry_id for entry_id in ids if entry_id in versions]:
                # Delete the old rows first. A failover can roll an entry back to an older version,
                # and `put` would not overwrite a newer row with that version.
                self.stores[tier].delete(held)
            for entry_id in held:
                del versions[entry_id]
                self._expires_ms.pop(entry_id, None)
            if rows := [to_row(stored) for stored in page if stored.entry.tier == tier]:
                self.stores[tier].put(rows)
                versions.update((row.id, row.version) for row in rows)
        for stored in page:
            if stored.entry.expires_ms is not None:
                self._expires_ms[stored.entry.id] = stored.entry.expires_ms
                self._next_expiry_ms = min(self._next_expiry_ms, stored.entry.expires_ms)

    def close(self) -> None:
        """Frees the stores."""
        for store in self.stores.values():
            store.close()


class MemoryIndex(APIBase):
    """A WarmIndex with its lock."""

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self._held: dict[object, tuple[Lock, WarmIndex]] = {}

    @contextmanager
    def current(self) -> Iterator[WarmIndex]:
        """Locks the index, brings it up to date, and yields it."""
        # Keep one index for each `lock_scope`, so that a forked process gets a new index. Another
        # thread may have been updating the inherited index during the fork.
        scope = lock_scope()
        lock, index = self._held.get(scope) or self._held.setdefault(
            scope, (Lock(), WarmIndex(self._engine))
        )
        with lock:
            index.catch_up()
            yield index

    def close(self) -> None:
        """Frees the index."""
        if held := self._held.pop(lock_scope(), None):
            _, index = held
            index.close()
