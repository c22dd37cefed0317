"""The process of `schedule_loader.py`: imports targets, stores their schedules, and exits."""

from __future__ import annotations

import asyncio
import logging
import os
import sys

from coordq.base.settings import get as get_setting
from coordq.engine.async_engine import open_async_engine
from coordq.errors import CoordqError
from coordq.work.process import exit_deadline
from coordq.work.schedules.declared import declared_schedules
from coordq.work.worker.executor.loader import load
from coordq.work.worker.schedule_registrar import ScheduleRegistrar

_log = logging.getLogger("coordq.spawner")


async def _store(
    declared: dict[str, str],
    agents: list[dict[str, object]],
    url: str | None,
    namespace: str | None,
) -> None:
    async with await open_async_engine(url, namespace=namespace) as engine:
        registrar = ScheduleRegistrar(engine, incarnation=lambda: 0)
        registrar.update(declared, agents)
        await registrar.store()


def _main(parent_pid: str, *targets: str) -> int:
    exit_deadline.set_on_parent_exit(int(parent_pid), 1.0)
    # Read these before imports can change them.
    url = get_setting("URL")
    namespace = get_setting("NAMESPACE")
    try:
        agents = load(targets)
        tasks: list[dict[str, object]] = [
            {"name": agent.name, "tasks": list(agent.handlers)} for agent in agents
        ]
        asyncio.run(_store(declared_schedules(agents), tasks, url, namespace))
    except CoordqError as error:
        _log.critical("%s", " ".join(error.message.split()))
        return 1
    return 0


if __name__ == "__main__":
    os._exit(_main(*sys.argv[1:]))  # imports may have started threads
