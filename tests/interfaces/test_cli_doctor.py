"""Tests of the checks of servers and data in `coordq doctor`."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.coordination.consensus.model import ConsensusStatus, VoterStatus
from coordq.engine import keys
from coordq.engine.durability import DurabilityStatus, Mode, skip_replica_wait
from coordq.engine.redis_url import parse
from coordq.engine.schema import read_info
from coordq.errors import QueueFull
from coordq.interfaces.checks import (
    consensus_checks,
    durability_checks,
    queue_checks,
    server_checks,
    task_checks,
)
from coordq.interfaces.checks.inspection import Inspection
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.interfaces.test_cli_explanations import add_worker
from tests.replicas import SentinelGroup
from tests.servers import Server
from tests.waiting import wait_until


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
    shell = Shell(new_server(appendonly="yes", maxmemory="1gb").url, namespace)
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
    assert {"clock", "schema", "claims", "workers", "queues", "mode"} <= found.keys()
    assert "may run twice" in found["mode"]["message"]


@pytest.mark.integration
def test_doctor_loads_only_the_scripts_that_it_uses(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """All of them take over 20 MB, which Redis never frees."""
    server = new_server()

    checks(Shell(server.url, namespace))

    with coordq.connect(server.url, namespace=namespace) as client:
        memory = read_info(client.engine.execute(0, "INFO", "memory"))
    assert int(memory["used_memory_scripts"]) < 5_000_000


@pytest.mark.integration
def test_missing_persistence_is_a_warning(shell: Shell) -> None:
    """The shared server of the tests has none."""
    assert checks(shell)["persistence"]["grade"] == "warn"
    assert shell("doctor").exit_code == 0
    assert shell("doctor", "--strict").exit_code == 1


@pytest.mark.integration
def test_a_server_without_maxmemory_is_a_warning(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """No memory alert can fire then."""
    found = checks(Shell(new_server().url, namespace))["memory"]

    assert found["grade"] == "warn"
    assert found["message"].endswith("Set maxmemory")


@pytest.mark.integration
def test_the_embedded_server_needs_no_maxmemory(tmp_path: Path) -> None:
    """Its user has no Redis to configure."""
    with coordq.connect(f"embedded://{tmp_path}") as client:
        found = {one.check: one for one in server_checks.check_servers(Inspection(client))}

    assert (found["memory"].grade, found["memory"].facts["limit"]) == ("ok", 0)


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


def test_ready_tasks_without_workers_are_an_error(shell: Shell, client: Client) -> None:
    """Paused queues with tasks are only a warning."""
    client.tasks.enqueue("echo", {})
    client.tasks.enqueue("echo", {}, queue="mail")
    client.queues.pause("mail")

    result = shell("doctor")

    assert result.exit_code == 1
    assert "bad  queues\tno worker runs tasks of default" in result.stdout
    assert "warn queues\tthe queue mail is paused with 1 ready" in result.stdout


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
    assert found["schema"]["grade"] == "ok"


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
    assert [found.grade for found in server_checks.check_address(parse(url))] == grades


HEALTHY_INFO = {
    "redis_version": "7.2.0",
    "maxmemory_policy": "noeviction",
    "used_memory": "80",
    "maxmemory": "100",
    "aof_enabled": "1",
    "role": "master",
    "connected_slaves": "2",
}


@pytest.mark.parametrize(
    ("fields", "check", "grade", "words"),
    [
        ({"maxmemory_policy": "allkeys-lru"}, "eviction", "warn", "would delete tasks"),
        ({}, "memory", "ok", "(80 %)"),
        ({"used_memory": "81"}, "memory", "warn", "(81 %)"),
        ({"used_memory": "100"}, "memory", "bad", "(100 %)"),
        ({"connected_clients": "9"}, "connections", "ok", "9 open"),
        ({"connected_clients": "9", "maxclients": "10"}, "connections", "warn", "9 of 10"),
        ({"connected_clients": "10", "maxclients": "10"}, "connections", "bad", "maxclients"),
        ({}, "persistence", "ok", "append-only file is on"),
        ({"aof_last_write_status": "err"}, "persistence", "bad", "cannot write its append-only"),
        ({"rdb_last_bgsave_status": "err"}, "persistence", "bad", "its last snapshot"),
        ({"aof_enabled": "0"}, "persistence", "warn", "nothing has been saved"),
        (
            {"aof_enabled": "0", "rdb_last_save_time": "9" * 10},
            "persistence",
            "warn",
            "only snapshots",
        ),
        ({}, "replicas", "ok", "2 connected"),
        ({"aof_enabled": "0"}, "replicas", "warn", "discard their data too"),
        ({"role": "slave"}, "replicas", "bad", "is a replica"),
    ],
)
def test_the_settings_of_redis_are_graded(
    fields: dict[str, str], check: str, grade: str, words: str
) -> None:
    """Eviction, full memory and failed writes lose or refuse tasks, often long after the setup."""
    found = {one.check: one for one in server_checks.check_info(HEALTHY_INFO | fields)}[check]
    assert found.grade == grade
    assert words in found.message


@pytest.mark.parametrize(
    ("status", "grade", "words"),
    [
        (DurabilityStatus(Mode.AUTO, replicas=None), "info", "does not list its replicas"),
        (DurabilityStatus(Mode.AUTO, replicas=0), "info", "no replica that keeps up"),
        (DurabilityStatus(Mode.AUTO, replicas=0, is_paused=True), "warn", "lost its replicas"),
        (DurabilityStatus(Mode.AUTO, replicas=1, can_wait=False), "warn", "does not allow WAIT"),
        (DurabilityStatus(Mode.AUTO, replicas=1), "warn", "too far away"),
        (DurabilityStatus(Mode.AUTO, replicas=1, awaited=1), "ok", "1 replica has confirmed"),
        (DurabilityStatus(Mode.AUTO, replicas=3, awaited=2), "ok", "do not wait for replicas that"),
        (DurabilityStatus(Mode.OFF, replicas=2), "info", "coordq durability auto"),
        (DurabilityStatus(Mode.REPLICAS, replicas=None), "bad", "does not list its replicas"),
        (DurabilityStatus(Mode.REPLICAS, replicas=0), "bad", "no replica keeps up"),
        (DurabilityStatus(Mode.REPLICAS, replicas=1), "warn", "only one replica"),
        (DurabilityStatus(Mode.REPLICAS, replicas=2), "ok", "2 replicas have confirmed"),
    ],
)
def test_durability_says_what_is_unprotected(
    status: DurabilityStatus, grade: str, words: str
) -> None:
    found, message = durability_checks.describe_durability(status)
    assert found == grade
    assert words in message


@pytest.mark.parametrize(
    ("state", "words"), [("voting", "no majority, so only stale"), ("unreachable", "no majority: ")]
)
def test_a_store_without_a_majority_says_whether_it_can_be_read(state: Any, words: str) -> None:
    """In an outage, an operator needs to know whether stale reads are still possible."""
    voters = (VoterStatus("a:1", "", state), VoterStatus("b:1", "", "unreachable"))
    status = ConsensusStatus("etcd", "etcd://a:1,b:1", voters, 2, has_majority=False)
    assert consensus_checks.check_majority(status).message.startswith(words)


def test_voters_on_loopback_addresses_share_a_machine() -> None:
    """The addresses differ, but one failure of that machine takes all the voters."""
    voters = tuple(VoterStatus(f"127.0.0.{number}:1", "", "voting") for number in (1, 2, 3))
    status = ConsensusStatus("etcd", "etcd://a,b,c", voters, 2, has_majority=True)
    assert any("are on one host" in one.message for one in consensus_checks.check_status(status))


def test_a_full_queue_is_a_warning_and_an_empty_paused_one_is_not(client: Client) -> None:
    """A full queue holds producers up, while an empty paused one delays nobody."""
    client.queues.pause("idle")
    client.queues.set("small", max_backlog=1)
    client.tasks.enqueue("job", queue="small", delay=3600)
    with pytest.raises(QueueFull):
        client.tasks.enqueue("job", queue="small", on_full="reject")

    full, paused = queue_checks.check_queues(Inspection(client))

    assert "small is full: 1 of 1 tasks" in full.message
    assert (full.grade, paused.grade) == ("warn", "info")


@pytest.mark.integration
def test_a_queue_that_has_no_bytes_left_is_full(client: Client) -> None:
    """Its tasks rarely add up to exactly `max_bytes`."""
    client.queues.set("small", max_bytes=25_000)
    for _ in range(2):
        assert not any(queue.is_full for queue in client.queues.list())
        client.tasks.enqueue("job", {"text": "x" * 10_000}, queue="small", delay=3600)

    (full,) = queue_checks.check_queues(Inspection(client))

    assert "small is full" in full.message


@pytest.mark.parametrize(("names", "last"), [(20, "cannot run"), (21, "there are more")])
def test_each_kind_of_task_that_cannot_run_is_named_once(
    client: Client, names: int, last: str
) -> None:
    """A large backlog must not bury the other findings under repeats."""
    add_worker(client)
    client.tasks.enqueue_many([(f"job{number}", {}) for number in range(names)] * 2, delay=3600)

    found = list(task_checks.check_tasks(Inspection(client)))

    assert len({one.facts.get("task") for one in found}) == len(found) == names
    assert last in found[-1].message


def test_a_slow_server_and_a_wrong_clock_are_warnings(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both are easy to overlook, but neither stops a fleet from working."""
    for limit in ("SLOW_MS", "SKEW_MS"):
        monkeypatch.setattr(server_checks, limit, -1)

    (latency,) = server_checks.check_latency(Inspection(client))
    (clock,) = server_checks.check_clock(Inspection(client))

    assert (latency.grade, clock.grade) == ("warn", "warn")
    assert "Use NTP" in clock.message


def test_a_url_that_asks_for_durability_in_vain_is_a_warning(url: str, client: Client) -> None:
    """Its user believes that writes survive a failover, and they may not."""
    assert list(durability_checks.check_durability(Inspection(client))) == []

    with skip_replica_wait(), coordq.connect(f"{url}&durability=replicas") as asking:
        (found,) = durability_checks.check_durability(Inspection(asking))

    assert found.grade == "warn"
    assert found.message.startswith("the URL requests durability, but it is auto")


@pytest.mark.integration
def test_open_approvals_are_counted_with_the_age_of_the_oldest(client: Client) -> None:
    """Abandoned approvals stay forever, unless they have a timeout."""
    agent = coordq.Agent("app")

    @agent.task
    async def ask(ctx: coordq.Context) -> None:
        await ctx.wait_approval("go")

    with InProcessWorker(client, agent):
        _, abandoned, _ = client.tasks.enqueue_many([("ask", {})] * 3)
        wait_until(lambda: len(client.tasks.list(state="suspended")) == 3)
    key = keys.task(keys.root(client.namespace, 0), abandoned.id)
    fields = client.engine.execute(0, "GET", key).split(b" ")
    fields[4] = b"%d" % (int(fields[4]) - 200 * 86_400_000)
    client.engine.execute(0, "SET", key, b" ".join(fields))

    (found,) = task_checks.check_approvals(Inspection(client))

    assert re.fullmatch(
        r"3 waiting for a person, the oldest for (200d|199d23h): ask", found.message
    )
