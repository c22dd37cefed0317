"""The scripts behind the member list: reading heartbeats, and changes that race with each other."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from coordq.engine.sync_engine import open_engine
from coordq.fleet.supervisor.membership.member_list import (
    Member,
    MemberChange,
    WorkerHealth,
    forget_worker,
    new_member,
    read_heartbeats,
    read_member,
    read_members,
    set_fleet_policy,
    update_members,
)
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat
from coordq.work.tasks.queues.worker_info import WorkerInfo, read_worker_info
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

INFO = {"zone": "rack-1", "beat_ms": 500, "lease_ms": 2500, "incarnation": 2, "lost": 3}


def info(**facts: object) -> bytes:
    """The info that a worker sends."""
    return json.dumps(INFO | facts).encode()


def beat(shard: ShardClient, name: str, *, ago_ms: int = 0, **facts: object) -> Member:
    """A worker that sent its last heartbeat so long ago, as the leader stores it."""
    shard.heartbeat(worker=name, info=info(**facts))
    if ago_ms:
        shard.execute("ZADD", shard.key("workers"), shard.now_ms() - ago_ms, name)
    last_seen_ms = int(float(shard.execute("ZSCORE", shard.key("workers"), name)))
    return new_member(
        name, read_worker_info(info(**facts)), now_ms=shard.now_ms(), last_beat_ms=last_seen_ms
    )


def test_all_heartbeats_are_read_and_requested_infos(shard: ShardClient) -> None:
    """Infos are large, so only the requested ones are sent."""
    beat(shard, "w1")
    beat(shard, "w2", zone="rack-2")

    sight = shard.run(read_heartbeats(1, wanted=["w2", "unheard-of"]))

    assert sorted(sight.beats) == ["w1", "w2"]
    assert sight.worker_infos == {
        "w2": WorkerInfo(zone="rack-2", beat_ms=500, lease_ms=2500, incarnation=2, lost=3)
    }
    assert abs(sight.now_ms - shard.now_ms()) < 60_000


def test_a_look_counts_once_its_reply_has_arrived(shard: ShardClient) -> None:
    """A call that waited in the buffer of a paused Redis must not hide the pause."""
    first = shard.run(read_heartbeats(1))
    unheard = shard.run(read_heartbeats(1, last_read_ms=first.now_ms))
    assert unheard.now_ms >= first.now_ms

    another = shard.run(read_heartbeats(2))

    assert first.last_read_ms == 0
    assert another.last_read_ms == first.now_ms, (
        "not that of the look whose answer nobody confirmed"
    )


def test_an_older_look_does_not_replace_a_newer_one(shard: ShardClient) -> None:
    """Its call may arrive late."""
    shard.run(read_heartbeats(1, last_read_ms=5000))
    shard.run(read_heartbeats(1, last_read_ms=4000))

    assert shard.run(read_heartbeats(1)).last_read_ms == 5000


def test_dead_workers_are_deleted_from_redis(shard: ShardClient) -> None:
    """Their next heartbeat tells them so, and nobody lists them as alive."""
    member = beat(shard, "w1")
    shard.run(update_members(1, [MemberChange("add", member)]))

    assert shard.run(update_members(1, [MemberChange("dead", member)])) == {"w1": "ok"}

    assert shard.run(read_heartbeats(1)).beats == {}
    assert shard.stats().workers == ()
    assert not shard.heartbeat(worker="w1", info=b"").known


def test_a_heartbeat_in_the_last_moment_prevents_a_death(shard: ShardClient) -> None:
    """Between the look and the finding lies a round trip."""
    member = beat(shard, "w1", ago_ms=9000)
    shard.run(update_members(1, [MemberChange("add", member)]))
    beat(shard, "w1")

    assert shard.run(update_members(1, [MemberChange("dead", member)])) == {"w1": "alive"}

    assert "w1" in shard.run(read_heartbeats(1)).beats


def test_a_heartbeat_tells_whether_the_worker_was_deleted(shard: ShardClient) -> None:
    """Also when its info has changed, and again until it rejoins: a reply may be lost."""
    beat(shard, "w1")
    shard.execute("DEL", shard.key("worker:w1"))

    again = HeartbeatRequest("w1", info=info(lost=4), may_join=False)
    assert [shard.run(heartbeat(0, again)).known for _ in range(2)] == [False, False]
    assert shard.run(heartbeat(0, replace(again, may_join=True))).known
    assert shard.run(heartbeat(0, again)).known


def test_a_leader_cannot_restore_a_worker_that_an_operator_forgot(shard: ShardClient) -> None:
    """It may be about to store the health of that worker."""
    member = beat(shard, "w1", ago_ms=9000)
    shard.run(update_members(1, [MemberChange("add", member)]))

    assert shard.run(forget_worker(0, "w1", 1000)) == "forgotten"

    assert shard.run(
        update_members(
            1,
            [
                MemberChange("set", member),
            ],
        )
    ) == {"w1": "unknown"}
    assert shard.run(update_members(1, [MemberChange("dead", member)])) == {"w1": "unknown"}
    assert shard.run(read_heartbeats(1)).member_count == 0


def test_a_worker_that_sends_heartbeats_is_not_forgotten(shard: ShardClient) -> None:
    """An operator may be wrong; nothing is changed."""
    beat(shard, "w1")
    before = shard.dump().keys()

    assert shard.run(forget_worker(0, "w1", 60_000)) == "alive"
    assert shard.dump().keys() == before
    assert shard.run(forget_worker(0, "w2", 60_000)) == "unknown"


def test_the_next_leader_finds_members_and_state(shard: ShardClient) -> None:
    """Both are in one HASH."""
    member = beat(shard, "w1")
    shard.run(update_members(1, [MemberChange("add", member)], detector_state='{"stopped":true}'))

    stored = read_members(shard.engine.execute_text(0, "HGETALL", shard.key("members")))

    assert stored.members == {"w1": member}
    assert stored.detector_state == '{"stopped":true}'


def test_unreadable_fields_are_ignored(shard: ShardClient) -> None:
    """They are counted, so that the list is not loaded again and again."""
    shard.execute("HSET", shard.key("members"), "junk", "not json", "half", '{"zone":"a"}')

    stored = read_members(shard.engine.execute_text(0, "HGETALL", shard.key("members")))

    assert stored.members == {}
    assert shard.run(read_heartbeats(1)).member_count == len(stored.names) == 2


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"[]",
        b"7",
        b'{"beat_ms":"often"}',
        b'{"beat_ms":-1,"zone":7}',
        b'{"lost":true}',
        b"\xff",
    ],
)
def test_an_invalid_worker_info_gets_defaults(text: bytes) -> None:
    """Another version, or another program, may have written it."""
    said = new_member("w", read_worker_info(text), now_ms=1, last_beat_ms=1)

    assert (said.beat_ms, said.lost_claims, said.zone) == (2000, 0, "-")
    assert said.lease_ms == 10_000


def test_a_member_is_read_as_it_was_stored() -> None:
    """With every field."""
    member = Member("w", "z", WorkerHealth.PARTITIONED, 1, 2, 3, 4, 5, 6, 7, 1.5)

    assert read_member("w", json.dumps(member.to_json()).encode()) == member
    assert read_member("w", b'{"health":"splendid"}') is None


def test_settings_of_the_operator_are_read_with_the_heartbeats(shard: ShardClient) -> None:
    """0 resets one."""
    shard.run(set_fleet_policy("expect", 7))
    shard.run(set_fleet_policy("writable", 1))
    said = shard.run(read_heartbeats(1)).policy
    shard.run(set_fleet_policy("expect", 0))

    assert (said.expected_size, said.writable) == (7, True)
    assert shard.run(read_heartbeats(1)).policy.expected_size == 0


def test_findings_and_heartbeats_that_race_agree(
    shard: ShardClient, redis_url: str, namespace: str
) -> None:
    """Either the worker is dead and its next heartbeat tells it, or it is alive."""

    def beat_once(name: str) -> bool:
        with open_engine(redis_url, namespace=namespace) as engine:
            return ShardClient(engine).heartbeat(worker=name, info=b"").known

    members = [beat(shard, f"w{number}", ago_ms=9000) for number in range(24)]
    shard.run(update_members(1, [MemberChange("add", member) for member in members]))
    with ThreadPoolExecutor(4) as pool:
        beats = [pool.submit(beat_once, member.name) for member in members]
        answers = [
            shard.run(update_members(1, [MemberChange("dead", member)]))[member.name]
            for member in members
        ]
        known = [one.result() for one in beats]

    for member, answer, was_known in zip(members, answers, known, strict=True):
        assert was_known is (answer == "alive"), member.name
