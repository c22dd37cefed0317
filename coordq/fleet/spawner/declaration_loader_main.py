"""The subprocess of `declaration_loader.py`, which imports user code and stores what it declares.

It prints JSON with the code's agents and queues. The JSON also names the listeners whose messages
do not cause the autoscaler to start a worker.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
from collections.abc import Sequence

from coordq.base.settings import get as get_setting
from coordq.engine.async_engine import open_async_engine
from coordq.engine.codes import END_NOTICE
from coordq.errors import CoordqError
from coordq.fleet.bus.calls.listener_registry import register_listeners
from coordq.fleet.bus.listeners.listener_groups import ListenerGroups
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.topics import includes_events
from coordq.work.process import exit_deadline
from coordq.work.schedules.declared import declared_schedules
from coordq.work.worker.child.claiming.claim_filter import served_queues
from coordq.work.worker.child.claiming.late_options import LateOptions, declarations_of
from coordq.work.worker.child.startup.agent_summary import (
    describe_agents,
    task_modules,
    task_queues,
)
from coordq.work.worker.child.startup.catalog_publisher import CatalogPublisher
from coordq.work.worker.child.startup.loader import load
from coordq.work.worker.schedule_registrar import LoadedCode, ScheduleRegistrar

_log = logging.getLogger("coordq.spawner")


async def _store(
    agents: Sequence[Agent], queues: list[str], url: str | None, namespace: str | None
) -> None:
    async with await open_async_engine(url, namespace=namespace) as engine:
        # Publish under the name "spawner". No worker has that name, so the catalog lists the tasks
        # without claiming that a worker is running them.
        await CatalogPublisher(engine, "spawner", agents, queues).store()
        # Create the listeners' consumer groups, so that messages are kept until a worker starts.
        listeners = [listener for agent in agents for listener in agent.listeners.values()]
        shared = [listener for listener in listeners if not listener.fanout]
        for version in ListenerGroups(engine, shared, process="spawner").versions:
            for shard in range(engine.shards):
                # Joining creates the consumer group. Leave again at once, since the spawner
                # consumes nothing. The group stays in Redis.
                await engine.run(register_listeners(shard, "spawner", version, "join"))
                await engine.run(register_listeners(shard, "spawner", version, "leave"))
        late_options = LateOptions(engine, declarations_of(agents))
        for shard in range(engine.shards):
            await late_options.apply(shard)
        registrar = ScheduleRegistrar(engine, worker="")
        registrar.update(LoadedCode(declared_schedules(agents), task_modules(agents)))
        await registrar.check()


def _passive_listeners(agents: Sequence[Agent]) -> list[str]:
    """Returns the listeners whose messages do not count as demand for autoscaling."""
    return [
        f"{agent.name}.{listener.function_name}"
        for agent in agents
        for listener in agent.listeners.values()
        if listener.fanout or any(map(includes_events, listener.patterns))
    ]


def _main(parent_pid: str, queue_names: str, *targets: str) -> int:
    exit_deadline.set_on_parent_exit(int(parent_pid), 1.0)
    # Read the settings before the user's imports can change them.
    url = get_setting("URL")
    namespace = get_setting("NAMESPACE")
    # Reserve the real stdout for the JSON result, and discard anything that the user's code prints.
    result = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    try:
        agents = load(targets)
        wanted = tuple((name, None) for name in queue_names.split(",") if name)
        queues = [name for name, _ in served_queues(wanted, task_queues(agents))]
        asyncio.run(_store(agents, queues, url, namespace))
    except CoordqError as error:
        _log.critical("%s", " ".join(error.message.split()))
        return 1
    if any(agent.hooks.has_end_hooks for agent in agents):
        queues.append(END_NOTICE.QUEUE)
    with result:
        facts = {"agents": describe_agents(agents), "queues": queues}
        json.dump(facts | {"passive_listeners": _passive_listeners(agents)}, result)
    return 0


if __name__ == "__main__":
    os._exit(_main(*sys.argv[1:]))  # Do not wait for threads that imports may have started.
