"""A large fleet is read in pages, and nothing of it is left out."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from coordq.engine.call import Call
from coordq.fleet.agents import calls
from coordq.fleet.agents.model import AgentProfile
from coordq.fleet.breakers.calls import get_breakers
from coordq.fleet.supervisor.membership.member_list import read_heartbeats
from coordq.fleet.supervisor.membership.status import get_members
from tests.fleet.page_costs import measure
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

WORKERS = [f"w{number}" for number in range(400)]


@pytest.fixture
def fleet(shard: ShardClient) -> ShardClient:
    """Workers that host one agent each."""
    for worker in WORKERS:
        shard.heartbeat(worker=worker, info=json.dumps({"worker": worker}).encode())
        shard.run(calls.set_hosted_agents(worker, {f"agent-{worker}": AgentProfile()}))
    return shard


def test_workers_and_agents_are_read_in_pages(fleet: ShardClient) -> None:
    """No call reads all infos."""
    members = measure(fleet.engine, get_members())
    agents = measure(fleet.engine, calls.get_agents())
    snapshot = measure(fleet.engine, read_heartbeats(1, wanted=WORKERS))

    assert max(members.commands, agents.commands, snapshot.commands) < len(WORKERS) / 2
    assert set(members.result.worker_infos) == set(members.result.beats) == set(WORKERS)
    assert set(snapshot.result.worker_infos) == set(snapshot.result.beats) == set(WORKERS)
    assert len(agents.result.infos) == len(agents.result.records) == len(WORKERS)


def test_agents_of_dead_workers_leave_in_pages(fleet: ShardClient) -> None:
    """A client whose copy of the registry is older than all of that gets a complete one."""
    revision = fleet.run(calls.get_agents(live=False)).revision
    fleet.execute("DEL", *(fleet.key(f"worker:{worker}") for worker in WORKERS[:300]))

    expired = measure(fleet.engine, calls.expire_agents(1))
    delta = fleet.run(calls.get_agents(revision, live=False))

    assert (expired.result, expired.commands < 900) == ((300, 0), True)
    assert delta.complete
    assert set(delta.offline_since) == {f"agent-{worker}" for worker in WORKERS[:300]}


def test_agents_that_move_to_a_worker_between_two_pages_stay_online(shard: ShardClient) -> None:
    """The cursor still names them as silent agents outside workers."""
    names, call = WORKERS[:100], calls.expire_agents(1)
    for name in names:
        shard.execute("HSET", shard.key("external-agents"), name, "1 60000 ")
    cursor, (left,), _ = shard.run(Call(call.script, 0, call.args, list, raw=True))
    shard.heartbeat(worker="w", info=b"{}")
    shard.run(calls.set_hosted_agents("w", dict.fromkeys(names, AgentProfile())))

    rest = shard.run(replace(call, args=(*call.args[:-1], cursor)))

    assert 0 < left < len(names)
    assert rest == (0, 0)
    assert not shard.run(calls.get_agents()).offline_since


def test_a_worker_with_many_agents_registers_them_in_pages(shard: ShardClient) -> None:
    """It also replaces and removes them so."""
    shard.heartbeat(worker="w", info=b"{}")
    first, second = WORKERS[:200], WORKERS[150:]

    costs = [
        measure(shard.engine, calls.set_hosted_agents("w", dict.fromkeys(names, AgentProfile())))
        for names in (first, second)
    ]
    costs.append(measure(shard.engine, calls.clear_hosted_agents("w")))

    assert [cost.result for cost in costs] == [200, 200, sorted(second)]
    assert max(cost.commands for cost in costs) < 900


def test_breakers_are_read_in_pages(shard: ShardClient) -> None:
    """They keep their order."""
    cost = measure(shard.engine, get_breakers(*WORKERS))

    assert [view.subject for view in cost.result] == WORKERS
    assert cost.commands < len(WORKERS)
