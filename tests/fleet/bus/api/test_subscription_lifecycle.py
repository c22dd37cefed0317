"""A subscription joins a group as it is, shows that it is alive, and ends when it is closed."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from coordq import Client, ConsumerGroup, connect, connect_async
from tests.waiting import wait_until, wait_until_async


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
