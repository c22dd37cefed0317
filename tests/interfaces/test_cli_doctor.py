"""Tests of the checks of servers and data in `coordq doctor`."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from coordq import Client
from coordq.engine.redis_url import parse
from coordq.interfaces.cli.doctor import server_checks
from tests.fixtures.commands import Shell
from tests.replicas import SentinelGroup
from tests.servers import Server


def checks(shell: Shell, *words: str) -> dict[str, dict[str, Any]]:
    """Findings by the name of the check."""
    found = json.loads(shell("doctor", "--json", *words).stdout)["checks"]
    return {finding["check"]: finding for finding in found}


@pytest.mark.integration
def test_good_server(
    new_server: Callable[..., Server], namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All checks run. The limits are high, because the machine may be busy."""
    for limit in ("SLOW_MS", "SKEW_MS"):
        monkeypatch.setattr(server_checks, limit, 60_000)
    shell = Shell(new_server(appendonly="yes").url, namespace)
    found = checks(shell, "--strict")

    assert shell("doctor", "--strict").exit_code == 0
    assert {finding["grade"] for finding in found.values()} <= {"ok", "info"}
    assert {
        "connection",
        "latency",
        "version",
        "eviction",
        "memory",
        "persistence",
        "replicas",
    } <= found.keys()
    assert {"clock", "schema", "scripts", "claims", "workers", "queues", "mode"} <= found.keys()
    assert "may run twice" in found["mode"]["message"]


@pytest.mark.integration
def test_doctor_does_not_fill_a_small_server_with_scripts(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """Redis never frees them, so it would refuse all tasks from then on."""
    shell = Shell(new_server(maxmemory="12mb").url, namespace)

    scripts = checks(shell)["scripts"]

    assert shell("enqueue", "job").exit_code == 0
    assert "little free memory" in scripts["message"]


def test_missing_persistence_is_a_warning(shell: Shell) -> None:
    """The shared server of the tests has none."""
    assert checks(shell)["persistence"]["grade"] == "warn"
    assert shell("doctor").exit_code == 0
    assert shell("doctor", "--strict").exit_code == 1


def test_unreachable_redis_is_a_finding() -> None:
    """It is not an error of the command."""
    result = Shell("redis://127.0.0.1:1", "x")("doctor", "--json", "--redis-timeout", "0")

    assert result.exit_code == 1
    (finding,) = json.loads(result.stdout)["checks"]
    assert (finding["check"], finding["grade"], finding["code"]) == (
        "connection",
        "bad",
        "redis-unreachable",
    )


def test_eviction_is_a_finding(new_server: Callable[..., Server], namespace: str) -> None:
    """The output has the command that turns it off."""
    server = new_server(maxmemory="10mb", maxmemory_policy="allkeys-lru")
    result = Shell(server.url, namespace)("doctor")

    assert result.exit_code == 1
    assert "config set maxmemory-policy noeviction" in result.stdout


def test_replica_is_a_finding(sentinel_group: SentinelGroup, namespace: str) -> None:
    """Somebody may have given the wrong address."""
    shell = Shell(sentinel_group.replica.url, namespace)
    result = shell("doctor", "--redis-timeout", "0")

    assert result.exit_code == 1
    assert checks(Shell(sentinel_group.url, namespace))["replicas"]["replicas"] == 1


def test_ready_tasks_without_workers_are_a_warning(shell: Shell, client: Client) -> None:
    """Paused queues with tasks are a warning, too."""
    client.tasks.enqueue("echo", {})
    client.tasks.enqueue("echo", {}, queue="mail")
    client.queues.pause("mail")

    says = checks(shell)["queues"]["message"]
    assert "no worker runs tasks of default" in says
    assert "mail is paused with 1 ready" in says


def test_expired_claims_are_counted(shell: Shell, client: Client) -> None:
    """There is no worker that could take them back."""
    handle = client.tasks.enqueue("echo", {})
    client.tasks.claim(handle.id, me="hand")
    client.engine.execute(
        0, "ZADD", f"cq:{{{client.namespace}.0}}:lease", "XX", 1, *_member(client)
    )

    assert checks(shell)["claims"]["expired"] == 1


def _member(client: Client) -> list[bytes]:
    found: list[bytes] = client.engine.execute(
        0, "ZRANGE", f"cq:{{{client.namespace}.0}}:lease", 0, -1
    )
    return found


def test_unrecognized_data_is_a_finding(shell: Shell, client: Client, redis_server: Server) -> None:
    """The other checks still run."""
    redis_server.ask("SET", f"cq:{{{client.namespace}.0}}:lease", "x")
    found = checks(shell)

    assert found["claims"]["grade"] == "bad"
    assert found["scripts"]["grade"] == "ok"


@pytest.mark.parametrize(
    ("url", "grades"),
    [
        ("redis://redis.example.com", ["warn"]),
        ("redis+sentinel://10.0.0.1,10.0.0.2/main", ["warn"]),
        ("redis://:secret@redis.example.com", []),
        ("redis+cluster://:secret@10.0.0.1", []),
        ("redis://127.0.0.1", []),
        ("unix:///run/redis.sock", []),
    ],
)
def test_a_server_on_the_network_needs_a_password(url: str, grades: list[str]) -> None:
    """Whoever can write to Redis can run any task."""
    assert [found.grade for found in server_checks.check_login(parse(url))] == grades
