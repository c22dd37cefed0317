"""A group whose processes only wait, which costs far less than real workers."""

from __future__ import annotations

import os
from pathlib import Path

from coordq.fleet.spawner.autoscaler import ScalingRule
from coordq.fleet.spawner.fleet_file import RestartConfig
from coordq.fleet.spawner.launch_spec import LaunchSpec

WAIT_FOR_SPAWNER = 'exec head -c 1 "/dev/fd/${3%,*}" > /dev/null'
"""Exits when the spawner says that it is surplus, as an idle worker does."""
SPEC = LaunchSpec(
    group="web",
    name="shop.web",
    command=("sh", "-c", WAIT_FOR_SPAWNER),
    command_tail=(),
    environment={"PATH": os.defpath},
    folder=Path(),
    first_folder=Path.cwd(),
    size=0,
    restart_policy=RestartConfig(max_restarts=1, initial_delay=0, window=3600),
    drain_s=60,
    start_s=60,
    scaling_rule=ScalingRule(0, 4, scale_up_age_s=0, cooldown_s=0, slots=4),
    queues=("mail",),
)
