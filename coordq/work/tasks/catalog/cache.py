"""Caches task declarations briefly, so that most enqueues need no extra round trip."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from coordq.base.clock import monotonic
from coordq.base.names import check_name
from coordq.base.wording import closest, warn_once
from coordq.engine import agent_keys, dry_run, keys
from coordq.engine.async_concurrency import AsyncSingleFlight, sleep
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.deadline import Deadline
from coordq.engine.durability import skip_replica_wait
from coordq.errors import InvalidSetting, RedisUnreachable
from coordq.work.tasks.catalog.declared_options import (
    Declaration,
    choose,
    get_declarations,
    resolve,
)
from coordq.work.tasks.options.builtin_names import RESERVED
from coordq.work.tasks.options.model import is_by_name, warn_of_dropped_limits

FRESH_S: Final = 2.0
MISSING_FRESH_S: Final = 0.5
"""How long a client caches the fact that a task name is undeclared."""
REFRESH_TIMEOUT_S: Final = 1.0
"""How long a cache refresh waits for the catalog before it falls back to the stale entry.

This applies only with several shards. It lets enqueues to the other shards continue while the
catalog's shard is down.
"""
WORKER_START_S: Final = 10.0
"""How long a client without a `redis_timeout` waits for a first worker in its pod."""
_POLL_S: Final = 0.1
NAMES_MAX: Final = 10_000
_REORDERING: Final = frozenset({"delay", "at", "queue", "priority", "tenant"})
"""The options that can make workers claim tasks out of enqueue order."""
_COMPARED_MAX: Final = 200
_MISSPELLING_CUTOFF: Final = 0.85
"""How alike two names must be, from 0 to 1, for one to count as a misspelling."""
_log: Final = logging.getLogger("coordq.tasks")


@dataclass(slots=True)
class _CachedName:
    declarations: list[Declaration]
    default_options: Mapping[str, Any]
    """What `resolve` returns for a call without options."""
    fresh_until: float
    may_be_ordered: bool
    """Whether the task is not in the catalog, and might turn out to use an ordered limit.

    Ordered limits work only on shard 0, so such a task is placed there.
    """
    has_ordered_limits: bool | None = None
    """Whether the namespace has any ordered limits. None until a call needs the answer."""


_entries: Final[WeakKeyDictionary[AsyncEngine, dict[str, _CachedName]]] = WeakKeyDictionary()


class AsyncCatalogCache:
    """The cached declarations of a namespace. All instances for one engine share their entries."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._entries = _entries.setdefault(engine, {})
        self._requests = AsyncSingleFlight()

    async def resolve(self, name: str, options: Mapping[str, Any]) -> Mapping[str, Any]:
        """Merges a call's options with the options that its task declares."""
        entry = self._entries.get(name) if type(name) is str else None
        if entry is None or entry.fresh_until < monotonic():
            if dry_run.current():
                return options  # A dry run enqueues nothing, and may have no Redis to query.
            await self.check_default_url(name)
            if not is_by_name(name):
                return options
            entry = await self._get(name, is_first_enqueue=entry is None)
        if not options:
            return entry.default_options
        if "limits" in options and entry.declarations:
            warn_of_dropped_limits(name, choose(entry.declarations, options).options, options)
        if not entry.declarations and "limits" not in options and options.keys() & _REORDERING:
            await self._warn_if_ordered(name, entry)
        return resolve(entry.declarations, options, may_be_ordered=entry.may_be_ordered)

    async def check_default_url(self, name: object) -> None:
        """Warns that COORDQ_URL may have been forgotten.

        Without a URL, coordq uses a private embedded Redis. The warning is logged if no worker has
        declared the task there. In a pod, an unused server raises InvalidSetting (no-redis-url).
        """
        if self._engine.needs_worker:
            await self._wait_for_worker()
        if not self._engine.uses_default_url or not isinstance(name, str):
            return
        if not name.startswith(RESERVED) and not await self.declarations(name):
            warn_once(
                _log,
                "COORDQ_URL is not set, so tasks go to a private Redis in "
                f"{self._engine.address.path}, where no worker has declared them yet. They wait "
                "for a `coordq worker` of this project; `coordq catalog list` shows the known "
                "names. If your workers use another Redis, set COORDQ_URL to it.",
            )

    async def _wait_for_worker(self) -> None:
        """Raises unless the embedded server is in use, or a worker starts there in time."""
        deadline = Deadline(self._engine.redis_timeout_s or WORKER_START_S)
        while not await self._is_in_use():
            if deadline.left_s < 0:
                raise InvalidSetting(
                    "COORDQ_URL is not set, so the task would go to a private Redis in this pod, "
                    "which no worker uses. Set COORDQ_URL to the Redis of your workers, or to "
                    "embedded:// if they will run in this pod.",
                    code="no-redis-url",
                )
            await sleep(_POLL_S)
        self._engine.needs_worker = False

    async def _is_in_use(self) -> bool:
        """Returns whether a worker or an agent has been here, or a user has tried a task."""
        root = keys.root(self._engine.namespace, 0)
        signs_of_use = keys.workers(root), keys.catalog(root), agent_keys.agents(root)
        if await self._engine.execute(0, "EXISTS", *signs_of_use):
            return True
        # `coordq enqueue` may add the first task before its worker starts, as in the README.
        default_queue = keys.queue(root, "default")
        return bool(await self._engine.execute(0, "HEXISTS", default_queue, "enqueued"))

    async def _warn_if_ordered(self, name: str, entry: _CachedName) -> None:
        if self._engine.shards > 1:
            # With several shards, `_read` has already checked for ordered limits, so reuse its
            # answer. Checking again would need shard 0, which may be down.
            entry.has_ordered_limits = entry.may_be_ordered
        elif entry.has_ordered_limits is None:
            entry.has_ordered_limits = await self._has_ordered_limits()
        if entry.has_ordered_limits:
            warn_once(
                _log,
                f"No worker has declared task {name!r} yet. If it has an ordered key that comes "
                "from its arguments, the options of this call can change its order. Start a worker "
                "first, or pass limits= in the call.",
            )

    async def declarations(self, name: str) -> list[Declaration]:
        """Returns the versions of a task, in the order of `get_declarations`."""
        return (await self._get(name)).declarations

    async def wait_for_requests(self) -> None:
        """Waits until all callers that are blocked on a catalog read have resumed."""
        await self._requests.wait()

    def forget(self, name: str) -> None:
        """Invalidates the cache entry for a task name."""
        self._entries.pop(name, None)

    async def _get(self, name: str, *, is_first_enqueue: bool = False) -> _CachedName:
        entry = self._entries.get(check_name("task", name))
        if entry is not None and entry.fresh_until >= monotonic():
            return entry
        read = partial(self._read, name, entry, is_first_enqueue=is_first_enqueue)
        return await self._requests.run(name, read)

    async def _read(
        self, name: str, old: _CachedName | None, *, is_first_enqueue: bool
    ) -> _CachedName:
        fallback = old if self._engine.shards > 1 else None
        deadline = Deadline(REFRESH_TIMEOUT_S) if fallback else None
        try:
            declarations = await self._engine.run(get_declarations(name), deadline)
            fresh_s = FRESH_S if declarations else MISSING_FRESH_S
            may_be_ordered = not declarations and await self._needs_shard_for_order()
        except RedisUnreachable:
            if fallback is None:
                raise
            declarations = fallback.declarations
            fresh_s = FRESH_S
            may_be_ordered = fallback.may_be_ordered
        if is_first_enqueue and not declarations:
            await self._warn_if_misspelt(name)
        if len(self._entries) >= NAMES_MAX:
            self._entries.clear()
        default_options = resolve(declarations, {}, may_be_ordered=may_be_ordered)
        entry = _CachedName(declarations, default_options, monotonic() + fresh_s, may_be_ordered)
        self._entries[name] = entry
        return entry

    async def _warn_if_misspelt(self, name: str) -> None:
        """Logs a warning if an unknown task name resembles a name in the catalog.

        An unknown name is not an error, because a later deploy may add the task.
        """
        key = keys.catalog(keys.root(self._engine.namespace, 0))
        with skip_replica_wait():
            # Look for similar task names in only the first page of the catalog. The warning about a
            # misspelled name is best effort, and must not slow down an enqueue.
            _, page = await self._engine.execute_text(0, "HSCAN", key, 0, "COUNT", _COMPARED_MAX)
        known = set(page[::2]) - {name}
        if known and (meant := closest(name, known, cutoff=_MISSPELLING_CUTOFF)):
            warn_once(
                _log,
                f"No worker has declared a task {name!r}; did you mean {meant!r}? A task with an "
                "unknown name waits until a worker declares it.",
            )

    async def _needs_shard_for_order(self) -> bool:
        """Returns whether the namespace has both several shards and an ordered limit.

        If so, undeclared tasks must go to shard 0, the only shard on which ordered limits work.
        """
        return self._engine.shards > 1 and await self._has_ordered_limits()

    async def _has_ordered_limits(self) -> bool:
        key = keys.ordered_limits(keys.root(self._engine.namespace, 0))
        with skip_replica_wait():
            return bool(await self._engine.execute(0, "EXISTS", key))


def clear_caches() -> None:
    """Makes all clients of this process read the catalog again."""
    for entries in list(_entries.values()):
        entries.clear()
