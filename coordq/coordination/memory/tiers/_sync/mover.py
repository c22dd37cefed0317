# Generated from ../mover.py by scripts/generate: do not edit.
"""Moves entries between the warm and the cold tier.

An entry becomes cold in two steps:

1. The entry is copied to the cold store.
2. A script removes its text from Redis, unless the entry has changed since it was copied.

Nothing is lost if a process dies between the steps, or if several processes move the same entry. If
the entry is forgotten during a move, its tombstone stops the copy from bringing it back.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Final

from coordq.base.untrusted_data import read_each
from coordq.coordination.memory import calls
from coordq.coordination.memory import keys as memory_keys
from coordq.coordination.memory.model import AddedEntry, MemoryEntry, StoredEntry
from coordq.coordination.memory.search.rows import read_stored, to_row
from coordq.coordination.memory.stores.model import (
    MemoryRow,
    MemoryStoreProtocol,
    is_scaled,
    read_numbers,
    split_vector,
)
from coordq.coordination.memory.tiers import calls as tier_calls
from coordq.coordination.memory.tiers import retention
from coordq.coordination.memory.tiers._sync.cold_tier import TOMBSTONE_MS, ColdTier
from coordq.coordination.memory.tiers.calls import BATCH, Action, Sized
from coordq.coordination.memory.tiers.retention import WARM_STRENGTH, TierLimits, strength, surplus
from coordq.engine.call import as_text, chunks
from coordq.engine.codes import MEMORY
from coordq.engine.sync_engine import Engine
from coordq.errors import CoordqError, RedisFull

CLIENT_BACKOFF_MS: Final = 10_000
"""How long other clients wait before making room, after one client has tried to do so.

The period starts when that client begins moving entries.
"""
VECTOR_BYTES_MAX: Final = 4 * 16_000
_log = logging.getLogger("coordq")


class TierMover:
    """Moves memory entries between tiers.

    Methods may raise STORE_ERRORS. When used by the leading supervisor, they may also raise
    StaleEpoch.
    """

    def __init__(self, engine: Engine, cold: ColdTier, counts: Counter[str] | None = None) -> None:
        self._engine = engine
        self.counts: Counter[str] = Counter() if counts is None else counts
        self._cold = cold

    def maintain(self) -> None:
        """Moves recently used entries to the warm tier, and the weakest entries to the cold tier.

        Entries are ranked by `retention.strength`. The leader calls this method periodically.
        """
        sized = entries_in_redis(self._engine)
        try:
            sized = self._review(sized)
        # Redis filled up while entries were moving from cold to warm. Reload the list of entries in
        # Redis and continue, because the next step frees space by making entries cold.
        except RedisFull:
            sized = entries_in_redis(self._engine)
        self._demote(sized)

    def is_overdue(self, added: AddedEntry) -> bool:
        """Returns whether this client should move entries to the cold tier after adding an entry.

        Normally the leading supervisor moves them. A client steps in if the warm tier is well over
        its limits, or if the agents' memory has nearly used up its share of Redis's `maxmemory`.
        """
        limits = self._cold.limits
        has_too_many = added._warm_entries > 1.1 * limits.warm  # noqa: SLF001
        is_too_large = added._redis_bytes > 1.5 * limits.warm_bytes  # noqa: SLF001
        return added._near_limit or ((has_too_many or is_too_large) and added.entry.tier == "warm")  # noqa: SLF001

    def is_due(self) -> bool:
        """Whether the warm tier is so full that the leader should move entries at once."""
        status = self._engine.run(tier_calls.tier_status())
        near_limit = retention.is_near_limit(status.used_bytes, status.limit_bytes)
        can_move = status.warm > 0 and (self._cold.chosen()).store is not None
        return can_move and (near_limit or status.warm > 1.02 * self._cold.limits.warm)

    def make_room(self) -> None:
        """Moves surplus warm entries to the cold tier, and logs any error.

        Does nothing if another client is already moving entries, or recently failed to move any.
        """
        command = self._cold.command
        key = memory_keys.memory_moving
        try:
            if command("SET", key, 1, "NX", "PX", CLIENT_BACKOFF_MS):
                before = self.counts["archive"]
                self._demote(entries_in_redis(self._engine))
                if self.counts["archive"] > before:
                    command("DEL", key)
        except CoordqError as error:
            _log.warning("warm memory entries cannot become cold: %s", error)

    def update_row(self, entry_id: str) -> None:
        """Copies an entry's state to its cold store row, if any. Errors are logged."""
        cold = self._cold
        try:
            store, _ = cold.open()
            if store is None or not cold.blocking(store.get, [entry_id]):
                return
            states = cold.states([entry_id.encode()])
            lasting = [state for state in states if state.tier != "hot"]
            self._copy(store, self._with_texts(store, lasting))
        except CoordqError as error:
            _log.warning("the row of memory entry %s was not updated yet: %s", entry_id, error)

    def restore(self) -> bool:
        """Registers one page of cold store rows in Redis, as needed after Redis lost its data.

        Returns whether more pages may follow.
        """
        cold = self._cold
        store, status = cold.open()
        if store is None:
            return False
        if not status.has_store and len(cold.blocking(store.page, "", 1)) > 0:
            cold.bind()
        after = cold.command("HGET", memory_keys.memory_store, "restore_after")
        if after is None or status.used_bytes > status.limit_bytes:
            return False
        rows = cold.blocking(store.page, as_text(after), BATCH)
        entries = [stored.entry for stored in read_stored(rows)]
        deadline_ms = status.now_ms + TOMBSTONE_MS // 2
        last = rows[-1].id if rows else ""
        self.counts["restore"] += self._engine.run(
            tier_calls.restore(cold.epoch, deadline_ms, last, entries)
        )
        return bool(rows)

    def _demote(self, sized: Sized) -> None:
        """Makes warm entries cold if their `strength` is too low or the warm tier is too full.

        Without a cold store, cold entries stay in Redis. Once that tier is full, further entries
        stay warm, until the warm tier is full too and rejects new ones.
        """
        cold = self._cold
        now_ms, room = self._time_and_room(sized)
        leaving = self._entries_to_demote(_in_tier(sized, "warm"), now_ms, room)
        still_here = [entry for entry, _ in sized if entry.tier == "cold"]
        if not leaving and not still_here:
            return
        store, identity = cold.bind()
        if store is not None:
            self._archive(store, identity, [*leaving, *still_here])
            return
        self._move(identity, "archive", _that_fit(leaving, sized, cold.limits))

    def _time_and_room(self, sized: Sized) -> tuple[int, int | None]:
        """Returns the Redis time, and how many bytes `maxmemory` leaves for the warm tier.

        The byte count is None if `maxmemory` is unset, or if there is no cold store to move entries
        to.
        """
        status = self._engine.run(tier_calls.tier_status())
        if not status.limit_bytes or (self._cold.chosen()).store is None:
            return status.now_ms, None
        return status.now_ms, retention.warm_room(sized, status.used_bytes, status.limit_bytes)

    def _entries_to_demote(self, sized: Sized, now_ms: int, room: int | None) -> list[MemoryEntry]:
        """Returns the entries to move from the warm tier to the cold tier.

        An entry moves if its `strength` is below WARM_STRENGTH, or if the warm tier has no room for
        it.
        """
        strong: Sized = []
        weak = []
        for entry, size in sized:
            if strength(entry, now_ms) < WARM_STRENGTH:
                weak.append(entry)
            else:
                strong.append((entry, size))
        limits = self._cold.limits
        over = surplus(strong, now_ms, limits.warm, limits.warm_bytes)
        if room is not None:
            in_redis = [(entry, size + MEMORY.TEXT_BYTES) for entry, size in strong]
            over = max(over, surplus(in_redis, now_ms, limits.warm, room), key=len)
        return weak + over

    def _archive(
        self, store: MemoryStoreProtocol, identity: str, entries: list[MemoryEntry]
    ) -> None:
        """Copies entries to the cold store, and then removes their content from Redis.

        Skips any entry that has changed since the caller read it.
        """
        judged = {entry.id: entry for entry in entries}
        ids = list(judged)
        while ids:
            amount, page = self._engine.run(calls.read_page(ids))
            del ids[:amount]
            page = [
                stored for stored in page if stored.entry.version == judged[stored.entry.id].version
            ]
            copied, forgotten = self._copy(store, page)
            self._move(identity, "archive", [judged[entry_id] for entry_id in copied])
            self._move(identity, "drop", [judged[entry_id] for entry_id in forgotten])

    def _copy(
        self, store: MemoryStoreProtocol, page: Sequence[StoredEntry]
    ) -> tuple[list[str], list[str]]:
        """Writes entries to the cold store.

        An entry may be superseded by a newer entry that will expire. Its row then omits
        `superseded_by`, and only Redis records the link. That way, the row needs no update when the
        newer entry expires.

        Returns:
            The IDs of the stored entries, and the IDs of the entries rejected as forgotten.
        """
        successors = [
            stored.entry.superseded_by.encode() for stored in page if stored.entry.superseded_by
        ]
        lasting = {state.id for state in self._cold.states(successors) if state.tier != "hot"}
        copies = [
            stored
            if stored.entry.superseded_by in lasting
            else replace(stored, entry=replace(stored.entry, superseded_by=None))
            for stored in page
        ]
        return self._cold.blocking(_put, store, copies)

    def _move(self, identity: str, action: Action, entries: list[MemoryEntry]) -> int:
        changed = 0
        for batch in chunks(entries, BATCH):
            call = tier_calls.move(self._cold.epoch, identity, action, batch)
            changed += self._engine.run(call)
        self.counts[action] += changed
        return changed

    def _review(self, sized: Sized) -> Sized:
        """Reviews the cold entries that were recently used, and moves the best to the warm tier.

        Entries are compared by their `strength` score. Their rows in the cold store are updated
        too. Returns the entries that are in Redis afterwards.
        """
        cold = self._cold
        ids = cold.command("ZRANGE", memory_keys.memory_review, 0, MEMORY.REVIEW_MAX)
        warm = _in_tier(sized, "warm")
        now_ms, room = self._time_and_room(sized)
        for batch in chunks(ids, BATCH):
            store, status = cold.open()
            entries = cold.states(batch)
            cold_entries = [entry for entry in entries if entry.tier == "cold"]
            with_texts = self._with_texts(store, cold_entries)
            warm += [(stored.entry, _size(stored)) for stored in with_texts]
            staying_cold = {entry.id for entry in self._entries_to_demote(warm, now_ms, room)}
            if store is not None:
                self._copy(store, with_texts)
            for stored in with_texts:
                if stored.entry.id not in staying_cold:
                    self.counts["promote"] += self._engine.run(
                        tier_calls.promote(cold.epoch, stored)
                    )
            self._move(status.identity, "review", entries)
        return entries_in_redis(self._engine) if ids else sized

    def _with_texts(
        self, store: MemoryStoreProtocol | None, entries: list[MemoryEntry]
    ) -> list[StoredEntry]:
        """Loads the content of the entries from the cold store, falling back to Redis."""
        by_id = {entry.id: entry for entry in entries}
        rows = {} if store is None else self._cold.blocking(store.get, list(by_id))
        with_texts = []
        ids = [entry_id for entry_id in by_id if entry_id not in rows]
        for stored in read_stored(list(rows.values())):
            old = stored.entry
            entry = replace(by_id[old.id], content=old.content, data=old.data, author=old.author)
            with_texts.append(replace(stored, entry=entry))
        while ids:
            amount, page = self._engine.run(calls.read_page(ids))
            del ids[:amount]
            with_texts += page
        return with_texts


def entries_in_redis(engine: Engine) -> Sized:
    """Returns (entry, size) pairs for all entries whose content is stored in Redis.

    The returned entries contain only their metadata.
    """
    sized: Sized = []
    after = None
    while after != b"":
        after, page = engine.run(tier_calls.list_states(after or b""))
        sized += page
    return sized


def _that_fit(entries: list[MemoryEntry], sized: Sized, limits: TierLimits) -> list[MemoryEntry]:
    """Returns as many of `entries` as fit into a cold tier that is kept in Redis."""
    sizes = {entry.id: size for entry, size in sized}
    cold_sizes = [size for _, size in _in_tier(sized, "cold")]
    room_bytes = limits.cold_bytes - sum(cold_sizes)
    candidates = entries[: max(0, limits.cold - len(cold_sizes))]
    totals = accumulate(sizes[entry.id] for entry in candidates)
    return [entry for entry, total in zip(candidates, totals, strict=True) if total <= room_bytes]


def _in_tier(sized: Sized, tier: str) -> Sized:
    return [(entry, size) for entry, size in sized if entry.tier == tier]


def _size(stored: StoredEntry) -> int:
    return len(calls.encode_body(stored.entry).encode()) + len(stored.vector)


def _put(store: MemoryStoreProtocol, page: Sequence[StoredEntry]) -> tuple[list[str], list[str]]:
    """Writes entries to the store. Returns the IDs stored and the IDs rejected as forgotten."""
    rows = read_each("memory entry", _cold_row, ((stored.entry.id, stored) for stored in page))
    store.put(rows)
    stored = store.get(row.id for row in rows)
    return list(stored), [row.id for row in rows if row.id not in stored]


def _cold_row(_id: str, stored: StoredEntry) -> MemoryRow:
    """Builds a row, dropping a corrupt vector that would make Postgres reject the whole batch."""
    row = to_row(replace(stored, entry=replace(stored.entry, tier="cold")))
    if "\0" in "".join((row.id, row.type, row.scope, row.namespace, *row.tags)):
        raise ValueError("a name contains NUL")
    size = len(row.vector)
    fits = size and size % 4 == 0 and len(split_vector(row.vector)[0]) <= VECTOR_BYTES_MAX
    if fits and "\0" not in row.embedder and is_scaled(read_numbers(row.vector)):
        return row
    return replace(row, embedder="", vector=b"")
