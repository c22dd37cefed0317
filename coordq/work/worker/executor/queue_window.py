"""Chooses queues and routes for each claim of a child that has too many for one call."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Final

from coordq.base import clock
from coordq.engine import keys
from coordq.engine.async_engine import DedicatedConnection
from coordq.engine.call import PAGE, chunks
from coordq.engine.schema import read_time
from coordq.errors import CoordqError
from coordq.work.claims.calls import routes_of
from coordq.work.tasks.calls.claim import ClaimRequest, ClaimResult, join_routes
from coordq.work.tasks.events.model import read_entry
from coordq.work.worker.executor.claim_filter import PAIRS_MAX, QUEUES_MAX, ROUTES_MAX, ClaimFilter

SWEEP_S: Final = 30
"""How often all queues are checked, in case an entry of a stream was lost."""
_NO_NEW_TASK: Final = frozenset({"running", "succeeded", "failed", "cancelled"})


class QueueWindow:
    """The queues of a shard that may have tasks, as the streams `events` and `wakeups` tell."""

    def __init__(self, root: str, claim_filter: ClaimFilter) -> None:
        self._root, self._filter, self._lock = root, claim_filter, asyncio.Lock()
        self._positions: dict[bytes, bytes] = {}
        self._served, self._routes, self._sweep_at = "", set[str](), 0.0
        self._candidates: dict[str, object] = {}  # each event stores a new marker object
        self._sent: dict[str, dict[str, object]] = {}  # by claimant
        self._tried: dict[str, str] = {}  # the routes of the last claim, by queue

    async def select(self, connection: DedicatedConnection, request: ClaimRequest) -> ClaimRequest:
        """Return the request for the most preferred queues that may have tasks."""
        if not self._filter.is_large:
            return request
        async with self._lock:
            with suppress(CoordqError):  # outcomes must be committed all the same; `wait` raises it
                if request.served != self._served or clock.monotonic() >= self._sweep_at:
                    await self._sweep(connection, request.served)
                await self._read(connection)
            size = min(QUEUES_MAX, PAIRS_MAX // max(1, len(self._routes)))
            many_routes = len(self._routes) > ROUTES_MAX
            names = self._filter.order(self._candidates)[: 1 if many_routes else size]
            self._sent[request.claimant] = {name: self._candidates[name] for name in names}
        routes = [one for one in request.served.split(" ", 2)[1:2] if one.startswith("#")]
        if many_routes and names:
            with suppress(CoordqError):
                routes += await self._ready_routes(connection, names[0])
        served = join_routes(routes) if many_routes else request.served
        return replace(request, queues=" ".join(names), served=served)

    def record_claim(self, request: ClaimRequest, claimed: ClaimResult) -> bool:
        """Drop the queues that a claim has emptied, unless an event has named them meanwhile.

        Returns whether to claim again at once.
        """
        is_empty = not (claimed.more or claimed.is_held_back)
        if len(self._routes) > ROUTES_MAX:  # other routes of the queue may have moved up
            is_empty &= not claimed.claims and self._tried.get(request.queues) == request.served
            self._tried[request.queues] = request.served
        for name, mention in self._sent.pop(request.claimant, {}).items():
            if is_empty and self._candidates.get(name) is mention:
                del self._candidates[name]
        return bool(self._candidates or not self._sweep_at) and not claimed.is_held_back

    async def wait(self, connection: DedicatedConnection, timeout_s: float) -> None:
        """Wait until a queue may have tasks, or for `timeout_s`."""
        deadline = clock.monotonic() + timeout_s
        while (left_s := deadline - clock.monotonic()) > 0:
            await self._read(connection, min(left_s, 1))  # other loops add candidates too
            if self._candidates or not self._sweep_at:
                return
            await asyncio.sleep(0.02)  # entries about other queues are then read in batches

    async def _sweep(self, connection: DedicatedConnection, served: str) -> None:
        self._routes, self._sweep_at = set(served.split()), clock.monotonic() + SWEEP_S
        streams = wakeups, _ = keys.wakeups(self._root), keys.events(self._root)
        create = ("XADD", wakeups, "MAXLEN", "~", 1000, "*", "e", "")  # scripts do not create it
        if not await connection.attempt(create, ("EXPIRE", wakeups, 4 * SWEEP_S)):
            self._sweep_at = clock.monotonic() + 1  # Redis may be full; then wake-ups are lost
        start = b"%d" % (read_time(await connection.execute("TIME")) - 1)
        for names in chunks(self._filter.weights):
            checks = (("EXISTS", keys.ready_index(self._root, name)) for name in names)
            found = await connection.attempt(*checks) or [1] * len(names)
            self._candidates |= {name: object() for at, name in enumerate(names) if found[at]}
        self._positions = {key.encode(): start for key in streams}
        self._served = served

    async def _read(self, connection: DedicatedConnection, block_s: float = 0) -> None:
        block = (b"BLOCK", b"%d" % (block_s * 1000 + 1)) if block_s else ()
        streams = (b"STREAMS", *self._positions, *self._positions.values())
        words = (b"COUNT", b"%d" % PAGE, *block, *streams)
        for key, entries in await connection.execute("XREAD", *words, timeout_s=block_s) or ():
            self._positions[key] = entries[-1][0]
            events = (next(read_entry(connection.shard, entry), None) for entry in entries)
            names = (event.queue for event in events if event and event.kind not in _NO_NEW_TASK)
            self._candidates |= {name: object() for name in names if name in self._filter.weights}
            if len(entries) == PAGE:  # far behind: a sweep is cheaper than the rest
                self._sweep_at = 0.0

    async def _ready_routes(self, connection: DedicatedConnection, queue: str) -> list[str]:
        """The routes of the best ready lists of a queue that the child serves."""
        key = keys.ready_index(self._root, queue)
        start = 0
        while lists := await connection.execute("ZRANGE", key, start, start + PAGE - 1):
            if routes := [route for route in routes_of(lists) if route in self._routes]:
                return routes[:QUEUES_MAX]
            start += PAGE
        return []
