"""Calls with durability="replica": when WAIT confirms a write, and when it must not."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import InvalidOption, NotReplicated
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest, enqueue, enqueue_many
from tests.proxy import LossyProxy
from tests.replicas import Pair, cut, resume_replication
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def pair(each_binary: Path) -> Iterator[Pair]:
    """A master and its replica: the bundled server, and what is on PATH."""
    with Pair(each_binary) as pair:
        yield pair


@pytest.fixture
def engine(pair: Pair, namespace: str) -> Iterator[Engine]:
    """An engine on the master."""
    with open_engine(pair.master.url, namespace=namespace) as engine:
        yield engine


@pytest.fixture(autouse=True)
def _replica_timeout(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """Waits briefly for a frozen replica, and long for any other: the machine may be busy."""
    short = "frozen" in request.fixturenames
    monkeypatch.setattr("coordq.engine.replication.WAIT_S", 0.3 if short else 30.0)


@pytest.fixture
def frozen(pair: Pair) -> Iterator[None]:
    """The replica is connected and does not answer."""
    pair.replica.pause()
    yield
    pair.replica.resume()


def durable(**options: Any) -> TaskRequest:
    """A task request that waits for a replica."""
    return task_request(durability="replica", **options)


def enqueue_async(pair: Pair, namespace: str, request: TaskRequest) -> EnqueueResult:
    """Enqueue through the async engine."""

    async def run() -> EnqueueResult:
        async with await open_async_engine(pair.master.url, namespace=namespace) as engine:
            return await engine.run(enqueue(request))

    return asyncio.run(run())


def test_a_connected_replica_confirms(pair: Pair, engine: Engine, namespace: str) -> None:
    """It has the task when the call returns, with either engine."""
    first = engine.run(enqueue(durable()))
    second = enqueue_async(pair, namespace, durable())

    assert not first.unconfirmed
    assert not second.unconfirmed
    copied = [keys.task(keys.root(namespace, 0), one.id) for one in (first, second)]
    assert pair.replica.ask("EXISTS", *copied) == 2


@pytest.mark.usefixtures("frozen")
def test_a_replica_that_hangs_confirms_nothing(pair: Pair, engine: Engine, namespace: str) -> None:
    """The task is enqueued all the same, and the result says both."""
    first = engine.run(enqueue(durable()))
    second = enqueue_async(pair, namespace, durable())

    assert first.created
    assert first.unconfirmed
    assert second.unconfirmed
    assert {claim.id for claim in ShardClient(engine).claim(5).claims} == {first.id, second.id}


@pytest.mark.usefixtures("frozen")
def test_a_repeated_call_is_not_falsely_confirmed(pair: Pair, engine: Engine) -> None:
    """The repeat writes nothing on its new connection, so a bare WAIT would succeed at once.

    The task was written by the first call, whose reply was lost, and no replica has it.
    """
    request = durable()
    with (
        LossyProxy(pair.master.port) as proxy,
        open_engine(proxy.url, namespace=engine.namespace) as other,
    ):
        other.run(enqueue(task_request()))  # so that the script is known
        proxy.drop_reply(request.id.encode())
        repeated = other.run(enqueue(request))
        assert proxy.dropped == 1

    assert repeated.created
    assert repeated.unconfirmed


@pytest.mark.usefixtures("frozen")
def test_a_duplicate_of_a_unique_task_is_not_falsely_confirmed(engine: Engine) -> None:
    """The result refers to the first task, which may not be replicated yet."""
    first = engine.run(enqueue(task_request(unique="k")))
    again = engine.run(enqueue(durable(unique="k")))

    assert (again.id, again.created) == (first.id, False)
    assert again.unconfirmed


def test_a_batch_waits_once(engine: Engine) -> None:
    """One WAIT covers all of its tasks."""
    before = engine.execute(0, "INFO", "commandstats").decode().partition("cmdstat_wait:calls=")[2]

    results = engine.run_many([enqueue_many([durable() for _ in range(200)], on_full="wait")])

    after = engine.execute(0, "INFO", "commandstats").decode().partition("cmdstat_wait:calls=")[2]
    assert int(after.partition(",")[0]) - int(before.partition(",")[0] or 0) == 1
    assert not any(result.unconfirmed for result in results[0])


def test_without_a_replica_nothing_is_sent(pair: Pair, engine: Engine, namespace: str) -> None:
    """No replica could confirm the write, so the call fails before it has an effect."""
    cut(pair.master)
    try:
        with pytest.raises(NotReplicated, match="nothing was sent") as caught:
            engine.run(enqueue(durable()))
        with pytest.raises(NotReplicated):
            enqueue_async(pair, namespace, durable())
    finally:
        resume_replication(pair.master)

    assert caught.value.facts == {"ids": []}
    assert ShardClient(engine).claim(1).claims == ()


def test_a_fake_has_no_replicas(namespace: str) -> None:
    """A unit test gets an error, not a false confirmation."""
    pytest.importorskip("fakeredis")
    with open_engine(f"fake://{namespace}") as engine, pytest.raises(InvalidOption, match="fake"):
        engine.run(enqueue(durable()))
