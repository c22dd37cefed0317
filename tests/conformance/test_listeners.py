"""Listeners and the messages of handlers keep their promises on every engine."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from coordq import Agent, Client, ConsumerGroup, Context, Retry, connect
from coordq.errors import AskFailed
from coordq.testing import InProcessWorker
from coordq.work.tasks.audit._sync.api import Audit
from tests.fleet.bus.bus_shard import BusShard
from tests.raising import raises_code
from tests.waiting import wait_until

TOPICS = [f"said.n{number}" for number in range(8)]
"""Enough to reach several shards."""
ada, newer_ada = Agent("ada"), Agent("ada")


@ada.task
async def announces(ctx: Context) -> None:
    for topic in TOPICS:
        await ctx.publish(topic, "task")
    await ctx.wait_signal("go")


@ada.on("news")
async def repeats(ctx: Context) -> None:
    for topic in TOPICS:
        await ctx.publish(topic, "listener")
    if ctx.attempt == 1:
        raise Retry(after=3600)


@ada.on("hard")
async def tries(ctx: Context) -> int:
    return ctx.max_attempts


@ada.on(kind="self", concurrency=1)
async def asks_itself(ctx: Context, body: Any) -> Any:
    return body and await ctx.ask("ada", None, kind="self", timeout=600)


@newer_ada.on(kind="ask")
async def doubles(body: int) -> int:
    return 2 * body


@pytest.fixture(
    params=[
        pytest.param("fake", marks=pytest.mark.integration),
        "embedded",
        pytest.param("cluster", marks=pytest.mark.integration),
    ]
)
def client(request: pytest.FixtureRequest, namespace: str) -> Iterator[Client]:
    """A client of the engines that differ most."""
    with connect(request.getfixturevalue(f"{request.param}_url"), namespace=namespace) as client:
        yield client


def time_to_live(client: Client, pattern: str) -> list[tuple[BusShard, str, int]]:
    """The keys of all shards that match, with their seconds."""
    shards = [BusShard(client.engine, shard) for shard in range(client.engine.shards)]
    return [
        (one, key, one.execute("TTL", key)) for one in shards for key in one.keys_of_shard(pattern)
    ]


@pytest.mark.long
def test_handlers_that_run_again_a_day_later_publish_nothing_twice(client: Client) -> None:
    """What remembers their messages goes when they have ended."""
    client.bus.add_group(ConsumerGroup("g", ("said.*",)))
    with InProcessWorker(client, ada):
        task, news = client.tasks.enqueue("announces"), client.bus.publish("news", None)
        wait_until(lambda: client.bus.group("ada.repeats").counters["nacked"], what="a retry")
        wait_until(lambda: client.tasks.get(task.id).state == "suspended", what="the wait")
    for shard, key, seconds in time_to_live(client, "bus:*nonce*"):
        if seconds < 86_400:
            shard.execute("DEL", key)
    for number in range(client.engine.shards):
        BusShard(client.engine, number).pass_time(86_400_000)
        assert not Audit(client.engine, number, dry_run=True).run().findings

    with InProcessWorker(client, ada):
        client.tasks.signal("go")
        task.result(timeout=120)
        assert client.bus.delivery(news.id, wait=120).acknowledged
        wait_until(lambda: not time_to_live(client, "need*"), what="the links to go")
        wait_until(
            lambda: all(0 < left <= 600 for *_, left in time_to_live(client, "spawned:*")),
            what="the nonces of the task to expire with its record",
        )
        wait_until(
            lambda: all(left <= 300 for *_, left in time_to_live(client, "bus:listener-nonces:*")),
            what="the nonces of the listener to expire",
        )

    assert [client.bus.channel(topic).entries for topic in TOPICS] == [2] * len(TOPICS)


def test_two_versions_answer_questions(client: Client) -> None:
    """Each gets the kinds that it knows; cycles and unknown kinds are refused."""
    client.bus.add_group(ConsumerGroup("ada.tries", ("hard",), max_deliveries=20))
    with InProcessWorker(client, ada), InProcessWorker(client, newer_ada):
        assert [client.bus.ask("ada", n, timeout=120) for n in range(4)] == [0, 2, 4, 6]
        session = client.sessions.open(participants=["ada"], agent="me")
        assert session.ask("ada", 4, timeout=120) == 8
        assert client.bus.ask("topic:hard", None, timeout=120) == 20
        with pytest.raises(AskFailed, match="no listener"):
            client.bus.ask("ada", 1, kind="unknown", timeout=120)
        with raises_code("question-cycle"):
            client.bus.ask("ada", 1, kind="self", timeout=120)


def test_delivery_is_proved(client: Client) -> None:
    """A message that waits or is held does not look acknowledged."""
    with client.bus.subscribe("t", group="g") as messages:
        sent = client.bus.publish("t", 1).id
        assert client.bus.delivery(sent).groups[0].state == "waiting"
        delivery = next(iter(messages))
        assert client.bus.delivery(sent).groups[0].state == "held"
        delivery.ack()
        assert client.bus.delivery(sent).acknowledged == ("g",)
