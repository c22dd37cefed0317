"""Lost-reply cases for the scripts that bind a fleet to a consensus store."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.fleet.agents import calls as agent_calls
from coordq.fleet.agents.model import make_profile
from coordq.fleet.supervisor import calls, election_mode, stored_settings
from coordq.fleet.supervisor.stored_settings import StoredSettings, StoredTopology
from tests.fleet.consistency.lost_reply_cases import CANDIDATE, case
from tests.work.consistency.lost_reply_cases import Check
from tests.work.shard_client import ShardClient

SETTINGS = StoredSettings(StoredTopology(3), overrides={"ann": '{"weight":2}'})


def has_events(shard: ShardClient, *kinds: str) -> Check:
    """Returns a check that the shard has just these events."""

    def check(_: Any) -> None:
        assert tuple(event.kind for event in shard.events()) == kinds

    return check


@case
def get_binding(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    return election_mode.get_binding(), has_events(shard)


@case
def register_candidate(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It is listed once, and does not lead."""

    def check(_: Any) -> None:
        status = shard.run(calls.get_leader())
        assert (status.leader, len(status.supervisors)) == (None, 1)

    return election_mode.register_candidate(0, CANDIDATE), check


@case
def confirm_leader(shard: ShardClient) -> tuple[Call[Any], Check]:
    """There is one election."""
    server = shard.run(election_mode.register_candidate(0, CANDIDATE)).server
    call = election_mode.confirm_leader(0, CANDIDATE, epoch=7, server=server, store_id="s", url="u")
    return call, has_events(shard, "leader-elected")


@case
def report_majority(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The shard becomes read-only once."""
    shard.execute("HSET", shard.key("store-binding"), "id", "s")
    call = election_mode.report_majority(0, "s", reached=False, by="a")
    return call, has_events(shard, "read-only")


@case
def unbind(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The shard is in lease mode."""
    shard.execute("HSET", shard.key("store-binding"), "id", "s")

    def check(_: Any) -> None:
        assert shard.run(calls.acquire_leadership(CANDIDATE)).is_leader

    return election_mode.unbind(0), check


@case
def copy_settings(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The topology changes once."""
    return stored_settings.copy_settings("s", 1, SETTINGS), has_events(shard, "topology-changed")


@case
def copy_overrides(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The agent gets one new version."""
    shard.run(agent_calls.register_agent("ann", make_profile("ann")))
    shard.run(stored_settings.copy_settings("s", 1, StoredSettings()))
    call = stored_settings.copy_overrides(1, SETTINGS, ["ann"], last=True)
    return call, has_events(shard, "agent-registered", "agent-updated")


@case
def compare_and_set(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The register has one more version."""

    def check(reply: Any) -> None:
        assert reply == ["", "data"]
        assert shard.execute("HGET", shard.key("register:k"), "version") == b"1"

    return Call("consensus/compare_and_set", 0, (0, "k", 0, "data"), list), check


@case
def read_register(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It changes nothing."""
    shard.execute("HSET", shard.key("register:k"), "version", 1, "data", "data")

    def check(reply: Any) -> None:
        assert reply == ["", "data"]

    return Call("consensus/read_register", 0, (0, "k", 0), list), check


@case
def announce_store(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The address is stored as it was sent."""

    def check(_: Any) -> None:
        assert shard.execute("HGET", shard.key("store-binding"), "announced") == b"etcd://a"

    return Call("consensus/announce_store", 0, ("etcd://a",), int), check
