"""durability="replica" in both clients and on the command line."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner

from coordq import Agent, Client, connect, connect_async, new_id
from coordq.errors import InvalidOption, NotReplicated
from coordq.interfaces.cli.root import cli
from tests.replicas import Pair, SentinelGroup
from tests.waiting import wait_until_async

agent = Agent("keeper")


@agent.task(durability="replica")
async def keep(text: str) -> str:
    """A task whose every enqueue asks for a replica."""
    return text


@pytest.fixture(scope="module")
def pair(server_binary: object) -> Iterator[Pair]:
    """A primary and its replica."""
    assert server_binary
    with Pair() as pair:
        yield pair


@pytest.fixture
def client(pair: Pair, namespace: str) -> Iterator[Client]:
    """A client of the primary."""
    with connect(pair.master.url, namespace=namespace) as client:
        yield client


@pytest.fixture(autouse=True)
def _wait_timeout(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """Uses a short WAIT timeout for a frozen replica, and a long one for a busy machine."""
    short = "frozen" in request.fixturenames
    monkeypatch.setattr("coordq.engine.replication.WAIT_S", 0.3 if short else 30.0)


@pytest.fixture
def frozen(pair: Pair) -> Iterator[None]:
    """The replica stays connected but acknowledges nothing."""
    pair.replica.pause()
    yield
    pair.replica.resume()


def test_a_replicated_enqueue_returns_normally(client: Client) -> None:
    """Single, bulk and typed enqueues all take the option."""
    client.tasks.enqueue("job", durability="replica")
    many = client.tasks.enqueue_many([("job", {})] * 3, durability="replica")
    typed = keep.enqueue(client, "x")

    assert client.queues.get("default").ready == 5
    assert len({handle.id for handle in many}) == 3
    assert typed.created


@pytest.mark.usefixtures("frozen")
def test_an_unconfirmed_enqueue_raises_with_the_task_id(client: Client) -> None:
    """The task is on the primary, and enqueueing it again creates no duplicate."""
    task_id = new_id()
    for _ in range(2):
        with pytest.raises(NotReplicated, match="The primary has it") as caught:
            client.tasks.enqueue("job", id=task_id, durability="replica")
        assert caught.value.ids == [task_id]

    assert client.queues.get("default").ready == 1


@pytest.mark.usefixtures("frozen")
def test_enqueue_many_enqueues_all_tasks_before_it_raises(client: Client) -> None:
    """The error names only the tasks that asked for a replica."""
    items: list[Any] = [("job", {}, {"durability": "replica"}), ("job", {}), ("job", {})]

    with pytest.raises(NotReplicated) as caught:
        client.tasks.enqueue_many(items)

    assert len(caught.value.ids) == 1
    assert client.queues.get("default").ready == 3


def unblock_waits(pair: Pair) -> bool:
    """Unblocks all clients that are in WAIT, and returns whether there were any."""
    clients = pair.master.ask("CLIENT", "LIST").decode().splitlines()
    waiting = [line.split()[0].removeprefix("id=") for line in clients if "cmd=wait" in line]
    woken = [pair.master.ask("CLIENT", "UNBLOCK", id_) for id_ in waiting]
    return any(woken)


@pytest.mark.usefixtures("frozen")
def test_other_enqueues_do_not_wait_for_the_replica(
    pair: Pair, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Concurrent async enqueues are batched, but only the durable ones wait."""

    async def run() -> None:
        monkeypatch.setattr("coordq.engine.replication.WAIT_S", 60.0)
        async with connect_async(pair.master.url, namespace=namespace) as client:
            durable = [
                asyncio.create_task(client.tasks.enqueue("job", durability="replica"))
                for _ in range(20)
            ]
            await asyncio.sleep(0)
            plain = await asyncio.gather(*(client.tasks.enqueue("job") for _ in range(20)))
            assert not any(task.done() for task in durable), "they wait for it"
            assert len({handle.id for handle in plain}) == 20
            await wait_until_async(lambda: unblock_waits(pair))
            monkeypatch.setattr("coordq.engine.replication.WAIT_S", 0.3)
            errors = await asyncio.gather(*durable, return_exceptions=True)
            assert all(isinstance(error, NotReplicated) for error in errors)
            with pytest.raises(NotReplicated):
                await client.tasks.enqueue_many([("job", {})] * 2, durability="replica")
            assert (await client.queues.get("default")).ready == 42

    asyncio.run(run())


def test_an_unknown_durability_is_refused(client: Client) -> None:
    """The option is checked before anything is sent."""
    with pytest.raises(InvalidOption, match="primary, replica"):
        client.tasks.enqueue("job", durability="all")  # type: ignore[arg-type]


def test_the_cli_fails_without_a_replica(redis_url: str, namespace: str) -> None:
    """It exits with 1, prints the error code and enqueues nothing."""
    options = ["--url", redis_url, "--namespace", namespace, "--json"]

    result = CliRunner().invoke(cli, ["enqueue", "job", "--durability", "replica", *options])

    assert result.exit_code == 1
    assert "not-replicated" in result.output
    with connect(redis_url, namespace=namespace) as client:
        assert client.stats().queues == ()


def test_the_cli_accepts_the_durability_option(pair: Pair, namespace: str) -> None:
    """Each line of a file can also set it."""
    options = ["--url", pair.master.url, "--namespace", namespace, "--json"]
    line = json.dumps({"name": "job", "options": {"durability": "replica"}})

    one = CliRunner().invoke(cli, ["enqueue", "job", "--durability", "replica", *options])
    many = CliRunner().invoke(cli, ["enqueue", "--file", "-", *options], input=f"{line}\n{line}\n")

    assert (one.exit_code, many.exit_code) == (0, 0)
    with connect(pair.master.url, namespace=namespace) as client:
        assert client.queues.get("default").ready == 3


@pytest.mark.integration
@pytest.mark.usefixtures("server_binary")
def test_confirmed_tasks_survive_a_failover(namespace: str) -> None:
    """The primary is killed as soon as the call returns."""
    with (
        SentinelGroup() as sentinel_group,
        connect(sentinel_group.url, namespace=namespace, redis_timeout=60) as client,
    ):
        handles = client.tasks.enqueue_many([("job", {})] * 1200, durability="replica")
        sentinel_group.fail_over()

        assert client.queues.get("default").ready == len(handles)
        assert all(handle.get().state == "ready" for handle in handles[::100])
