"""`client.memory`: what agents decided, tried and learned."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

# ruff: noqa: A002, PLR0917 - `type` and the other arguments are the fields of an entry

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final, Self, TypeVar

from coordq.base.ids import is_id
from coordq.base.names import check_choice, check_name
from coordq.base.number_validation import whole
from coordq.base.untrusted_data import read_each, read_int
from coordq.coordination.memory import calls, records, validation
from coordq.coordination.memory import keys as memory_keys
from coordq.coordination.memory.model import AddedEntry, MemoryEntry, MemoryStats, new_entry
from coordq.coordination.memory.records import ConsensusRecord, ExpertVote
from coordq.coordination.memory.search.embedder import MemoryEmbedder
from coordq.coordination.memory.search.steps import LIMIT_MAX, MemorySearch
from coordq.coordination.memory.search.warm_index import AsyncMemoryIndex
from coordq.coordination.memory.stores.model import MemoryRow, RowFilter
from coordq.coordination.memory.tiers.cold_tier import STORE_ERRORS, ColdTier
from coordq.coordination.memory.tiers.mover import TierMover
from coordq.coordination.memory.tiers.retention import TierExplanation
from coordq.coordination.memory.validation import GLOBAL, TIERS, TYPES, one_or_many
from coordq.coordination.memory.work_history import task_summaries
from coordq.coordination.memory.work_history.api import AsyncWorkHistoryAPI
from coordq.coordination.memory.work_history.model import TASK_EVENT_TAG
from coordq.coordination.memory.work_history.recorder_settings import forget_summary
from coordq.engine import keys
from coordq.engine.async_concurrency import per_loop, run_in_thread
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE, Call
from coordq.engine.replication import replicated
from coordq.errors import (
    InvalidInput,
    InvalidOption,
    NotFound,
    NotReplicated,
    ReadOnly,
    RedisAccessDenied,
    RedisFull,
    Refused,
    is_error,
    suppress_errors,
)
from coordq.fleet.routing.similarity.embedder import Embedding

T = TypeVar("T")
EMBED_S: Final = 0.25
"""For so long a search embeds entries that have no vector yet."""


class AsyncMemoryAPI(AsyncWorkHistoryAPI):
    """The memory that all agents of a fleet share. It needs no model and no search server.

    Bad arguments raise InvalidInput, and nothing is stored.
    """

    def __init__(self, engine: AsyncEngine) -> None:
        super().__init__(engine)
        self._index = per_loop(lambda: AsyncMemoryIndex(engine))
        self._cold = ColdTier(engine)
        self._mover = TierMover(engine, self._cold)
        self._embedder = MemoryEmbedder()
        self._memory_namespace = "default"
        self._agent: str | None = None
        self._team: str | None = None

    def using(
        self,
        namespace: str | None = None,
        *,
        me: str | None = None,
        team: str | None = None,
        embedder: Embedding = None,
    ) -> Self:
        """Returns a view with other defaults; what is not given stays. It costs no call.

        namespace: a separate part of the memory, such as a project's; at first "default".
        me, team: the calling agent, which is the author, and its team. Their scopes are searched
            together with "global".
        embedder: an embedder, a function of a list of texts, "semantic", "lexical" or "none".
        """
        view, changes = copy(self), dict[str, object]()
        for kind, name in (("memory_namespace", namespace), ("agent", me), ("team", team)):
            if name is not None:
                changes[f"_{kind}"] = check_name(kind.replace("_", " "), name)
        if embedder is not None:
            changes["_embedder"] = MemoryEmbedder(embedder)
        vars(view).update(changes)
        return view

    async def add(
        self,
        content: str,
        type: str = "episodic",
        importance: float = 0.5,
        tags: Iterable[str] = (),
        scope: str | None = None,
        *,
        data: Mapping[str, Any] | None = None,
        ttl: float | timedelta | None = None,
    ) -> AddedEntry:
        """Remembers a text, and returns the entry and whether it is new.

        A known entry is counted again; it gains the tags, and keeps the higher importance and the
        longer life. Case and white space make no new entry; another type, scope or data does.

        type: working, episodic, semantic, procedural, refinement_trace or expert_consensus.
        importance: from 0 to 1. tags: up to 32.
        scope: "global" (default), "team:<name>", "agent:<name>"; "team" and "agent" are the view's.
        data: JSON that is kept with it; its texts are searched too. With the content at most 1 MiB.
        ttl: seconds after which it is gone; such an entry is hot. An hour for `working`, else none.

        Raises PayloadTooLarge, Refused (memory-full), RedisFull.
        """
        entry = new_entry(
            content,
            type=type,
            importance=importance,
            tags=tags,
            scope=GLOBAL if scope is None else self._scope(scope),
            namespace=self._memory_namespace,
            data=data,
            author=self._agent,
        )
        return await self._store(entry, ttl)

    async def _store(
        self, entry: MemoryEntry, ttl: float | timedelta | None, supersedes: str = ""
    ) -> AddedEntry:
        added = await self._with_room(calls.add(entry, ttl=ttl, supersedes=supersedes))
        if self._mover.is_overdue(added):
            await self._mover.make_room()
        return added

    async def _with_room(self, call: Call[T]) -> T:
        try:
            return await self._engine.run(call)
        except Refused as error:
            if not is_error(error, "memory-full"):
                raise
            await self._mover.make_room()
            return await self._engine.run(call)

    async def get(self, entry_id: str, /) -> MemoryEntry:
        """Returns an entry of any tier, scope and namespace, also a superseded one.

        It counts no use. Raises NotFound (memory-entry-not-found), ColdStoreUnreachable,
        WrongColdStore.
        """
        found = await self._engine.run(calls.read([validation.check_id(entry_id)]))
        return found[0].entry if found else await self._cold.get(entry_id)

    async def explain(self, entry_id: str, /) -> TierExplanation:
        """Says why an entry is in its tier, and how strong it is. Raises the errors of `get`."""
        return await self._cold.explain(await self.get(entry_id))

    async def adopt_cold_store(self) -> None:
        """Makes this client's cold store the fleet's, after the old one is lost.

        Entries in the old store are no longer found. A restored backup of it needs no such call.
        """
        await self._cold.bind(force=True)

    async def forget(self, entry_id: str, /) -> bool:
        """Removes an entry from all tiers, for all clients. Returns whether there was one.

        It also takes the id of a task from `past_work`, which then no longer shows that outcome.
        The task's own record stays.

        Where Redis has a replica, it waits for that. Raises NotReplicated if none confirms, and
        behind Sentinel also if none is connected: the entry is gone, but a failover may undo that.
        """
        if is_id(validation.check_forgettable_id(entry_id)):
            ended = await task_summaries.ended_version(self._engine, entry_id)
            return await self._forget_confirmed(entry_id, forget_summary(entry_id, ended))
        await self._forget_outcome(entry_id)  # first: the wait for the replica then covers both
        try:
            found, version = await self._forget_confirmed(entry_id, calls.forget(entry_id))
        except NotReplicated:
            await self._cold.forget(entry_id)
            raise
        if version:
            await self._cold.forget(entry_id)
        return found

    async def _forget_confirmed(self, entry_id: str, call: Call[T]) -> T:
        """Runs a call that forgets; where Redis has a replica, waits for it. Raises NotReplicated.

        Behind Sentinel a replica is required: a master without one may have been replaced by it.
        """
        needs_replica = self._engine.address.kind == "sentinel"
        try:
            result, confirmed = await self._engine.run(replicated(call, lambda one, ok: (one, ok)))
        except NotReplicated:
            result, confirmed = await self._engine.run(call), not needs_replica
        except (InvalidOption, RedisFull, RedisAccessDenied):  # it cannot wait
            result, confirmed = await self._engine.run(call), True
        if not confirmed:
            raise NotReplicated(
                f"The memory entry {entry_id} is forgotten, but no replica has confirmed that, so "
                "a failover may bring it back. Check the replicas, and forget it again.",
                ids=[entry_id],
            )
        return result

    async def _forget_outcome(self, entry_id: str) -> None:
        """Else the summary of a task would take the place of a rule's entry in `past_work`."""
        if not await self._has_tag(entry_id, TASK_EVENT_TAG):
            return
        try:
            data = (await self.get(entry_id)).data
        except (NotFound, *STORE_ERRORS) as error:  # forgetting works without the store
            if not is_error(error, "memory-entry-not-found", *STORE_ERRORS):
                raise
            return
        task_id, version = str(data.get("task_id")), data.get("version")
        if data.get("event") in task_summaries.OUTCOMES and isinstance(version, int):
            await self._engine.run(forget_summary(task_id, version))

    async def _has_tag(self, entry_id: str, tag: str) -> bool:
        """Whether an entry of any tier has a tag. It does not need the cold store."""
        key = memory_keys.memory_known(keys.root(self._namespace, calls.SHARD))
        state = await self._engine.execute(calls.SHARD, "HGET", key, entry_id)
        return tag.encode() in (state or b"").rpartition(b" ")[2].split(b",")

    async def supersede(
        self,
        entry_id: str,
        /,
        content: str,
        *,
        type: str | None = None,
        importance: float | None = None,
        tags: Iterable[str] | None = None,
        scope: str | None = None,
        data: Mapping[str, Any] | None = None,
        ttl: float | timedelta | None = None,
    ) -> AddedEntry:
        """Adds an entry and hides an older one from searches, in one step.

        Type, importance, tags and scope are those of the old entry unless given; see `add`. The old
        one stays hidden if it is added again, and `get` shows its `superseded_by`.

        Raises NotFound (memory-entry-not-found), and Conflict if another entry has superseded it.
        """
        old = await self.get(entry_id)
        entry = new_entry(
            content,
            type=old.type if type is None else type,
            importance=old.importance if importance is None else importance,
            tags=old.tags if tags is None else tags,
            scope=old.scope if scope is None else self._scope(scope),
            namespace=old.namespace,
            data=data,
            author=self._agent,
        )
        if entry.id == old.id:
            raise InvalidInput(
                f"The entry {old.id} cannot supersede itself. Change more than case and white "
                "space, or forget it and add it again.",
                code="invalid-memory-entry",
                field="content",
            )
        added = await self._store(entry, ttl, old.id)
        await self._mover.update_row(old.id)
        return added

    async def search(
        self,
        text: str = "",
        type: str | Iterable[str] | None = None,
        tags: Iterable[str] = (),
        min_importance: float = 0.0,
        scope: str | Iterable[str] | None = None,
        limit: int = 10,
        *,
        tiers: Iterable[str] = TIERS,
        count_use: bool = True,
    ) -> list[MemoryEntry]:
        """Returns the entries that fit a text best: by words and, with an embedder, by meaning.

        text: plain words, without operators; "" returns the entries that changed last.
        type: one or several. tags: an entry must have all. limit: 1 to 1,000.
        scope: one, several, or "*" for all. Default: "global", and the view's team and agent.
        tiers: which of "hot", "warm" and "cold" are searched.
        count_use: whether the results count as used, which keeps them warm for longer.

        With "cold" it raises ColdStoreUnreachable or WrongColdStore rather than return a part.
        """
        where = replace(
            self._filter(tags, scope),
            types=tuple(check_choice("type", one, TYPES) for one in one_or_many(type)),
            min_importance=validation.check_fraction("min_importance", min_importance),
        )
        chosen = tuple({check_choice("tiers", tier, TIERS) for tier in one_or_many(tiers)})
        return await self._search(
            MemorySearch(text, where, limit, chosen or TIERS, count_use=count_use)
        )

    async def _search(self, search: MemorySearch) -> list[MemoryEntry]:
        validation.check_text("text", search.text, may_be_empty=True)
        whole("limit", search.limit, 1, LIMIT_MAX)
        embedder = self._embedder
        if search.text.strip() and embedder.enabled and await run_in_thread(embedder.load):
            (search.vector,) = await run_in_thread(lambda: embedder.embed([search.text]))
            search.embedder, search.min_similarity = embedder.name, embedder.threshold
        may_embed = bool(search.vector)
        while True:
            async with self._index.get().current() as index:
                unembedded = index.unembedded(embedder.name) if may_embed else []
                if not unembedded:
                    await run_in_thread(partial(search.collect, index.stores_of(search.tiers)))
            may_embed = False
            if unembedded:  # outside the lock, so that other searches do not wait for the model
                with suppress_errors(RedisFull, ReadOnly, "memory-full"):
                    await self._embed_rows(unembedded)
                continue
            if "cold" in search.tiers:
                await self._cold.collect(search)
            if await search.confirm(self._engine):
                return search.found

    async def embed(self) -> int:
        """Gives all entries a vector of this embedder. Returns how many had none.

        `add` runs no model, and each search embeds for a quarter of a second. Until then an entry
        is found by its words only. So call this after many adds. Without an embedder it returns 0.

        Raises Refused (memory-full).
        """
        done: set[str] = set()
        if await run_in_thread(self._embedder.load):
            while ids := await self._embed_some() - done:
                done |= ids
            while ids := await self._cold.embed_some(self._embedder) - done:
                done |= ids
        return len(done)

    async def _embed_some(self) -> set[str]:
        async with self._index.get().current() as index:
            rows = index.unembedded(self._embedder.name)
        return await self._embed_rows(rows) if rows else set()

    async def _embed_rows(self, rows: Sequence[MemoryRow]) -> set[str]:
        vectors = await run_in_thread(lambda: self._embedder.embed_rows(rows, EMBED_S))
        await self._with_room(calls.set_vectors(self._embedder.name, vectors))
        return set(vectors)

    async def trace(
        self,
        task_id: str,
        iterations: Sequence[Any] | int,
        final_result: Any,
        success: bool,  # noqa: FBT001 - a fact, not a switch
        duration_ms: float,
        tags: Iterable[str] = (),
        *,
        importance: float = 0.5,
        scope: str | None = None,
    ) -> AddedEntry:
        """Remembers how a result was refined, as a `refinement_trace`; see `add`.

        iterations: a list of any JSON values, or only their number.
        The entry's `data` has the first five arguments, with a list, and `iteration_count`.
        """
        text, data = records.trace_fields(task_id, iterations, final_result, success, duration_ms)
        return await self.add(text, "refinement_trace", importance, tags, scope, data=data)

    async def consensus(
        self,
        decision: str,
        votes: Iterable[ExpertVote | Mapping[str, Any]] | Mapping[str, int],
        rationale: str = "",
        tags: Iterable[str] = (),
        *,
        importance: float = 0.5,
        scope: str | None = None,
    ) -> AddedEntry:
        """Remembers a decision with each vote and reason, as an `expert_consensus`; see `add`.

        Args:
            decision: what was decided.
            votes: an ExpertVote, or a dict of its fields, for each agent; or only counts, such as
                `{"for": 3, "against": 1}`. The same decision with other votes is another entry.
            rationale: why.
            tags: as for `add`.
            importance: as for `add`.
            scope: as for `add`.
        """
        validation.check_text("decision", decision)
        data = records.consensus_data(votes, rationale)
        return await self.add(decision, "expert_consensus", importance, tags, scope, data=data)

    async def search_consensus(
        self,
        text: str = "",
        min_agreement: float = 0.0,
        tags: Iterable[str] = (),
        limit: int = 10,
        *,
        scope: str | Iterable[str] | None = None,
    ) -> list[ConsensusRecord]:
        """Returns decisions with their votes and dissent, like `search`; reasons are searched too.

        min_agreement: the least share of votes for the decision, from 0 to 1.
        """
        where = replace(
            self._filter(tags, scope),
            types=("expert_consensus",),
            min_agreement=validation.check_fraction("min_agreement", min_agreement),
        )
        found = await self._search(MemorySearch(text, where, limit, TIERS))
        return [records.read_consensus(entry) for entry in found]

    async def stats(self) -> MemoryStats:
        """Returns the number of entries in this namespace by tier and type, and how it ranks."""
        counts = await self._count_by(self._memory_namespace)
        hot, warm, cold = (counts["tier"].get(tier, 0) for tier in TIERS)
        store = await self._cold.describe()
        return MemoryStats(hot, warm, cold, counts["type"], self._embedder.ranking, store)

    async def _count_by(self, wanted: str | None) -> dict[str, dict[str, int]]:
        """Counts the entries of one or all namespaces by namespace, scope, type and tier."""
        with suppress(ReadOnly):
            while await self._engine.run(calls.expire()):
                pass
        key = memory_keys.memory_counts(keys.root(self._namespace, calls.SHARD))
        stored: dict[bytes, bytes] = {}
        cursor = None
        while cursor != 0:
            reply = await self._engine.execute(
                calls.SHARD, "HSCAN", key, cursor or 0, "COUNT", PAGE
            )
            cursor = int(reply[0])
            stored.update(zip(reply[1][::2], reply[1][1::2], strict=True))
        totals = {name: Counter[str]() for name in ("namespace", "scope", "type", "tier")}

        def read(group: bytes, count: bytes) -> tuple[dict[str, str], int]:
            return dict(zip(totals, group.decode().split(" "), strict=True)), read_int(count, 0)

        for group, count in read_each("memory counter", read, stored.items()):
            if wanted in (None, group["namespace"]):
                for name, value in group.items():
                    totals[name][value] += count
        return {name: dict(sorted(counter.items())) for name, counter in totals.items()}

    async def namespaces(self) -> dict[str, int]:
        """Returns the namespaces of the memory that have entries, and how many."""
        return (await self._count_by(None))["namespace"]

    async def scopes(self) -> dict[str, int]:
        """Returns the scopes of this namespace that have entries, and how many."""
        return (await self._count_by(self._memory_namespace))["scope"]

    async def close(self) -> None:
        """Frees the index. The client does this when it closes."""
        await self._index.close()
        await run_in_thread(self._cold.close)

    def _scope(self, scope: object) -> str:
        if scope not in ("agent", "team"):
            return validation.check_scope(scope)
        name = self._agent if scope == "agent" else self._team
        if name is None:
            raise InvalidOption(
                f"scope={scope!r} needs a name: give '{scope}:<name>', or call "
                f"using({'me' if scope == 'agent' else scope}=...).",
                option="scope",
            )
        return f"{scope}:{name}"

    def _filter(self, tags: object, scope: object) -> RowFilter:
        own = [kind for kind, name in (("team", self._team), ("agent", self._agent)) if name]
        scopes = one_or_many(scope) or (GLOBAL, *own)
        return RowFilter(
            namespace=self._memory_namespace,
            scopes=() if "*" in scopes else tuple(map(self._scope, scopes)),
            tags=validation.check_tags(tags),
        )
