"""The files in scripts/deploy use options that exist, and leave workers time to drain."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import tomllib
from configparser import ConfigParser
from pathlib import Path

import click
import pytest
import yaml

from coordq import connect
from coordq.base.durations import parse_duration
from coordq.errors import RedisAccessDenied
from coordq.interfaces.cli.root import cli
from coordq.work.process.shutdown import STOP_S
from tests.integrations.django.support import Command
from tests.servers import any_binary, free_port

pytestmark = pytest.mark.integration

DEPLOY = Path(__file__).resolve().parents[2] / "scripts" / "deploy"
UNITS = sorted(DEPLOY.glob("*.service"))
MANIFEST = (DEPLOY / "kubernetes.yaml").read_text()

every_unit = pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)


class Unit(ConfigParser):
    """A unit's sections."""

    def optionxform(self, optionstr: str) -> str:
        return optionstr


def read(unit: Path) -> ConfigParser:
    """A unit's sections, with keys as they are written."""
    parser = Unit(interpolation=None, strict=True)
    parser.read_string(unit.read_text())
    return parser


def parsed(words: list[str]) -> click.Context:
    """A command line, read by the command itself. Raises what is wrong with it."""
    root = click.Context(cli)
    command = cli.get_command(root, words[0])
    if isinstance(command, click.Group):
        words = words[1:]
        command = command.get_command(root, words[0])
    assert command is not None, words
    return command.make_context(words[0], words[1:], parent=root)


@every_unit
def test_a_unit_starts_a_command_that_exists(unit: Path) -> None:
    """Each flag of its ExecStart is one of that command."""
    words = shlex.split(read(unit)["Service"]["ExecStart"].replace("%H", "host").replace("%i", "1"))

    assert words[:2] == ["/usr/bin/env", "coordq"]
    identity = "data_dir" if words[2] == "consensus" else "name"
    assert parsed([*words[2:], *(["x"] if words[2] == "worker" else [])]).params[identity]


@every_unit
def test_a_unit_leaves_time_to_drain(unit: Path) -> None:
    """Systemd kills what is left after TimeoutStopSec: by then everything was given back."""
    service = read(unit)["Service"]
    words = shlex.split(service["ExecStart"])
    drain_s = 0.0
    if "--drain-timeout" in words:
        drain_s = parse_duration(words[words.index("--drain-timeout") + 1]) or 0

    assert float(service["TimeoutStopSec"]) > drain_s + STOP_S


@every_unit
def test_the_comments_of_a_unit_create_what_it_needs(unit: Path) -> None:
    """Without its user, folder or settings, a service fails with a code such as 217/USER."""
    service = read(unit)["Service"]
    commands = "\n".join(re.findall(r"^#   (.*)", unit.read_text(), re.MULTILINE))

    assert re.search(rf"useradd .* {service['User']}\n", commands)
    for key in {"WorkingDirectory", "EnvironmentFile"}.intersection(service):
        assert re.search(rf"install .* {service[key]}\s", commands), key


@every_unit
def test_systemd_accepts_a_unit(unit: Path, tmp_path: Path) -> None:
    """Every key is one that it knows."""
    program = shutil.which("systemd-analyze")
    if program is None:
        pytest.skip("there is no systemd-analyze on this machine")
    name = f"{unit.stem}@.service" if "%i" in unit.read_text() else unit.name
    shutil.copy(unit, tmp_path / name)

    done = subprocess.run(
        [program, "verify", str(tmp_path / name)], capture_output=True, text=True, check=False
    )

    assert [line for line in done.stderr.splitlines() if name in line] == []


def test_the_image_has_the_extras_of_all_commands_and_stores() -> None:
    """Otherwise a page of the dashboard, or a setting such as COORDQ_BLOB_URL, fails only there."""
    root = DEPLOY.parents[1]
    project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    for_the_code_of_tasks = {"django", "fake", "otel", "rq", "semantic", "sentry"}
    for_the_code_of_tasks |= {"ag-ui", "langchain", "openai-agents", "pydantic-ai"}
    (installed,) = re.findall(r'pip install "\.\[(.*)\]"', (root / "Dockerfile").read_text())

    assert (
        set(installed.split(",")) == set(project["optional-dependencies"]) - for_the_code_of_tasks
    )


def test_every_compose_service_rotates_its_log_and_ours_share_the_blobs() -> None:
    """A service that is added later needs both too."""
    compose = yaml.safe_load((DEPLOY.parents[1] / "docker-compose.yml").read_text())

    for name, service in compose["services"].items():
        assert service["logging"]["options"]["max-size"], name
        if "build" in service:
            assert f"blobs:{service['environment']['COORDQ_BLOB_URL']}" in service["volumes"], name


def test_the_redis_of_compose_generates_a_password_that_the_services_read(tmp_path: Path) -> None:
    """Its scripts run here with a folder in place of the volume, and on loopback."""
    text = (DEPLOY.parents[1] / "docker-compose.yml").read_text()
    text = text.replace("/secrets/", f"{tmp_path}/").replace("$$", "$")
    services = yaml.safe_load(text.replace("docker-entrypoint.sh redis-server", str(any_binary())))
    services = services["services"]
    port = free_port()
    here = ("--port", str(port), "--bind", "127.0.0.1", "--dir", str(tmp_path))
    words = (*services["redis"]["entrypoint"], *services["redis"]["command"], *here)
    (url,) = {one["environment"]["COORDQ_URL"] for one in services.values() if "build" in one}
    url = url.replace("redis:6379", f"127.0.0.1:{port}")

    passwords: list[str] = []
    for chosen in ("", "", "chosen1"):
        command = ("/usr/bin/env", f"REDIS_PASSWORD={chosen}", *words)
        with Command(tmp_path, *command, ready_text="Ready to accept"), connect(url) as client:
            client.tasks.enqueue("job")
            assert len(client.tasks.list()) == len(passwords) + 1
            with pytest.raises(RedisAccessDenied):
                connect(url.partition("?")[0])
        passwords.append((tmp_path / "redis-password").read_text())

    assert re.fullmatch("[0-9a-f]{48}", passwords[0])
    assert passwords[1:] == [passwords[0], "chosen1"]
    for name, service in services.items():
        assert "build" not in service or "secrets:/secrets:ro" in service["volumes"], name


# -- Kubernetes ----------------------------------------------------------------------------------


def documents() -> dict[str, str]:
    """The manifest's documents, by kind and name."""
    parts = [part for part in re.split(r"^---\n", MANIFEST, flags=re.MULTILINE) if "kind:" in part]
    found = {}
    for part in parts:
        kind = re.search(r"^kind: (\w+)$", part, re.MULTILINE)
        name = re.search(r"^  name: ([\w-]+)$", part, re.MULTILINE)
        assert kind is not None
        assert name is not None
        found[f"{kind[1]} {name[1]}"] = part
    return found


def variables(document: str) -> dict[str, str]:
    """The COORDQ_ variables that a Deployment sets, with their values where these stand there."""
    plain = dict(re.findall(r'name: (COORDQ_\w+), value: "([^"]*)"', document))
    return {name: plain.get(name, "x") for name in re.findall(r"name: (COORDQ_\w+)", document)}


def test_the_manifest_has_all_resources() -> None:
    """Workers, supervisors, the backlog service, and the autoscaler."""
    assert list(documents()) == [
        "Deployment coordq-worker",
        "Deployment coordq-supervisor",
        "Service coordq-supervisor",
        "ScaledObject coordq-worker",
    ]
    assert "\t" not in MANIFEST, "YAML knows no tabs"
    indents = {len(line) - len(line.lstrip()) for line in MANIFEST.splitlines() if line.strip()}
    assert all(indent % 2 == 0 for indent in indents)


@pytest.mark.parametrize("subcommand", ["worker", "supervisor"])
def test_each_variable_is_a_flag(subcommand: str) -> None:
    """A variable with a typing error would be ignored, silently, for ever."""
    document = documents()[f"Deployment coordq-{subcommand}"]
    command = cli.get_command(click.Context(cli), subcommand)
    assert command is not None
    flags = {
        f"COORDQ_{subcommand.upper()}_{(param.name or '').upper()}" for param in command.params
    }

    assert set(variables(document)) - flags == {"COORDQ_URL"}
    args = re.search(r"args: \[(.*)\]", document)
    assert args is not None
    parsed([word.strip().strip('"') for word in args[1].split(",")])


def test_the_variables_of_a_service_set_no_option(monkeypatch: pytest.MonkeyPatch) -> None:
    """Kubernetes names them after the Service, so each command may meet its own name there."""
    contexts: list[click.Context] = []
    monkeypatch.setenv("COORDQ_DASHBOARD_SERVICE_HOST", "10.0.0.1")
    monkeypatch.setenv("COORDQ_API_PORT", "9000")
    for name in ("COORDQ_PORT", "COORDQ_DASHBOARD_PORT", "COORDQ_SUPERVISOR_HEALTH_PORT"):
        monkeypatch.setenv(name, "tcp://10.0.0.1:80")

    cli.main(["--version"], standalone_mode=False)

    root = click.Context(cli, auto_envvar_prefix="COORDQ")
    for name in ("dashboard", "supervisor", "api"):
        command = cli.get_command(root, name)
        assert command is not None
        contexts.append(command.make_context(name, [], parent=root))
    dashboard, supervisor, api = (context.params for context in contexts)
    assert (dashboard["port"], supervisor["health_port"], api["port"]) == (8075, None, 9000)
    assert os.environ["COORDQ_DASHBOARD_SERVICE_HOST"] == "10.0.0.1", "tasks may need it"


def test_kubernetes_leaves_time_to_drain() -> None:
    """KILL comes after the grace period: by then everything was given back."""
    document = documents()["Deployment coordq-worker"]
    grace = re.search(r"terminationGracePeriodSeconds: (\d+)", document)
    assert grace is not None
    drain_s = float(variables(document)["COORDQ_WORKER_DRAIN_TIMEOUT"])

    assert float(grace[1]) > drain_s + STOP_S


def test_keda_reads_the_backlog_endpoint() -> None:
    """The port, the path and the figure."""
    service = documents()["Service coordq-supervisor"]
    supervisor = documents()["Deployment coordq-supervisor"]
    (port,) = re.findall(r"port: (\d+)", service)

    assert f'"--health-port", "{port}"' in supervisor
    assert f"containerPort: {port}" in supervisor
    scaler = documents()["ScaledObject coordq-worker"]
    assert f"coordq-supervisor.coordq.svc:{port}/backlog" in scaler
    assert 'valueLocation: "load"' in scaler


def test_keda_keeps_the_workers_while_it_cannot_read_the_load() -> None:
    """With a fixed fallback, an outage of Redis would shrink a large fleet to that number."""
    scaler = yaml.safe_load(documents()["ScaledObject coordq-worker"])

    assert scaler["spec"]["fallback"]["behavior"] == "currentReplicasIfHigher"
