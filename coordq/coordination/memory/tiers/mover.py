"""Moves entries between the warm and the cold tier.

An entry becomes cold in two steps:

1. The entry is copied to the cold store.
2. A script removes its text from Redis, unless the entry has changed since it was copied.

Nothing is lost if a process dies between the steps, or if several processes move the same entry. If
the entry is forgotten during a move, its tombstone stops the copy from bringing it back.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from coordq.base.content_hash import digest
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
from coordq.coordination.memory.tiers.calls import BATCH, Action, Sized
from coordq.coordination.memory.tiers.cold_tier import TOMBSTONE_MS, ColdTier
from coordq.coordination.memory.tiers.retention import WARM_STRENGTH, strength, surplus
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.errors import CoordqError, RedisFull

CLIENT_BACKOFF_MS: Final = 10_000
"""How long other clients wait before making room, after one client has tried to do so.

The period starts when that client begins moving entries, or finds nothing to evict.
"""
REVIEW_MAX: Final = 1000
"""The maximum number of entries in the ZSET `memory_keys.memory_review`.

This must match the limit in lua/memory/lib/memory.lua.
"""
VECTOR_BYTES_MAX: Final = 4 * 16_000
_log = logging.getLogger("coordq")


class TierMover:
    """Moves memory entries between tiers.

    Methods may raise STORE_ERRORS. When used by the leading supervisor, they may also raise
    StaleEpoch.
    """

    def __init__(
        self, engine: AsyncEngine, cold: ColdTier, counts: Counter[str] | None = None
    ) -> None:
        self._engine = engine
        self.counts: Counter[str] = Counter() if counts is None else counts
        self._cold = cold

    async def maintain(self) -> None:
        """Moves recently used entries to the warm tier, and the weakest entries to the cold tier.

        Entries are ranked by `retention.strength`. The leader calls this method periodically.
        """
        sized = await entries_in_redis(self._engine)
        try:
            sized = await self._review(sized)
        # Redis filled up while entries were moving from cold to warm. Reload the list of entries in
        # Redis and continue, because the next step frees space by making entries cold.
        except RedisFull:
            sized = await entries_in_redis(self._engine)
        await self._demote(sized)

    def is_overdue(self, added: AddedEntry) -> bool:
        """Returns whether this client should move entries to the cold tier after adding an entry.

        Normally the leading supervisor moves them. A client steps in if the warm tier is well over
        its limits, or if the agents' memory has nearly used up its share of Redis's `maxmemory`.
        """
        limits = self._cold.limits
        has_too_many = added._warm_entries > 1.1 * limits.warm  # noqa: SLF001
        is_too_large = added._redis_bytes > 1.5 * limits.warm_bytes  # noqa: SLF001
        return added._near_limit or ((has_too_many or is_too_large) and added.entry.tier == "warm")  # noqa: SLF001

    async def is_due(self) -> bool:
        """Whether the warm tier is so full that the leader should move entries at once."""
        status = await self._engine.run(tier_calls.tier_status())
        near_limit = retention.is_near_limit(status.used_bytes, status.limit_bytes)
        can_move = status.warm > 0 and (await self._cold.chosen()).store is not None
        return status.warm > 1.02 * self._cold.limits.warm or (near_limit and can_move)

    async def make_room(self) -> None:
        """Moves surplus warm entries to the cold tier, and logs any error.

        Does nothing if another client is already moving entries, or recently failed to move any.
        """
        command = self._cold.command
        key = memory_keys.memory_moving
        try:
            if await command("SET", key, 1, "NX", "PX", CLIENT_BACKOFF_MS):
                before = self.counts["archive"]
                await self._demote(await entries_in_redis(self._engine))
                if self.counts["archive"] > before:
                    await command("DEL", key)
        except CoordqError as error:
            _log.warning("warm memory entries cannot become cold: %s", error)

    async def evict_for(self, scope: str, size: int, tier: str) -> None:
        """Makes room for an entry of `size` bytes that was rejected because the memory is full.

        Deletes entries of tenants that use more space than the new entry's tenant. Entries that
        could move to a cold store instead are never deleted.
        """
        command = self._cold.command
        owner = retention.owner_of(scope)
        key = partial(memory_keys.memory_refused, owner=digest(owner))
        # A recent scan found nothing to evict for this tenant, so do not scan again yet.
        if await command("EXISTS", key):
            return
        sized = await entries_in_redis(self._engine)
        status = await self._engine.run(tier_calls.tier_status())
        hot = _in_tier(sized, "hot")
        if tier == "hot" and len(hot) >= calls.TIER_MAX:
            amounts = [(entry, 1) for entry, _ in hot]
            leaving = retention.entries_to_evict(owner, 1, amounts, status.now_ms)
        else:
            can_move = status.has_store or (await self._cold.chosen()).store is not None
            leaving = _entries_to_evict_by_size(owner, size, hot if can_move else sized, status)
        if not leaving:
            await command("SET", key, 1, "PX", CLIENT_BACKOFF_MS)
        await self._drop(status.identity or tier_calls.IN_REDIS, leaving, "the full memory")

    async def update_row(self, entry_id: str) -> None:
        """Copies an entry's state to its cold store row, if any. Errors are logged."""
        cold = self._cold
        try:
            store, _ = await cold.open()
            if store is None or not await cold.blocking(store.get, [entry_id]):
                return
            states = await cold.states([entry_id.encode()])
            lasting = [state for state in states if state.tier != "hot"]
            await self._copy(store, await self._with_texts(store, lasting))
        except CoordqError as error:
            _log.warning("the row of memory entry %s was not updated yet: %s", entry_id, error)

    async def restore(self) -> bool:
        """Registers one page of cold store rows in Redis, as needed after Redis lost its data.

        Returns whether more pages may follow.
        """
        cold = self._cold
        store, status = await cold.open()
        if store is None:
            return False
        if not status.has_store and len(await cold.blocking(store.page, "", 1)) > 0:
            await cold.bind()
        after = await cold.command("HGET", memory_keys.memory_store, "restore_after")
        if after is None or status.used_bytes > status.limit_bytes:
            return False
        rows = await cold.blocking(store.page, after.decode(errors="replace"), BATCH)
        entries = [stored.entry for stored in read_stored(rows)]
        deadline_ms = status.now_ms + TOMBSTONE_MS // 2
        last = rows[-1].id if rows else ""
        self.counts["restore"] += await self._engine.run(
            tier_calls.restore(cold.epoch, deadline_ms, last, entries)
        )
        return bool(rows)

    async def _demote(self, sized: Sized) -> None:
        """Makes warm entries cold if their `strength` is too low or the warm tier is too full.

        Without a cold store, cold entries stay in Redis. If there are too many, the entries with
        the lowest strength are deleted.
        """
        cold = self._cold
        limits = self._cold.limits
        now_ms, room = await self._time_and_room(sized)
        leaving = self._entries_to_demote(_in_tier(sized, "warm"), now_ms, room)
        still_here = [entry for entry, _ in sized if entry.tier == "cold"]
        if not leaving and not still_here:
            return
        store, identity = await cold.bind()
        if store is not None:
            await self._archive(store, identity, [*leaving, *still_here])
            return
        if await self._move(identity, "archive", leaving):
            sized = await entries_in_redis(self._engine)
        kept = _in_tier(sized, "cold")
        weakest = surplus(kept, now_ms, limits.cold, limits.cold_bytes)
        await self._drop(identity, weakest, await cold.describe())

    async def _drop(self, identity: str, entries: list[MemoryEntry], place: str) -> None:
        """Deletes entries to free space, and logs which tenants owned them."""
        if dropped := await self._move(identity, "drop", entries):
            owners = Counter(retention.owner_of(entry.scope) for entry in entries)
            named = ", ".join(f"{owner} ({count})" for owner, count in owners.most_common(5))
            text = "%d memory entries are deleted from %s. They belonged to the largest owners: %s"
            _log.warning(text, dropped, place, named)

    async def _time_and_room(self, sized: Sized) -> tuple[int, int | None]:
        """Returns the Redis time, and how many bytes `maxmemory` leaves for the warm tier.

        The byte count is None if `maxmemory` is unset, or if there is no cold store to move entries
        to.
        """
        status = await self._engine.run(tier_calls.tier_status())
        if not status.limit_bytes or (await self._cold.chosen()).store is None:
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
            in_redis = [(entry, size + retention.TEXT_BYTES) for entry, size in strong]
            over = max(over, surplus(in_redis, now_ms, limits.warm, room), key=len)
        return weak + over

    async def _archive(
        self, store: MemoryStoreProtocol, identity: str, entries: list[MemoryEntry]
    ) -> None:
        """Copies entries to the cold store, and then removes their content from Redis.

        Skips any entry that has changed since the caller read it.
        """
        judged = {entry.id: entry for entry in entries}
        ids = list(judged)
        while ids:
            amount, page = await self._engine.run(calls.read_page(ids))
            del ids[:amount]
            page = [
                stored for stored in page if stored.entry.version == judged[stored.entry.id].version
            ]
            copied, forgotten = await self._copy(store, page)
            await self._move(identity, "archive", [judged[entry_id] for entry_id in copied])
            await self._move(identity, "drop", [judged[entry_id] for entry_id in forgotten])

    async def _copy(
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
        lasting = {state.id for state in await self._cold.states(successors) if state.tier != "hot"}
        copies = [
            stored
            if stored.entry.superseded_by in lasting
            else replace(stored, entry=replace(stored.entry, superseded_by=None))
            for stored in page
        ]
        return await self._cold.blocking(_put, store, copies)

    async def _move(self, identity: str, action: Action, entries: list[MemoryEntry]) -> int:
        changed = 0
        for batch in chunks(entries, BATCH):
            call = tier_calls.move(self._cold.epoch, identity, action, batch)
            changed += await self._engine.run(call)
        self.counts[action] += changed
        return changed

    async def _review(self, sized: Sized) -> Sized:
        """Reviews the cold entries that were recently used, and moves the best to the warm tier.

        Entries are compared by their `strength` score. Their rows in the cold store are updated
        too. Returns the entries that are in Redis afterwards.
        """
        cold = self._cold
        ids = await cold.command("ZRANGE", memory_keys.memory_review, 0, REVIEW_MAX)
        warm = _in_tier(sized, "warm")
        now_ms, room = await self._time_and_room(sized)
        for batch in chunks(ids, BATCH):
            store, status = await cold.open()
            entries = await cold.states(batch)
            cold_entries = [entry for entry in entries if entry.tier == "cold"]
            with_texts = await self._with_texts(store, cold_entries)
            warm += [(stored.entry, _size(stored)) for stored in with_texts]
            staying_cold = {entry.id for entry in self._entries_to_demote(warm, now_ms, room)}
            if store is not None:
                await self._copy(store, with_texts)
            for stored in with_texts:
                if stored.entry.id not in staying_cold:
                    self.counts["promote"] += await self._engine.run(
                        tier_calls.promote(cold.epoch, stored)
                    )
            await self._move(status.identity, "review", entries)
        return await entries_in_redis(self._engine) if ids else sized

    async def _with_texts(
        self, store: MemoryStoreProtocol | None, entries: list[MemoryEntry]
    ) -> list[StoredEntry]:
        """Loads the content of the entries from the cold store, falling back to Redis."""
        by_id = {entry.id: entry for entry in entries}
        rows = {} if store is None else await self._cold.blocking(store.get, list(by_id))
        with_texts = []
        ids = [entry_id for entry_id in by_id if entry_id not in rows]
        for stored in read_stored(list(rows.values())):
            old = stored.entry
            entry = replace(by_id[old.id], content=old.content, data=old.data, author=old.author)
            with_texts.append(replace(stored, entry=entry))
        while ids:
            amount, page = await self._engine.run(calls.read_page(ids))
            del ids[:amount]
            with_texts += page
        return with_texts


async def entries_in_redis(engine: AsyncEngine) -> Sized:
    """Returns (entry, size) pairs for all entries whose content is stored in Redis.

    The returned entries contain only their metadata.
    """
    sized: Sized = []
    after = None
    while after != b"":
        after, page = await engine.run(tier_calls.list_states(after or b""))
        sized += page
    return sized


def _entries_to_evict_by_size(
    owner: str, size: int, deletable: Sized, status: tier_calls.TierStatus
) -> list[MemoryEntry]:
    """Returns the entries to evict for a new entry when the memory has reached a size limit."""
    overhead = retention.STATE_BYTES + retention.TEXT_BYTES
    over_share = status.used_bytes + size + overhead - status.limit_bytes
    if status.limit_bytes and over_share > 0:
        bound = status.limit_bytes
        needed = max(over_share, size + overhead)
    # The size limit of the hot and warm tiers together was reached. Delete only hot entries,
    # because warm entries can become cold instead.
    else:
        deletable = _in_tier(deletable, "hot")
        bound = calls.BYTES_MAX
        needed = size + overhead
    amounts = [(entry, own_size + overhead) for entry, own_size in deletable]
    # Evict nothing if the deletable entries fill at most a third of the limit. The memory is then
    # probably full because the cold store is down, so other entries cannot leave Redis.
    if sum(amount for _, amount in amounts) <= bound / 3:
        return []
    return retention.entries_to_evict(owner, needed, amounts, status.now_ms)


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
