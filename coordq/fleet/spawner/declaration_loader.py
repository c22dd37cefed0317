"""Stores the tasks and schedules of a group that has no worker to do so.

The targets are imported in a short-lived process, because the spawner runs no code of the user's.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from contextlib import suppress

from coordq.fleet.spawner.launch_spec import LaunchSpec
from coordq.work.process.main_process import awaited_pids

_log = logging.getLogger("coordq.spawner")


async def store_declarations(spec: LaunchSpec) -> None:
    """Runs that process, for `spec.start_s` at most. Logs why if it fails."""
    _, *targets = spec.command_tail  # it begins with "--"
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", f"{__name__}_main", str(os.getpid()), *targets),
        env=spec.environment,
        cwd=spec.folder,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    awaited_pids.add(process.pid)
    stderr = b"it took longer than start_timeout"
    try:
        with suppress(TimeoutError):
            _, stderr = await asyncio.wait_for(process.communicate(), spec.start_s)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        awaited_pids.discard(process.pid)
    if process.returncode:
        last_line = stderr.decode(errors="replace").strip().rpartition("\n")[2]
        _log.error("%s: its tasks and schedules are not stored: %s", spec.group, last_line)
