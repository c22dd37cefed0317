"""After Redis was emptied, all processes still have the same number of shards, or get an error."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coordq import Client, Flow, connect, connect_async, errors
from coordq.engine import keys
from coordq.engine.schema import SCHEMA
from tests.servers import Server

WRITES: dict[str, Callable[[Client], object]] = {
    "task": lambda client: client.tasks.enqueue("mail"),
    "batch": lambda client: client.tasks.enqueue_many([("mail", {})] * 9),
    "flow": lambda client: client.flows.run(one_node()),
    "message": lambda client: client.bus.publish("news", {}),
    "schedule": lambda client: client.schedules.add("daily", "mail", every=3600),
    "signal": lambda client: client.tasks.signal("paid"),
    "plan": lambda client: client.plans.open("release", me="ada").close(),
    "claim": lambda client: client.tasks.claim(me="ada", queues=["empty"]),
    "limit": lambda client: client.limits.set("api", concurrency=1),
    "pause": lambda client: client.queues.pause("mail"),
}


def one_node() -> Flow:
    """A flow of one task."""
    flow = Flow("one")
    flow.task("mail")
    return flow


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    """A server that may be emptied."""
    return new_server()


@pytest.mark.parametrize(("before", "after"), [(4, 1), (1, 4)])
def test_a_client_with_another_number_is_refused(server: Server, before: int, after: int) -> None:
    """Whatever it wants to write, nothing is written."""
    with connect(f"{server.url}?shards={before}") as client:
        for write in WRITES.values():
            write(client)
        server.ask("FLUSHALL")
        connect(f"{server.url}?shards={after}").close()

        for write in WRITES.values():
            with pytest.raises(errors.SchemaMismatch, match=f"and now has {after}"):
                write(client)
    kinds = {key.split(b":")[2] for key in server.ask("KEYS", "*")}
    assert kinds == {b"meta", b"marks", b"data-losses", b"events"}


async def test_the_first_write_stores_the_number_again(server: Server) -> None:
    """Also that of a client whose URL does not have it. Later clients follow."""
    connect(f"{server.url}?shards=4").close()
    async with connect_async(server.url) as async_client:
        server.ask("FLUSHALL")
        await async_client.tasks.enqueue("mail")

    with connect(server.url) as later:
        assert (later.engine.shards, len(later.tasks.list())) == (4, 1)


@pytest.mark.integration
async def test_a_client_that_was_refused_writes_to_no_shard(server: Server) -> None:
    """In a Cluster only the node of shard 0 may be emptied; the others still have the number."""
    async with connect_async(f"{server.url}?shards=4") as client:
        for _ in range(40):
            await client.tasks.enqueue("mail")
        server.ask("DEL", keys.root("main", 0) + "meta")
        connect(server.url).close()
        accepted = []
        for _ in range(80):
            try:
                accepted.append(bool(await client.tasks.enqueue("mail")))
            except errors.SchemaMismatch:
                accepted.append(False)

    assert not any(accepted[accepted.index(False) :])


@pytest.mark.integration
@pytest.mark.parametrize("fixture", ["new_worker", "new_supervisor"])
def test_a_process_with_another_number_stops(
    server: Server, request: pytest.FixtureRequest, fixture: str, namespace: str
) -> None:
    """Otherwise it would look healthy beside tasks that it never sees."""
    process = request.getfixturevalue(fixture)(server.url, lease_s=8.0)
    replace = f"redis.call('FLUSHALL') redis.call('HSET', KEYS[1], 'schema', {SCHEMA}, 'shards', 4)"
    server.ask("EVAL", replace, 1, keys.root(namespace, 0) + "meta")

    assert process.wait() == 1
    assert "had 1 shards when this process connected" in process.log()
