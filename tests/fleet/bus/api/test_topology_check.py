"""An agent can send only to the agents that the topology allows."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from coordq import Client, connect_async
from tests.fleet.bus.api.mailbox_helpers import NAMES, receive_bodies, three_mailboxes
from tests.raising import raises_code


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """Three agents with a mailbox, in a star around ada."""
    with three_mailboxes(redis_url, namespace) as client:
        client.topology.set("star", NAMES, hub="ada")
        yield client


def test_an_agent_sends_along_the_links_of_the_topology(client: Client) -> None:
    """The message records the version of the topology that allowed it."""
    client.bus.send("ada", "to the hub", sender="bob")
    client.bus.send("eve", "from the hub", sender="ada")

    with client.bus.subscribe("@ada") as mailbox:
        delivery = mailbox.receive(10)
    assert delivery is not None
    assert (delivery.body, delivery.message.topology_version) == ("to the hub", 1)


def test_a_message_without_a_link_is_refused(client: Client) -> None:
    """The error names both agents, and nothing is sent."""
    with raises_code("topology-denied", match="bob may not send to eve") as caught:
        client.bus.send("eve", "psst", sender="bob")

    assert caught.value.code == "topology-denied"
    with client.bus.subscribe("@eve") as mailbox:
        assert receive_bodies(mailbox) == []


def test_an_anonymous_sender_may_always_send(client: Client) -> None:
    """The topology applies only to agents."""
    client.bus.send("eve", "hello")

    with client.bus.subscribe("@eve") as mailbox:
        assert receive_bodies(mailbox) == ["hello"]


def test_one_denied_message_refuses_the_whole_batch(client: Client) -> None:
    """The sender in the envelope of each item is checked."""
    items: list[Any] = [("@ada", 1), ("@eve", 2, {"sender": "bob"})]

    with raises_code("topology-denied"):
        client.bus.publish_many(items)
    with client.bus.subscribe("@ada") as mailbox:
        assert receive_bodies(mailbox) == []


def test_malformed_items_are_still_refused(client: Client) -> None:
    """The topology check does not hide other errors."""
    bad: list[Any] = [7]

    with raises_code("invalid-message", match="give"):
        client.bus.publish_many(bad, sender="bob")


def test_clearing_the_topology_allows_all_messages(client: Client) -> None:
    """It takes effect when the client refreshes its cached view."""
    client.topology.clear()
    client.topology.view(max_age=0)

    client.bus.send("eve", "hello", sender="bob")

    with client.bus.subscribe("@eve") as mailbox:
        assert receive_bodies(mailbox) == ["hello"]


def test_requests_are_checked_too(client: Client) -> None:
    """Otherwise `ask` would bypass the topology."""
    with raises_code("topology-denied"):
        client.bus.ask("eve", "?", sender="bob", timeout=1)


def test_the_async_client_checks_the_topology(
    client: Client, redis_url: str, namespace: str
) -> None:
    """It checks single messages and batches."""

    async def send() -> None:
        async with connect_async(redis_url, namespace=namespace) as async_client:
            await async_client.bus.send("ada", 1, sender="bob")
            with raises_code("topology-denied"):
                await async_client.bus.send("eve", 2, sender="bob")
            with raises_code("topology-denied"):
                await async_client.bus.publish_many([("@eve", 3)], sender="bob")

    asyncio.run(send())

    with client.bus.subscribe("@ada") as mailbox:
        assert receive_bodies(mailbox) == [1]


def test_a_malformed_item_beside_a_checked_one_is_refused(client: Client) -> None:
    """The check of the topology leaves it to the check of the items."""
    items: list[Any] = [("@ada", 1), ("@ada",)]

    with raises_code("invalid-message"):
        client.bus.publish_many(items, sender="bob")
