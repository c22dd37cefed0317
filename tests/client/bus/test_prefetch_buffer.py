"""A prefetched message that `receive` could not return stays buffered for the next call."""

from __future__ import annotations

import asyncio
import math

import pytest

from coordq.client.async_client import connect_async
from coordq.client.client import connect
from coordq.client.prefetch_buffer import PrefetchBuffer
from coordq.errors import RedisUnreachable
from tests.proxy import LossyProxy
from tests.waiting import wait_until_async

pytestmark = pytest.mark.live


@pytest.fixture
def _stale(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes prefetched messages stale, so that `receive` checks them with Redis first."""
    monkeypatch.setattr(PrefetchBuffer, "stale_since", lambda _: math.inf)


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
            await wait_until_async(lambda: len(messages._buffer.messages) == 3)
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
