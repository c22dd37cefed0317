"""The operations by which one replica and Redis exchange edits. They run one at a time.

Edits travel in batches, called deltas, through the plan's Redis stream. A stream that has reached
its size limit is *sealed*, and accepts no more deltas. A replica then replaces the stream with a
snapshot, which is called a *trim*. The stream therefore stays bounded without a supervisor, and a
trim never races against writers.

Each operation may be cancelled at any `await`, because the read cursor and the replica are always
updated together.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from itertools import islice
from typing import Final

from coordq.base import clock, metrics
from coordq.base.ids import new_id
from coordq.coordination.plans import calls
from coordq.coordination.plans.calls import DeltaPage, PlanOptions
from coordq.coordination.plans.keys import plan_origins
from coordq.coordination.plans.model import PlanConflict
from coordq.coordination.plans.replication import storage
from coordq.coordination.plans.replication.stored_plan import (
    StoredPlan,
    new_replica,
    write_conflict,
)
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.engine.codes import PLANS
from coordq.engine.scan import scan_pairs
from coordq.errors import NotFound

REPORT_PAGE: Final = 100
_LOST_WRITES: Final = ("concurrent-write", "not-repeated")
_log = logging.getLogger("coordq.plans")


class ReplicaSync:
    """A replica together with its read position in the stored plan."""

    def __init__(
        self, engine: AsyncEngine, stored: StoredPlan, me: str, options: PlanOptions
    ) -> None:
        self._engine = engine
        self.me = me
        self._options = options
        self.cursor = stored.cursor
        self.replica = new_replica(me, stored.snapshot, options.window_ms)
        self.is_deleted = False
        self.losses = 0
        """How many times this replica has detected that Redis lost edits."""
        self._own_conflicts: dict[str, PlanConflict] = {}
        self._other_conflicts: dict[str, PlanConflict] = {}
        self._reported: set[str] = set()
        self._stream_bytes = 0
        """The size of the deltas since the snapshot."""
        self._merge(stored.deltas)

    @property
    def has_unsent(self) -> bool:
        """Whether this replica has edits that Redis has not acknowledged."""
        return self.replica.unsent > 0

    async def receive(self) -> None:
        """Merges all unread deltas from the stream. Raises NotFound (plan-not-found)."""
        while True:
            page = await self._engine.run(calls.exchange(self.cursor))
            await self._follow(page)
            if self.cursor.is_at_end and page.status != "missing":
                return

    async def resume(self) -> bool:
        """Like `receive`, but returns False instead of reloading or restoring the plan."""
        news = await storage.read_after(self._engine, self.cursor)
        if news:
            self._merge(news.deltas)
            self.cursor = news.cursor
        return news is not None

    async def send(self) -> None:
        """Sends one batch of local edits to Redis, and merges the edits of other replicas.

        If the plan's stream of edits is full, this also tries to compact the plan.
        """
        if self.cursor.is_sealed:
            page = await self._engine.run(calls.exchange(self.cursor))
        elif batch := self.replica.outgoing():
            await self._send_origins()
            call = calls.exchange(
                self.cursor,
                batch.data,
                batch.edits,
                reorders=batch.reorders,
                events=batch.events,
                only_follows_tasks=self.replica.only_follows_tasks,
            )
            page = await self._engine.run(call)
            if page.status == "stored":
                with self.replica.lock:
                    self.replica.acknowledge(batch.upto)
                    if not self.has_unsent:
                        self.replica.unsent_origins = {}
                self._stream_bytes += len(batch.data)
                metrics.PLAN_DELTA_BYTES.add(len(batch.data))
                metrics.PLAN_STATE_BYTES.add(self.cursor.snapshot_bytes + self._stream_bytes)
        else:
            return
        await self._follow(page)
        if self.cursor.is_sealed:
            await self.trim()

    async def trim(self) -> None:
        """Replaces the stream by a snapshot, unless another replica is doing so."""
        base = self.cursor.snapshot_id
        snapshot_id = new_id()
        if not await self._engine.run(calls.begin_trim(self.cursor, snapshot_id)):
            return
        await self.receive()
        if self.cursor.snapshot_id == base:
            await self.report_all()
            snapshot = self.replica.snapshot()
            await self._send_origins()  # The snapshot includes the unsent edits.
            await self._drop_old_origins()
            if not await storage.store_snapshot(
                self._engine, self.cursor, snapshot_id, snapshot, len(self._reported)
            ):
                self._reported = set()  # Resend all conflicts, in case Redis has lost some.
            await self.receive()

    async def _send_origins(self) -> None:
        """Records who has added the new items, before Redis gets the items themselves."""
        with self.replica.lock:
            origins = list(self.replica.unsent_origins.items())
        for page in chunks(origins):
            await self._engine.run(calls.note_origins(self.cursor, page))

    async def _drop_old_origins(self) -> None:
        """Forgets who added the items that are gone. The stream is sealed, so none is added now."""
        shard = self.cursor.shard
        key = plan_origins(keys.root(self._engine.namespace, shard), self.cursor.name)
        items = (await scan_pairs(self._engine, shard, "HSCAN", key)).keys()
        gone = [item for item in items - self.replica.erased_items if item not in self.replica.plan]
        for page in chunks(gone):
            await self._engine.execute(shard, "HDEL", key, *page)

    async def report(self, *, of_others: bool = False) -> None:
        """Stores the conflicts in which this replica took part.

        Args:
            of_others: Whether to also store other writers' conflicts, in case those writers died.
        """
        for conflict in self.replica.take_conflicts(own_items=not of_others):
            # Each replica stores the conflicts that involve its own edits. It also stores every
            # `late-edit` conflict (an edit that came too late for the item's task), because the
            # edit's author may have closed the plan without noticing the conflict.
            if self.me in (conflict.kept_by, conflict.lost_by) or conflict.kind == "late-edit":
                self._own_conflicts[conflict.id] = conflict
            else:
                self._other_conflicts[conflict.id] = conflict
        await self._store_conflicts(self._own_conflicts)
        if of_others:
            await self._store_conflicts(self._other_conflicts)

    async def _store_conflicts(self, pending: dict[str, PlanConflict]) -> None:
        """Stores the pending conflicts, removing each from `pending` once Redis has it."""
        while page := list(islice(pending.values(), REPORT_PAGE)):
            rows = [write_conflict(conflict) for conflict in page]
            await self._engine.run(calls.add_conflicts(self.cursor, rows))
            for conflict in page:
                del pending[conflict.id]
                self._reported.add(conflict.id)

    async def report_all(self) -> None:
        """Sends Redis every conflict that this replica knows, including those in the snapshot.

        Redis detects duplicate reports by conflict ID, but forgets an ID after the plan has been
        compacted twice. Reporting an old conflict again renews its ID, so it is never listed twice.
        """
        with self.replica.lock:
            conflicts = self.replica.conflicts()
            # While there are unsent edits, do not report conflicts between recent writes, because
            # the winner may still change. An unsent write that wins now would lose if the plan were
            # compacted before the write reached Redis.
            if self.has_unsent:
                hints = (conflict for conflict in conflicts if conflict.kind not in _LOST_WRITES)
                conflicts = [*self.replica.generation.base.conflicts, *hints]
        self._other_conflicts |= {
            conflict.id: conflict for conflict in conflicts if conflict.id not in self._reported
        }
        await self.report(of_others=True)

    async def compare_digest(self) -> bool:
        """Checks that all replicas have the same content hash, and logs an error if not.

        Returns False, without checking, if this replica still has edits to send or read.
        """
        with self.replica.lock:
            if self.has_unsent or not self.cursor.is_at_end:
                return False
            digest = self.replica.digest()
        if await self._engine.run(calls.compare_digest(self.cursor, digest, self.me)):
            text = "replicas of plan %s differ after the same edits; call trim() on the correct one"
            _log.error(text, self.cursor.name)
        return True

    def deleted_error(self) -> NotFound:
        """Returns the error that is raised when a deleted plan is used."""
        name = self.cursor.name
        return NotFound(
            f"Plan {name!r} was deleted or has expired. Open it again to create a new plan.",
            code="plan-not-found",
            name=name,
        )

    async def _follow(self, page: DeltaPage) -> None:
        """Acts on a reply of plans/exchange: merges its deltas, or reloads the plan."""
        if page.status == "deleted":
            self.is_deleted = True
            self.replica.read_only = "it was deleted or has expired"
            raise self.deleted_error()
        if page.status == "missing":
            await self._engine.run(calls.create(self.cursor, self.cursor.id, self._options))
        elif page.status in ("trimmed", "lost"):
            await self._reload(page)
        else:
            known = len(self.replica.generation.log)
            self._merge(page.deltas)
            self._record_convergence(known)
            self.cursor = page.cursor

    async def _reload(self, page: DeltaPage) -> None:
        in_redis = page.cursor
        if page.status == "lost" or in_redis.generation <= self.cursor.generation:
            self.losses += 1
            _log.warning("Redis has lost edits of plan %s; they are sent again", in_redis.name)
        # If Redis has lost the whole plan, this replica restores it from its own state.
        if self.cursor.snapshot_id and not in_redis.snapshot_id and in_redis.last == PLANS.START:
            await storage.store_snapshot(self._engine, in_redis, new_id(), self.replica.snapshot())
        stored = await storage.load(self._engine, in_redis)
        if stored.cursor.snapshot_id != self.cursor.snapshot_id:
            # Discard the pending conflicts. The replica that wrote the new snapshot has already
            # reported them.
            self.replica.take_conflicts()
            self._own_conflicts = {}
            self._other_conflicts = {}
        self.replica.rebase(stored.snapshot, stored.deltas)
        self.cursor = stored.cursor
        self._reported = set()
        self._stream_bytes = sum(map(len, stored.deltas))

    def _record_convergence(self, known: int) -> None:
        """Records in a metric how long other writers' edits took to reach this replica.

        Args:
            known: The index of the first new write in the replica's log.
        """
        now_ms = clock.redis_now_ms()
        own = f"{self.replica.writer}#"
        made_ms = {write.edit: write.at_ms for write in self.replica.generation.log[known:]}
        for edit, at_ms in made_ms.items():
            if not edit.startswith(own):
                metrics.PLAN_CONVERGENCE.observe(max(0, now_ms - at_ms) / 1000)

    def _merge(self, deltas: Sequence[bytes]) -> None:
        self._stream_bytes += sum(map(len, deltas))
        if deltas and (refused := self.replica.merge(deltas)):
            _log.warning("plan %s: %d damaged deltas are left out", self.cursor.name, refused)
