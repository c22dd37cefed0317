"""Chapter 37. Causal order.

With several topics or priorities, an answer can arrive before its question. A `CausalContext`
records what a publisher has sent and received, and a subscription with `order="causal"` delivers a
message after those predecessors.
"""

from __future__ import annotations

import asyncio
import time

import pytest

import coordq
from coordq import CausalContext, Client
from coordq.errors import Conflict
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def test_causal_order_overrides_priority(client: Client) -> None:
    """`causal=` makes a message depend on the earlier ones.

    Only causal subscriptions observe that.
    """
    pilot = CausalContext("pilot")
    with (
        client.bus.subscribe("deck.*", group="fast") as fast,
        client.bus.subscribe("deck.*", group="right", order="causal") as right,
    ):
        client.bus.publish("deck.crew", "clear the deck", priority="low", causal=pilot)
        client.bus.publish("deck.alarm", "cut the rope!", priority="critical", causal=pilot)

        assert _bodies(fast) == ["cut the rope!", "clear the deck"]
        assert _bodies(right) == ["clear the deck", "cut the rope!"]


def _bodies(messages: coordq.Subscription) -> list[str]:
    found = []
    while (delivery := messages.receive(timeout=0.2)) is not None:
        found.append(delivery.body)
        delivery.ack()
    return found


def test_an_answer_comes_after_its_question(client: Client) -> None:
    """`subscribe(causal=bob)` records each received message, so Bob's later ones depend on it."""
    ada, bob = CausalContext("ada"), CausalContext("bob")
    with (
        client.bus.subscribe("talk.*", order="causal") as audience,
        client.bus.subscribe("talk.asked", order="causal", causal=bob) as bobs,
    ):
        client.bus.publish("talk.asked", "which way?", priority="low", causal=ada)
        question = bobs.receive(timeout=60)
        assert question is not None
        question.ack()
        client.bus.publish("talk.answered", "north", priority="critical", causal=bob)

        assert _bodies(audience) == ["which way?", "north"]


def test_a_received_message_can_be_recorded_manually(client: Client) -> None:
    """`saw` takes a message from another subscription, or a listener's `ctx.message`."""
    ada, bob = CausalContext("ada"), CausalContext("bob")
    with client.bus.subscribe("log.*") as log:
        client.bus.publish("log.sea", "fog", causal=ada)
        entry = log.receive(timeout=60)
        assert entry is not None
        entry.ack()

        bob.saw(entry.message)

        assert ("log.sea", ada.publisher) in bob.after


def test_an_expired_predecessor_is_not_waited_for(client: Client) -> None:
    """The next delivery lists it in `missing`, and a `bus.order-gap` event reports it."""
    ada = CausalContext("ada")
    with (
        client.bus.subscribe("bus.order-gap") as gaps,
        client.bus.subscribe("log.sea", group="chart", order="causal", causal_timeout=60) as log,
    ):
        client.bus.publish("log.sea", "day 1", causal=ada)
        assert _bodies(log) == ["day 1"]
        client.bus.publish("log.sea", "day 2", expires=0.001, causal=ada)
        over = time.time() + 0.002
        wait_until(lambda: time.time() > over)
        client.bus.publish("log.sea", "day 3", causal=ada)

        delivery = log.receive(timeout=60)

        assert delivery is not None
        assert delivery.body == "day 3"
        assert [(one.channel, one.number) for one in delivery.missing] == [("log.sea", 2)]
        delivery.ack()
        gap = gaps.receive(timeout=60)
        assert gap is not None
        assert "#2 in log.sea before" in gap.body["detail"]


def test_causal_timeout_limits_the_wait_for_a_predecessor(client: Client) -> None:
    """Another consumer holds the first message, so the second comes after `causal_timeout`."""
    ada = CausalContext("ada")
    with client.bus.subscribe("log.sea", group="chart") as slow:
        client.bus.publish("log.sea", "day 1", causal=ada)
        first = slow.receive(timeout=60)
        assert first is not None
        with client.bus.subscribe(group="chart", order="causal", causal_timeout=0.3) as log:
            client.bus.publish("log.sea", "day 2", causal=ada)

            delivery = log.receive(timeout=60)

            assert delivery is not None
            assert delivery.missing != ()
            delivery.ack()


def test_a_group_has_only_one_causal_consumer(client: Client) -> None:
    """Two consumers that share a group's messages could not keep them in order."""
    with (
        client.bus.subscribe("log.*", group="chart", order="causal"),
        pytest.raises(Conflict, match="'chart' is consumed in causal order by"),
    ):
        client.bus.subscribe("log.*", group="chart", order="causal")


async def test_a_nacked_message_is_redelivered_before_its_successors(url: str) -> None:
    """Later messages wait for the redelivery. The async client has the same options."""
    ada = CausalContext("ada")
    async with (
        await coordq.connect_async(url) as client,
        client.bus.subscribe("steps", order="causal") as steps,
    ):
        await client.bus.publish_many([("steps", n) for n in range(3)], causal=ada)
        first = await steps.receive(timeout=60)
        assert first is not None
        await first.nack(delay=0.1)

        found: list[int] = []
        while len(found) < 3:
            delivery = await asyncio.wait_for(steps.receive(), 60)
            assert delivery is not None
            found.append(delivery.body)
            await delivery.ack()

    assert found == [0, 1, 2]
