"""The set of routes shrinks, and a worker reads only its changes."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

import coordq
from coordq.engine import keys
from coordq.engine.call import PAGE
from coordq.engine.schema import read_info
from coordq.testing import InProcessWorker
from tests.servers import Server
from tests.work.shard_client import ShardClient, task_request
from tests.work.tasks.test_cleanup import clean_up

pytestmark = pytest.mark.integration

agent = coordq.Agent("ann", role="reader")


@agent.task
async def job() -> str:
    return "done"


def routes(shard: ShardClient) -> list[bytes]:
    return sorted(shard.execute("ZRANGE", keys.routes(shard.root), 0, -1))


def use_once(shard: ShardClient, roles: list[str]) -> None:
    """Enqueues and claims one task for each role."""
    for role in roles:
        shard.enqueue(role=role)
        shard.claim_only(served=(f"job@{role}",))


def age_routes(shard: ShardClient) -> None:
    """Makes all routes older than the hour for which they are kept."""
    for member in routes(shard):
        shard.execute("ZINCRBY", keys.routes(shard.root), -2 * 3600 * 10**6, member)


def test_only_old_routes_without_ready_tasks_are_removed(shard: ShardClient) -> None:
    """There are more than one call can check. Their wake-up keys go too."""
    use_once(shard, [f"gone{number}" for number in range(100)])
    shard.enqueue(role="low", priority="low")
    shard.enqueue(role="tenant", tenant="acme")
    age_routes(shard)
    use_once(shard, ["recent"])
    version = shard.claim(1).routes_version

    assert len(clean_up(shard)) > 1

    assert routes(shard) == [b"default job@low", b"default job@recent", b"default job@tenant"]
    assert not shard.execute("EXISTS", keys.marker(shard.root, "default", "job@gone0"))
    assert shard.claim(1).routes_version > version


def test_a_task_that_becomes_ready_again_brings_its_route_back(client: coordq.Client) -> None:
    """The worker starts only after the route was removed."""
    shard = ShardClient(client.engine)
    handle = client.tasks.enqueue("job", role="reader")
    shard.finish_one(shard.claim_only(served=("job@reader",)), "failed")
    age_routes(shard)
    clean_up(shard)
    assert routes(shard) == []

    with InProcessWorker(client, agent):
        client.tasks.retry(handle.id)

        assert handle.result(60) == "done"


def test_an_enqueue_that_races_with_the_removal_keeps_its_route(shard: ShardClient) -> None:
    """Whichever comes first, workers can find the task."""
    roles = [f"role{number:02}" for number in range(40)]
    use_once(shard, roles)
    age_routes(shard)

    with ThreadPoolExecutor(4) as pool:
        enqueues = pool.map(lambda role: shard.enqueue(role=role), roles)
        next(enqueues)
        clean_up(shard)
        list(enqueues)

    assert routes(shard) == [f"default job@{role}".encode() for role in roles]


def test_a_worker_reads_only_the_new_routes(new_server: Callable[..., Server]) -> None:
    """Its own route is on the third page. After that, a new name costs less than a page."""
    server = new_server()
    with coordq.connect(server.url) as client:
        others = [task_request(role=f"{'x' * 50}{number}") for number in range(2 * PAGE)]
        for first in range(0, len(others), 100):
            ShardClient(client.engine).enqueue_requests(others[first : first + 100])

        with InProcessWorker(client, agent):
            assert client.tasks.run("job", role="reader", timeout=60) == "done"
            before = bytes_sent(client)
            assert client.tasks.run("job", assignee="ann", timeout=60) == "done"

            assert bytes_sent(client) - before < 50 * PAGE


def bytes_sent(client: coordq.Client) -> int:
    return int(read_info(client.engine.execute(0, "INFO", "stats"))["total_net_output_bytes"])
