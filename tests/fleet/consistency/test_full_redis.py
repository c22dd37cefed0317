"""With Redis at maxmemory, leaders are elected, and fleets are watched and controlled."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq.engine.sync_engine import open_engine
from coordq.errors import RedisFull
from coordq.fleet.agents import calls
from coordq.fleet.agents.model import make_profile
from coordq.fleet.supervisor.calls import (
    LeaderCandidate,
    acquire_leadership,
    add_leader_events,
    get_leader_reports,
    publish_epoch,
    release_leadership,
    set_leader_report,
)
from coordq.fleet.supervisor.membership.member_list import (
    MemberChange,
    forget_worker,
    new_member,
    read_heartbeats,
    set_fleet_policy,
    update_members,
)
from coordq.fleet.supervisor.spawner_registry import (
    list_spawners,
    register_spawner,
    send_spawner_command,
)
from coordq.work.tasks.calls.read_only import end_read_only, set_read_only
from coordq.work.tasks.queues.worker_info import WorkerInfo
from coordq.work.worker.remote_commands import reply_inbox_name, reply_to_command
from tests.servers import Server
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.fixture
def full(each_binary: Path, namespace: str) -> Iterator[ShardClient]:
    """A full server, from the wheel and from PATH: they decide by different code."""
    with (
        Server(each_binary, maxmemory_policy="noeviction") as server,
        open_engine(server.url, namespace=namespace) as engine,
    ):
        server.config(maxmemory="1")
        yield ShardClient(engine)


def test_a_leader_leads_when_redis_is_full(full: ShardClient) -> None:
    """It has to reclaim tasks and to clean up then."""
    candidate = LeaderCandidate("a", lease_ms=60_000)
    epoch = full.run(acquire_leadership(candidate)).leader.epoch
    full.run(publish_epoch(0, epoch))
    full.run(add_leader_events(0, epoch, [("repaired", "q", "a counter")]))
    full.run(set_leader_report(epoch, "rates", {"done": 1}, 60_000))

    assert full.run(get_leader_reports()) == {"rates": {"done": 1}}
    assert [event.kind for event in full.events()] == ["leader-elected", "repaired"]
    assert full.run(acquire_leadership(candidate, above_epoch=epoch - 1)).leader.epoch == epoch
    assert full.run(release_leadership("a"))
    assert full.run(acquire_leadership(LeaderCandidate("b"))).is_leader


def test_spawners_get_commands_when_redis_is_full(full: ShardClient) -> None:
    """To drain a producer, or to add workers that empty the queues."""
    info = {"name": "shop", "instance": "i1"}
    assert full.run(register_spawner("shop", info, instance="i1")) is None
    assert full.run(send_spawner_command("shop", {"id": "o1", "do": "down"}))
    assert full.run(reply_to_command("o1", {"say": "done"})) == 1

    assert full.run(list_spawners()) == [info]
    assert full.execute("LLEN", full.key("inbox:fleet.shop")) == 1
    assert full.execute("LLEN", full.key(f"inbox:{reply_inbox_name('o1')}")) == 1


def test_workers_are_watched_when_redis_is_full(full: ShardClient) -> None:
    """Dead workers are deleted, and operators can change settings."""
    full.heartbeat(worker="w1", lease_ms=1000)
    sight = full.run(read_heartbeats(7, last_read_ms=5))
    member = new_member("w1", WorkerInfo(), now_ms=sight.now_ms, last_beat_ms=sight.now_ms)
    assert full.run(update_members(7, [MemberChange("add", member)], detector_state="{}")) == {
        "w1": "ok"
    }
    assert full.run(update_members(7, [MemberChange("dead", member)])) == {"w1": "ok"}
    full.run(set_fleet_policy("expect", 3))
    assert full.run(set_read_only(0, by="ada", reason="full"))
    assert full.run(end_read_only(0))

    seen = full.run(read_heartbeats(7))
    assert (seen.last_read_ms, seen.member_count, seen.beats, seen.policy.expected_size) == (
        5,
        1,
        {},
        3,
    )
    assert full.run(forget_worker(0, "w1", 0)) == "forgotten"


def test_agents_join_and_leave_when_redis_is_full(full: ShardClient) -> None:
    """Changes of what is stored about an agent are refused."""
    profile = make_profile("ann", ttl=60)
    full.heartbeat(worker="w1")
    full.run(calls.set_hosted_agents("w1", {"ann": profile, "bob": profile}))
    full.run(calls.set_stand_in("ann", "bob", set_by="op"))
    left = full.run(calls.clear_hosted_agents("w1"))
    full.run(calls.expire_agents(7, after_s=0))
    full.run(calls.unregister_agent("bob", delete=True))

    assert left == ["ann", "bob"]
    assert list(full.run(calls.get_agents()).records) == ["ann"]
    for refused in (
        calls.register_agent("eve", profile),
        calls.override_agent("ann", "{}", version=1, by="op"),
    ):
        with pytest.raises(RedisFull):
            full.run(refused)
