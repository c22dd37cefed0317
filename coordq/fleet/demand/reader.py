"""Counts the tasks and messages that the workers of the given queues have to handle."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import END_NOTICE
from coordq.engine.scan import scan_pairs
from coordq.fleet.demand import calls
from coordq.fleet.demand.model import Demand, ReadyList
from coordq.fleet.demand.startable import StartableTasks
from coordq.work.tasks.catalog.declared_options import get_declarations
from coordq.work.tasks.catalog.listener_groups import read_listener_groups
from coordq.work.tasks.options.builtin_names import (
    BUILTIN,
    DJANGO_TASK,
    EXPAND,
    is_for_every_worker,
)
from coordq.work.tasks.queues.calls import Queue
from coordq.work.tasks.queues.stats import read_workers
from coordq.work.tasks.queues.worker_info import AgentInfo

GROUPS_PER_CALL: Final = 50


async def read_demand(
    engine: AsyncEngine,
    queues: Sequence[Queue],
    *,
    served: Collection[str] | None,
    agents: Sequence[AgentInfo] | None = None,
) -> Demand:
    """Counts the running and waiting work for a set of workers.

    Args:
        queues: The current state of the queues. Queues that are not in `served` are ignored.
        served: The names of the queues that the workers serve; None for all.
        agents: The agents of the workers. None stands for all agents in the catalog.
    """
    queues = [queue for queue in queues if served is None or queue.name in served]
    lists = await _ready_lists(engine, queues)
    lists, notices = await _split_off_notices(engine, lists, served, agents)
    if agents is None:
        handled, needing_a_worker = await _split_by_catalog(engine, lists)
    else:
        handled, needing_a_worker = [one for one in lists if _has_handler(one.route, agents)], set()
    counted = await StartableTasks(engine).count(await _by_tenant(engine, handled + notices))
    for queue_name in needing_a_worker:
        counted[queue_name] = max(1, counted[queue_name])
    waiting_messages, held_messages = await _count_messages(engine, served, agents)
    return Demand(
        running={queue.name: queue.running for queue in queues},
        # Cap the estimate at the queue's ready count. The estimate comes from Redis lists that may
        # still contain cancelled tasks.
        startable={queue.name: min(counted[queue.name], queue.ready) for queue in queues},
        waiting_messages=waiting_messages,
        held_messages=held_messages,
    )


# -- Measuring the task backlog --------------------------------------------------------------------


async def _ready_lists(engine: AsyncEngine, queues: Sequence[Queue]) -> list[ReadyList]:
    """Returns the Redis lists that hold the queues' ready tasks.

    Paused queues and read-only shards are skipped.
    """
    names = [queue.name for queue in queues if queue.ready and not queue.paused]
    lists = []
    for shard in range(engine.shards):
        root = keys.root(engine.namespace, shard)
        if not names or await engine.execute(shard, "EXISTS", keys.read_only(root)):
            continue
        for queue in names:
            index = await scan_pairs(engine, shard, "ZSCAN", keys.ready_index(root, queue))
            lists += [ReadyList(shard, queue, name) for name in index]
    return lists


async def _split_off_notices(
    engine: AsyncEngine,
    lists: list[ReadyList],
    served: Collection[str] | None,
    agents: Sequence[AgentInfo] | None,
) -> tuple[list[ReadyList], list[ReadyList]]:
    """Splits off the `on_end` callbacks that a live worker can already run.

    A callback can run on any worker that hosts its agent, whatever that worker's queues. If a
    worker outside the `served` queues can run it, the callback does not count as demand. This
    avoids starting, say, a GPU machine just to run a callback.

    Returns:
        The lists that were not split off, and the split-off lists that still count as demand.
    """
    routes = {one.route for one in lists if one.queue == END_NOTICE.QUEUE}
    if not routes:
        return lists, []
    own_queues = set(served or ()) - {END_NOTICE.QUEUE}
    taken: set[str] = set()
    left_to_others: set[str] = set()
    for worker in await read_workers(engine):
        will_claim = worker.typed_info.state == "running"
        claiming = worker.typed_info.agents if will_claim else []
        its_routes = {route for route in routes if _has_handler(route, claiming)}
        taken |= its_routes
        if own_queues and own_queues.isdisjoint(worker.typed_info.queues):
            left_to_others |= its_routes
    ours = {one for one in taken - left_to_others if agents is None or _has_handler(one, agents)}
    rest = [one for one in lists if one.route not in taken]
    return rest, [one for one in lists if one.route in ours]


async def _by_tenant(engine: AsyncEngine, lists: Sequence[ReadyList]) -> list[ReadyList]:
    """Expands `lists` so that each tenant's list of ready tasks has its own entry.

    An entry whose name ends in "~" stands for the lists of several tenants. Other entries are
    unchanged.
    """
    expanded = []
    for entry in lists:
        if not entry.name.endswith("~"):
            expanded.append(entry)
            continue
        key = keys.fair(keys.root(engine.namespace, entry.shard), entry.queue, entry.name)
        tenants = await scan_pairs(engine, entry.shard, "ZSCAN", key)
        expanded += [entry._replace(name=entry.name + tenant) for tenant in tenants]
    return expanded


def _has_handler(route: str, agents: Sequence[AgentInfo]) -> bool:
    return is_for_every_worker(route) or any(agent.can_run(route) for agent in agents)


async def _split_by_catalog(
    engine: AsyncEngine, lists: list[ReadyList]
) -> tuple[list[ReadyList], set[str]]:
    """Uses the catalog to find out which ready tasks have a handler.

    Returns (the ready lists whose tasks are in the catalog, the queues that need a first worker).

    A task may be missing from the catalog only because no worker has loaded its code yet. So if a
    queue has unknown tasks and no worker, one worker must start to see whether it can run them.
    """
    if not lists:
        return [], set()
    names = await scan_pairs(engine, 0, "HSCAN", keys.catalog(keys.root(engine.namespace, 0)))
    routes = {ready_list.route for ready_list in lists}
    known = {route for route in routes if await _is_in_catalog(engine, route, names)}
    needing_a_worker = {ready_list.queue for ready_list in lists if ready_list.route not in known}
    if needing_a_worker:
        for worker in await read_workers(engine):
            if worker.typed_info.agents:  # The worker has loaded its code.
                # This worker's queues need no first worker. The exception is the queue of `on_end`
                # callbacks. `lists` contains only callbacks that no live worker can run, so this
                # worker is of no use to them.
                needing_a_worker -= set(worker.typed_info.queues) - {END_NOTICE.QUEUE}
    # An empty catalog means that no worker has run yet, so assume that all tasks have handlers.
    trusted = set() if names else needing_a_worker
    handled = [one for one in lists if one.route in known or one.queue in trusted]
    return handled, needing_a_worker - trusted


async def _is_in_catalog(engine: AsyncEngine, route: str, names: Collection[str]) -> bool:
    # EXPAND is the built-in task that splits a `map` call into individual tasks. It runs only on
    # workers that have the handler for those tasks, so look up that handler instead.
    route = route.removeprefix(f"{EXPAND}@")
    name, _, requirement = route.partition("@")
    if not requirement:
        return name in names or name in BUILTIN
    agents = [
        AgentInfo(one.agent, one.role, list(one.capabilities), [handler])
        for handler in (name, DJANGO_TASK)
        if handler in names
        for one in await engine.run(get_declarations(handler))
    ]
    return _has_handler(route, agents)


# -- Measuring the message backlog -----------------------------------------------------------------


async def _count_messages(
    engine: AsyncEngine, served: Collection[str] | None, agents: Sequence[AgentInfo] | None
) -> tuple[int, int]:
    """Returns the numbers of waiting and of in-progress messages for the workers' listeners."""
    agent_names = {agent.name for agent in agents or ()}
    groups: set[str] = set()
    for entry in await read_listener_groups(engine):
        has_agent = agents is None or entry.agent in agent_names
        has_queue = served is None or any(queue in served for queue in entry.queues)
        if has_agent and has_queue:
            groups.update(entry.groups)

    counts: list[list[int]] = []
    for shard in range(engine.shards):
        uncounted = list(groups)
        while uncounted:
            page = await engine.run(calls.count_messages(shard, uncounted[:GROUPS_PER_CALL]))
            counts += page
            del uncounted[: len(page)]
    return sum(waiting for waiting, _ in counts), sum(held for _, held in counts)
