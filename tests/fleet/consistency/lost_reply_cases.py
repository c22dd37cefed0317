"""Lost-reply cases for the scripts of the fleet: a call, and a check that it had one effect."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.fleet.supervisor import calls
from coordq.fleet.supervisor.calls import LeaderCandidate, add_leader_events
from tests.work.consistency.lost_reply_cases import Case, Check
from tests.work.shard_client import ShardClient

CASES: dict[str, Case] = {}
CANDIDATE = LeaderCandidate("a", lease_ms=60_000)


def case(build: Case) -> Case:
    """Register a case."""
    CASES[build.__name__] = build
    return build


@case
def acquire_leadership(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It is elected once, under one epoch."""

    def check(answer: Any) -> None:
        assert answer.is_leader
        assert [event.fence for event in shard.events()] == [answer.leader.epoch]

    return calls.acquire_leadership(CANDIDATE), check


@case
def release_leadership(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It hands over once, and does not affect a new leader."""
    shard.run(calls.acquire_leadership(CANDIDATE))

    def check(_: Any) -> None:
        assert [event.kind for event in shard.events()] == ["leader-elected", "leader-resigned"]
        assert shard.execute("LLEN", shard.key("handover")) == 1

    return calls.release_leadership("a"), check


@case
def publish_epoch(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The epoch is stored."""

    def check(_: Any) -> None:
        assert shard.execute("GET", shard.key("epoch")) == b"7"

    return calls.publish_epoch(0, 7), check


@case
def get_leader(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    shard.run(calls.acquire_leadership(CANDIDATE))

    def check(seen: Any) -> None:
        assert seen.leader.name == "a"

    return calls.get_leader(), check


@case
def add_events(shard: ShardClient) -> tuple[Call[Any], Check]:
    """There is one event: a repair that is reported twice looks like two."""

    def check(_: Any) -> None:
        assert [(event.kind, event.fence) for event in shard.events()] == [("repaired", 7)]

    return add_leader_events(0, 7, [("repaired", "q", "a counter had drifted")]), check


@case
def set_leader_report(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The same report is stored again."""

    def check(_: Any) -> None:
        assert shard.run(calls.get_leader_reports("rates")) == {"rates": {"done": 3}}

    return calls.set_leader_report(7, "rates", {"done": 3}, 60_000), check


@case
def get_leader_reports(_: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""

    def check(seen: Any) -> None:
        assert seen == {}

    return calls.get_leader_reports(), check
