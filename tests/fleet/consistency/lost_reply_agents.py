"""Lost-reply cases for the scripts of the agent registry; see lost_reply_cases.py."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.fleet.agents import calls
from coordq.fleet.agents.calls import UpdateResult
from coordq.fleet.agents.model import make_profile
from coordq.work.tasks.calls import agent_totals
from tests.fleet.consistency.lost_reply_cases import case
from tests.work.consistency.lost_reply_cases import Check
from tests.work.shard_client import ShardClient

READER = make_profile("ann", role="reader", ttl=60)


def kinds(shard: ShardClient) -> list[str]:
    """The kinds of the events, in order."""
    return [event.kind for event in shard.events()]


def register_external(shard: ShardClient, *names: str) -> None:
    """Register external agents."""
    for name in names:
        shard.run(calls.register_agent(name, READER))


@case
def set_hosted_agents(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It has one event, whatever the second reply says."""
    shard.heartbeat(worker="w1")

    def check(_: Any) -> None:
        assert (
            shard.execute("ZCARD", shard.key("agent-workers"))
            == shard.execute("ZCARD", shard.key("worker-agents"))
            == 1
        )
        assert kinds(shard) == ["agent-registered"]

    return calls.set_hosted_agents("w1", {"ann": READER}), check


@case
def clear_hosted_agents(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It has one event."""
    shard.heartbeat(worker="w1")
    shard.run(calls.set_hosted_agents("w1", {"ann": READER}))

    def check(_: Any) -> None:
        assert (
            shard.execute("ZCARD", shard.key("agent-workers"))
            == shard.execute("ZCARD", shard.key("worker-agents"))
            == 0
        )
        assert kinds(shard) == ["agent-registered", "agent-left"]

    return calls.clear_hosted_agents("w1"), check


@case
def register_agent(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It has no conflict with itself."""

    def check(done: Any) -> None:
        assert done == UpdateResult("ok", 1)
        assert kinds(shard) == ["agent-registered"]

    return calls.register_agent("ann", READER, expected_version=0), check


@case
def heartbeat_agent(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It is online once."""
    register_external(shard, "ann")

    def check(left_ms: Any) -> None:
        assert left_ms == 60_000
        assert kinds(shard) == ["agent-registered"]

    return calls.heartbeat_agent("ann"), check


@case
def override_agent(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It is one version, and no conflict with itself."""
    register_external(shard, "ann")

    def check(done: Any) -> None:
        assert done == UpdateResult("ok", 2)
        assert kinds(shard) == ["agent-registered", "agent-updated"]

    return calls.override_agent("ann", '{"weight":2.0}', version=1, by="bob"), check


@case
def unregister_agent(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It has one event."""
    register_external(shard, "ann")

    def check(done: Any) -> None:
        assert done.status == "gone"
        assert kinds(shard) == ["agent-registered", "agent-left"]

    return calls.unregister_agent("ann"), check


@case
def get_agents(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    register_external(shard, "ann")

    def check(news: Any) -> None:
        assert list(news.records) == ["ann"]

    return calls.get_agents(), check


@case
def set_stand_in(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It starts once."""
    register_external(shard, "ann", "bob")

    def check(status: Any) -> None:
        assert status == "ok"
        assert kinds(shard).count("stand-in") == 1

    return calls.set_stand_in("ann", "bob", set_by="eve"), check


@case
def expire_agents(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The agent goes offline once, and is replaced once."""
    register_external(shard, "bob")
    shard.heartbeat(worker="w1")
    shard.run(calls.set_hosted_agents("w1", {"ann": make_profile("ann", stand_ins=["bob"])}))
    shard.execute("DEL", shard.key("worker:w1"))

    def check(_: Any) -> None:
        assert kinds(shard)[2:] == ["agent-left", "stand-in"]

    return calls.expire_agents(7, after_s=0), check


@case
def add_agent_totals(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The runs are counted once."""

    def check(_: Any) -> None:
        assert shard.execute("HGET", shard.key("agent-totals"), "ann") == b"2 1 30"

    counts = {"ann": agent_totals.AgentTotals(2, 1, 30)}
    return agent_totals.add_agent_totals("w1", counts, {}, keep_ms=600_000), check


@case
def reserve_agent_name(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The repeat finds its own reservation, which is no refusal."""

    def check(previous: Any) -> None:
        assert previous in {"", "first"}
        assert shard.run(calls.reserve_name("ada", "second", 60)) == "first"

    return calls.reserve_name("ada", "first", 60), check
