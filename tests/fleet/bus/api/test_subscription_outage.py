"""A subscription waits while Redis is away, wherever in its loop the outage finds it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from coordq import Client, connect, connect_async
from coordq.engine.deadline import limit_calls
from coordq.errors import RedisUnreachable
from tests.raising import raises_code
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

SETTLE: dict[str, Callable[[Any, Any], object]] = {
    "ack": lambda _, delivery: delivery.ack(),
    "reject": lambda _, delivery: delivery.reject("no"),
    "ack_many": lambda messages, delivery: messages.ack_many([delivery]),
    "receive_many": lambda messages, delivery: messages.receive_many(1, 0, ack=[delivery]),
}


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    """A server that keeps its data when it is restarted."""
    return new_server(appendonly="yes")


@pytest.fixture(autouse=True)
def _slow_answers_are_no_outage() -> Iterator[None]:
    """The short `redis_timeout` of these tests then limits only the attempts to connect."""
    with limit_calls(60):
        yield


@pytest.fixture
def other(server: Server) -> Iterator[Client]:
    """A client that has time to connect again after a restart."""
    with connect(server.url, redis_timeout=60) as client:
        yield client


def wait_for_warning(caplog: pytest.LogCaptureFixture) -> None:
    wait_until(lambda: "subscription g waits" in caplog.text, what="the warning")
    caplog.clear()


@pytest.mark.parametrize("how", SETTLE)
def test_a_sync_consumer_goes_on(
    server: Server, other: Client, caplog: pytest.LogCaptureFixture, how: str
) -> None:
    """Redis stops while it waits for a message, and again before it has settled that."""
    with (
        ThreadPoolExecutor() as threads,
        connect(server.url, redis_timeout=0.1) as client,
        client.bus.subscribe("t.*", group="g") as messages,
    ):
        server.stop()
        receiving = threads.submit(lambda: next(iter(messages)))
        wait_for_warning(caplog)
        server.restart()
        other.bus.publish("t.x", 1)
        delivery = receiving.result(60)

        server.stop()
        settling = threads.submit(SETTLE[how], messages, delivery)
        wait_for_warning(caplog)
        server.restart()
        settling.result(60)

        assert other.bus.channel("t.x").entries == 0


def test_an_async_consumer_goes_on(
    server: Server, other: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """An acknowledgement that was cancelled during the outage can be repeated."""

    async def main() -> None:
        async with (
            connect_async(server.url, redis_timeout=0.1) as client,
            client.bus.subscribe("t.*", group="g") as messages,
        ):
            server.stop()
            receiving = asyncio.create_task(messages.receive())
            await asyncio.to_thread(wait_for_warning, caplog)
            server.restart()
            other.bus.publish("t.x", 1)
            delivery = await receiving
            assert delivery is not None

            server.stop()
            acking = asyncio.create_task(delivery.ack())
            await asyncio.to_thread(wait_for_warning, caplog)
            assert acking.cancel()
            await asyncio.wait([acking])
            server.restart()
            await delivery.ack()

            assert other.bus.channel("t.x").entries == 0

    asyncio.run(main())


def test_closing_ends_the_wait(server: Server, caplog: pytest.LogCaptureFixture) -> None:
    """A program can stop during an outage, and hears of the acknowledgement that is missing."""
    with ThreadPoolExecutor() as threads, connect(server.url, redis_timeout=0.1) as client:
        messages = client.bus.subscribe("t.*", group="g")
        client.bus.publish("t.x", 1)
        delivery = next(iter(messages))
        server.stop()
        acking = threads.submit(delivery.ack)
        receiving = threads.submit(messages.receive)
        wait_for_warning(caplog)

        with pytest.raises(RedisUnreachable):
            messages.close()

        assert receiving.result(60) is None
        assert isinstance(acking.exception(60), RedisUnreachable)


def test_the_follower_of_a_session_goes_on(
    server: Server, other: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """It gets each turn once. One that has never reached Redis does not wait."""
    with ThreadPoolExecutor() as threads, connect(server.url, redis_timeout=0.1) as client:
        session = client.sessions.open(agent="ada", max_turns=2)
        session.say("before")
        turns = session.follow()
        assert next(turns).body == "before"
        server.stop()
        rest = threads.submit(lambda: [turn.number for turn in turns])
        wait_until(lambda: "a follower of session" in caplog.text, what="the warning")
        with pytest.raises(RedisUnreachable):
            next(session.follow())
        server.restart()
        other.sessions.get(session.id, agent="ada").say("after")

        assert rest.result(60) == [2, 3]


def test_a_consumer_hears_that_redis_has_lost_its_group(server: Server, other: Client) -> None:
    """It neither waits for ever, nor goes on as if no message were missing."""
    with other.bus.subscribe("@ada") as mailbox:
        server.ask("FLUSHALL")

        with raises_code("group-not-found", match="lost its data"):
            mailbox.receive(60)
