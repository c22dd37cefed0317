"""In causal order a message waits for its predecessors, on one shard and on several."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from coordq import CausalContext, Client, connect
from coordq.errors import ChannelFull, Conflict, CoordqError, RedisUnreachable
from coordq.fleet.bus._sync.delivery import Delivery
from coordq.fleet.bus.causal.clock import MissingMessage
from coordq.fleet.bus.subscriptions.sync_subscription import Subscription
from tests.fleet.bus.api.causal_helpers import LONG_TIMEOUT, now_ms, sharded, visibility_deadlines
from tests.raising import raises_code
from tests.scraping import scrape_fleet
from tests.servers import Server
from tests.waiting import wait_until


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client of its own namespace, with one shard."""
    with connect(redis_url, namespace=namespace) as client:
        yield client


@pytest.fixture(params=[1, 4], ids=["one shard", "four shards"])
def sharded_client(
    request: pytest.FixtureRequest, redis_url: str, namespace: str
) -> Iterator[Client]:
    """A client with one shard, and then one with four."""
    with connect(sharded(redis_url, request.param), namespace=namespace) as client:
        yield client


def receive_next(messages: Subscription) -> Delivery:
    """The next message, acknowledged."""
    delivery = messages.receive(20)
    assert delivery is not None
    delivery.ack()
    return delivery


def publish_expired(client: Client, topic: str, causal: CausalContext) -> MissingMessage:
    """Publish a message that expires before it is delivered."""
    client.bus.publish(topic, "lost", expires=0.001, causal=causal)
    began = now_ms(client)
    wait_until(lambda: now_ms(client) > began + 1)
    return MissingMessage(topic, causal.publisher, causal.after[topic, causal.publisher])


# -- sync ----------------------------------------------------------------------------------------


def test_an_answer_comes_after_its_question(sharded_client: Client) -> None:
    """The order holds across publishers, topics, priorities and shards."""
    ada, bob = CausalContext("ada"), CausalContext("bob")
    with (
        sharded_client.bus.subscribe(
            "talk.**", order="causal", causal_timeout=LONG_TIMEOUT
        ) as both,
        sharded_client.bus.subscribe("talk.asked", order="causal", causal=bob) as asked,
    ):
        sharded_client.bus.publish("talk.asked", "north?", priority="low", causal=ada)
        assert receive_next(asked).body == "north?"
        sharded_client.bus.publish("talk.told", "south!", priority="critical", causal=bob)

        assert [receive_next(both).body for _ in range(2)] == ["north?", "south!"]


def test_a_consumer_does_not_wait_for_other_channels(sharded_client: Client) -> None:
    """It would never receive their messages."""
    ada = CausalContext("ada")
    with (
        sharded_client.bus.subscribe("a", order="causal", causal_timeout=LONG_TIMEOUT) as one,
        sharded_client.bus.subscribe("b", group="other"),
    ):
        sharded_client.bus.publish_many(
            [("a", 1), ("b", 2), ("a", 3), ("b", 4), ("a", 5)], causal=ada
        )

        assert [receive_next(one).body for _ in range(3)] == [1, 3, 5]


def test_a_new_consumer_does_not_wait_for_older_messages(sharded_client: Client) -> None:
    """It does not report them as missing either."""
    ada = CausalContext("ada")
    with sharded_client.bus.subscribe("t.*", group="early"):
        for n in range(3):
            sharded_client.bus.publish(f"t.{n}", "before", causal=ada)
        with sharded_client.bus.subscribe(
            "t.*", order="causal", causal_timeout=LONG_TIMEOUT
        ) as late:
            sharded_client.bus.publish("t.0", "now", causal=ada)

            delivery = receive_next(late)

    assert (delivery.body, delivery.missing) == ("now", ())


@pytest.mark.integration
def test_a_lost_predecessor_is_reported_once(sharded_client: Client) -> None:
    """An event and the next message name it at once, because it cannot arrive any more."""
    ada = CausalContext("ada")
    with (
        sharded_client.bus.subscribe("bus.order-gap") as gaps,
        sharded_client.bus.subscribe(
            "t.x", group="g", order="causal", causal_timeout=LONG_TIMEOUT
        ) as messages,
    ):
        sharded_client.bus.publish("t.x", 1, causal=ada)
        missing = publish_expired(sharded_client, "t.x", ada)
        for n in (2, 3):
            sharded_client.bus.publish("t.x", n, causal=ada)

        found = [receive_next(messages) for _ in range(3)]

        assert [(each.body, each.missing) for each in found] == [(1, ()), (2, (missing,)), (3, ())]
        reported = receive_next(gaps).body
        assert (reported["event"], reported["id"]) == ("bus-order-gap", "g")
        assert reported["detail"] == f"{missing} before {found[1].message.id} (lost)"
        assert scrape_fleet(sharded_client)("coordq_events_total", event="bus-order-gap") == 1
        assert gaps.receive(0.3) is None


@contextmanager
def first_held(
    client: Client, ada: CausalContext, pattern: str, **options: Any
) -> Iterator[Subscription]:
    """Another consumer of the group, which holds ada's first message."""
    with client.bus.subscribe(pattern, **options) as other:
        client.bus.publish("t.x", 1, causal=ada)
        assert other.receive(10) is not None
        yield other


def test_a_predecessor_held_by_another_consumer_is_waited_for(client: Client) -> None:
    """A group that was shared until now may have messages in flight elsewhere."""
    ada = CausalContext("ada")
    with (
        first_held(client, ada, "t.x", group="g") as other,
        client.bus.subscribe(group="g", order="causal", causal_timeout=LONG_TIMEOUT) as messages,
    ):
        client.bus.publish("t.x", 2, causal=ada)
        assert messages.receive(0.3) is None
        other.close()

        assert [receive_next(messages).body for _ in range(2)] == [1, 2]


@pytest.mark.parametrize(("timeout", "buffer_size"), [(0.05, 9), (LONG_TIMEOUT, 1)])
def test_a_timeout_or_a_full_buffer_ends_the_wait(
    client: Client, timeout: float, buffer_size: int
) -> None:
    """The message is then delivered with a list of its missing predecessors."""
    ada = CausalContext("ada")
    with (
        first_held(client, ada, "t.*", group="g"),
        client.bus.subscribe(
            group="g", order="causal", causal_timeout=timeout, causal_buffer_size=buffer_size
        ) as messages,
    ):
        client.bus.publish_many([("t.x", 2), ("t.x", 3)], causal=ada)

        found = [receive_next(messages) for _ in range(2)]

    assert [each.body for each in found] == [2, 3]
    assert [[one.channel for one in each.missing] for each in found] == [["t.x"], []]
    events = client.events(after="0")
    why = "timeout" if timeout < LONG_TIMEOUT else "buffer-full"
    reported = [each.detail for each in events if each.kind == "bus-order-gap"]
    assert [detail.rpartition(" ")[2] for detail in reported] == [f"({why})"]


def test_a_nacked_message_comes_again_before_its_successors(client: Client) -> None:
    """The order holds even if the successors are already prefetched."""
    ada = CausalContext("ada")
    with client.bus.subscribe("t.x", order="causal", causal_timeout=LONG_TIMEOUT) as messages:
        client.bus.publish_many([("t.x", n) for n in range(3)], causal=ada)
        first = messages.receive(10)
        assert first is not None

        first.nack(0.2)

        found = [receive_next(messages) for _ in range(3)]
        assert [(each.body, each.message.attempt) for each in found] == [(0, 2), (1, 1), (2, 1)]


def test_a_dead_lettered_predecessor_is_not_waited_for(client: Client) -> None:
    """It will not be delivered again."""
    ada = CausalContext("ada")
    with client.bus.subscribe(
        "t.x", order="causal", max_deliveries=1, causal_timeout=LONG_TIMEOUT
    ) as messages:
        client.bus.publish_many([("t.x", n) for n in range(2)], causal=ada)
        first = messages.receive(10)
        assert first is not None

        first.nack()

        assert receive_next(messages).body == 1


def test_buffered_messages_are_released_on_close(client: Client) -> None:
    """They are not acknowledged, and no delivery is counted."""
    ada = CausalContext("ada")
    with first_held(client, ada, "t.x", group="g") as other:
        with client.bus.subscribe(
            group="g", order="causal", causal_timeout=LONG_TIMEOUT
        ) as messages:
            client.bus.publish("t.x", 2, causal=ada)
            assert messages.receive(0.2) is None
            assert client.bus.channel("t.x").entries == 2

        again = other.receive(10)

        assert again is not None
        assert (again.body, again.message.attempt) == (2, 1)


@pytest.mark.integration
def test_the_visibility_of_buffered_messages_is_extended(client: Client) -> None:
    """A message may have to wait longer than its visibility timeout."""
    ada = CausalContext("ada")
    with (
        first_held(client, ada, "t.x", group="g", visibility_timeout=6) as other,
        client.bus.subscribe(
            group="g", visibility_timeout=6, order="causal", causal_timeout=LONG_TIMEOUT
        ) as messages,
    ):
        client.bus.publish("t.x", 2, causal=ada)
        assert messages.receive(0) is None
        given = max(visibility_deadlines(client))

        wait_until(lambda: messages.receive(0.1) or max(visibility_deadlines(client)) > given)

        other.close()
        found = [receive_next(messages) for _ in range(2)]
        assert [(each.body, each.message.attempt) for each in found] == [(1, 2), (2, 1)]


def test_a_restarted_publisher_causes_no_wait(client: Client) -> None:
    """Its sequence numbers start at 1 again, under a new name."""
    with client.bus.subscribe("t.x", order="causal", causal_timeout=LONG_TIMEOUT) as messages:
        for run in range(3):
            ada = CausalContext("ada")
            client.bus.publish_many([("t.x", (run, n)) for n in range(2)], causal=ada)

        bodies = [receive_next(messages).body for _ in range(6)]

    assert bodies == [[run, n] for run in range(3) for n in range(2)]


def test_a_restarted_consumer_resumes_in_order(client: Client) -> None:
    """Under the same name, it first gets the messages that it did not acknowledge."""
    ada = CausalContext("ada")
    options: dict[str, Any] = {
        "group": "g",
        "consumer": "r",
        "order": "causal",
        "causal_timeout": LONG_TIMEOUT,
    }
    crashed = client.bus.subscribe("t.x", **options)
    client.bus.publish("t.x", 1, priority="low", causal=ada)
    assert crashed.receive(10) is not None
    client.bus.publish("t.x", 2, priority="critical", causal=ada)

    with client.bus.subscribe("t.x", **options) as messages:
        found = [receive_next(messages) for _ in range(2)]

    assert [(each.body, each.message.attempt) for each in found] == [(1, 2), (2, 1)]


def test_a_causal_group_has_one_consumer_at_a_time(client: Client) -> None:
    """A second consumer is refused and changes nothing, until the first one closes."""
    with client.bus.subscribe("t.x", group="g", order="causal") as one:
        with pytest.raises(Conflict, match="consumed in causal order by") as refused:
            client.bus.subscribe("t.y", group="g", order="causal")
        assert refused.value.facts["group"] == "g"
        assert one.group.patterns == client.bus.group("g").group.patterns == ("t.x",)

    with client.bus.subscribe(group="g", order="causal"):
        pass


@pytest.mark.integration
def test_a_replaced_consumer_gets_a_conflict(client: Client) -> None:
    """Its lease can expire, for example during a very slow handler."""
    with client.bus.subscribe("t.x", group="g", order="causal", visibility_timeout=0.1) as one:
        client.engine.execute(0, "DEL", f"cq:{{{client.namespace}.0}}:bus:exclusive-consumer:g")
        with client.bus.subscribe(group="g", order="causal"), pytest.raises(Conflict):
            one.receive(20)


def test_a_batch_stops_at_the_first_rejected_message(client: Client) -> None:
    """An effect without its cause would be out of order for good."""
    ada = CausalContext("ada")
    client.bus.set_channel_capacity("t.x", max_entries=2, max_bytes=2**20)
    with client.bus.subscribe("t.*", order="causal", causal_timeout=LONG_TIMEOUT) as messages:
        items = [("t.x", n) for n in range(4)] + [("t.y", 4)]
        with pytest.raises(ChannelFull, match="2 of 5 were published") as refused:
            client.bus.publish_many(items, on_full="reject", causal=ada)
        assert len(refused.value.facts["ids"]) == 3
        assert [receive_next(messages).body for _ in range(2)] == [0, 1]

        client.bus.publish("t.y", "on", causal=ada)

        delivery = receive_next(messages)
        assert (delivery.body, delivery.missing) == ("on", ())


@pytest.mark.parametrize("how", ["no-subscriber", "shed", "refused"])
def test_a_message_that_was_not_stored_is_not_waited_for(client: Client, how: str) -> None:
    """The clock of the publisher does not count it."""
    ada = CausalContext("ada")
    client.bus.set_channel_capacity("full", max_entries=1, max_bytes=2**20)
    with (
        client.bus.subscribe("t.*", order="causal", causal_timeout=LONG_TIMEOUT) as messages,
        client.bus.subscribe("full"),
    ):
        client.bus.publish("full", 0)
        client.bus.publish("t.x", 1, causal=ada)
        known = ada.after
        if how == "no-subscriber":
            assert client.bus.publish("nobody", 2, causal=ada).receivers == 0
        elif how == "shed":
            assert client.bus.publish("full", 2, on_full="shed", causal=ada).shed
        else:
            with pytest.raises(ChannelFull):
                client.bus.publish("full", 2, on_full="reject", causal=ada)

        assert ada.after == known
        assert receive_next(messages).body == 1


@pytest.mark.integration
def test_a_publish_with_an_unknown_outcome_counts_as_a_predecessor(
    namespace: str, new_server: Callable[..., Server]
) -> None:
    """It may have been stored. If it was not, the next message reports it as missing."""
    server, ada = new_server(appendonly="yes"), CausalContext("ada")
    with (
        connect(server.url, namespace=namespace, redis_timeout=0.1) as client,
        client.bus.subscribe("t.x", order="causal", causal_timeout=LONG_TIMEOUT) as messages,
    ):
        client.bus.publish("t.x", 1, causal=ada)
        assert receive_next(messages).body == 1
        server.stop()
        with pytest.raises(RedisUnreachable):
            client.bus.publish("t.x", "perhaps", causal=ada)
        server.restart()
        client.bus.publish("t.x", 2, causal=ada)

        delivery = receive_next(messages)

        assert delivery.body == 2
        assert delivery.missing == (MissingMessage("t.x", ada.publisher, 2),)


def test_a_mailbox_and_broadcasts_are_read_in_order(client: Client) -> None:
    """They are channels like any other."""
    ada = CausalContext("ada")
    with client.bus.subscribe("@bob", order="causal", causal_timeout=LONG_TIMEOUT) as mailbox:
        client.bus.broadcast("all: hear", priority="low", causal=ada)
        client.bus.send("bob", "bob: act", priority="critical", causal=ada)

        assert [receive_next(mailbox).body for _ in range(2)] == ["all: hear", "bob: act"]


def test_a_missing_or_ordered_group_is_refused(client: Client) -> None:
    """The error comes before any message is read."""
    with raises_code("group-not-found"):
        client.bus.subscribe(group="nobody", order="causal")
    with client.bus.subscribe("t.x", group="g", ordered=True), pytest.raises(CoordqError) as no:
        client.bus.subscribe(group="g", order="causal")
    assert no.value.code == "invalid-option"


def test_a_shed_message_is_not_a_predecessor(client: Client) -> None:
    """Nobody would ever receive it."""
    ada = CausalContext("ada")
    client.bus.set_channel_capacity("t.x", max_entries=1)
    with client.bus.subscribe("t.*", group="g"):
        client.bus.publish("t.x", 1, causal=ada)
        before = dict(ada.after)

        assert client.bus.publish("t.x", 2, on_full="shed", causal=ada).shed

    assert ada.after == before


def test_a_mailbox_does_not_wait_for_the_mailbox_of_another_agent(client: Client) -> None:
    """Nor does it report that message as missing."""
    eve = CausalContext("eve")
    with client.bus.subscribe("@bob"), client.bus.subscribe("@ada", order="causal") as ada:
        client.bus.send("bob", 1, causal=eve)
        client.bus.send("ada", 2, causal=eve)

        assert receive_next(ada).missing == ()


def test_a_rejected_message_without_a_clock_comes_again(client: Client) -> None:
    """A causal subscription also gets messages that were published without a context."""
    with client.bus.subscribe("t.*", order="causal") as messages:
        client.bus.publish("t.x", 1)
        next(iter(messages)).nack(0)

        assert receive_next(messages).message.attempt == 2


def test_a_mailbox_is_told_only_of_lost_messages_that_were_for_it(client: Client) -> None:
    """One for another agent is never looked for, even if that agent's messages were read."""
    eve = CausalContext("eve")
    with (
        client.bus.subscribe("@bob"),
        client.bus.subscribe("@ada", order="causal", causal_timeout=LONG_TIMEOUT) as ada,
    ):
        client.bus.send("ada", 0, causal=eve)
        receive_next(ada)
        lost = publish_expired(client, "@ada", eve)
        client.bus.send("bob", 1, causal=eve)
        client.bus.send("ada", 2, causal=eve)

        assert receive_next(ada).missing == (lost,)
