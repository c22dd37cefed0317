"""A fleet file becomes command lines that the commands can parse."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import pytest

from coordq import Agent
from coordq.fleet.spawner.declaration_loader_main import _passive_listeners
from coordq.fleet.spawner.fleet_file import FleetFile, parse_file
from coordq.fleet.spawner.launch_spec import FleetSettings, LaunchSpec, launch_specs
from coordq.fleet.spawner.spawner import _has_other_settings, check_targets
from coordq.interfaces.cli.root import cli
from tests.raising import raises_code

ORIGIN = FleetSettings("shop", Path("folder"), log_format="json", log_level="warning")
WHOLE = """
zone = "rack-1"
environment = { LEVEL = "info", A = "1" }

[groups.mail]
targets = ["./workers", "-odd"]
queues = ["urgent:3", "mail"]
min = 0
max = 8
processes = 2
concurrency = 4
threads = 2
preload = true
labels = { gpu = "yes", room = "a=b" }
heartbeat_interval = "500ms"
lease = "2s"
health_port = 0
health_host = "10.0.0.5"
environment = { LEVEL = "debug" }
limits = { max_rss = 512.5, max_tasks_per_child = 1000000, drain_timeout = "1m" }
stall = { after = "5s", policy = "kill" }
restart = { max_restarts = 3, window = "1m", initial_delay = "100ms", max_delay = "5s" }
autoscale = { scale_up_age = "2s", utilisation = 0.5, cooldown = "1m" }

[supervisor]
zone = "rack-2"
lease = "5s"
on_minority = "continue"
audit_every = "2m"
dead_retention = "30d"
event_retention = "7d"
stuck_after = "10m"
health_port = 9000
health_host = "0.0.0.0"
"""


def file(text: str) -> FleetFile:
    """Parse a fleet file."""
    return parse_file(text, Path("fleet.toml"), {})


def parsed_options(spec: LaunchSpec) -> dict[str, Any]:
    """The options as the command parses them."""
    words = [*spec.command, "--name", f"{spec.name}.1", "--spawner-fds", "5,6", *spec.command_tail]
    assert words[1:4] == ["-P", "-m", "coordq"]
    root = click.Context(cli)
    command = cli.get_command(root, words[4])
    assert command is not None
    return command.make_context(words[4], words[5:], parent=root).params


def test_all_settings_of_a_group_reach_its_workers() -> None:
    """As an option of the command, or through the spawner."""
    mail, _ = launch_specs(file(WHOLE), ORIGIN)

    assert parsed_options(mail) == parsed_options(mail) | {
        "targets": ("./workers", "-odd"),
        "name": "shop.mail.1",
        "queues": (("urgent", 3), ("mail", None)),
        "processes": 2,
        "concurrency": 4,
        "threads": 2,
        "preload": True,
        "zone": "rack-1",
        "label": (("gpu", "yes"), ("room", "a=b")),
        "heartbeat_interval": 0.5,
        "lease": 2.0,
        "health_port": 0,
        "health_host": "10.0.0.5",
        "max_tasks_per_child": 1_000_000,
        "max_rss": 512.5,
        "drain_timeout": 60.0,
        "stall_after": 5.0,
        "stall_policy": "kill",
        "log_format": "json",
        "log_level": "warning",
        "spawner_fds": (5, 6),
    }
    assert (mail.size, mail.drain_s, mail.queues) == (0, 60, ("urgent", "mail"))
    assert mail.scaling_rule is not None
    assert (
        mail.scaling_rule.min_workers,
        mail.scaling_rule.max_workers,
        mail.scaling_rule.scale_up_age_s,
    ) == (0, 8, 2)
    assert (
        mail.restart_policy.max_restarts,
        mail.restart_policy.window,
        mail.restart_policy.initial_delay,
    ) == (3, 60, 0.1)


def test_all_settings_of_the_supervisor_reach_it() -> None:
    """It comes last, and there is one."""
    *_, supervisor = launch_specs(file(WHOLE), ORIGIN)

    assert parsed_options(supervisor) == parsed_options(supervisor) | {
        "name": "shop.supervisor.1",
        "zone": "rack-2",
        "leader_lease": 5.0,
        "on_minority": "continue",
        "audit_every": 120.0,
        "dead_retention": 30 * 86_400.0,
        "event_retention": 7 * 86_400.0,
        "stuck_after": 600.0,
        "health_port": 9000,
        "health_host": "0.0.0.0",
    }
    assert (supervisor.is_supervisor, supervisor.size) == (True, 1)
    assert supervisor.exclusive, "its port is taken while it runs"


def test_missing_settings_are_left_to_the_command() -> None:
    """So its defaults can change."""
    (web,) = launch_specs(file("[groups.web]\ntargets = 'x'"), ORIGIN)

    assert {"--lease", "--zone", "--queues", "--label"}.isdisjoint(web.command)


def test_environments_are_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    """The group overrides the file, which overrides our own; our options are not passed on."""
    monkeypatch.setenv("COORDQ_WORKER_HEALTH_PORT", "8070")
    monkeypatch.setenv("COORDQ_DEBUG", "1")
    monkeypatch.setenv("LEVEL", "ours")
    (mail, supervisor) = launch_specs(file(WHOLE), ORIGIN)

    assert (mail.environment["LEVEL"], mail.environment["A"]) == ("debug", "1")
    assert supervisor.environment["LEVEL"] == "info"
    assert mail.environment["COORDQ_DEBUG"] == "1"
    assert "COORDQ_WORKER_HEALTH_PORT" not in mail.environment, "one port for all would be refused"


def test_the_url_is_not_on_the_command_line() -> None:
    """Everybody on the machine could read its password there."""
    origin = FleetSettings("shop", Path(), url="redis://:s3cret@db", namespace="prod")
    (web,) = launch_specs(file("[groups.web]\ntargets = 'x'"), origin)

    assert "s3cret" not in " ".join([*web.command, *web.command_tail])
    assert web.environment["COORDQ_URL"] == "redis://:s3cret@db"
    assert web.environment["COORDQ_NAMESPACE"] == "prod"


@pytest.mark.parametrize("advertise", ["", "10.0.0.1"])
def test_gossip_and_the_consensus_store_reach_the_workers(advertise: str) -> None:
    """A supervisor that is switched off is not started."""
    gossip = "[gossip]\nbind = '0.0.0.0:7946-7999'\n"
    gossip += f"advertise = '{advertise}'\n" if advertise else ""
    fleet = file(f"[groups.web]\ntargets = 'x'\n[supervisor]\nenabled = false\n{gossip}")

    (web,) = launch_specs(fleet, replace(ORIGIN, consensus="etcd://a"))

    assert web.command[web.command.index("--gossip") + 1] == "0.0.0.0:7946-7999"
    assert ("--gossip-advertise" in web.command) is bool(advertise)
    assert web.environment["COORDQ_CONSENSUS"] == "etcd://a"


def test_a_file_that_is_named_as_a_target_must_exist(tmp_path: Path) -> None:
    """A module is only looked for by the worker."""
    settings = FleetSettings("shop", tmp_path)
    check_targets(file("[groups.web]\ntargets = 'shop.jobs'"), settings)

    with raises_code("invalid-fleet-file", match="no such file or folder"):
        check_targets(file("[groups.web]\ntargets = 'jobs.py'"), settings)


def test_listeners_that_cannot_wake_a_group_are_named() -> None:
    """The demand counts neither fan-out messages nor events."""
    agent = Agent("ada")

    @agent.on("orders.*")
    async def shared() -> None: ...

    @agent.on("news.*", fanout=True)
    async def everywhere() -> None: ...

    @agent.on("task.failed")
    async def alarm() -> None: ...

    assert _passive_listeners([agent]) == ["ada.everywhere", "ada.alarm"]


def test_only_other_settings_count_as_an_edit_of_the_file(tmp_path: Path) -> None:
    """A comment does not."""
    path = tmp_path / "fleet.toml"
    text = "[groups.web]\ntargets = 'x'\n"
    edits = []
    for addition in ("# a comment", "workers = 2"):
        path.write_text(text + addition)
        edits.append(_has_other_settings(file(text), path))

    assert edits == [False, True]
