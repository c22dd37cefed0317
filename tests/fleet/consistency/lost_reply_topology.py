"""Lost-reply cases for the scripts of topologies. Those of circuit breakers register here too."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.fleet.topology import calls
from coordq.fleet.topology.factory import make_topology
from tests.work.consistency.lost_reply_cases import Case, Check
from tests.work.shard_client import ShardClient

MESH = make_topology("mesh", ["a", "b"])
CASES: dict[str, Case] = {}


def case(build: Case) -> Case:
    """Register a case."""
    CASES[build.__name__] = build
    return build


@case
def set_topology(shard: ShardClient) -> tuple[Call[Any], Check]:
    """There is one version and one event, and no conflict with itself."""

    def check(version: Any) -> None:
        assert version == 1
        assert [one.version for one in shard.run(calls.get_history())] == [1]
        assert [event.kind for event in shard.events()] == ["topology-changed"]

    return calls.set_topology(MESH, expected_version=0, by="ada"), check


@case
def remove_topology(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It is removed once."""
    shard.run(calls.set_topology(MESH, by="ada"))

    def check(version: Any) -> None:
        assert version == 2
        assert shard.run(calls.get_topology()).topology is None

    return calls.set_topology(None, expected_version=1, by="ada"), check


@case
def get_topology(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    shard.run(calls.set_topology(MESH, by="ada"))

    def check(seen: Any) -> None:
        assert (seen.version, seen.topology) == (1, MESH)

    return calls.get_topology(), check


@case
def get_topology_history(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    shard.run(calls.set_topology(MESH, by="ada"))

    def check(seen: Any) -> None:
        assert [one.version for one in seen] == [1]

    return calls.get_history(), check
