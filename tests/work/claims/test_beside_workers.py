"""Agents outside workers share a fleet with workers, and do them no harm."""

from __future__ import annotations

from collections.abc import Callable

import pytest

import coordq
from coordq import Client, Flow
from coordq.engine import agent_keys, keys
from coordq.errors import StaleClaim
from coordq.fleet.agents.calls import get_agents
from coordq.interfaces.checks.inspection import Inspection
from coordq.interfaces.checks.task_checks import check_tasks
from coordq.work.tasks.calls.claim import Claim, ClaimRequest, claim
from tests.lua_keys import lua_key
from tests.servers import Server
from tests.work.claims.test_claimed_tasks import expire, root, take

pytestmark = pytest.mark.integration


def claim_as_worker(client: Client) -> Claim:
    """Enqueues a task, and claims it as the child of a worker does."""
    client.tasks.enqueue("a")
    client.engine.execute(0, "ZADD", keys.workers(root(client)), 1, "w")
    request = ClaimRequest("w/0:0", "nonce", 1, "default", " a ", 60_000)
    return client.engine.run(claim(0, request)).claims[0]


def test_a_claim_by_role_leaves_plain_tasks_alone(client: Client) -> None:
    """A reviewer must not get the mail that a worker is to send, unless it names that task."""
    client.tasks.enqueue("send_mail")
    client.tasks.enqueue("review", role="reviewer")

    assert take(client, role="reviewer").name == "review"
    assert client.tasks.claim(me="ada", capabilities=["fr"]) is None
    assert take(client, role="reviewer", names=["send_mail"]).name == "send_mail"


def test_a_claim_reads_many_task_names_in_pages(new_server: Callable[..., Server]) -> None:
    """No command reads all names, and priorities and tenants hold behind the first page."""
    with coordq.connect(new_server().url) as client:
        others = (word for number in range(2500) for word in (number, f"2other{number}@cook"))
        client.engine.execute(0, "ZADD", keys.ready_index(root(client), "default"), *others)
        low = client.tasks.enqueue("a", role="writer", priority="low")
        normal = client.tasks.enqueue("b", role="writer", tenant="shop")
        urgent = client.tasks.enqueue("c", role="writer", priority="critical")
        client.engine.execute(0, "CONFIG", "SET", "slowlog-max-len", 10_000)
        client.engine.execute(0, "CONFIG", "SET", "slowlog-log-slower-than", 0)

        taken = [take(client, role="writer").id for _ in range(3)]

        assert taken == [urgent.id, normal.id, low.id]
        assert client.tasks.claim(me="ada", role="writer") is None
        commands = [entry[3] for entry in client.engine.execute(0, "SLOWLOG", "GET", 10_000)]
        spans = [one[2:4] for one in commands if one[0] == b"ZRANGE" and b"ready-index" in one[1]]
        assert spans
        assert all(0 <= int(last) - int(first) < 1000 for first, last in spans)


def test_why_names_the_agents_that_would_take_a_task(client: Client) -> None:
    """An agent counts after it has asked and while it holds a task, and only for what fits it."""
    key = agent_keys.external_claimants(root(client))
    client.engine.execute(0, "ZADD", key, 1, b"\xff", 1, "[1, 2, 3, 4, 5, 6]")
    first, second, other = (client.tasks.enqueue("a", role=role).id for role in "wwx")
    held = take(client, role="w")
    waits = "agents outside workers claim such tasks (ada)."

    assert client.tasks.why(first).startswith("It is running on ada")
    assert client.tasks.why(second).endswith(waits)
    assert client.tasks.why(other).startswith("No worker is alive")
    assert [one.facts["id"] for one in check_tasks(Inspection(client))] == [other]
    client.engine.execute(0, "ZUNIONSTORE", key, 1, key, "WEIGHTS", 0)  # all asked long ago
    assert client.tasks.why(second).endswith(waits)
    held.finish()
    assert client.tasks.why(second).startswith("No worker is alive")
    take(client, role="w").release()
    assert waits in client.tasks.why(second)


def test_a_worker_has_time_to_come_back_after_an_outage(client: Client) -> None:
    """All leases have expired then, and a waiting claim may reach Redis before any heartbeat."""
    held = claim_as_worker(client)
    (worker,) = client.engine.execute(0, "ZRANGE", keys.worker_leases(root(client)), 0, -1)
    client.engine.execute(0, "ZADD", keys.workers(root(client)), 1, worker)
    client.engine.execute(0, "ZADD", keys.worker_leases(root(client)), 10_001, worker)

    assert client.tasks.claim(me="ada") is None
    assert client.tasks.get(held.id).state == "running"
    client.engine.execute(0, "DEL", lua_key(root(client), "reclaim-grace"))
    assert client.tasks.claim(me="ada") is None  # it goes to the next worker
    assert client.tasks.get(held.id).state == "ready"


def test_the_claim_of_a_worker_is_no_token(client: Client) -> None:
    """Its id and fence are shown everywhere; they must not shorten its lease or end its run."""
    held = claim_as_worker(client)

    with pytest.raises(StaleClaim):
        client.tasks.claimed(f"{held.id}.{held.fence}.100")
    by_id = client.tasks.claim(client.tasks.enqueue("a").id, me="team/ada")
    client.tasks.claimed(by_id.key).finish()


def test_statistics_count_running_tasks(sharded_url: str) -> None:
    """On all shards, until the outcome or the end of the lease."""
    with coordq.connect(sharded_url) as client:
        for _ in range(5):
            client.tasks.enqueue("a")
        tasks = [take(client, name) for name in ("ada", "ada", "ada", "bob", "bob")]
        tasks[0].finish()
        expire(client, tasks[-1])

        assert {one.name: one.running for one in client.agents.stats()} == {"ada": 2, "bob": 1}


def test_the_registry_reads_only_its_own_totals(client: Client) -> None:
    """Clients read it every two seconds, and scripts may have claimed under 10,000 names."""
    client.agents.register("ada")
    totals = agent_keys.agent_totals(root(client))
    client.engine.execute(0, "HSET", totals, "ada", "1 2 3", "script-7", "1 0 0")

    assert client.engine.run(get_agents(live=True)).totals == {"ada": (1, 2, 3)}


def test_a_map_waits_while_redis_is_full(new_server: Callable[..., Server]) -> None:
    """Its node must not stay claimed: three expired leases would fail the flow as poison."""
    server = new_server()
    with coordq.connect(server.url) as client:
        flow = Flow("sums")
        flow.map("double", over=flow.task("numbers"), into="n")
        client.flows.run(flow)
        take(client).finish([1])
        server.config(maxmemory="1")
        assert client.tasks.claim(me="ada") is None
        server.config(maxmemory="0")

        assert take(client).name == "double"
