"""Builds the command line, environment and timeouts for each group in a fleet file."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from coordq.base import settings
from coordq.fleet.spawner.autoscaler import ScalingRule
from coordq.fleet.spawner.fleet_file import (
    SUPERVISOR,
    FleetFile,
    GroupConfig,
    RestartConfig,
    SupervisorConfig,
    given_settings,
)
from coordq.fleet.spawner.release_links import through_links
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.work.process.logs import Format
from coordq.work.process.settings import options_of
from coordq.work.worker.settings import WorkerSettings, format_queues

SUPERVISOR_END_S: Final = 5.0
"""A supervisor's drain timeout. It is short because a supervisor has no tasks to finish."""
JUDGE_END_S: Final = 5.0
"""How long a judge process gets to exit at shutdown.

A short time is enough, because an interrupted judge resumes from its journal file when it restarts.
"""
SUPERVISOR_START_S: Final = 60.0
_OPTION_PREFIXES: Final = ("COORDQ_WORKER_", "COORDQ_SUPERVISOR_", "COORDQ_FLEET_")
"""Prefixes of environment variables that set CLI options. Spawned processes do not inherit them."""
_PATH_VARIABLES: Final = {"PATH", "PYTHONPATH", "VIRTUAL_ENV"}
_RELIED_ON: Final = ("processes", "concurrency", "drain_timeout_s")


@dataclass(frozen=True, slots=True)
class FleetSettings:
    """The settings that all groups of a fleet share."""

    fleet: str
    """The fleet's name."""
    folder: Path
    """The folder of the fleet file, with symlinks unresolved.

    The paths of the workers' code (`targets`) are relative to it.
    """
    url: str | None = None
    namespace: str | None = None
    log_format: Format = "text"
    log_level: str = "info"
    consensus: str | None = None


@dataclass(frozen=True, slots=True)
class LaunchSpec:
    """How the processes of one group are started. Times are seconds."""

    group: str
    name: str
    """The prefix of the workers' names, to which each worker's number is appended."""
    command: tuple[str, ...]
    """The first part of the command line. The options `--name` and `--spawner-fds` follow it."""
    command_tail: tuple[str, ...]
    """The arguments that follow `--name` and `--spawner-fds` on the command line."""
    environment: dict[str, str]
    folder: Path
    first_folder: Path
    """The real path of `folder` when the fleet started.

    If `folder` is a symlink that now points elsewhere, a new release has been deployed.
    """
    size: int
    """The initial number of processes."""
    restart_policy: RestartConfig
    drain_s: float
    """How long a process may take to finish its tasks and exit."""
    start_s: float
    """How long a process may take to become ready."""
    is_supervisor: bool = False
    is_judge: bool = False
    exclusive: bool = False
    """Whether only one process may run at a time, because of a fixed port or a signing key."""
    scaling_rule: ScalingRule | None = None
    """The autoscaling settings, or None for a group of fixed size."""
    queues: tuple[str, ...] = ()
    processes: int = 1

    @property
    def is_worker(self) -> bool:
        """Whether this is a group of workers, as opposed to the supervisor or judges.

        At shutdown, workers stop first, because their last tasks may still need the other groups.
        """
        return not (self.is_supervisor or self.is_judge)

    def current_environment(self) -> dict[str, str]:
        """Returns the environment for a process that starts now."""
        environment = dict(self.environment)
        if self.folder.resolve() != self.first_folder:
            # A deploy has switched the folder to a new release. Drop the inherited COORDQ_RELEASE,
            # which still names the old release.
            environment.pop("COORDQ_RELEASE", None)
        return environment


def launch_specs(fleet: FleetFile, shared: FleetSettings) -> list[LaunchSpec]:
    """Returns a launch spec for each group. The supervisor's is the last."""
    specs = [_group_spec(name, group, fleet, shared) for name, group in fleet.groups.items()]
    if fleet.supervisor is not None and fleet.supervisor.enabled:
        specs.append(_supervisor_spec(fleet.supervisor, fleet, shared))
    return specs


def _group_spec(
    name: str, group: GroupConfig, fleet: FleetFile, shared: FleetSettings
) -> LaunchSpec:
    worker = group.worker
    environment = _environment(shared, fleet.environment, group.environment)
    if group.runs_judges:
        words = ["judges", "dev" if group.judges else "run"]
        words += [word for judge in group.judges or () for word in ("--judge", judge)]
        words += ["--key", group.judge_key] if group.judge_key else []
        words += ["--concurrency", str(worker.concurrency)]
        # The group's variables override all others, so that a judge can connect as its own Redis
        # user.
        environment |= group.environment
    else:
        # Pass the settings that the spawner relies on even if the file leaves them out, so that no
        # environment variable can change them.
        values = {field: getattr(worker, field) for field in _RELIED_ON}
        values |= given_settings(group, WorkerSettings) | _place(group.zone, fleet)
        words = ["worker", *_flags(WorkerSettings, values)]
    return LaunchSpec(
        group=name,
        name=f"{shared.fleet}.{name}",
        command=_command(words, shared),
        command_tail=("--", *group.targets),
        environment=environment,
        folder=shared.folder,
        first_folder=shared.folder.resolve(),
        size=group.min_workers,
        restart_policy=group.restart,
        drain_s=JUDGE_END_S if group.runs_judges else worker.drain_timeout_s,
        start_s=group.start_timeout,
        is_judge=group.runs_judges,
        exclusive=group.runs_judges,
        scaling_rule=_scaling_rule(group),
        queues=tuple(queue for queue, _ in worker.queues),
        processes=worker.processes,
    )


def _supervisor_spec(
    config: SupervisorConfig, fleet: FleetFile, shared: FleetSettings
) -> LaunchSpec:
    values = given_settings(config, SupervisorSettings) | _place(config.zone, fleet)
    return LaunchSpec(
        group=SUPERVISOR,
        name=f"{shared.fleet}.{SUPERVISOR}",
        command=_command(["supervisor", *_flags(SupervisorSettings, values)], shared),
        command_tail=(),
        environment=_environment(shared, fleet.environment, config.environment),
        folder=shared.folder,
        first_folder=shared.folder.resolve(),
        size=1,
        restart_policy=config.restart,
        drain_s=SUPERVISOR_END_S,
        start_s=SUPERVISOR_START_S,
        is_supervisor=True,
        exclusive=bool(values.get("health_port")),
    )


def _place(zone: str | None, fleet: FleetFile) -> dict[str, Any]:
    """Returns the settings for the zone and for gossip, which the whole file may set."""
    values = {"zone": zone or fleet.zone}
    if fleet.gossip is not None:
        values["gossip"] = fleet.gossip.bind
        values["gossip_advertise"] = fleet.gossip.advertise
        values["gossip_seeds"] = fleet.gossip.seeds
    return values


def _flags(table: type[Any], values: dict[str, Any]) -> Iterator[str]:
    """Yields the command-line arguments for `values`, which are fields of the class `table`."""
    for option in options_of(table):
        match values.get(option.name):
            case None | False | "" | ():
                pass
            case True:
                yield option.long_flag
            case dict() as labels:
                for name, value in labels.items():
                    yield from (option.long_flag, f"{name}={value}")
            case tuple() as queues:
                yield from (option.long_flag, format_queues(queues))
            case float() as number:
                yield from (option.long_flag, f"{number:.15g}")
            case value:
                yield from (option.long_flag, str(value))


def _command(words: list[str], shared: FleetSettings) -> tuple[str, ...]:
    logs = ("--log-format", shared.log_format, "--log-level", shared.log_level)
    python = through_links(sys.executable, shared.folder)
    return (python, "-P", "-m", "coordq", *words, *logs)


def _environment(shared: FleetSettings, *overrides: dict[str, str]) -> dict[str, str]:
    """Returns the spawner's environment, merged with the variables from the fleet file.

    The Redis URL is passed in the environment because any user can read command lines.
    """
    inherited = settings.environment()
    values = {
        key: value for key, value in inherited.items() if not key.startswith(_OPTION_PREFIXES)
    }
    for key in values.keys() & _PATH_VARIABLES:
        paths = values[key].split(os.pathsep)
        values[key] = os.pathsep.join(through_links(path, shared.folder) for path in paths)
    values.setdefault("PYTHONUNBUFFERED", "1")  # Relay output without waiting for a full buffer.
    for pairs in overrides:
        values |= pairs
    if shared.url:
        values["COORDQ_URL"] = shared.url
    if shared.consensus:
        values["COORDQ_CONSENSUS"] = shared.consensus
    if shared.namespace:
        values["COORDQ_NAMESPACE"] = shared.namespace
    return values


def _scaling_rule(group: GroupConfig) -> ScalingRule | None:
    if group.max is None:
        return None
    config = group.autoscale
    return ScalingRule(
        min_workers=group.min_workers,
        max_workers=group.max,
        scale_up_age_s=config.scale_up_age,
        utilisation=config.utilisation,
        cooldown_s=config.cooldown,
        slots=group.worker.slots,
    )
