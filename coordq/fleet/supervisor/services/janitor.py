"""Deletes tasks, events and flows whose retention is over, and unused queues and tenants."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import ClassVar, Final

from coordq.engine.call import SMALL_PAGE, Call, chunks, make_room
from coordq.fleet.supervisor.leader_service import LeadershipTerm, ShardService, Work
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.work.flows.status.calls import cleanup as cleanup_flows
from coordq.work.tasks.calls.maintenance import cleanup, remove_unused_queues
from coordq.work.tasks.queues.stats import queue_names, read_workers
from coordq.work.tasks.tenants.calls import list_tenants, remove_unused_tenants

PAGE_PAUSE_S: Final = 0.02
"""The pause between two cleanup batches, so that Redis can serve other clients."""
ROOM_EVERY_S: Final = 5.0
WALK_EVERY_S: Final = 60.0
QUEUES_EVERY_S: Final = 600.0
UNUSED_QUEUE_MS: Final = 86_400_000
TENANTS_EVERY_S: Final = 3600.0
UNUSED_TENANT_MS: Final = 30 * 86_400_000


class Janitor(ShardService):
    """Deletes data according to the leader's retention settings. Flows have their own retention."""

    name: ClassVar[str] = "janitor"

    def __init__(self, settings: SupervisorSettings, unused_ms: int = UNUSED_QUEUE_MS) -> None:
        super().__init__()
        self._unused_ms = unused_ms
        self._dead_ms = round(settings.dead_retention_s * 1000)
        self._events_ms = round(settings.event_retention_s * 1000)
        self._cursors: dict[int, bytes] = {}

    def reset(self, term: LeadershipTerm) -> None:
        """Restarts the cleanup scan from the beginning."""
        self._cursors.clear()

    def loops(self, term: LeadershipTerm) -> list[Work]:
        """Returns the cleanup loops for tasks, flows, unused queues, unused tenants and memory."""
        flows = [partial(self._delete_flows, term, shard) for shard in range(term.shards)]
        unused = [partial(self.remove_queues, term), partial(self.remove_tenants, term)]
        return [*super().loops(term), *flows, *unused, partial(self._make_room, term)]

    async def _make_room(self, term: LeadershipTerm) -> float:
        """Deletes expendable data when Redis is nearly full.

        Clients also free memory this way, but only after one of their writes has failed.
        """
        rooms = await term.engine.run_on_shards(make_room)
        return PAGE_PAUSE_S if any(room.has_deleted for room in rooms) else ROOM_EVERY_S

    async def remove_queues(self, term: LeadershipTerm) -> float:
        """Removes the queues that no worker serves, and that are unused on all shards."""
        call = partial(remove_unused_queues, unused_ms=self._unused_ms, epoch=term.epoch)
        workers = await read_workers(term.engine)
        served = {name for worker in workers for name in worker.typed_info.queues}
        candidates = set(await queue_names(term.engine)) - served
        if removed := await _remove_unused(term, call, candidates):
            await term.engine.run_on_shards(call, "markers")
            self.counts["queues"] += removed
        return QUEUES_EVERY_S

    async def remove_tenants(self, term: LeadershipTerm) -> float:
        """Removes the tenants that have been unused on all shards for 30 days.

        A tenant is kept if it has a backlog, or a configured weight in any queue.
        """
        call = partial(remove_unused_tenants, unused_ms=UNUSED_TENANT_MS, epoch=term.epoch)
        tenants = list(chain(*await term.engine.run_on_shards(list_tenants)))
        in_use = {tenant.name for tenant in tenants if tenant.backlog or tenant.queues}
        candidates = {tenant.name for tenant in tenants} - in_use
        if removed := await _remove_unused(term, call, candidates):
            self.counts["tenants"] += removed
        return TENANTS_EVERY_S

    async def _delete_flows(self, term: LeadershipTerm, shard: int) -> float:
        """Deletes one batch of an expired flow's data. Returns the seconds until the next batch."""
        page = await term.run(cleanup_flows(shard, epoch=term.epoch))
        self.counts["flows"] += page.flows
        self.counts["flow_tasks"] += page.tasks
        if page.due_in_ms is None:
            return WALK_EVERY_S
        return min(WALK_EVERY_S, max(PAGE_PAUSE_S, page.due_in_ms / 1000))

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Deletes one batch of expired dead letters, expired events and unused ready-task lists."""
        call = cleanup(
            shard,
            self._cursors.get(shard, b""),
            dead_ms=self._dead_ms,
            events_ms=self._events_ms,
            epoch=term.epoch,
        )
        page = await term.run(call)
        self._cursors[shard] = page.cursor
        for counter in ("dead_letters", "events", "ready_lists"):
            if amount := getattr(page, counter):
                self.counts[counter] += amount
        ended = not page.cursor and page.dead_letters < SMALL_PAGE
        return WALK_EVERY_S if ended else PAGE_PAUSE_S


async def _remove_unused(
    term: LeadershipTerm,
    call: Callable[[int, str, Iterable[str]], Call[set[str]]],
    candidates: set[str],
) -> int:
    """Removes the candidates that are unused on every shard, and returns how many."""
    removed = 0
    for names in chunks(sorted(candidates), 100):
        if unused := set.intersection(*await term.engine.run_on_shards(call, "find", names)):
            await term.engine.run_on_shards(call, "remove", unused)
            removed += len(unused)
    return removed
