"""A message that waits in the buffer of a consumer is neither lost nor counted as delivered."""

from __future__ import annotations

import asyncio
import math

import pytest

from coordq import Client, connect, connect_async
from coordq.errors import RedisUnreachable
from coordq.fleet.bus.subscriptions import prefetch_buffer
from coordq.fleet.bus.subscriptions._sync.prefetch_buffer import PrefetchBuffer
from tests.proxy import LossyProxy


@pytest.fixture
def _stale(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes prefetched messages stale, so that `receive` checks them with Redis first."""
    for kind in (PrefetchBuffer, prefetch_buffer.PrefetchBuffer):
        monkeypatch.setattr(kind, "stale_since", lambda _: math.inf)


@pytest.mark.usefixtures("_stale")
def test_prefetched_messages_survive_an_outage(proxy: LossyProxy, namespace: str) -> None:
    """They keep their order and are not delivered a second time."""
    with (
        connect(proxy.url, namespace=namespace, redis_timeout=0.1) as client,
        client.bus.subscribe("t.*", group="g") as messages,
    ):
        client.bus.publish_many([("t.x", n) for n in range(3)])
        first = messages.receive(60)
        assert first is not None
        proxy.refuse()
        with pytest.raises(RedisUnreachable):
            messages.receive_many(2, 60)
        proxy.accept()

        found = [first, *messages.receive_many(2, 60)]

        assert [(each.body, each.message.attempt) for each in found] == [(0, 1), (1, 1), (2, 1)]


@pytest.mark.usefixtures("_stale")
def test_prefetched_messages_survive_a_receive_timeout(proxy: LossyProxy, namespace: str) -> None:
    """The timeout can expire while the client waits for Redis."""

    async def main() -> None:
        async with (
            connect_async(proxy.url, namespace=namespace) as client,
            client.bus.subscribe("t.*", group="g") as messages,
        ):
            assert await messages.receive(0.01) is None
            await client.bus.publish_many([("t.x", n) for n in range(3)])
            await messages._fetch(3)
            proxy.stall()
            assert await messages.receive(0.2) is None
            proxy.resume()

            found = [await messages.receive(60) for _ in range(3)]

            assert [(each.body, each.message.attempt) for each in found if each] == [
                (0, 1),
                (1, 1),
                (2, 1),
            ]

    asyncio.run(main())


def test_a_new_consumer_takes_only_what_it_asks_for(sharded_url: str) -> None:
    """The rest is there for other consumers, on every shard."""
    with connect(sharded_url) as client, client.bus.subscribe("t.*", group="g") as messages:
        client.bus.publish_many([(f"t.x{n}", n) for n in range(40)])

        assert messages.receive(60) is not None
        assert client.bus.group("g").counters["taken"] == 1


@pytest.mark.parametrize("max_deliveries", [1, 5])
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_busy_consumer_gives_its_buffer_back(
    client: Client, url: str, kind: str, max_deliveries: int
) -> None:
    """Another consumer gets the messages in order, uncounted, long before the visibility ends."""

    async def main() -> None:
        sync = client.bus.subscribe(
            "t.*", group="g", visibility_timeout=600, max_deliveries=max_deliveries
        )
        client.bus.publish_many([("t.x", n) for n in range(30)])
        async with connect_async(url) as other, other.bus.subscribe(group="g") as messages:
            if kind == "sync":
                sync._buffer.fetch(30, {})
            else:
                await messages._fetch(30)

            found = await asyncio.to_thread(client.bus.subscribe(group="g").receive_many, 30, 60)

        assert [(each.body, each.message.attempt) for each in found] == [(n, 1) for n in range(30)]

    asyncio.run(main())
