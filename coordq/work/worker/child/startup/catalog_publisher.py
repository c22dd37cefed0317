"""Publishes a worker's tasks in the catalog, and removes the outdated entries they replace."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

from coordq.base import features
from coordq.base.content_hash import short_hash
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import END_NOTICE
from coordq.engine.durability import skip_replica_wait
from coordq.engine.scan import scan_pairs
from coordq.errors import CoordqError
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.catalog_entry import describe_handler, module_of
from coordq.work.tasks.catalog import calls
from coordq.work.tasks.catalog.declared_options import get_declarations
from coordq.work.tasks.catalog.listener_groups import AgentListeners, store_listener_groups

if TYPE_CHECKING:
    from coordq.fleet.bus.listeners.retirement import GroupRetirement

RENEW_S: Final = 30
"""How often a worker checks that the catalog still has its tasks, which a failover may lose."""
RETRY_S: Final = 2

_log: Final = logging.getLogger("coordq.worker")


class AgentVersion:
    """The catalog entries for one agent's tasks, and a hash that identifies this version."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self.entries = sorted(map(describe_handler, agent.handlers.values()))
        self.digest = short_hash(repr(self.entries).encode())
        self._modules = set(map(module_of, agent.handlers.values()))

    def replaces(self, name: str, declaration: str) -> bool:
        """Returns whether this version of the agent supersedes an older catalog entry for a task.

        Returns True in three cases:

        - The agent still has the task.
        - The agent has other tasks from the task's module, so the task must have been deleted.
        - The entry is corrupt.

        An entry from any other module is kept, because it may belong to a worker group that has
        scaled to zero.
        """
        try:
            return name in self.agent.handlers or read_json(declaration)["module"] in self._modules
        except READ_ERRORS:
            return True


def agent_versions(agents: Sequence[Agent]) -> list[AgentVersion]:
    """Describes the agents that have tasks."""
    return [AgentVersion(agent) for agent in agents if agent.handlers]


class CatalogPublisher:
    """Keeps the catalog current for the agents of one child process.

    Args:
        queues: The child's queues, which are stored with its listeners' consumer groups.
        versions: The result of `agent_versions`, if the caller has it.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        worker: str,
        agents: Sequence[Agent],
        queues: Sequence[str] = (),
        *,
        versions: Sequence[AgentVersion] = (),
    ) -> None:
        self._engine = engine
        self._worker = worker
        self._versions = versions or agent_versions(agents)
        self._listeners = [_listeners_of(agent, queues) for agent in agents] if queues else []
        self._gone_groups: set[str] = set()
        self._removed_names: set[str] = set()
        self._has_failed = False

    async def store(self) -> None:
        """Stores any tasks and listener groups that are missing from the catalog."""
        with skip_replica_wait():
            for version in self._versions:
                await self._publish(version)
            self._listeners = await store_listener_groups(
                self._engine, self._listeners, self._gone_groups
            )

    async def publish(self) -> None:
        """Calls `store`, and logs an error instead of raising it. `renew` retries soon."""
        try:
            await self.store()
        except CoordqError as failure:
            if not self._has_failed:
                _log.warning("cannot publish the tasks in the catalog: %s", failure)
            self._has_failed = True
        else:
            self._has_failed = False

    async def renew(self) -> None:
        """Republishes the tasks periodically and removes outdated entries, until cancelled."""
        while True:
            # Remove outdated entries in this background loop rather than in `publish`. `publish`
            # also runs at startup, where an unreachable shard would delay the worker.
            with suppress(CoordqError):
                await self._remove_from_shards()
            pause_s = RETRY_S if self._has_failed else RENEW_S
            if any(entry.former for entry in self._listeners):
                self._gone_groups = await self._retirement.run(self._listeners, pause_s)
            else:
                self._gone_groups = set()
                await asyncio.sleep(pause_s)
            await self.publish()

    @cached_property
    def _retirement(self) -> GroupRetirement:
        with features.loading:
            from coordq.fleet.bus.listeners.retirement import GroupRetirement
        return GroupRetirement(self._engine)

    async def _publish(self, version: AgentVersion) -> None:
        register = calls.register_worker(version.digest, version.agent.name, self._worker)
        state = await self._engine.run(register)
        if state.stored_tasks != len(version.entries):
            for call in calls.add_tasks(version.digest, version.entries):
                await self._engine.run(call)
        for stopped in state.stopped_versions:
            key = keys.catalog_tasks(keys.root(self._engine.namespace, 0), stopped)
            tasks = await scan_pairs(self._engine, 0, "HSCAN", key)
            replaced = [name for name, text in tasks.items() if version.replaces(name, text)]
            self._removed_names.update(replaced)
            for call in calls.remove_tasks(stopped, replaced):
                await self._engine.run(call)

    async def _remove_from_shards(self) -> None:
        """Deletes each shard's copy of the declared options of tasks that left the catalog."""
        for version in self._versions:
            self._removed_names.difference_update(version.agent.handlers)
        for name in self._removed_names:
            if await self._engine.run(get_declarations(name)):
                continue
            for shard in range(self._engine.shards):
                root = keys.root(self._engine.namespace, shard)
                await self._engine.execute(shard, "DEL", keys.declaration(root, name))
        self._removed_names.clear()


def _listeners_of(agent: Agent, queues: Sequence[str]) -> AgentListeners:
    # Leave out fan-out listeners, whose backlog must not affect scaling. Every process receives
    # every message for such a listener, so adding processes would not help.
    shared = [listener for listener in agent.listeners.values() if not listener.fanout]
    modules = {listener.group: module_of(listener) for listener in shared}
    # The queue list identifies a group of workers. Omit the internal queue for `on_end` hooks,
    # because every group serves it.
    queues = [name for name in queues if name != END_NOTICE.QUEUE]
    return AgentListeners(agent.name, queues, sorted(modules), modules, former={})
