"""Lost-reply cases for the scripts of workers, spawners and settings of operators."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.fleet.supervisor import spawner_registry
from coordq.fleet.supervisor.membership import member_list, status
from coordq.fleet.supervisor.membership.member_list import Member, MemberChange, WorkerHealth
from coordq.work.tasks.calls import read_only as modes
from coordq.work.worker import remote_commands
from tests.fleet.consistency.lost_reply_cases import case
from tests.work.consistency.lost_reply_cases import Check
from tests.work.shard_client import ShardClient


def member(last_seen_ms: int, name: str = "w1") -> Member:
    """A worker as the leader stores it."""
    return Member(
        name,
        zone="z",
        health=WorkerHealth.HEALTHY,
        since_ms=1,
        last_beat_ms=last_seen_ms,
        joined_ms=1,
        beat_ms=2000,
        lease_ms=10_000,
        incarnation=1,
        lost_claims=0,
    )


def send_heartbeat(shard: ShardClient) -> int:
    """Send a heartbeat; returns when."""
    shard.heartbeat(worker="w1")
    return int(float(shard.execute("ZSCORE", shard.key("workers"), "w1")))


def workers(shard: ShardClient) -> list[bytes]:
    """Workers that count as alive."""
    found: list[bytes] = shard.execute("ZRANGE", shard.key("workers"), 0, -1)
    return found


@case
def read_heartbeats(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    last_seen_ms = send_heartbeat(shard)

    def check(sight: Any) -> None:
        assert sight.beats == {"w1": last_seen_ms}

    return member_list.read_heartbeats(7, last_read_ms=5), check


@case
def update_members(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The worker is deleted once, and the repetition gets the same reply."""
    known = member(send_heartbeat(shard))
    shard.run(member_list.update_members(7, [MemberChange("add", known)]))

    def check(answers: Any) -> None:
        assert answers == {"w1": "ok"}
        assert workers(shard) == []

    return member_list.update_members(7, [MemberChange("dead", known)], detector_state="{}"), check


@case
def forget_on_shard(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The worker is deleted."""
    last_seen_ms = send_heartbeat(shard)

    def check(_: Any) -> None:
        assert workers(shard) == []

    return member_list.forget_on_shard(0, 7, {"w1": last_seen_ms}), check


@case
def forget_worker(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The worker is deleted."""
    send_heartbeat(shard)

    def check(_: Any) -> None:
        assert workers(shard) == []

    return member_list.forget_worker(0, "w1", 0), check


@case
def set_fleet_policy(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The setting is stored."""

    def check(_: Any) -> None:
        assert shard.execute("HGETALL", shard.key("policy")) == [b"expect", b"5"]

    return member_list.set_fleet_policy("expect", 5), check


@case
def set_read_only(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The operator and the reason are stored."""

    def check(_: Any) -> None:
        mode = modes.parse_read_only(shard.engine.execute_text(0, "GET", shard.key("read-only")))
        assert mode is not None
        assert (mode.who, mode.reason) == ("ann", "a move")

    return modes.set_read_only(0, by="ann", reason="a move"), check


@case
def end_read_only(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The fleet is writable."""
    shard.run(modes.set_read_only(0, by="ann", reason="a move"))

    def check(_: Any) -> None:
        assert shard.execute("EXISTS", shard.key("read-only")) == 0

    return modes.end_read_only(0), check


@case
def get_members(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    last_seen_ms = send_heartbeat(shard)

    def check(view: Any) -> None:
        assert view.beats == {"w1": last_seen_ms}

    return status.get_members(), check


@case
def register_spawner(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It has no conflict with itself."""
    info = {"name": "shop", "instance": "i1"}

    def check(other: Any) -> None:
        assert other is None
        assert shard.run(spawner_registry.list_spawners()) == [info]

    return spawner_registry.register_spawner("shop", info, instance="i1"), check


@case
def list_spawners(_: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""

    def check(fleets: Any) -> None:
        assert fleets == []

    return spawner_registry.list_spawners(), check


@case
def unregister_spawner(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The name is free, and a new owner keeps it."""
    shard.run(spawner_registry.register_spawner("shop", {"instance": "i1"}, instance="i1"))

    def check(_: Any) -> None:
        assert shard.run(spawner_registry.list_spawners()) == []

    return spawner_registry.unregister_spawner("shop", instance="i1"), check


@case
def reply_to_command(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It may arrive twice; the last reply ends the command once."""

    def check(_: Any) -> None:
        key = shard.key(f"inbox:{remote_commands.reply_inbox_name('o1')}")
        assert set(shard.execute("LRANGE", key, 0, -1)) == {b'{"say":"done"}'}

    return remote_commands.reply_to_command("o1", {"say": "done"}), check


@case
def send_spawner_command(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It may arrive twice; its id shows that it is the same command."""
    shard.run(spawner_registry.register_spawner("shop", {"instance": "i1"}, instance="i1"))

    def check(heard: Any) -> None:
        assert heard
        inbox = shard.key(f"inbox:{spawner_registry.inbox_name('shop')}")
        assert set(shard.execute("LRANGE", inbox, 0, -1)) == {b'{"id":"o1","do":"down"}'}

    return spawner_registry.send_spawner_command("shop", {"id": "o1", "do": "down"}), check
