"""What `coordq doctor` says about a consensus store."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
import redis

from benchmarks.coordination.voter_cluster import VoterCluster
from coordq.consensus.store import ConsensusStatus, VoterStatus
from coordq.interfaces.doctor.consensus_checks import check_status
from tests.interfaces.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def doctor(shell: Shell, url: str, *words: str) -> dict[str, str]:
    """Grade and message of the last finding of each check."""
    checks = json.loads(shell("doctor", "--consensus", url, "--json", *words).stdout)["checks"]
    return {one["check"]: f"{one['grade']} {one['message']}" for one in checks}


def ask(cluster: VoterCluster, index: int, *words: object) -> Any:
    """Sends a command to a voter."""
    with redis.Redis("127.0.0.1", cluster.voters[index].port) as server:
        return server.execute_command(*words)


@pytest.fixture
def cluster() -> Iterator[VoterCluster]:
    """Three voters to damage."""
    with VoterCluster() as voters:
        yield voters


def test_a_store_is_checked_while_redis_is_down(shell: Shell, store_url: str) -> None:
    """That is when an operator needs to know."""
    found = doctor(shell, store_url)

    assert found["connection"].startswith("bad")
    assert found["consensus"].startswith("ok")
    assert found["voter-hosts"].startswith("warn")
    assert ("etcd-version" in found) == store_url.startswith("etcd")


@pytest.mark.parametrize(
    ("setting", "value"),
    [("appendonly", "no"), ("appendfsync", "everysec"), ("maxmemory-policy", "allkeys-lru")],
)
def test_a_voter_that_could_forget_is_a_problem(
    shell: Shell, cluster: VoterCluster, setting: str, value: str
) -> None:
    """The finding names the voter and the setting."""
    ask(cluster, 1, "CONFIG", "SET", setting, value)

    found = doctor(shell, cluster.url)["voter"]
    assert found.startswith(f"bad {cluster.addresses[1]}")
    assert setting in found


def test_a_voter_with_a_replica_or_a_queue_is_a_problem(
    shell: Shell, cluster: VoterCluster
) -> None:
    """The queue's server is recognized under another name too."""
    cluster.start_spare()
    ask(cluster, 3, "REPLICAOF", "127.0.0.1", cluster.voters[1].port)
    wait_until(lambda: ask(cluster, 1, "INFO")["connected_slaves"])
    queue = ("--url", f"redis://localhost:{cluster.voters[0].port}", "--redis-timeout", "60")

    found = doctor(shell, cluster.url, *queue)
    assert found["voter-is-queue"].startswith(f"bad {cluster.addresses[0]}")
    assert found["voter-replicas"].startswith(f"bad {cluster.addresses[1]}")
    assert "lease mode" not in found["mode"]


def test_wiped_voters_are_no_majority(shell: Shell, cluster: VoterCluster) -> None:
    """They answer, but do not count."""
    cluster.restart(1, wipe=True)
    cluster.restart(2, wipe=True)

    found = doctor(shell, cluster.url)
    assert found["consensus"].startswith("bad no majority")
    assert "wrong-identity" in found["voter"]


@pytest.mark.parametrize(
    ("count", "first", "expected"),
    [
        (3, {}, {}),
        (1, {}, {"voter-count": "warn"}),
        (4, {}, {"voter-count": "warn"}),
        (9, {}, {"voter-count": "warn"}),
        (3, {"version": "3.5.2"}, {"etcd-version": "bad"}),
        (3, {"version": "3.5.27"}, {"etcd-version": "warn"}),
        (3, {"address": "192.0.2.1:1"}, {"voter-hosts": "warn"}),
        (3, {"state": "unreachable", "version": ""}, {"voter": "warn"}),
        (4, {"state": "catching-up"}, {"voter": "warn"}),
        (3, {"problem": "it is being removed"}, {"voter": "warn"}),
    ],
)
def test_a_status_is_judged(count: int, first: dict[str, Any], expected: dict[str, str]) -> None:
    """One voter that differs is enough for a finding."""
    voters = [VoterStatus(f"192.0.2.{n}:2379", str(n), "voting", "3.6.9") for n in range(count)]
    voters[0] = replace(voters[0], **first)
    status = ConsensusStatus("etcd", "etcd://a", tuple(voters), count // 2 + 1, has_majority=True)

    assert {one.check: one.grade for one in check_status(status) if one.grade != "ok"} == expected


@pytest.mark.parametrize("state", ["unreachable", "wrong-identity"])
def test_nothing_impossible_is_advised(state: Any) -> None:
    """A replacement needs a majority, and a stale read needs a voter."""
    voters = tuple(VoterStatus(f"192.0.2.{n}:7379", str(n), state, "") for n in range(3))
    status = ConsensusStatus("quorum", "quorum://a", voters, 2, has_majority=False)

    said = " ".join(one.message for one in check_status(status))
    assert "consensus replace" not in said
    assert "stale" not in said
