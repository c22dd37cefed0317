"""With `once=True`, publishing the same message id again has no effect."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

import pytest

import coordq
from coordq import Agent, Client, connect_async
from coordq.base.content_hash import NonceOwner
from coordq.base.ids import created_ms, is_id, new_id, shard_of
from coordq.engine import keys
from coordq.errors import AgentNotFound, ChannelFull
from coordq.fleet.bus.subscriptions.sync_subscription import Subscription
from coordq.testing import run_burst
from tests.fleet.bus.api.mailbox_helpers import receive_bodies
from tests.lua_keys import lua_key

pytestmark = pytest.mark.integration


@pytest.fixture
def messages(client: Client) -> Iterator[Subscription]:
    """A subscription to the topics of these tests."""
    with client.bus.subscribe("t.*", group="g") as messages:
        yield messages


def test_a_repeated_publish_has_no_effect(client: Client, messages: Subscription) -> None:
    """The first body counts, and both calls return the same result."""
    one = new_id()

    first = client.bus.publish("t.x", "first", id=one, once=True)
    second = client.bus.publish("t.x", "second", id=one, once=True)

    assert (first, second) == ((one, 1, False), (one, 1, False))
    assert receive_bodies(messages) == ["first"]


async def test_the_async_client_publishes_once(url: str, messages: Subscription) -> None:
    """Such a message is not batched with others."""
    async with connect_async(url) as client:
        one = client.bus.derive_id("t.x", new_id(), "first")
        for _ in range(2):
            await client.bus.publish("t.x", 1, id=one, once=True)

    assert receive_bodies(messages) == [1]


def test_concurrent_publishers_of_one_id_store_one_message(
    client: Client, messages: Subscription
) -> None:
    """Redis decides, because a process that is presumed dead may run beside its successor."""
    ids = [new_id() for _ in range(20)]

    def publish_all(_: int) -> None:
        for number, one in enumerate(ids):
            client.bus.publish("t.x", number, id=one, once=True)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(publish_all, range(4)))

    assert sorted(receive_bodies(messages)) == list(range(20))


def test_a_derived_id_is_deterministic(sharded_url: str) -> None:
    """It has the shard of its channel, and the time of its origin if that is an id."""
    with coordq.connect(sharded_url) as client:
        origin = new_id(3)
        made = [client.bus.derive_id(f"t.{n}", origin, key) for n in range(8) for key in ("a", "b")]
        from_text = client.bus.derive_id("t.x", "order 17", "created")

        assert len({*made, from_text}) == 17
        assert client.bus.derive_id("t.0", origin, "a") == made[0]
        assert all(is_id(one) and created_ms(one) == created_ms(origin) for one in made)
        assert len({shard_of(one) for one in made}) > 1
        assert created_ms(from_text) == 0
        published = client.bus.publish("t.x", 1, id=from_text, once=True)
        assert published.id == from_text


def test_a_publish_to_a_full_channel_can_be_retried(client: Client, messages: Subscription) -> None:
    """The id of a rejected message is not remembered."""
    client.bus.set_channel_capacity("t.x", max_entries=1, max_bytes=1000)
    client.bus.publish("t.x", "full")
    one = new_id()
    with pytest.raises(ChannelFull):
        client.bus.publish("t.x", 1, id=one, once=True, on_full="reject")

    assert receive_bodies(messages) == ["full"]
    client.bus.publish("t.x", 1, id=one, once=True, on_full="reject")
    assert receive_bodies(messages) == [1]


def test_a_publish_without_a_receiver_can_be_retried(client: Client) -> None:
    """The id is not remembered if the agent is unknown or the topic has no subscriber."""
    one, other = new_id(), new_id()
    with pytest.raises(AgentNotFound):
        client.bus.send("ada", 1, id=one, once=True)
    assert client.bus.publish("t.x", 2, id=other, once=True).receivers == 0

    with client.bus.subscribe("@ada", "t.*") as messages:
        client.bus.send("ada", 1, id=one, once=True)
        client.bus.publish("t.x", 2, id=other, once=True)
        assert receive_bodies(messages) == [1, 2]


def test_an_id_is_remembered_for_five_minutes(client: Client, messages: Subscription) -> None:
    """The time is limited because each id costs a key."""
    one = new_id()
    client.bus.publish("t.x", 1, id=one, once=True)

    key = lua_key(keys.root(client.namespace, 0), "bus:call-nonce:<nonce>", f"!{one}:t.x")
    left_ms = client.engine.execute(0, "PTTL", key)
    assert 60_000 < left_ms <= 300_000
    client.engine.execute(0, "DEL", key)
    client.bus.publish("t.x", 1, id=one, once=True)
    assert receive_bodies(messages) == [1, 1]


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"once": True}, "invalid-option"),
        ({"once": True, "id": None}, "invalid-option"),
        ({"once": 1, "id": "0" * 22}, "invalid-option"),
        ({"once": "word", "id": "0" * 22}, "invalid-option"),
        ({"once": None}, "invalid-option"),
        ({"once": True, "id": "mine"}, "invalid-message"),
        ({"once": True, "id": 7}, "invalid-message"),
    ],
)
def test_invalid_options_are_refused(
    client: Client, messages: Subscription, options: dict[str, Any], code: str
) -> None:
    """The error has a code, and nothing is published."""
    with pytest.raises(coordq.CoordqError) as caught:
        client.bus.publish("t.x", 1, **options)

    assert caught.value.code == code
    assert receive_bodies(messages) == []


@pytest.mark.parametrize(
    ("args", "code"),
    [
        (("t..x", "origin", "key"), "invalid-topic"),
        ((7, "origin", "key"), "invalid-topic"),
        (("~0", "origin", "key"), "invalid-topic"),
        (("@a b", "origin", "key"), "invalid-name"),
        (("t.x", "", "key"), "invalid-option"),
        (("t.x", 7, "key"), "invalid-option"),
        (("t.x", "origin", ""), "invalid-option"),
        (("t.x", "origin", None), "invalid-option"),
    ],
)
def test_derive_id_refuses_invalid_arguments(
    client: Client, args: tuple[Any, ...], code: str
) -> None:
    """The error code says which kind of argument is wrong."""
    with pytest.raises(coordq.CoordqError) as caught:
        client.bus.derive_id(*args)

    assert caught.value.code == code


@pytest.mark.usefixtures("messages")
@pytest.mark.parametrize("state", ["ready", "succeeded", "cancelled", "deleted"])
def test_what_a_task_has_published_is_remembered_only_while_it_may_run_again(
    client: Client, state: str
) -> None:
    """Nothing would delete the record after the task has ended."""
    agent = Agent("ada")

    @agent.task
    def work() -> None:
        """Succeeds."""

    task_id = new_id() if state == "deleted" else client.tasks.enqueue("work").id
    if state == "succeeded":
        run_burst(client, agent)
    elif state == "cancelled":
        client.tasks.cancel(task_id)

    client.bus.publish("t.x", 1, id=new_id(), once=cast("bool", NonceOwner(task_id)))

    record = f"{keys.root(client.namespace, 0)}spawned:{task_id}"
    assert client.engine.execute(0, "EXISTS", record) == (state == "ready")
