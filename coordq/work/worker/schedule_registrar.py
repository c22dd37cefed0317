"""Keeps the schedules in Redis in line with the code of the live workers.

Every few seconds, each worker tells each shard the names of the schedules that it declares, and
reads the other workers' declarations. It then acts only on what its own code says:

- It stores each schedule that it declares, unless a newer worker also declares that schedule.
- It deletes a schedule that no live worker declares, but only if it has loaded the code that used
  to declare that schedule. An application's schedules therefore survive when its workers scale to
  zero, even if other applications' workers keep running.

The schedules package is imported only if the worker or Redis has any schedules.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coordq.base import clock
from coordq.base.background_tasks import wait_for_event
from coordq.base.content_hash import short_hash
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.engine.durability import skip_replica_wait
from coordq.engine.tick import until_tick
from coordq.errors import CoordqError, InvalidInput
from coordq.work.process.redis_outages import RefusalBackoff, last_call
from coordq.work.tasks.catalog.declared_options import get_declarations
from coordq.work.tasks.shards.placement import shard_of_schedule

if TYPE_CHECKING:
    from coordq.work.schedules.model import Schedule

CHECKS_PER_S: Final = 2
"""How many times per second all workers together should check a shard's schedules.

The larger the fleet, the longer each worker pauses between checks, within the bounds `PAUSE_MIN_S`
and `PAUSE_MAX_S`.
"""
PAUSE_MIN_S: Final = 2.0
PAUSE_MAX_S: Final = 30.0
RENEW_S: Final = 5.0
"""How often a worker checks that the schedules it registered still exist in Redis."""

_log = logging.getLogger("coordq.worker")


class LiveDeclarations(NamedTuple):
    """The schedules that live workers declare on one shard, as `declare_schedules` returns them."""

    started_ms: int
    """When the calling worker first declared its schedules."""
    revision: str
    """Changes whenever the set of schedules that live workers declare may have changed."""
    workers: int
    declarers: dict[str, str]
    """For each schedule, the most recently started live worker that declares it."""


def declare_schedules(
    shard: int, worker: str, names: list[str], *, started_ms: int = 0
) -> Call[LiveDeclarations]:
    """Records a worker's schedule names on a shard, and reads all live workers' declarations."""

    def read(reply: Any) -> LiveDeclarations:
        own_started_ms, revision, workers, lists = reply
        oldest_first = sorted(lists, key=lambda entry: entry[2])
        declarers = {name: worker for listed, worker, _ in oldest_first for name in listed.split()}
        return LiveDeclarations(own_started_ms, revision, workers, declarers)

    text = " ".join(sorted(names))
    args = (worker, text, short_hash(text.encode()), started_ms)
    return Call("schedules/declare", shard, args, read)


class LoadedCode(NamedTuple):
    """The schedules and task modules that a child has loaded."""

    schedules: Mapping[str, str]
    """Each schedule's serialized definition, by schedule name."""
    modules: Mapping[str, Mapping[str, str]]
    """Each task's module name, keyed by agent name and then by task name."""


@dataclass(slots=True)
class _ShardProgress:
    """A worker's progress in syncing one shard's schedules since it loaded its code."""

    code: LoadedCode
    names: list[str]
    """The names of the worker's schedules that belong on this shard."""
    started_ms: int = 0
    stored: set[str] = field(default_factory=set)
    """The names of the schedules that this worker stored, or tried to store, at `stored_s`."""
    stored_s: float = 0.0
    refused: set[str] = field(default_factory=set)
    """The names of schedules that cannot be stored, for example because they have already ended."""
    revision: str | None = None
    """`LiveDeclarations.revision` when undeclared schedules were last cleaned up, or None.

    The cleanup runs again only when the revision changes.
    """

    @property
    def is_unchecked(self) -> bool:
        return self.revision is None


class ScheduleRegistrar:
    """Keeps the declared schedules in Redis up to date for one worker.

    Args:
        worker: The worker name, or "" if a spawner uses the registrar. A spawner stores only the
            schedules that no live worker declares.
        program: The program name to use in commands that the log suggests.
    """

    def __init__(self, engine: AsyncEngine, *, worker: str, program: str = "coordq") -> None:
        self._engine = engine
        self._program = program
        self._worker = worker
        self._code: LoadedCode | None = None
        self._shards: list[_ShardProgress] = []
        self._pause_s = PAUSE_MIN_S
        self._changed = asyncio.Event()

    def update(self, code: LoadedCode) -> None:
        """Sets the schedules that a child has loaded, and triggers a check if they changed."""
        if code == self._code:  # A replacement child has loaded the same code.
            return
        self._code = code
        shards = self._engine.shards
        self._shards = [_ShardProgress(code, names=[]) for _ in range(shards)]
        for name in code.schedules:
            self._shards[shard_of_schedule(name, shards)].names.append(name)
        self._changed.set()

    async def run(self) -> None:
        """Syncs the schedules periodically, until cancelled."""
        backoff = RefusalBackoff(_log)
        while True:
            await wait_for_event(self._changed, until_tick(self._pause_s))
            self._changed.clear()
            try:
                await self.check()
                backoff.reset()
            except CoordqError as error:
                await backoff.pause("updating the schedules", error)

    async def flush(self) -> None:
        """Syncs the schedules with Redis at exit, if the periodic check has not done so yet.

        Waits up to a second.
        """
        if any(state.is_unchecked for state in self._shards):
            await last_call(self.check(), "the schedules could not be stored", log=_log)

    async def check(self) -> None:
        """Stores and deletes the schedules for which this worker is responsible.

        Redis errors are raised to the caller.
        """
        for shard, state in enumerate(self._shards):
            call = declare_schedules(shard, self._worker, state.names, started_ms=state.started_ms)
            with skip_replica_wait():  # If a failover loses this write, the next check repeats it.
                live = await self._engine.run(call)
            state.started_ms = live.started_ms
            pause_s = min(live.workers / CHECKS_PER_S, PAUSE_MAX_S) * random.uniform(0.75, 1.25)
            self._pause_s = max(pause_s, PAUSE_MIN_S)
            await self._store_own(shard, state, live)
            has_changed = live.revision != state.revision
            if has_changed and await self._delete_undeclared(shard, state.code, live):
                state.revision = live.revision

    async def _store_own(self, shard: int, state: _ShardProgress, live: LiveDeclarations) -> None:
        """Stores this worker's schedules, except those that a newer worker also declares."""
        own = {name for name in state.names if live.declarers.get(name, "") == self._worker}
        if own == state.stored and clock.monotonic() - state.stored_s < RENEW_S:
            return
        for name in sorted(own - state.refused):
            try:
                await self._store(shard, state, name)
            except (InvalidInput, ValueError) as error:
                _log.warning("schedule %s is not stored: %s", name, error)
                state.refused.add(name)
        state.stored = own
        state.stored_s = clock.monotonic()

    async def _store(self, shard: int, state: _ShardProgress, name: str) -> None:
        from coordq.work.schedules import calls, operations
        from coordq.work.schedules.model import read_schedule

        engine = self._engine
        text = state.code.schedules[name]
        page = await engine.run(calls.get_schedule(shard, name))
        was_paused = False
        if not page.schedules:
            key = keys.schedule_paused(keys.root(engine.namespace, shard), name)
            was_paused = bool(await engine.execute(shard, "EXISTS", key))
        elif not state.is_unchecked:
            stored = page.schedules[0].schedule
            # Keep the stored schedule if it matches the code, or if a client has overwritten it
            # (`declared_by` is then empty). A client's version lasts only until a worker next loads
            # the code, because the first check after loading skips this branch.
            if not stored.declared_by or stored.to_text() == text:
                return
        schedule = read_schedule(name, text)
        view = await operations.add(engine, schedule, paused=was_paused, may_replace=True)
        _log.info("schedule %s is %s", name, view.change)

    async def _delete_undeclared(
        self, shard: int, code: LoadedCode, live: LiveDeclarations
    ) -> bool:
        """Deletes stored schedules that neither this code nor any live worker still declares.

        Returns False if a schedule changed or fired before it could be deleted. The next check then
        tries again.
        """
        engine = self._engine
        key = keys.schedules(keys.root(engine.namespace, shard))
        if not await engine.execute(shard, "EXISTS", key):
            return True
        from coordq.work.schedules import calls, operations

        is_complete = True
        for view in await operations.list_on_shard(engine, shard):
            name = view.name
            schedule = view.schedule
            is_declared = name in live.declarers or name in code.schedules
            if is_declared or schedule.declared_by not in code.modules:
                continue
            if not await self._has_code_of(schedule, code):
                _log.warning(
                    "agent %s has no task %s here; if it was removed, run: %s schedule delete %s",
                    schedule.declared_by,
                    schedule.task,
                    self._program,
                    name,
                )
            elif await engine.run(calls.delete_undeclared(shard, view, revision=live.revision)):
                _log.info("schedule %s is deleted: no live worker declares it", name)
            else:
                is_complete = False
        return is_complete

    async def _has_code_of(self, schedule: Schedule, code: LoadedCode) -> bool:
        """Returns whether this worker has loaded the code that would declare a schedule.

        Returns True if the worker has loaded the schedule's task, or the module that the catalog
        lists for that task. Also returns True if the task is no longer in the catalog.

        Having loaded the schedule's agent is not enough, because an agent can span several modules.
        The schedule may be in a module that only other workers load, and it must survive when those
        workers scale to zero.
        """
        modules = code.modules[schedule.declared_by]
        if schedule.task in modules:
            return True
        versions = await self._engine.run(get_declarations(schedule.task))
        return all(
            version.module in modules.values()
            for version in versions
            if version.agent == schedule.declared_by
        )
