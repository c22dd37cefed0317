"""Makes the fleet read-only while none of its processes can reach a majority of etcd.

The minority side of a partition has no leading supervisor that could do this. Every supervisor,
worker and spawner that uses etcd therefore runs this guard.

Processes report to Redis when they reach a majority, and one such report keeps the fleet writable.
A leader reports continuously. A guard contacts etcd only if there is no recent report.

A guard also contacts etcd when the leader announces that etcd's members have changed, to learn the
new addresses before the old members are gone. The guard asks etcd for these addresses, not Redis.
An attacker who can write to Redis could otherwise make the guard send the etcd password to a forged
address.
"""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import suppress
from typing import Final

from coordq.coordination.consensus.fleet_store import FleetStore
from coordq.coordination.consensus.open_store import open_store
from coordq.coordination.consensus.store_url import parse_store_url
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError
from coordq.fleet.supervisor.election_mode import GRACE_MS, get_binding, report_majority

CHECK_S: Final = 1.0

_log = logging.getLogger("coordq.consensus")


class MajorityGuard:
    """Reports to each shard whether this process reaches a majority of the etcd servers.

    Raises InvalidInput (invalid-url) if the URL is invalid or the `etcd` extra is missing.
    """

    def __init__(self, engine: AsyncEngine, url: str, *, name: str) -> None:
        self._engine = engine
        self._name = name
        self._store = open_store(url)
        self._fleet = FleetStore(engine, lambda work: work(self._store), GRACE_MS / 1000)
        self._known_url = parse_store_url(url).shown
        self._problem = ""
        """The most recently logged problem."""

    async def run(self) -> None:
        """Runs until cancelled. An unreachable shard does not delay the other shards."""
        try:
            async with asyncio.TaskGroup() as group:
                for shard in range(self._engine.shards):
                    group.create_task(self._watch(shard))
        finally:
            await self._store.close()

    async def _watch(self, shard: int) -> None:
        while True:
            with suppress(CoordqError):  # The process reports Redis outages elsewhere.
                await self._check(shard)
            await asyncio.sleep(CHECK_S * random.uniform(0.5, 1.0))

    async def _check(self, shard: int) -> None:
        binding = await self._engine.run(get_binding(shard))
        if not binding.store_id:
            return
        if binding.has_majority:
            if shard == 0 and binding.url != self._known_url:
                await self._learn_voters(binding.url)
            return
        try:
            store_id = await self._fleet.read_id()
            reached = True
        except CoordqError as error:
            # The store is reachable but rejected the request, for example for a wrong password.
            if error.code not in {"no-majority", "store-replaced"}:
                self._log_once(f"the consensus store rejected a request: {error}")
                return
            store_id = binding.store_id
            reached = False
        call = report_majority(shard, store_id, reached=reached, by=self._name)
        if await self._engine.run(call):
            self._log_once(f"the fleet is read-only: no majority of {self._known_url} answers")
        elif reached:
            self._problem = ""

    async def _learn_voters(self, announced_url: str) -> None:
        status = await self._store.status(timeout_s=GRACE_MS / 1000)
        if status.has_majority:
            self._known_url = announced_url
            _log.info("the consensus store is at %s", status.url)

    def _log_once(self, problem: str) -> None:
        if problem != self._problem:
            self._problem = problem
            _log.warning("%s", problem)
