"""Stores the declared schedules of a group that has no worker to do so.

The targets are imported in a short-lived process, because the spawner runs no code of the user's.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from contextlib import suppress

from coordq.engine.async_engine import open_async_engine
from coordq.errors import CoordqError
from coordq.runtime import exit_deadline
from coordq.runtime.main_process import awaited_pids
from coordq.runtime.spawner.launch_spec import LaunchSpec
from coordq.runtime.worker.schedule_registrar import ScheduleRegistrar
from coordq.settings import get as get_setting
from coordq.work.schedules.declared import declared_schedules

_log = logging.getLogger("coordq.spawner")


async def store_declared_schedules(spec: LaunchSpec) -> None:
    """Runs that process, for `spec.start_s` at most. Logs why if it fails."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", __name__, str(os.getpid()), *spec.command_tail[1:]),
        env=spec.environment,
        cwd=spec.folder,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    awaited_pids.add(process.pid)
    why = b"it took longer than start_timeout"
    try:
        with suppress(TimeoutError):
            _, why = await asyncio.wait_for(process.communicate(), spec.start_s)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        awaited_pids.discard(process.pid)
    if process.returncode:
        last_line = why.decode(errors="replace").strip().rpartition("\n")[2]
        _log.error("%s: declared schedules are not stored: %s", spec.group, last_line)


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
    from coordq.runtime.executor.loader import load

    exit_deadline.set_on_parent_exit(int(parent_pid), 1.0)
    url, namespace = get_setting("URL"), get_setting("NAMESPACE")  # before imports can change them
    try:
        agents = load(targets).agents
        tasks: list[dict[str, object]] = [
            {"name": one.name, "tasks": list(one.handlers)} for one in agents
        ]
        asyncio.run(_store(declared_schedules(agents), tasks, url, namespace))
    except CoordqError as error:
        _log.critical("%s", " ".join(error.message.split()))
        return 1
    return 0


if __name__ == "__main__":
    os._exit(_main(*sys.argv[1:]))  # imports may have started threads
