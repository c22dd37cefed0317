"""The calls that a spawner makes to Redis."""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Final

from coordq.base.background_tasks import BackgroundTasks, wait_for_event
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import Conflict, CoordqError
from coordq.fleet.demand.model import Demand
from coordq.fleet.demand.reader import read_demand
from coordq.fleet.supervisor.calls import get_leader
from coordq.fleet.supervisor.membership.member_list import forget_worker
from coordq.fleet.supervisor.spawner_registry import (
    TTL_MS,
    Facts,
    register_spawner,
    unregister_spawner,
)
from coordq.work.process.redis_outages import OutageLog, call_until_answered, last_call
from coordq.work.tasks.calls.heartbeat import release_worker_claims
from coordq.work.tasks.events.model import add_event
from coordq.work.tasks.queues.calls import NamespaceStats
from coordq.work.tasks.queues.stats import read_stats
from coordq.work.tasks.queues.worker_info import AgentInfo
from coordq.work.worker.remote_commands import reply_to_command

BEAT_S: Final = 2.0
RETRY_S: Final = 0.5

_log = logging.getLogger("coordq.spawner")


class RedisGateway:
    """The connection of one spawner to Redis.

    Args:
        info: Returns the spawner's status.
    """

    def __init__(
        self, engine: AsyncEngine, *, name: str, instance: str, info: Callable[[], Facts]
    ) -> None:
        self._engine = engine
        self._name = name
        self._instance = instance
        self._info = info
        self._renew_now = asyncio.Event()
        self._outage = OutageLog(_log, meanwhile="workers keep running")
        self.background = BackgroundTasks()
        """Background tasks, such as Redis calls whose results are not awaited."""

    # -- Registering the spawner in Redis ----------------------------------------------------------

    async def register(self) -> None:
        """Registers the spawner. Raises Conflict if another one of this name is running."""
        predecessor = ""
        waited_s = 0.0
        while (holder := await self._engine.run(self._register_call(predecessor))) is not None:
            if _is_dead(holder):
                predecessor = str(holder.get("instance", ""))
            elif _is_here(holder) or waited_s * 1000 > TTL_MS:
                where = f"on {holder.get('host')}, pid {holder.get('pid')}"
                raise Conflict(
                    f"A fleet called {self._name!r} is already running {where}. Stop it with "
                    f"coordq fleet down --name {self._name}, or give this one another --name.",
                    fleet=self._name,
                )
            else:
                if not waited_s:
                    _log.info("waiting: the name was in use on %s a moment ago", holder.get("host"))
                await asyncio.sleep(RETRY_S)
                waited_s += RETRY_S

    def _register_call(self, predecessor: str = "") -> Any:
        return register_spawner(
            self._name, self._info(), instance=self._instance, replaced_instance=predecessor
        )

    async def keep_registered(self) -> None:
        """Renews the spawner's registration periodically, and whenever its status changes."""
        while True:
            await wait_for_event(self._renew_now, BEAT_S * random.uniform(0.9, 1.1))
            self._renew_now.clear()
            try:
                holder = await self._engine.run(self._register_call())
            except CoordqError as error:
                self._outage.failed(error)
                await asyncio.sleep(RETRY_S)
                continue
            self._outage.answered()
            if holder is not None:
                _log.error("another spawner has this name, on %s: stop one", holder.get("host"))

    def renew_soon(self) -> None:
        """Triggers an immediate renewal of the registration, to publish a status change."""
        self._renew_now.set()

    async def unregister(self) -> None:
        """Removes the spawner's registration, if Redis is reachable."""
        call = self._engine.run(unregister_spawner(self._name, instance=self._instance))
        await last_call(call, "the spawner could not be unregistered", log=_log)

    # -- Reading the fleet's state from Redis ------------------------------------------------------

    async def read_stats(self) -> NamespaceStats | None:
        """Returns the queues and workers; None if Redis does not answer."""
        try:
            return await read_stats(self._engine)
        except CoordqError as error:
            self._outage.failed(error)
            return None

    async def read_demand(
        self, stats: NamespaceStats, queues: Collection[str], agents: Sequence[AgentInfo] | None
    ) -> Demand | None:
        """Returns the demand for these queues and agents, or None if Redis is unavailable."""
        try:
            return await read_demand(self._engine, stats.queues, served=queues, agents=agents)
        except CoordqError as error:
            self._outage.failed(error)
            return None

    async def supervisors(self) -> list[str]:
        """Returns the names of the supervisors that have recently taken part in the election."""
        with suppress(CoordqError):
            leadership = await self._engine.run(get_leader())
            return [supervisor.name for supervisor in leadership.supervisors]
        return []

    # -- Recording events, releasing claims and answering commands ---------------------------------

    def record_event(self, subject: str, kind: str, detail: str, *, is_crash: bool = False) -> None:
        """Records an event in the background, retrying until Redis responds."""
        call = add_event(0, subject, kind, detail, is_crash=is_crash)
        self.background.start(call_until_answered(self._engine, call, log=_log))

    async def release_worker_claims(self, worker: str, *, reason: str) -> int:
        """Releases all claims of a worker whose processes have exited. Returns how many."""
        total = 0
        for shard in range(self._engine.shards):
            call = release_worker_claims(shard, worker, reason=reason)
            total += await call_until_answered(self._engine, call, log=_log) or 0
            # Unregister the exited worker, so that the failure detector does not count it as
            # missing.
            await call_until_answered(self._engine, forget_worker(shard, worker, 0), log=_log)
        return total

    async def answer(self, command_id: str, message: Facts) -> None:
        """Replies to a command. Does not retry, since the sender may have stopped waiting."""
        try:
            if message.get("say") == "done":  # Publish the new status before the command returns.
                await self._engine.run(self._register_call())
            await self._engine.run(reply_to_command(command_id, message))
        except CoordqError as error:
            self._outage.failed(error)


def _is_here(holder: Facts) -> bool:
    return bool(holder.get("host") == os.uname().nodename)


def _is_dead(holder: Facts) -> bool:
    """Returns whether a registered spawner ran on this machine and has died.

    If the registered spawner has this process's own PID, it must be a dead predecessor. This
    happens after a container restart, which reuses the host name and PIDs.
    """
    pid = holder.get("pid")
    if not _is_here(holder) or not isinstance(pid, int):
        return False
    if pid == os.getpid():
        return True
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False
