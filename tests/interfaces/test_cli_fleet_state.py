"""Tests of `coordq fleet status` and the commands beside it, and of agent statistics."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from types import ModuleType

import pytest

from coordq import Client
from coordq.fleet.supervisor.calls import LeaderCandidate, acquire_leadership
from coordq.interfaces.cli import global_options
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat
from tests.coordination.consensus.fleet.binding import URL, confirmation, expire_leader
from tests.fixtures.commands import Shell

pytestmark = pytest.mark.integration

INFO = {"zone": "rack-1", "beat_ms": 2000, "lease_ms": 10_000, "incarnation": 3}


def add_worker(client: Client, name: str, **facts: object) -> None:
    """Add a worker with a recent heartbeat."""
    client.engine.run(heartbeat(0, HeartbeatRequest(name, json.dumps(INFO | facts).encode())))


def test_status(shell: Shell, client: Client) -> None:
    """It shows the leader and the workers."""
    add_worker(client, "w1")
    alone = shell("fleet", "status").stdout
    client.engine.run(acquire_leadership(LeaderCandidate("sup")))
    led = shell("fleet", "status").stdout

    assert "no leader" in alone
    assert "sup for " in led
    assert not {"epoch", "phi", "incarnation"} & set(led.lower().split())
    assert "zone rack-1\t1 healthy" in led
    assert "w1\track-1\thealthy\t" in led
    assert led.splitlines()[-1].endswith("\t2s")


def test_status_as_json(shell: Shell, client: Client) -> None:
    """The names of the fields are stable."""
    add_worker(client, "w1")

    facts = shell.json("fleet", "status")

    assert facts["leader"] is None
    assert facts["zones"] == {"rack-1": {"healthy": 1}}
    assert (facts["known"], facts["reachable"], facts["mode"]) == (1, 1, "writable")
    assert facts["workers"][0]["incarnation"] == 3


AGENTS = [{"name": "ada", "role": "critic"}, {"name": "bob", "role": ""}]


def test_agent_stats(shell: Shell, client: Client) -> None:
    """Workers without counts add nothing."""
    done = {"succeeded": 99, "failed": 1, "worked_ms": 25_000, "running": 2}
    add_worker(client, "w1", agents=AGENTS, by_agent={"ada": done})
    add_worker(client, "w2", agents=AGENTS)

    head, ada, bob = shell("agent", "stats").stdout.splitlines()
    found = shell.json("agent", "stats")

    assert head.split("\t")[:3] == ["agent", "role", "workers"]
    assert ada.split("\t") == ["ada", "critic", "2", "2", "99", "1", "99.0 %", "250ms", "-"]
    assert bob.split("\t") == ["bob", "-", "2", "0", "0", "0", "-", "-", "-"]
    assert [one["name"] for one in found] == ["ada", "bob"]
    assert (found[0]["mean_ms"], found[0]["recent"]) == (250.0, None)


def test_agent_stats_without_workers(shell: Shell) -> None:
    """The list is empty."""
    assert shell("agent", "stats").exit_code == 0
    assert shell.json("agent", "stats") == []


def test_status_without_workers(shell: Shell) -> None:
    """The list is empty."""
    assert shell("fleet", "status").exit_code == 0
    assert shell.json("fleet", "status")["workers"] == []


def test_read_only_mode(shell: Shell) -> None:
    """It refuses tasks, except with --force."""
    assert shell("fleet", "read-only", "on", "--reason", "moving house").exit_code == 0
    refused = shell("enqueue", "echo", "text=hi")
    forced = shell.line("enqueue", "echo", "text=hi", "--force")

    assert refused.exit_code == 5
    assert "moving house" in refused.stderr
    assert "coordq fleet read-only off" in refused.stderr
    assert "The fleet is read-only" in shell("why", forced).stdout
    assert "moving house" in shell("fleet", "status").stdout
    assert shell.json("fleet", "read-only", "off") == {"read_only": False, "changed": True}
    assert shell.json("fleet", "read-only", "off") == {"read_only": False, "changed": False}
    assert shell("enqueue", "echo", "text=hi").exit_code == 0


def test_expected_size(shell: Shell) -> None:
    """It is a number or auto."""
    assert shell.line("fleet", "expected-size", "5") == "expected size of the fleet: 5 workers"
    assert shell.json("fleet", "status")["expected"] == 5
    assert (
        shell.line("fleet", "expected-size", "auto")
        == "expected size of the fleet: the number of known workers"
    )
    assert shell.json("fleet", "status")["expected"] is None


def test_bad_input_is_refused(shell: Shell, client: Client) -> None:
    """The exit code is 2 for usage, 3 for not found and 5 for refused."""
    add_worker(client, "w1")

    assert shell("fleet", "expected-size", "many").exit_code == 2
    assert shell("fleet", "expected-size", "0").exit_code == 2
    assert shell("fleet", "read-only", "maybe").exit_code == 2
    assert shell("fleet", "forget", "w1").exit_code == 2, "nobody is there to ask"
    assert shell("fleet", "forget", "w9", "--yes").exit_code == 3
    assert shell("fleet", "forget", "w1", "--yes").exit_code == 5
    assert shell("worker", "x.py", "--zone", "no spaces").exit_code == 2
    unknown = shell("fleet", "statsu")
    assert unknown.exit_code == 2
    assert "did you mean 'status'?" in unknown.stderr


def test_forget_a_worker(shell: Shell, client: Client) -> None:
    """Only silent workers can be forgotten."""
    add_worker(client, "w1")
    client.engine.execute(0, "ZADD", f"cq:{{{client.namespace}.0}}:workers", 1, "w1")

    assert (
        shell.line("fleet", "forget", "w1", "--yes") == "worker w1 is forgotten; 0 tasks released"
    )
    assert shell.json("fleet", "status")["workers"] == []


def test_status_shows_the_store_until_an_operator_leaves_it(shell: Shell, client: Client) -> None:
    """Neither command needs the store."""
    client.engine.run(confirmation(client, 1))
    assert f"election\tconsensus store {URL}" in shell("fleet", "status").stdout
    expire_leader(client)

    assert shell.json("fleet", "lease-mode", "--yes") == {"consensus": None, "changed": True}
    assert "election\tlease mode" in shell("fleet", "status").stdout


@pytest.mark.parametrize("command", ["supervisor", "worker", "dev", "fleet up --check"])
@pytest.mark.parametrize("url", ["", "redis://:secret@a", "etcd://ann:secret@a:port,b,c"])
def test_a_bad_store_address_starts_nothing(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, url: str
) -> None:
    """An empty one does not mean lease mode, and a password is not shown."""
    (tmp_path / "fleet.toml").write_text('[groups.a]\ntargets = ["./a.py"]\n')
    monkeypatch.chdir(tmp_path)

    result = shell(*command.split(), "--consensus", url, "--json")

    assert result.exit_code == 2
    assert "invalid-url" in result.output
    assert "address of the consensus store is invalid" in result.output
    assert "secret" not in result.output


def test_lease_mode_says_when_nothing_has_changed(shell: Shell) -> None:
    """An operator should not believe that the command has switched the mode."""
    assert shell.line("fleet", "lease-mode", "--yes").endswith(", as before")


def test_a_django_project_is_told_that_its_settings_are_not_read(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its tasks would go to another Redis than the one that its workers use."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "manage.py").touch()
    monkeypatch.delitem(sys.modules, "django.conf", raising=False)
    assert "Django" in global_options._ignored_setting()
    assert shell("queue", "list").stderr == ""

    monkeypatch.setitem(sys.modules, "django.conf", ModuleType("django.conf"))
    assert not global_options._ignored_setting()
