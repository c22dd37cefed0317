"""Runs a fleet: `run_fleet(fleet, shared)` returns the exit code."""

from __future__ import annotations

import os
import re
import socket

from coordq.errors import InvalidInput
from coordq.fleet.fleet_file import FleetFile
from coordq.fleet.fleet_file_fields import NAME_MAX
from coordq.runtime import logs
from coordq.runtime.main_process import run_main
from coordq.runtime.spawner.launch_spec import FleetSettings, launch_specs
from coordq.runtime.spawner.spawner import Spawner


def host_name() -> str:
    """The name of a fleet without one: this machine's."""
    return re.sub(r"[^A-Za-z0-9_.-]", "-", socket.gethostname()).lstrip(".-")[:NAME_MAX] or "fleet"


def run_fleet(fleet: FleetFile, shared: FleetSettings) -> int:
    """Run a fleet until it is told to end; returns the process's exit code.

    0: it ended in good order. 1: a group gave up, or processes had to be killed. Raises Conflict if
    a fleet of this name is running, InvalidInput (invalid-fleet-file) for targets that do not
    exist, and the errors of opening the engine (RedisUnreachable, ...). Must be called from the
    main thread, for the signals.
    """
    check_targets(fleet, shared)
    os.chdir(shared.folder)  # so that embedded://data is the same place for all workers
    logs.configure(
        shared.fleet, form=shared.log_format, level=shared.log_level, everything=False, role="fleet"
    )
    return run_main(Spawner(shared, launch_specs(fleet, shared)).run())


def check_targets(fleet: FleetFile, shared: FleetSettings) -> None:
    """Raise InvalidInput (invalid-fleet-file) if a target is a path that does not exist."""
    for name, group in fleet.groups.items():
        for target in group.targets:
            path = target.partition(":")[0]
            if ("/" in path or path.endswith(".py")) and not (shared.folder / path).exists():
                raise InvalidInput(
                    f"[groups.{name}] targets = {target!r}: there is no such file or folder in "
                    f"{shared.folder}. Paths are relative to the fleet file.",
                    code="invalid-fleet-file",
                    group=name,
                    target=target,
                )
