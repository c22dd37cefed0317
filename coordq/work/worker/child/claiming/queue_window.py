"""Chooses queues and routes for each claim of a child that has too many for one call.

A claim that named thousands of queues would block Redis. So the `TaskConsumer` of such a child
claims only from *candidates*, the queues that may have ready tasks. A queue becomes a candidate
when the stream `events` or `wakeups` mentions it, or when a *sweep*, which checks all queues, finds
tasks in it. The queue stops being a candidate when a claim has emptied it.

A child can also have too many *routes*, which are task names with their required roles (see
`claim_filter.py`). Each claim then names just one queue, and the first routes that have ready tasks
in it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Final

from coordq.base import clock, features
from coordq.engine import keys
from coordq.engine.async_engine import SharedConnection
from coordq.engine.call import PAGE, as_text, chunks
from coordq.engine.schema import read_time
from coordq.errors import CoordqError
from coordq.work.tasks.calls.claim import ClaimRequest, ClaimResult, join_routes
from coordq.work.tasks.events.model import read_entry
from coordq.work.worker.child.claiming.claim_filter import (
    PAIRS_MAX,
    QUEUES_MAX,
    ROUTES_MAX,
    ClaimFilter,
)

SWEEP_S: Final = 30
"""How often all queues are checked for ready tasks, in case a notification was lost."""
SWEEP_RETRY_S: Final = 1
"""How often all queues are checked while the `wakeups` stream cannot be created."""
SWEEP_AT_ONCE: Final = 0.0
WAKEUPS_MAX: Final = 1000
WAKEUPS_TTL_S: Final = 4 * SWEEP_S
BLOCK_MAX_S: Final = 1
"""The longest that a stream read blocks.

Keep this short. Another loop in this child may find a queue with tasks, and the blocked loop
notices that only after the read returns.
"""
READ_PAUSE_S: Final = 0.02
"""The pause after a stream read that found nothing relevant.

Entries accumulate during the pause, so fewer reads are needed.
"""
_NO_NEW_TASK: Final = frozenset({"running", "succeeded", "failed", "cancelled"})


class QueueWindow:
    """Tracks which queues of one shard may have ready tasks.

    Call `select` before each claim, and `record_claim` after it.
    """

    def __init__(self, root: str, claim_filter: ClaimFilter) -> None:
        self._root = root
        self._filter = claim_filter
        self._lock = asyncio.Lock()
        self._positions: dict[bytes, bytes] = {}
        """Maps each stream key to the ID of the last entry that was read."""
        self._served = ""
        """The routes (see `claim_filter.py`) that the child served when it last checked all queues.

        If they change, all queues are checked again.
        """
        self._routes: set[str] = set()
        self._sweep_at = SWEEP_AT_ONCE
        self._candidates: dict[str, object] = {}
        """The queues that may have ready tasks, each mapped to a unique marker object.

        A queue gets a new marker whenever new tasks are announced for it. `record_claim` compares
        the markers from before and after a claim call, to detect tasks that arrived in between.
        """
        self._selected: dict[str, dict[str, object]] = {}
        """The queues requested by each claim call in flight, keyed by the calling loop's name."""
        self._last_routes: dict[str, str] = {}
        """The routes (see `claim_filter.py`) that the last claim call requested from each queue.

        Used only if the child serves more routes than fit into one call.
        """

    @property
    def _has_many_routes(self) -> bool:
        return len(self._routes) > ROUTES_MAX

    @property
    def _may_have_tasks(self) -> bool:
        return bool(self._candidates) or self._sweep_at == SWEEP_AT_ONCE

    async def select(self, connection: SharedConnection, request: ClaimRequest) -> ClaimRequest:
        """Returns the request, narrowed to the most preferred queues that may have ready tasks."""
        if not self._filter.is_large:
            return request
        async with self._lock:
            # Ignore errors here. The caller may commit outcomes in the same call as this claim, and
            # raising would prevent that commit. If an error persists, the `wait` method reports it.
            with suppress(CoordqError):
                if request.served != self._served or clock.monotonic() >= self._sweep_at:
                    await self._sweep(connection, request.served)
                await self._read_streams(connection)
            queues = self._filter.order(self._candidates)[: self._queues_per_claim()]
            self._selected[request.claimant] = {queue: self._candidates[queue] for queue in queues}
        if not self._has_many_routes:
            return replace(request, queues=" ".join(queues))

        # Always claim the tasks that were rerouted to this child's code version. Their entry,
        # "#<hash>", comes first in `served` if it is present.
        first_route, _, _ = request.served.lstrip().partition(" ")
        routes = [first_route] if first_route.startswith("#") else []
        if queues:
            with suppress(CoordqError):
                routes += await self._ready_routes(connection, queues[0])
        return replace(request, queues=" ".join(queues), served=join_routes(routes))

    def _queues_per_claim(self) -> int:
        if self._has_many_routes:
            return 1
        route_count = max(1, len(self._routes))
        return min(QUEUES_MAX, PAIRS_MAX // route_count)

    def record_claim(self, request: ClaimRequest, claimed: ClaimResult) -> bool:
        """Forgets the queues that a claim has emptied, unless new tasks arrived meanwhile.

        Returns:
            Whether to claim again at once.
        """
        is_emptied = not claimed.more and not claimed.is_held_back
        if self._has_many_routes:
            # The claim call covered only some of the queue's routes, so other routes may still have
            # tasks. Treat the queue as empty only if this call found nothing and asked for the same
            # routes as the previous call.
            has_same_routes = self._last_routes.get(request.queues) == request.served
            if claimed.claims or not has_same_routes:
                is_emptied = False
            self._last_routes[request.queues] = request.served
        selected = self._selected.pop(request.claimant, {})
        for queue, token in selected.items():
            if is_emptied and self._candidates.get(queue) is token:
                del self._candidates[queue]
        return self._may_have_tasks and not claimed.is_held_back

    async def wait(self, connection: SharedConnection, timeout_s: float) -> None:
        """Waits until a queue may have tasks, or for `timeout_s`."""
        deadline = clock.monotonic() + timeout_s
        while (left_s := deadline - clock.monotonic()) > 0:
            await self._read_streams(connection, block_s=min(left_s, BLOCK_MAX_S))
            if self._may_have_tasks:
                return
            await asyncio.sleep(READ_PAUSE_S)

    def _add_candidate(self, queue: str) -> None:
        self._candidates[queue] = object()

    async def _sweep(self, connection: SharedConnection, served: str) -> None:
        """Checks all queues for ready tasks.

        Notifications from before this check are no longer needed, and are skipped.
        """
        self._routes = set(served.split())
        self._sweep_at = clock.monotonic() + SWEEP_S

        # Create the `wakeups` stream. The Lua scripts write to this stream only if it exists, so
        # fleets that never read it pay nothing.
        wakeups = keys.wakeups(self._root)
        create = ("XADD", wakeups, "MAXLEN", "~", WAKEUPS_MAX, "*", "e", "")
        if not await connection.attempt(create, ("EXPIRE", wakeups, WAKEUPS_TTL_S)):
            self._sweep_at = clock.monotonic() + SWEEP_RETRY_S  # Redis may be full

        began_ms = read_time(await connection.execute("TIME"))
        for queues in chunks(self._filter.weights):
            checks = [("EXISTS", keys.ready_index(self._root, queue)) for queue in queues]
            replies = await connection.attempt(*checks)
            if not replies:
                replies = [True] * len(queues)  # If the check failed, any queue may have tasks.
            for queue, has_tasks in zip(queues, replies, strict=True):
                if has_tasks:
                    self._add_candidate(queue)

        # Continue reading the event streams from the time when this check of all queues began. That
        # catches any task that became ready during the check.
        position = b"%d" % (began_ms - 1)
        self._positions = {key.encode(): position for key in (wakeups, keys.events(self._root))}
        self._served = served

    async def _read_streams(self, connection: SharedConnection, *, block_s: float = 0) -> None:
        """Reads new stream entries, to learn which queues may have tasks.

        Blocks up to `block_s`.
        """
        arguments = [b"COUNT", b"%d" % PAGE]
        if block_s:
            block_ms = int(block_s * 1000) + 1  # 0 would block for ever
            arguments += [b"BLOCK", b"%d" % block_ms]
        arguments += [b"STREAMS", *self._positions, *self._positions.values()]
        streams = await connection.execute("XREAD", *arguments, timeout_s=block_s)
        for key, entries in streams or ():
            last_id, _fields = entries[-1]
            self._positions[key] = last_id
            for entry in entries:
                event = next(read_entry(connection.shard, entry), None)
                if event and event.kind not in _NO_NEW_TASK and event.queue in self._filter.weights:
                    self._add_candidate(event.queue)
            # A full page means that this child is far behind in the event stream. Schedule a check
            # of all queues, which is cheaper than reading the backlog.
            if len(entries) == PAGE:
                self._sweep_at = SWEEP_AT_ONCE

    async def _ready_routes(self, connection: SharedConnection, queue: str) -> list[str]:
        """Returns the first routes that have ready tasks in a queue, and that the child serves."""
        with features.loading:
            from coordq.work.claims.calls import routes_of
        key = keys.ready_index(self._root, queue)
        start = 0
        while ready_lists := await connection.execute("ZRANGE", key, start, start + PAGE - 1):
            routes = [route for route in routes_of(as_text(ready_lists)) if route in self._routes]
            if routes:
                return routes[:QUEUES_MAX]
            start += PAGE
        return []
