"""A subscription joins a group as it is, shows that it is alive, and ends when it is closed."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from coordq import Client, ConsumerGroup, connect, connect_async
from coordq.errors import CoordqError
from coordq.fleet.bus.model import encode_message
from tests.fleet.bus.bus_shard import BusShard
from tests.waiting import wait_until, wait_until_async

pytestmark = pytest.mark.integration


def test_a_consumer_changes_only_the_settings_that_it_names(client: Client) -> None:
    """Defaults are for new groups."""
    group = ConsumerGroup(
        "g", ("t.*",), visibility_s=7, max_deliveries=2, ordered=True, abandon_s=0
    )
    client.bus.add_group(group)

    assert client.bus.subscribe(group="g").group == group
    assert client.bus.subscribe("t.*", group="g").group == group
    client.bus.subscribe("t.*", group="g", max_deliveries=1)
    assert client.bus.group("g").group == replace(group, max_deliveries=1)


def test_a_group_has_the_patterns_of_all_its_live_consumers(sharded_url: str) -> None:
    """An old version that restarts takes no topic away from a new one."""
    with connect(sharded_url) as client:
        with client.bus.subscribe("a", "b.*", group="g"), client.bus.subscribe("a", group="g"):
            assert {client.bus.publish(f"b.x{n}", n).receivers for n in range(12)} == {1}

        assert client.bus.subscribe("c", group="g").group.patterns == ("c",)


def test_a_busy_consumer_stays_alive(client: Client) -> None:
    """Without heartbeats a long handler would lose its message, and a nameless group."""
    with client.bus.subscribe("t.*", group="g", consumer="me") as messages:
        messages.receive(0)
        seen = client.bus.group("g").consumers["me"]

        wait_until(lambda: client.bus.group("g").consumers["me"] > seen)


@pytest.mark.parametrize("order", [None, "causal"])
@pytest.mark.parametrize("closed", ["subscription", "client"])
def test_close_ends_a_receive_in_another_thread(
    client: Client, url: str, closed: str, order: str | None
) -> None:
    """A later `receive` does not bring the group back."""
    with ThreadPoolExecutor() as pool, connect(url) as other:
        messages = other.bus.subscribe("t.*", order=order)
        waiting = pool.submit(messages.receive, 120)
        wait_until(lambda: client.bus.groups()[0].consumers)
        assert messages.receive(0) is None

        (other if closed == "client" else messages).close()

        assert waiting.result(60) is None
        assert messages.receive() is None
        assert client.bus.groups() == []


@pytest.mark.parametrize("order", [None, "causal"])
@pytest.mark.parametrize("closed", ["subscription", "client"])
def test_close_ends_a_receive_in_another_coroutine(
    client: Client, url: str, closed: str, order: str | None
) -> None:
    """A later `receive` does not bring the group back, nor create one that was never opened."""

    async def main() -> None:
        async with connect_async(url) as other, asyncio.timeout(60):
            messages, unopened = (
                await other.bus.subscribe("t.*", order=order).open(),
                other.bus.subscribe("u"),
            )
            waiting = asyncio.gather(messages.receive(), messages.receive())
            await wait_until_async(lambda: client.bus.groups()[0].consumers)

            await unopened.close()
            await (other if closed == "client" else messages).close()

            assert list(await waiting) == [None, None]
            assert (await messages.receive(), await unopened.receive()) == (None, None)
            assert client.bus.groups() == []

    asyncio.run(main())


def test_other_events_do_not_delay_the_wanted_one(client: Client) -> None:
    """A consumer that asks for one message reads past the events that it does not want."""
    with client.bus.subscribe("task.cancelled") as events:
        for _ in range(20):
            client.queues.pause("other")
            client.queues.resume("other")
        client.tasks.cancel(client.tasks.enqueue("job").id)

        assert events.receive(0) is not None


def test_a_publisher_wakes_an_async_consumer(client: Client, url: str) -> None:
    """Without the wake-up, each message would wait for the next poll."""

    async def main() -> None:
        async with connect_async(url) as other, other.bus.subscribe("t.*") as messages:
            assert await messages.receive(0) is None
            client.bus.publish("t.x", 0)

            await messages._watch(0)

            assert messages._woken.is_set()

    asyncio.run(main())


def test_iteration_ends_when_the_subscription_is_closed(client: Client) -> None:
    """It yields only messages, never the None of a receive that was ended."""
    messages = client.bus.subscribe("t.*", group="g")
    with ThreadPoolExecutor(1) as pool:
        received = pool.submit(lambda: list(messages))
        wait_until(lambda: "cmd=bzpopmin" in client.engine.execute(0, "CLIENT", "LIST").decode())

        messages.close()

        assert received.result(60) == []
    assert list(messages) == []


async def test_async_iteration_ends_when_the_subscription_is_closed(url: str) -> None:
    """It yields only messages, never the None of a receive that was ended."""
    async with connect_async(url) as client, client.bus.subscribe("t.*", group="g") as messages:
        first = asyncio.ensure_future(anext(aiter(messages), "ended"))
        await asyncio.sleep(0)

        await messages.close()

        assert await first == "ended"


def test_an_async_subscription_receives_only_on_its_first_event_loop(url: str) -> None:
    """Another loop gets an error that says what to do."""
    with asyncio.Runner() as first:
        client = first.run(connect_async(url).__aenter__())
        messages = client.bus.subscribe("t.*", group="g")
        first.run(messages.receive(0))

        with pytest.raises(CoordqError, match="Subscribe again on this loop"):
            asyncio.run(messages.receive(0))

        first.run(client.close())


async def test_a_subscription_that_is_opened_twice_at_once_joins_once(url: str) -> None:
    """A second join would give back what the first caller has received."""
    async with connect_async(url) as client:
        await client.bus.add_group(ConsumerGroup("g", ("t.*",)))
        await client.bus.publish_many([("t.x", 1), ("t.x", 2)])
        messages = client.bus.subscribe(group="g")

        received = await asyncio.gather(messages.receive(60), messages.receive(60))

        assert {(one.body, one.message.attempt) for one in received if one} == {(1, 1), (2, 1)}


def test_a_receive_without_a_timeout_waits_for_the_next_message(client: Client) -> None:
    """One that coordq did not write becomes a dead letter meanwhile."""
    with client.bus.subscribe("t.*", group="g") as messages, ThreadPoolExecutor(1) as pool:
        received = pool.submit(messages.receive)
        wait_until(lambda: "cmd=bzpopmin" in client.engine.execute(0, "CLIENT", "LIST").decode())

        BusShard(client.engine).publish_all([encode_message("t.x", 1)._replace(header=b"{")])
        client.bus.publish("t.x", 2)

        delivery = received.result(60)
    assert delivery is not None
    assert (delivery.body, len(client.bus.dead_letters.list())) == (2, 1)


async def test_another_event_loop_can_close_a_subscription(url: str) -> None:
    """A receive that waits on the first loop returns."""
    async with connect_async(url) as client:
        messages = client.bus.subscribe("t.*")
        await messages.receive(0)
        waiting = asyncio.ensure_future(messages.receive())

        await asyncio.to_thread(asyncio.run, messages.close())

        assert (await waiting, await client.bus.groups()) == (None, [])


def test_patterns_with_wildcards_select_events(client: Client) -> None:
    """A pattern with more words than the topic does not match."""
    bus = BusShard(client.engine)
    bus.new_group("all", "task.**")
    bus.new_group("none", "task.*.*.**")

    client.tasks.cancel(client.tasks.enqueue("job").id)

    assert {entry.group for entry in bus.receive("all", "none").entries} == {"all"}
