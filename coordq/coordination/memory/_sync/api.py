# Generated from ../api.py by scripts/generate: do not edit.
"""`client.memory`: a searchable store of what agents decided, tried and learned.

Each entry is in one of three tiers. Hot entries have a TTL, and warm entries do not; both are in
Redis. Warm entries that go unused become cold, and their content moves to the cold store (see
`tiers/`). Every method gets its tenant from `_caller`, and `scopes.py` decides which entries that
tenant may read and write.
"""


# ruff: noqa: A002, PLR0917 - `type` and the other arguments are the fields of an entry

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, Final, Self

from coordq.base import features
from coordq.base.durations import Duration, as_seconds
from coordq.base.ids import Id, is_id, shard_of
from coordq.base.names import check_choice, check_name
from coordq.base.number_validation import whole
from coordq.coordination.memory import calls, json_lines, records, validation
from coordq.coordination.memory._sync import listing
from coordq.coordination.memory._sync.eraser import MemoryEraser
from coordq.coordination.memory.model import (
    AddedEntry,
    MemoryEntry,
    MemoryPage,
    MemoryStats,
    comparable_text,
    former_id,
    new_entry,
)
from coordq.coordination.memory.records import ConsensusRecord, ExpertVote
from coordq.coordination.memory.scopes import (
    ALL,
    GLOBAL,
    MemoryCaller,
    in_tenant,
    is_whole_tenant,
    tenant_of,
    with_inner_scopes,
)
from coordq.coordination.memory.search._sync.memory_search import LIMIT_MAX, MemorySearch
from coordq.coordination.memory.search._sync.warm_index import MemoryIndex
from coordq.coordination.memory.search.embedder import MemoryEmbedder
from coordq.coordination.memory.stores.model import ALL_ROWS, MemoryRow, RowFilter
from coordq.coordination.memory.stores.terms import query_terms
from coordq.coordination.memory.tiers._sync.cold_tier import STORE_ERRORS, ColdTier
from coordq.coordination.memory.tiers._sync.mover import TierMover
from coordq.coordination.memory.validation import TIERS, TYPES, one_or_many
from coordq.coordination.memory.vote_outcomes import OutcomeProtocol
from coordq.coordination.memory.work_history import recorder_settings
from coordq.coordination.memory.work_history._sync import task_summaries
from coordq.coordination.memory.work_history.model import (
    FLEET_EVENT_TAG,
    NEW_RULE,
    SNAPSHOT_NAMESPACE,
    TASK_EVENT_TAG,
    Assignment,
    MemoryRule,
    make_rule,
    snapshot_tag,
)
from coordq.coordination.memory.work_history.recorder_settings import forget_summary
from coordq.coordination.memory.work_history.task_entries import (
    merge_past_work,
    record_entry,
    shared_terms,
    storable,
)
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine.call import Call, chunks
from coordq.engine.sync_concurrency import per_loop, run_in_thread
from coordq.engine.sync_engine import Engine
from coordq.errors import (
    Conflict,
    CoordqError,
    NotFound,
    ReadOnly,
    RedisFull,
    Refused,
    suppress_errors,
)
from coordq.fleet.agents._sync import track_record_cache
from coordq.fleet.agents._sync.selection import update_directory
from coordq.fleet.agents.directory import EXTERNAL, AgentView, Directory, make_query
from coordq.fleet.agents.track_record import AgentResolver, TrackRecord
from coordq.fleet.routing.similarity.embedder import Embedding
from coordq.work.tasks.listing._sync.search import TaskSearch
from coordq.work.tasks.listing.model import Selection
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.origin import tenant_for_memory
from coordq.work.tasks.progress import parse_progress

_SOLUTIONS_MAX: Final = 50
RUNNING_MAX: Final = 10_000
"""The maximum number of running tasks that are read when filtering by agent or tenant."""
RECORDS_MAX: Final = 10_000
"""The maximum number of recently ended tasks that are read per shard and state."""
RECORDS_PAGE: Final = 200

_log = logging.getLogger("coordq")


EXPORT_PAGE: Final = 500


class MemoryAPI(APIBase):
    """The memory that all agents of a fleet share. It needs no model and no search server.

    In a task, listener or hook that runs for a tenant, each method works inside that tenant. It
    reads the tenant's entries and the global ones, and writes a global entry only with
    `scope="global"`. If the current tenant cannot be determined, methods raise Refused
    (`unknown-tenant`).

    Bad arguments raise InvalidInput, and nothing is stored.

    An entry's *strength* is its importance, halved for each week in which nobody has added it or
    found it in a search. Entries that are used often fade more slowly. Once a minute, the leading
    supervisor moves entries to the cold tier if they are weaker than 0.05, superseded, or not among
    the strongest 10,000. A cold entry that is used again can become warm again.

    When no more entries can be moved out, the memory is full, but searching and forgetting still
    work. If Redis has a `maxmemory`, the memory takes about a quarter of it at most, so that tasks
    always have room.

    Tenants share these limits. The weakest entries of the tenant that holds the most become cold
    first, so a high importance cannot push out the entries of others. A tenant that holds more than
    a tenth of the memory gets `memory-full` at 90 % of a limit, which leaves room for the smaller
    ones.
    """

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self._directory = Directory()
        self._index = per_loop(lambda: MemoryIndex(engine))
        self._cold = ColdTier(engine)
        self._mover = TierMover(engine, self._cold)
        self._eraser = MemoryEraser(engine, self._cold)
        self._embedder = MemoryEmbedder()
        self._memory_namespace = "default"
        self._agent: str | None = None
        self._team: str | None = None
        self._tenant: str | None = None
        """The tenant set with `using`, or None to look up the current tenant on each call.

        The lookup is not cached, because the tasks of different tenants share one client.
        """

    def using(
        self,
        namespace: str | None = None,
        *,
        me: str | None = None,
        team: str | None = None,
        tenant: str | None = None,
        embedder: Embedding = None,
    ) -> Self:
        """Returns a view of the memory with the given defaults changed, without calling Redis.

        The default embedder is `COORDQ_MEMORY_EMBEDDER`, or else "semantic" if that extra is
        installed. Its model knows only English, so name a multilingual one for other languages. A
        function must return a vector for each text, and needs only numpy, which the extra `routing`
        installs.

        The memory gets its tenant in the same way as `delay` does, with every client, and also in
        steps, listeners, dependencies and hooks such as `on_end`. A tenant's task cannot read,
        count or delete the entries of another tenant, even by their IDs or with `scope="*"`.

        Code without a tenant, such as a script or the dashboard, can read all scopes. To work for
        one tenant there, call `using(tenant="acme")`, or run `coordq memory search --tenant acme
        --scope '*'`. A task can choose another tenant in the same way, or none with `tenant=""`,
        which is required to forget a global entry.

        Args:
            namespace: A separate part of the memory, such as a project's. Initially "default".
            me: The calling agent, which is the author. Its scope is searched together with
                "global".
            team: The agent's team, whose scope is searched too.
            tenant: The tenant to work for, "" for none, or "*" to read the entries and tasks of all
                tenants. By default each call has the tenant of the running task, as `enqueue` does.
            embedder: "semantic", "lexical", "none", the name of a fastembed model, a function of a
                list of strings, or an object with `name`, `threshold` and `embed`.
        """
        view = copy(self)
        changes = dict[str, object]()
        for kind, name in (("memory_namespace", namespace), ("agent", me), ("team", team)):
            if name is not None:
                changes[f"_{kind}"] = check_name(kind.replace("_", " "), name)
        if tenant is not None:
            changes["_tenant"] = tenant if tenant in ("", ALL) else check_name("tenant", tenant)
        if embedder is not None:
            changes["_embedder"] = MemoryEmbedder(embedder)
        vars(view).update(changes)
        return view

    def add(
        self,
        content: str,
        type: str = "episodic",
        importance: float = 0.5,
        tags: Iterable[str] = (),
        scope: str | None = None,
        *,
        data: Mapping[str, Any] | None = None,
        ttl: Duration | None = None,
    ) -> AddedEntry:
        """Stores an entry, and returns the entry and whether it is new.

        Adding a duplicate increments the existing entry's `count`, merges the tags, and keeps the
        higher importance and the later expiry. Entries are duplicates if they have the same type,
        scope and data, and their content differs at most in the whitespace between words.

        Case and indentation count. This method runs no model, even with an embedder.

        Use the type `episodic` for something that has happened, `semantic` for something that is
        true, `procedural` for how to do something, and `working` for what an agent is doing now.

        Args:
            type: One of working, episodic, semantic, procedural, refinement_trace and
                expert_consensus. Defaults to "episodic".
            importance: How much the entry matters, from 0 to 1. Defaults to 0.5.
            tags: Up to 32 words by which searches can filter.
            scope: "global", "team:<name>", "agent:<name>" or "tenant:<name>". If you omit the name,
                this view's team, agent or tenant is used (see `using`). The default is the view's
                tenant, or "global" if there is no tenant. Each tenant has its own team and agent
                scopes, so only "global" is shared between tenants.
            data: JSON to store with the entry. Its strings are searched too. Content and data
                together are limited to 1 MiB.
            ttl: Seconds until the entry expires, or `math.inf` for never. An expiring entry is in
                the hot tier. By default, `working` entries expire after an hour and others never
                do.

        Raises:
            PayloadTooLarge: The value is too large.
            Refused: The memory is full (`memory-full`).
            RedisFull: Redis has no memory left.
        """
        entry = new_entry(
            content,
            type=type,
            importance=importance,
            tags=tags,
            scope=self._caller().full_scope(scope),
            namespace=self._memory_namespace,
            data=data,
            author=self._agent,
        )
        _, added = self._store(entry, partial(calls.add, ttl=ttl))
        return added

    def _store[T](self, entry: MemoryEntry, call_for: Callable[..., Call[T]]) -> tuple[str, T]:
        """Runs the call that stores an entry. Returns the entry's ID and the call's result.

        An entry that 0.5.0 or earlier has stored keeps its ID, so that it is not stored twice.
        """
        old_id = former_id(entry)
        try:
            added = self._with_room(call_for(entry, former_id=old_id))
        except Conflict as error:
            if "has_former_id" not in error.facts:
                raise
            with suppress(NotFound):
                old = self._cold.get(old_id)
                if comparable_text(old.content) == comparable_text(entry.content):
                    entry = replace(entry, id=old_id)
            added = self._with_room(call_for(entry))
        if isinstance(added, AddedEntry) and self._mover.is_overdue(added):
            self._mover.make_room()
        return entry.id, added

    def _with_room[T](self, call: Call[T]) -> T:
        """Runs a call. If the memory is full, moves entries to the cold tier and tries again."""
        with suppress_errors("memory-full"):
            return self._engine.run(call)
        self._mover.make_room()
        return self._engine.run(call)

    def get(self, entry_id: str, /) -> MemoryEntry:
        """Returns an entry from any tier, scope and namespace, even if it is superseded.

        This does not count as a use of the entry.

        Raises:
            NotFound: There is no such entry, or it is outside the current tenant
                (`memory-entry-not-found`).
            ColdStoreUnreachable: The cold store cannot be reached.
            WrongColdStore: The cold store is not the namespace's own.
        """
        caller = self._caller()
        entry = self._cold.get(validation.check_id(entry_id))
        if not caller.may_read(entry.scope):
            raise NotFound(
                f"The memory of the tenant {caller.tenant!r} has no entry {entry_id}.",
                code="memory-entry-not-found",
                id=entry_id,
            )
        return entry

    def adopt_cold_store(self) -> None:
        """Registers this client's cold store for the whole fleet, to replace a lost store.

        Entries in the old store are no longer found. You do not need this call after restoring a
        backup of the old store.

        Redis records which store the fleet uses, and a process that is configured with a different
        store gets WrongColdStore. If the store is lost and has no backup, call this method to
        continue with an empty store.
        """
        self._cold.bind(force=True)

    def forget(self, entry_id: Id, /) -> bool:
        """Removes an entry from all tiers, for all clients. Returns whether it existed.

        All earlier versions of the entry are removed too, even if they are in another scope.

        You can also pass the ID of a task to remove its outcome from `past_work`. The task's own
        record stays. Entries and tasks of other tenants are treated as missing.

        Raises:
            Refused: The entry is global, and the caller has a tenant (`shared-memory-entry`).
        """
        entry_id = validation.check_forgettable_id(entry_id)
        tenant = self._caller().tenant
        if tenant and not self._belongs_to(tenant, entry_id):
            return False
        if is_id(entry_id):
            return self._eraser.forget_task(entry_id)
        return self._eraser.forget_entries([entry_id])

    def _belongs_to(self, tenant: str, entry_id: str) -> bool:
        """Returns whether an entry or task outcome belongs to the tenant.

        Raises Refused for a global entry.
        """
        if is_id(entry_id):
            outcomes = self._outcomes(tenant, "", RECORDS_MAX)
            return any(outcome.id == entry_id for outcome in outcomes)
        try:
            entry = self.get(entry_id)
        except NotFound:
            return False
        if entry.scope == GLOBAL:
            raise _shared_entry(entry_id, 'forget it for all of them, call using(tenant="")')
        return True

    def forget_scope(self, scope: str, /) -> int:
        """Forgets all entries of a scope in this namespace, as `forget` does. Returns their number.

        Earlier versions of the entries are forgotten too, even in other scopes. Passing
        "tenant:<name>" also forgets the tenant's team and agent scopes, and its `past_work`.
        Entries that are added during the call may stay.

        Raises:
            ColdStoreUnreachable, WrongColdStore: The entries are gone from Redis and from searches,
                but the cold store still has their rows. Repeat the call.
            Refused: The scope is "global", and the caller has a tenant (`shared-memory-entry`).
        """
        # Replace None with "", so that `full_scope` rejects it. None would select the default
        # scope, which could then be erased by accident.
        caller = self._caller()
        scope = caller.full_scope(scope or "")
        if caller.tenant and scope == GLOBAL:
            raise Refused(
                'All tenants share the scope "global". To forget it for all of them, call '
                'using(tenant="").',
                code="shared-memory-entry",
            )
        if is_whole_tenant(scope):
            for outcome in self._outcomes(tenant_of(scope), "", RECORDS_MAX):
                self._engine.run(forget_summary(outcome.id, outcome.data["version"]))
        self._expire()
        return self._eraser.forget_scope(self._memory_namespace, scope)

    def supersede(
        self,
        entry_id: str,
        /,
        content: str | None = None,
        *,
        type: str | None = None,
        importance: float | None = None,
        tags: Iterable[str] | None = None,
        scope: str | None = None,
        data: Mapping[str, Any] | None = None,
        ttl: Duration | None = None,
    ) -> AddedEntry:
        """Adds a new version of an entry and hides the old one from searches, atomically.

        The arguments are those of `add`. Omitted values are copied from the old entry, including
        its data and expiry time. The author is copied too, unless you set `me` with `using`.

        The old entry stays hidden while the new entry exists, even if you add the old content
        again. `get` still returns the old entry, with `superseded_by` set. If the new entry
        expires, the old entry becomes current again.

        If only tags, importance or ttl differ, the id stays, and the entry is changed in place.

        Raises:
            NotFound: There is no such entry (`memory-entry-not-found`).
            Conflict: The entry has already been superseded.
            Refused: The entry is global, and a caller with a tenant has not passed
                `scope="global"` (`shared-memory-entry`).
        """
        caller = self._caller()
        old = self.get(entry_id)
        if caller.tenant and old.scope == GLOBAL and scope != GLOBAL:
            raise _shared_entry(entry_id, 'correct it for all of them, pass scope="global"')
        entry = new_entry(
            old.content if content is None else content,
            type=old.type if type is None else type,
            importance=old.importance if importance is None else importance,
            tags=old.tags if tags is None else tags,
            scope=old.scope if scope is None else caller.full_scope(scope),
            namespace=old.namespace,
            data=old.data if data is None else data,
            author=self._agent or old.author,
        )
        requested = {"importance": importance, "tags": tags, "ttl": ttl}
        kept = [name for name, value in requested.items() if value is None]
        _, added = self._store(entry, partial(calls.supersede, old, ttl=ttl, kept=kept))
        self._mover.update_row(old.id)
        return added

    def search(
        self,
        text: str = "",
        type: str | Iterable[str] | None = None,
        tags: Iterable[str] = (),
        min_importance: float = 0.0,
        scope: str | Iterable[str] | None = None,
        limit: int = 10,
        *,
        without_tags: Iterable[str] = (),
        tiers: Iterable[str] = TIERS,
        count_use: bool = True,
    ) -> list[MemoryEntry]:
        """Returns the entries that best match `text`, by words and, with an embedder, by meaning.

        An entry matches by words if its text, tags or data share a word with `text`. Case and
        accents do not matter, and English words also match by their stem, so "deploy" finds
        "deploying". Common English words such as "the" are ignored. The filters apply before the
        limit.

        For a search by meaning, long texts are divided into passages of up to 500 bytes, and the
        most similar passage counts. If the embedder fails, the search uses only words and logs a
        warning, and `stats().ranking` says why.

        Args:
            text: Plain words, without operators; "" returns the entries that changed last.
            type: One or more entry types.
            tags: Only return entries that have all of these tags.
            scope: One or more scopes, or "*" for all. By default, "global", and the view's team,
                agent and tenant. With a tenant, "*" covers only "global" and that tenant's scopes.
            limit: How many entries to return, 1 to 1,000. Defaults to 10.
            without_tags: Only return entries that have none of these tags.
            tiers: Which of "hot", "warm" and "cold" are searched.
            count_use: Whether the results count as used, which keeps them warm for longer.

        Raises:
            ColdStoreUnreachable: "cold" is among the tiers and cannot be reached. No partial result
                is returned.
            WrongColdStore: The cold store is not the namespace's own.
            PayloadTooLarge: The text has more than 10,000 different words.
        """
        where = replace(
            self._filter(tags, scope, type),
            min_importance=validation.check_fraction("min_importance", min_importance),
            without_tags=validation.check_tags(without_tags),
        )
        chosen = tuple({check_choice("tiers", tier, TIERS) for tier in one_or_many(tiers)})
        return self._search(MemorySearch(text, where, limit, chosen, count_use=count_use))

    def _embed_query(self, search: MemorySearch) -> None:
        """Embeds the query and stores its vector on `search`, if an embedder is enabled."""
        embedder = self._embedder
        if search.text.strip() and embedder.enabled:
            search.vector = run_in_thread(partial(embedder.embed_query, search.text))
            if search.vector and not embedder.is_checked:
                with suppress_errors("invalid-embedding"):
                    self._check_vectors()
            search.embedder = embedder.name
            search.min_similarity = embedder.threshold

    def _search(self, search: MemorySearch) -> list[MemoryEntry]:
        """Runs a search: collects candidates from each tier, and checks them against Redis.

        Searches again if too many candidates turn out to be outdated.
        """
        whole("limit", search.limit, 1, LIMIT_MAX)
        if search.where.matches_nothing or not search.tiers:
            return []
        embedder = self._embedder
        self._embed_query(search)
        may_embed = True
        while True:
            with self._index.get().current() as index:
                unembedded = index.unembedded(embedder.name) if search.vector else []
                if not (unembedded and may_embed):
                    run_in_thread(partial(search.collect, index.stores_of(search.tiers)))
            if unembedded and may_embed:  # Embed outside the lock, so other searches can run.
                may_embed = False
                with suppress_errors(RedisFull, ReadOnly, "memory-full", "invalid-embedding"):
                    self._embed_rows(unembedded)
                continue
            is_behind = "cold" in search.tiers and self._cold.collect(search, embedder)
            if search.vector:
                embedder.report_backlog(is_behind=is_behind or bool(unembedded))
            if search.confirm(self._engine):
                return search.found

    def embed(self) -> int:
        """Embeds all entries that lack a vector from this embedder, and returns their number.

        Call this after adding many entries or changing the embedder. Without this call, each search
        embeds only a few entries, and warns that the rest are matched by words only. Returns 0 if
        there is no embedder.

        An entry that the embedder rejects is logged and counted, and is found by its words only.

        Raises:
            Refused: The memory is full (`memory-full`).
            CoordqError: The embedder fails for all texts (`invalid-embedding`).
            InvalidSetting: The embedder cannot be loaded.
        """
        done: set[str] = set()
        if self._embedder.enabled:
            run_in_thread(self._embedder.load)
            self._check_vectors()
            while ids := self._embed_some() - done:
                done |= ids
            while ids := self._cold.embed_some(self._embedder) - done:
                done |= ids
            self._embedder.report_backlog(is_behind=False)
        return len(done)

    def _check_vectors(self) -> None:
        with self._index.get().current() as index:
            # Select rows that have a vector. `unembedded(name)` returns the rows whose embedder is
            # not `name`, and rows without a vector have the embedder "".
            rows = index.unembedded("")
        with suppress(*STORE_ERRORS):
            rows = rows or self._cold.page("", calls.PAGE, ALL_ROWS)
        run_in_thread(partial(self._embedder.check_stored, rows))

    def _embed_some(self) -> set[str]:
        with self._index.get().current() as index:
            rows = index.unembedded(self._embedder.name)
        return self._embed_rows(rows) if rows else set()

    def _embed_rows(self, rows: Sequence[MemoryRow]) -> set[str]:
        vectors = run_in_thread(partial(self._embedder.embed_rows, rows))
        self._with_room(calls.set_vectors(self._embedder.name, vectors))
        return set(vectors)

    def trace(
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

        The entry's `data` contains the first five arguments and `iteration_count`.
        `data["iterations"]` is always a list, which is empty if you passed a number.

        Args:
            iterations: A list of any JSON values, or just the number of iterations.
        """
        text, data = records.trace_fields(task_id, iterations, final_result, success, duration_ms)
        return self.add(text, "refinement_trace", importance, tags, scope, data=data)

    def consensus(
        self,
        decision: str,
        votes: OutcomeProtocol | Iterable[ExpertVote | Mapping[str, Any]] | Mapping[str, Any],
        rationale: str = "",
        tags: Iterable[str] = (),
        *,
        importance: float = 0.5,
        scope: str | None = None,
    ) -> AddedEntry:
        """Remembers a decision with each vote and reason, as an `expert_consensus`; see `add`.

        With an outcome or a verdict, an agent agrees if it gave the winning answer, whatever that
        was, so word the decision accordingly. Without a majority, nobody agrees.

        Args:
            decision: What was decided.
            votes: An ExpertVote, or a dict of its fields, for each agent; or only counts, such as
                `{"for": 3, "against": 1}`. The same decision with different votes is a separate
                entry. You can also pass the outcome of `synthesize` or a verdict, as an object or
                as JSON. The agents that gave the winning answer then count as agreeing, and the
                first 500 characters of each answer become the vote's reason. Agents without an
                answer are listed in `data["silent"]`.
            rationale: Why the decision was made. For an outcome or a verdict, the default is a
                summary of which answer won.
            tags: As for `add`.
            importance: As for `add`. Defaults to 0.5.
            scope: As for `add`.
        """
        validation.check_text("decision", decision)
        data = records.consensus_data(votes, rationale)
        return self.add(decision, "expert_consensus", importance, tags, scope, data=data)

    def search_consensus(
        self,
        text: str = "",
        min_agreement: float = 0.0,
        tags: Iterable[str] = (),
        limit: int = 10,
        *,
        scope: str | Iterable[str] | None = None,
        count_use: bool = True,
    ) -> list[ConsensusRecord]:
        """Like `search`, but returns decisions with their votes and dissent.

        The reasons given for the votes are searched too.

        Args:
            min_agreement: The minimum share of votes for the decision, from 0 to 1.
        """
        where = replace(
            self._filter(tags, scope, "expert_consensus"),
            min_agreement=validation.check_fraction("min_agreement", min_agreement),
        )
        entries = self._search(MemorySearch(text, where, limit, TIERS, count_use=count_use))
        return [records.read_consensus(entry) for entry in entries]

    # -- Queries about running and past work, plans and solutions ----------------------------------

    def assignments(self, agent: str = "", *, limit: int = 100) -> list[Assignment]:
        """Returns the running tasks of the current tenant, with agent, progress and blockers.

        Args:
            agent: Only return this agent's tasks.
            limit: The maximum number of tasks, from 1 to 10,000. Defaults to 100.
        """
        whole("limit", limit, 1, RUNNING_MAX)
        name = "" if agent == "" else check_name("agent", agent)
        caller = self._caller()
        tasks = self._running(limit if caller.sees_all_tenants and not name else RUNNING_MAX)
        if not caller.sees_all_tenants:
            tasks = [task for task in tasks if task.spec.tenant == caller.tenant]
        update_directory(self._engine, self._directory)
        resolver = AgentResolver(self._directory)
        agents = {task.id: resolver.agent_of_task(task) for task in tasks}
        tasks = [task for task in tasks if name in {"", agents[task.id]}][:limit]
        assignments = []
        for shard in range(self._shards):
            root = keys.root(self._namespace, shard)
            for page in chunks([task for task in tasks if shard_of(task.id) == shard]):
                texts = self._engine.execute(
                    shard, "MGET", *(keys.progress(root, task.id) for task in page)
                )
                assignments += [
                    Assignment(
                        task.id,
                        task.name,
                        task.queue,
                        agents[task.id] or None,
                        (task.worker or "").partition("/")[0],
                        task.since_ms,
                        parse_progress(text),
                    )
                    for task, text in zip(page, texts, strict=True)
                ]
        return sorted(assignments, key=lambda assignment: (assignment.since_ms, assignment.task_id))

    def free_agents(
        self, task: str = "", *, role: str = "", capabilities: Collection[str] = ()
    ) -> list[AgentView]:
        """Returns the online agents that have room for a task, least busy first.

        The filters work as in `client.agents.find`. Load figures are a few seconds old. An outside
        agent is free if it is registered and holds fewer claims than its max_concurrency, which
        counts as 1 if unset.
        """
        query = make_query(task=task, role=role, capabilities=capabilities)
        update_directory(self._engine, self._directory)
        views = [view for view in self._directory.find(query) if view.load < 1]
        if all(view.state != EXTERNAL for view in views):
            return views
        held = Counter(task.worker for task in self._running(RUNNING_MAX))
        return [view for view in views if held[view.name] < (view.max_concurrency or 1)]

    def past_work(self, text: str = "", *, limit: int = 10) -> list[MemoryEntry]:
        """Returns what happened to past tasks, ordered by relevance to `text` and then by recency.

        Three sources are searched:

        - The events that rules have recorded.
        - Each shard's last 10,000 succeeded and failed tasks, while their records exist.
        - Each agent's last success and failure per task name, if the leader is storing track
          records (see `track_records`).

        Results from the last two sources use the task ID as their ID. `data` contains task_id,
        task, queue, event, agent and at_ms. `forget` accepts the ID of any result.

        Only the tasks of the view's tenant are returned. A view without a tenant returns the tasks
        that have no tenant; see `using`.

        Claims of plan items are found for up to 90 days. To keep outcomes for longer, use
        `set_rule`.
        """
        caller = self._caller()
        tenant = ALL if caller.sees_all_tenants else caller.tenant
        # For a tenant, do not search the scope "global", because the task events in it belong to
        # tasks without a tenant.
        scopes = caller.own_scopes() if caller.tenant else None
        if caller.sees_all_tenants:
            scopes = (ALL,)
        kept = self.search(text, "episodic", [TASK_EVENT_TAG], 0, scopes, limit)
        ended = self._outcomes(tenant, text, max(limit, RECORDS_PAGE))
        return merge_past_work(text, ended + kept)[:limit]

    def _outcomes(self, tenant: str, text: str, enough: int) -> list[MemoryEntry]:
        """Returns a tenant's task summaries and ended tasks that share a word with `text`.

        Args:
            enough: Stop reading succeeded tasks after this many matches. The same limit applies
                separately to failed tasks.
        """
        scope = in_tenant(tenant)
        terms = frozenset(query_terms(text))

        def matching(entries: Iterable[MemoryEntry]) -> list[MemoryEntry]:
            own = (entry for entry in entries if tenant == ALL or entry.scope == scope)
            return [entry for entry in own if shared_terms(terms, entry)]

        update_directory(self._engine, self._directory)
        agent_of = AgentResolver(self._directory).agent_of_task
        summaries = matching(task_summaries.read_summaries(self._engine))
        for state in (TaskState.SUCCEEDED, TaskState.FAILED):
            wanted = len(summaries) + enough
            cursor = None
            for _ in range(0, RECORDS_MAX * self._shards, RECORDS_PAGE):
                search = TaskSearch(self._engine, Selection(state))
                page = search.page(RECORDS_PAGE, cursor, max_scanned=RECORDS_PAGE)
                ended = (
                    record_entry(task, agent_of(task))
                    for task in page
                    if not task.expired  # Expired tasks are read from the stored summaries.
                )
                summaries += task_summaries.without_forgotten(self._engine, matching(ended))
                if (cursor := page.cursor) is None or len(summaries) >= wanted:
                    break
        return summaries

    def track_records(self) -> list[TrackRecord]:
        """Returns the outcomes of each agent's last 32 runs of each task, by agent and task name.

        The leader starts storing track records when you add an entry or a rule, or enable
        `prefer_better_agents`. Until then, the records are computed from the last few hundred
        events.
        """
        update_directory(self._engine, self._directory)
        records = track_record_cache.read_records(self._engine, self._directory)
        return sorted(records, key=lambda record: (record.agent, record.task))

    def plan_snapshots(self, plan: str, *, limit: int = 10) -> list[MemoryEntry]:
        """Returns snapshots of a plan, newest first, even if the plan has been deleted.

        The leader takes a snapshot of each changed plan every ten minutes. `data["items"]` maps
        item IDs to title, status, assignee and progress, and `data["left_out"]` counts the items
        that did not fit into 256 KB. At most 24 snapshots are kept per plan, or fewer if all
        snapshots together take too much space. The snapshots of a plan that has run for a tenant
        belong to that tenant.
        """
        view = self.using(SNAPSHOT_NAMESPACE)
        snapshots = view.search(tags=[snapshot_tag(plan)], scope=ALL, limit=1000, count_use=False)
        whole("limit", limit, 1, 1000)
        return sorted(snapshots, key=lambda entry: -entry.created_us)[:limit]

    def snapshot_plan(self, plan: str) -> AddedEntry:
        """Takes a snapshot of a plan now; see `plan_snapshots`.

        Raises:
            NotFound: The plan does not exist (`plan-not-found`).
        """
        with features.loading:
            from coordq.coordination.plans._sync.memory_entry import (
                prune_plan_entries,
                read_plan_entry,
            )
        make_entry = read_plan_entry(self._engine, plan, self._caller().tenant)
        entry = run_in_thread(make_entry)
        added = self._engine.run(calls.add(entry))
        prune_plan_entries(self._engine, entry)
        return added

    def add_solution(
        self, blocker: str, solution: str, *, importance: float = 0.7, scope: str | None = None
    ) -> AddedEntry:
        """Stores the solution to a blocker, as a `procedural` entry tagged `solution`."""
        validation.check_text("blocker", blocker)
        validation.check_text("solution", solution)
        return self.add(
            solution, "procedural", importance, ["solution"], scope, data={"blocker": blocker}
        )

    def solutions(self, blocker: str, *, limit: int = 3) -> list[MemoryEntry]:
        """Returns up to `limit` (1 to 50) entries that may help resolve a blocker, best first.

        This excludes `working` entries, events recorded by rules, and traces of failed attempts.
        """
        validation.check_text("blocker", blocker)
        whole("limit", limit, 1, _SOLUTIONS_MAX)
        types = tuple(name for name in validation.TYPES if name != "working")
        events = (TASK_EVENT_TAG, FLEET_EVENT_TAG)
        where = replace(self._filter((), None), types=types, without_tags=events)
        search = MemorySearch(
            blocker,
            where,
            limit,
            validation.TIERS,
            accepts=lambda entry: entry.data.get("success") is not False,
        )
        return self._search(search)

    def _for_blockers(self, blockers: Iterable[str]) -> list[MemoryEntry]:
        """Returns the `solutions` for the blockers that a handler or outside agent reports.

        On an error, logs it and returns the solutions found so far, so that a failed search never
        fails a task.
        """
        solutions: dict[str, MemoryEntry] = {}
        try:
            for blocker in filter(str.strip, map(storable, blockers)):
                solutions |= {entry.id: entry for entry in self.solutions(blocker)}
        except CoordqError as error:
            _log.warning("the memory was not searched for solutions: %s", error)
        return list(solutions.values())

    def set_rule(
        self,
        name: str,
        events: Collection[str] | None = None,
        *,
        task: str | None = None,
        queue: str | None = None,
        importance: float | None = None,
        tags: Iterable[str] | None = None,
        scope: str | None = None,
        payloads: bool | None = None,
    ) -> MemoryRule:
        """Creates or updates a rule that makes the leader record new events as episodic entries.

        Each event is recorded once, by the first matching rule in name order. Its entry has
        the tags `task-event` or `fleet-event`, and the event's kind. If the rule exists, omitted
        options keep their values. By default, a new rule records the failures of all tasks in all
        queues, with the importance 0.3, in the scope "global", and without payloads.

        A rule misses events if the leader falls behind the event stream by more than 8,192 entries,
        or by more than the stream's age limit. When the memory is 90 % full, the leader stops
        recording until you make room or delete the rule, so use Postgres for a rule that matches
        many events.

        Args:
            name: The name of the rule.
            events: Any of running, succeeded, failed, retrying, cancelled, skipped, released,
                crashed, lease-expired, approved, rejected, requeued, stale-outcome,
                partition-detected and partition-healed. Add refined to record a `refinement_trace`
                entry for each task that ends after several attempts.
            task: A task name pattern, in which * matches any characters.
            queue: A queue name pattern, in which * matches any characters.
            importance: As for `add`.
            tags: As for `add`.
            scope: As for `add`. "agent" means the agent that ran the task, and skips events without
                an agent. The entries of a tenant's tasks always stay inside that tenant.
            payloads: Whether to record the first 500 characters of arguments and result, which may
                be secret.

        Raises:
            Refused: There are 100 rules already.
        """
        given = {
            "events": events,
            "task": task,
            "queue": queue,
            "importance": importance,
            "tags": tags,
            "scope": scope,
            "payloads": payloads,
        }
        earlier = next((rule for rule in self.rules() if rule.name == name), NEW_RULE)
        options = {
            option: getattr(earlier, option) if value is None else value
            for option, value in given.items()
        }
        rule = make_rule(name, namespace=self._memory_namespace, **options)
        return self._engine.run(recorder_settings.set_rule(rule))

    def rules(self) -> list[MemoryRule]:
        """Returns the rules of all namespaces of the memory, by name."""
        settings = self._engine.run(recorder_settings.get_settings())
        return [rule for _, rule in settings.rules]

    def delete_rule(self, name: str) -> bool:
        """Deletes a rule; its entries stay. Returns whether it existed."""
        call = recorder_settings.delete_rule(name)
        existed = name in {rule.name for rule in self.rules()}
        self._engine.run(call)
        return existed

    def prefer_better_agents(self, head_start: Duration = 0.5) -> None:
        """Lets idle agents with a clearly better track record at similar tasks claim a task first.

        The preference applies to workers and to `client.tasks.claim`, and needs a leading
        supervisor. An agent never waits for others if it has fewer than three runs of similar
        tasks, or none in the last ten minutes.

        Tasks count as similar if their names share words.

        Args:
            head_start: How many seconds, at most 10, a new task is reserved for the better agents.
                After that, any agent may claim it. 0 turns the preference off within ten seconds.
                Defaults to 0.5.
        """
        seconds = as_seconds(head_start)
        self._engine.run(recorder_settings.set_head_start(seconds))

    def _running(self, limit: int) -> list[Task]:
        return TaskSearch(self._engine, Selection(TaskState.RUNNING)).page(limit)

    # -- Counting, listing, exporting and importing memory entries ---------------------------------

    def stats(self) -> MemoryStats:
        """Returns this namespace's entry counts by tier and type, and the ranking method in use."""
        counts = self._count_by(self._memory_namespace)
        hot, warm, cold = (counts["tier"].get(tier, 0) for tier in TIERS)
        store = self._cold.describe()
        return MemoryStats(hot, warm, cold, counts["type"], self._embedder.ranking, store)

    def _count_by(self, wanted: str | None) -> dict[str, dict[str, int]]:
        self._expire()
        return listing.read_counts(self._engine, wanted, self._caller())

    def _expire(self) -> None:
        with suppress(ReadOnly):
            while self._engine.run(calls.expire()):
                pass

    def namespaces(self) -> dict[str, int]:
        """Returns the number of entries in each non-empty memory namespace."""
        return (self._count_by(None))["namespace"]

    def scopes(self) -> dict[str, int]:
        """Returns the number of entries in each non-empty scope of this namespace."""
        return (self._count_by(self._memory_namespace))["scope"]

    def list(
        self,
        scope: str | Iterable[str] | None = None,
        *,
        type: str | Iterable[str] | None = None,
        tags: Iterable[str] = (),
        superseded: bool = False,
        limit: int = 100,
        cursor: str | None = None,
    ) -> MemoryPage:
        """Returns a page of entries from all tiers, ordered by ID, without counting them as used.

        An entry that exists throughout the listing appears on exactly one page.

        Args:
            scope: As for `search`.
            type: As for `search`.
            tags: As for `search`.
            superseded: Whether earlier versions are listed too.
            limit: The size of the page, from 1 to 1,000. Defaults to 100.
            cursor: The `next_cursor` of the previous page.

        Raises:
            ColdStoreUnreachable, WrongColdStore: The cold tier cannot be read.
        """
        where = replace(self._filter(tags, scope, type), with_hidden=superseded)
        after = "" if cursor is None else validation.check_id(cursor)
        whole("limit", limit, 1, LIMIT_MAX)
        self._expire()
        return listing.read_page(self._engine, self._cold, where, after, limit)

    def export(
        self, scope: str | Iterable[str] | None = None, *, all_namespaces: bool = False
    ) -> Iterator[str]:
        """Yields a line of JSON for each entry and each earlier version, for `import_`.

        Each line ends with a newline, and contains all fields of the entry except `tier` and
        `version`.

        Args:
            scope: One or more scopes. A tenant's scope includes the scopes of its teams and agents.
                The default is the current tenant's scope, or all scopes if there is no tenant.
            all_namespaces: Whether to export every namespace instead of only this view's.

        Raises:
            ColdStoreUnreachable, WrongColdStore: The cold tier cannot be read.
        """
        if scope is None:
            scope = "tenant" if self._caller().tenant else ALL
        namespace = None if all_namespaces else self._memory_namespace
        named = self._filter((), scope)
        scopes = with_inner_scopes(*named.scopes)
        where = replace(named, scopes=scopes, namespace=namespace, with_hidden=True)
        self._expire()
        after: str | None = ""
        while after is not None:
            page = listing.read_page(self._engine, self._cold, where, after, EXPORT_PAGE)
            for entry in page.entries:
                yield json_lines.encode(entry)
            after = page.next_cursor

    def import_(self, lines: Iterable[str | bytes]) -> dict[str, int]:
        """Stores the entries of an `export`, each in the namespace that its line names.

        All lines are checked before the first is stored. Only `content` is required. Entries that
        already exist are skipped, so an import can be repeated. Importing a later version of an
        existing entry supersedes that entry. Each line's scope is interpreted as in `add`.

        You can write such lines yourself to load existing knowledge. Vectors are not exported, so
        call `embed` afterwards.

        Returns:
            How many entries were `imported`, were `known` already, and have `expired`.

        Raises:
            InvalidInput: A line is not an entry (invalid-memory-entry); the message has its number.
            Refused: There is no room for more (memory-full). The entries before it are stored.
        """
        counts = dict.fromkeys(("imported", "known", "expired"), 0)
        # Maps each ID in the file to the ID that is stored instead, to translate `superseded_by`
        # links. The IDs can differ, because an edited line gets a new ID and an expired line is
        # skipped.
        stored_as: dict[str | None, str | None] = {}
        # The IDs of the entries that may supersede an entry that is already stored. An entry
        # qualifies only if this import created it and all its later versions. Its `superseded_by`
        # links then cannot lead back to the stored entry and form a cycle.
        newer: set[str] = set()
        caller = self._caller()
        parsed = run_in_thread(lambda: json_lines.read(lines, self._memory_namespace, caller))
        for name, line in parsed:
            successor = stored_as.get(line.superseded_by, line.superseded_by)
            entry = replace(line, superseded_by=successor)
            known = "supersede" if successor in newer else "keep"
            entry_id, result = self._store(entry, partial(calls.import_entry, known=known))
            if isinstance(result, AddedEntry) and (successor is None or successor in newer):
                newer.add(entry_id)
            if result == "cold":
                try:
                    self.get(entry_id)
                except NotFound:  # The cold store was lost, so the entry's content is missing.
                    call_for = partial(calls.import_entry, known="replace")
                    _, result = self._store(replace(entry, id=entry_id), call_for)
            stored_as[name] = successor if result == "expired" else entry_id
            skipped = "expired" if result == "expired" else "known"
            counts["imported" if isinstance(result, AddedEntry) else skipped] += 1
        return counts

    def close(self) -> None:
        """Closes the search index and the cold store. The client calls this when it closes."""
        self._index.close()
        run_in_thread(self._cold.close)

    def _caller(self) -> MemoryCaller:
        """Returns the caller's tenant, team and agent. Raises Refused (unknown-tenant)."""
        tenant = tenant_for_memory() if self._tenant is None else self._tenant
        return MemoryCaller(
            tenant="" if tenant == ALL else tenant,
            team=self._team or "",
            agent=self._agent or "",
            sees_all_tenants=tenant == ALL,
        )

    def _filter(self, tags: object, scope: object, type: object = None) -> RowFilter:
        caller = self._caller()
        named = one_or_many(scope)
        scopes = (GLOBAL, *caller.own_scopes()) if scope is None else caller.filter_scopes(*named)
        types = tuple(check_choice("type", name, TYPES) for name in one_or_many(type))
        return RowFilter(
            namespace=self._memory_namespace,
            scopes=scopes,
            tags=validation.check_tags(tags),
            types=types,
            matches_nothing=(scope is not None and not named) or (type is not None and not types),
        )


def _shared_entry(entry_id: str, advice: str) -> Refused:
    return Refused(
        f"The memory entry {entry_id} is global, so all tenants share it. To {advice}.",
        code="shared-memory-entry",
        id=entry_id,
    )
