"""The process of `declaration_loader.py`: imports targets, stores what they declare, and exits."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Sequence

from coordq.base.settings import get as get_setting
from coordq.engine.async_engine import open_async_engine
from coordq.errors import CoordqError
from coordq.work.handlers.agent import Agent
from coordq.work.process import exit_deadline
from coordq.work.schedules.declared import declared_schedules
from coordq.work.worker.executor.catalog_publisher import CatalogPublisher
from coordq.work.worker.executor.late_options import LateOptions
from coordq.work.worker.executor.loader import load
from coordq.work.worker.schedule_registrar import ScheduleRegistrar

_log = logging.getLogger("coordq.spawner")


async def _store(agents: Sequence[Agent], url: str | None, namespace: str | None) -> None:
    async with await open_async_engine(url, namespace=namespace) as engine:
        # No worker is registered under this name, so the versions do not count as running.
        await CatalogPublisher(engine, "spawner", agents).store()
        late_options = LateOptions(engine, agents)
        for shard in range(engine.shards):
            await late_options.apply(shard)
        registrar = ScheduleRegistrar(engine, incarnation=lambda: 0)
        registrar.update(
            declared_schedules(agents),
            [{"name": agent.name, "tasks": list(agent.handlers)} for agent in agents],
        )
        await registrar.store()


def _main(parent_pid: str, *targets: str) -> int:
    exit_deadline.set_on_parent_exit(int(parent_pid), 1.0)
    # Read these before imports can change them.
    url = get_setting("URL")
    namespace = get_setting("NAMESPACE")
    try:
        asyncio.run(_store(load(targets), url, namespace))
    except CoordqError as error:
        _log.critical("%s", " ".join(error.message.split()))
        return 1
    return 0


if __name__ == "__main__":
    os._exit(_main(*sys.argv[1:]))  # imports may have started threads
