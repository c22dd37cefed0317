"""Reroutes a task whose arguments fail validation to workers that run different code.

Every worker registers a *code version*, which is a hash of its queues, tasks and argument schemas.
Each live version tries the task in turn, which uses up no attempts. The task's stored error
lists the versions that rejected it. A version whose workers have stopped or crashed may be
restarting, so the task waits ten minutes for that version. The task becomes a dead letter when no
version is left to try.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock, features
from coordq.base.content_hash import short_hash
from coordq.base.json_fields import dump_json, read_json
from coordq.errors import CoordqError, InvalidArguments, UnrecognizedData
from coordq.work.tasks.calls.code_versions import RENEW_S, list_code_versions, register_code_version
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.queues.worker_info import WorkerInfo, WorkerView
from coordq.work.tasks.stored_error import error_body
from coordq.work.worker.child.running import outcomes

if TYPE_CHECKING:
    from coordq.engine.async_engine import AsyncEngine
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.listener import Listener
    from coordq.work.tasks.calls.claim import Claim
    from coordq.work.tasks.model import Task

DELAYS_S: Final = (2, 4, 8, 15)
"""How long a rerouted task is reserved for workers with another code version.

The first value applies to a task's first reroute, the second value to its second, and so on. The
last value also applies to all later reroutes.
"""
CACHE_S_PER_WORKER: Final = 0.005
"""The worker list is cached for this many seconds, multiplied by the number of workers.

The list is needed for every task with invalid arguments, and is costly to read in a large fleet.
Caching it keeps a flood of such tasks from overloading Redis.
"""

_log: Final = logging.getLogger("coordq.worker")


class Rerouter:
    """Decides what happens to tasks whose arguments fail validation in this child.

    Args:
        version: The child's own `code_version`.
    """

    def __init__(self, engine: AsyncEngine, version: str) -> None:
        self._engine = engine
        self._version = version
        self._lock = asyncio.Lock()
        self._workers: Sequence[WorkerView] = ()
        self._recent: Sequence[WorkerInfo] = ()
        self._valid_until = -math.inf

    async def register(self, queues: Sequence[str], agents: Sequence[Mapping[str, Any]]) -> None:
        """Records in Redis that workers with this code version exist.

        A task that is rerouted to this version then waits for these workers, even while they
        restart.
        """
        try:
            await self._engine.run(register_code_version(self._version, queues, agents))
        except CoordqError as failure:
            _log.warning("cannot register the version of the code: %s", failure)

    async def renew(self, queues: Sequence[str], agents: Sequence[Mapping[str, Any]]) -> None:
        """Renews the code version's registration periodically, until cancelled."""
        while True:
            await asyncio.sleep(RENEW_S)
            await self.register(queues, agents)

    async def outcome(self, claim: Claim, error: InvalidArguments) -> TaskOutcome:
        """Returns an outcome that passes the task to workers with a different code version.

        If all live and recently registered versions have rejected the task, it becomes a dead
        letter.
        """
        try:
            task = (await self._engine.run(get_task(claim.id))).task
            workers, recent = await self._live_and_recent()
        except UnrecognizedData:  # The task record is corrupt, so no version can parse it.
            return outcomes.failed(claim, error, error.code)
        except CoordqError as failure:
            _log.warning("task %s: cannot look for other versions: %s", claim.id, failure)
            reason = f"invalid arguments, and the search for other code versions failed: {failure}"
            return outcomes.snoozed(claim, DELAYS_S[0], because=reason)
        earlier_error = task.error or {}
        rounds = earlier_error.get("reroutes", 0)
        tried = sorted({*earlier_error.get("unreadable_by", ()), self._version})
        live = [worker.typed_info for worker in workers]
        untried = _untried(task, live, tried) or _untried(task, recent, tried)
        body: dict[str, Any] = read_json(error_body(error, error.code))
        # Even if all known code versions have been tried, do not fail the task while a worker is
        # still loading its code. That worker may have a version that can parse the arguments.
        awaits_loading = not untried and rounds < len(DELAYS_S) and _any_loading(task, workers)
        if not untried and not awaits_loading:
            # Store only how many code versions were tried. If the list (`unreadable_by`) were kept,
            # a manual retry would skip those versions.
            body["versions_tried"] = len(tried)
            return TaskOutcome("failed", claim.id, claim.fence, dump_json(body))
        _log.info(
            "task %s is left to workers with another version of the code: %s",
            claim.id,
            body["message"],
        )
        body |= {
            "rerouted_to": untried[rounds % len(untried)] if untried else "",
            "unreadable_by": tried,
            "reroutes": rounds + 1,
            "fence": claim.fence,
        }
        delay_s = DELAYS_S[min(rounds, len(DELAYS_S) - 1)]
        return TaskOutcome("reroute", claim.id, claim.fence, dump_json(body), delay_s * 1000)

    async def _live_and_recent(self) -> tuple[Sequence[WorkerView], Sequence[WorkerInfo]]:
        """Returns the workers that take new tasks, and the recently registered code versions.

        Concurrent calls share one request.
        """
        with features.loading:
            from coordq.work.tasks.queues.stats import read_workers
        asked_at = clock.monotonic()
        async with self._lock:
            if self._valid_until < asked_at:
                began = clock.monotonic()
                workers = await read_workers(self._engine)
                self._workers = [
                    worker for worker in workers if worker.typed_info.state != "draining"
                ]
                self._recent = await self._engine.run(list_code_versions())
                self._valid_until = began + CACHE_S_PER_WORKER * len(workers)
        return self._workers, self._recent


def _untried(task: Task, infos: Iterable[WorkerInfo], tried: Sequence[str]) -> list[str]:
    """Returns the code versions of the workers that could claim the task, except `tried`."""
    from coordq.work.explain.sentences import can_claim

    versions = {info.code_version for info in infos if info.code_version and can_claim(info, task)}
    return [version for version in sorted(versions) if version not in tried]


def _any_loading(task: Task, workers: Iterable[WorkerView]) -> bool:
    """Returns whether a worker that may serve the task's queue has not loaded its code yet."""
    # Ignore the current worker. It has loaded its code, even if its last heartbeat does not show
    # that yet.
    own_name = (task.worker or "").partition("/")[0]
    for worker in workers:
        is_loading = worker.name != own_name and worker.typed_info.code_version == ""
        queues = worker.typed_info.queues
        if is_loading and (not queues or task.queue in queues):
            return True
    return False


# -- Routing tasks by code version -----------------------------------------------------------------


def code_version(agents: Iterable[Agent], queues: Iterable[str]) -> str:
    """Returns a hash that is equal for children with the same queues, tasks and validation.

    It covers the schemas of all arguments, and the source files of their classes and validators.
    """
    seen: dict[int, str] = {}
    parts = []
    for agent in agents:
        for name, handler in agent.handlers.items():
            schema = _hash_of(handler.signature.schema, seen)
            parts.append(f"{name} {agent.name} {agent.role} {sorted(agent.capabilities)} {schema}")
    return short_hash(repr((sorted(queues), sorted(parts))).encode())


def listener_route(listener: Listener) -> str:
    """Returns a hash that is equal for listeners with the same name, patterns and validation."""
    schema = _hash_of(listener.signature.schema, {})
    identity = (listener.name, listener.kind, sorted(listener.patterns), schema)
    suffix = " durable" if listener.durable else ""
    return short_hash(f"{identity!r}{suffix}".encode())


def _hash_of(part: Any, seen: dict[int, str]) -> str:
    """Returns a fingerprint of part of a Pydantic schema that is stable across processes."""
    if isinstance(part, dict):
        if id(part) not in seen:  # schemas share their parts
            # Add a placeholder first, so that a recursive schema does not cause infinite recursion.
            seen[id(part)] = ""
            is_schema = isinstance(part.get("type"), str)
            skipped = ("ref", "schema_ref", "metadata", "default") if is_schema else ()
            items = [f"{key}={_hash_of(part[key], seen)}" for key in part if key not in skipped]
            # Hash a tuple's item schemas in order, because `tuple[int, str]` differs from
            # `tuple[str, int]`. All other lists are sorted below, because their order does not
            # matter.
            if part.get("type") == "tuple":
                items.append(repr([_hash_of(item, seen) for item in part.get("items_schema", ())]))
            seen[id(part)] = short_hash(repr(sorted(items)).encode())
        return seen[id(part)]
    if isinstance(part, list | tuple | set | frozenset):
        return " ".join(sorted(_hash_of(inner, seen) for inner in part))
    if callable(part):
        module = sys.modules.get(getattr(part, "__module__", ""))
        return getattr(part, "__qualname__", "") + _hash_of_file(getattr(module, "__file__", ""))
    return repr(part).partition(" at 0x")[0]


@cache
def _hash_of_file(path: str | None) -> str:
    try:
        return short_hash(Path(path).read_bytes()) if path else ""
    except OSError:
        return ""
