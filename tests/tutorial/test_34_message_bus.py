"""Chapter 34. The message bus.

A message goes to a topic, to one agent's mailbox, or to all agents. As in Redis Streams, consumers
read in groups and acknowledge each message.
"""

from __future__ import annotations

import asyncio
import json
import threading
import time

import pytest

import coordq
from coordq import AsyncSubscription, Client, ConsumerGroup
from coordq.errors import AgentNotFound, AskFailed, ChannelFull, WaitTimeout
from tests.raising import raises_code
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def test_publish_and_subscribe(client: Client) -> None:
    """A topic is a dotted name.

    A subscriber receives the messages published after it subscribed.
    """
    with client.bus.subscribe("orders.created") as orders:
        published = client.bus.publish("orders.created", {"id": 17}, sender="shop")

        delivery = orders.receive(timeout=60)

        assert delivery is not None
        assert delivery.body == {"id": 17}
        assert (delivery.message.sender, delivery.message.id) == ("shop", published.id)
        delivery.ack()


def test_a_message_without_subscribers_is_not_kept(client: Client) -> None:
    """`receivers` is the number of consumer groups that will receive the message."""
    assert client.bus.publish("nobody.cares", "hello").receivers == 0


def test_subscriptions_take_wildcards(client: Client) -> None:
    """`*` matches one word. `**` at the end matches zero or more words."""
    with client.bus.subscribe("ship.*.speed", "harbour.**") as subscription:
        for topic in ("ship.a.speed", "ship.a.b.speed", "harbour", "harbour.north.gate"):
            client.bus.publish(topic, None)

        topics = [delivery.topic for delivery in subscription.receive_many(10, timeout=60)]

    assert sorted(topics) == ["harbour", "harbour.north.gate", "ship.a.speed"]


def test_each_group_gets_all_messages_and_its_consumers_share_them(client: Client) -> None:
    """Use one group with many consumers to share work, and many groups for fan-out."""
    with (
        client.bus.subscribe("job.*", group="workers", prefetch=1) as one,
        client.bus.subscribe("job.*", group="workers", prefetch=1) as other,
        client.bus.subscribe("job.*", group="audit") as audit,
    ):
        client.bus.publish_many([("job.new", 1), ("job.new", 2)])

        shared = [consumer.receive(timeout=60) for consumer in (one, other)]
        all_of_them = audit.receive_many(2, timeout=60)

        assert {delivery.body for delivery in shared if delivery} == {1, 2}
        assert [delivery.body for delivery in all_of_them] == [1, 2]


def test_a_named_group_keeps_messages_without_consumers(client: Client) -> None:
    """Its first subscription or `add_group` creates it, and `delete_group` deletes it.

    A subscription without a group name has a private group, which ends with the subscription.
    """
    client.bus.add_group(ConsumerGroup("night-shift", ("alarm.*",)))
    client.bus.publish("alarm.fire", "hall 3")

    with client.bus.subscribe(group="night-shift") as alarms:
        delivery = alarms.receive(timeout=60)
        assert delivery is not None
        assert delivery.body == "hall 3"
        delivery.ack()

    client.bus.delete_group("night-shift")
    with raises_code("group-not-found"):
        client.bus.group("night-shift")


def test_an_unacknowledged_message_is_redelivered(client: Client) -> None:
    """A consumer that restarts under the same name receives it at once.

    Other consumers receive it after the group's `visibility_timeout`, 30 s by default.
    """
    before_the_crash = client.bus.subscribe("wine.*", group="cellar", consumer="cellar-1")
    client.bus.publish("wine.red", "a bottle")
    assert before_the_crash.receive(timeout=60) is not None  # and no ack

    with client.bus.subscribe("wine.*", group="cellar", consumer="cellar-1") as back_again:
        delivery = back_again.receive(timeout=60)

    assert delivery is not None
    assert (delivery.body, delivery.message.attempt) == ("a bottle", 2)


def test_nack_redelivers_a_message_after_a_delay(client: Client) -> None:
    """Any consumer of the group may receive it. Without `delay`, a backoff applies."""
    with client.bus.subscribe("mail.*", group="post") as mail:
        client.bus.publish("mail.in", "letter")
        first = mail.receive(timeout=60)
        assert first is not None

        first.nack(delay=0.05, reason="nobody at home")

        second = mail.receive(timeout=60)
        assert second is not None
        assert second.message.attempt == 2
        second.ack()


def test_a_poison_message_becomes_a_dead_letter_and_can_be_requeued(client: Client) -> None:
    """A message is a dead letter after `max_deliveries`, or at once with `reject`.

    The reason is kept. `coordq bus dead-letter requeue` delivers it again.
    """
    with client.bus.subscribe("parcel.*", group="depot", max_deliveries=2) as parcels:
        client.bus.publish("parcel.in", "a bomb?")
        for _ in range(2):
            delivery = parcels.receive(timeout=60)
            assert delivery is not None
            delivery.nack(delay=0, reason="it ticks")

        assert parcels.receive(timeout=0.1) is None
        (letter,) = client.bus.dead_letters.list(group="depot")
        assert (letter.reason.endswith("it ticks"), letter.deliveries) == (True, 2)

        client.bus.dead_letters.requeue(letter.id)
        requeued = parcels.receive(timeout=60)
        assert requeued is not None
        assert requeued.body == "a bomb?"
        requeued.ack()


def test_every_agent_has_a_mailbox(client: Client) -> None:
    """A worker consumes the mailboxes of its agents. `subscribe("@ada")` consumes one manually."""
    with client.bus.subscribe("@ada") as mailbox:
        client.bus.send("ada", "hello", sender="bob")

        delivery = mailbox.receive(timeout=60)
        assert delivery is not None
        assert (delivery.body, delivery.message.sender) == ("hello", "bob")
        delivery.ack()

    with pytest.raises(AgentNotFound):
        client.bus.send("nobody", "hello")


def test_a_broadcast_reaches_all_agents(client: Client) -> None:
    """Every existing mailbox receives the message."""
    with client.bus.subscribe("@ada") as ada, client.bus.subscribe("@bob") as bob:
        client.bus.broadcast("lunch")

        for mailbox in (ada, bob):
            delivery = mailbox.receive(timeout=60)
            assert delivery is not None
            assert delivery.body == "lunch"
            delivery.ack()


def test_urgent_messages_are_delivered_first(client: Client) -> None:
    """The priorities are critical, normal and low. Each keeps the order of publication."""
    with client.bus.subscribe("news.*") as news:
        for priority in ("low", "normal", "critical"):
            client.bus.publish("news.today", priority, priority=priority)

        bodies = [delivery.body for delivery in news.receive_many(3, timeout=60)]

    assert bodies == ["critical", "normal", "low"]


def test_an_expired_message_is_not_delivered(client: Client) -> None:
    """After `expires` seconds it becomes a dead letter with the reason `expired`."""
    client.bus.add_group(ConsumerGroup("weather", ("weather.*",)))
    client.bus.publish("weather.now", "rain", expires=0.001)
    over = time.monotonic() + 0.01
    wait_until(lambda: time.monotonic() > over)

    with client.bus.subscribe(group="weather") as weather:
        assert weather.receive(timeout=0.1) is None

    assert client.bus.dead_letters.list(group="weather")[0].reason == "expired"


def test_an_ordered_group_gets_one_message_of_a_topic_at_a_time(client: Client) -> None:
    """Later messages cannot overtake a message that has to be redelivered."""
    with client.bus.subscribe("steps.*", group="walker", ordered=True) as steps:
        client.bus.publish_many([("steps.left", 1), ("steps.left", 2)])
        first = steps.receive(timeout=60)
        assert first is not None
        assert steps.receive(timeout=0.1) is None

        first.nack(delay=0)

        again = steps.receive(timeout=60)
        assert again is not None
        assert again.body == 1
        again.ack()
        second = steps.receive(timeout=60)
        assert second is not None
        assert second.body == 2


async def test_ask_sends_a_request_and_waits_for_the_reply(url: str) -> None:
    """`ask` addresses an agent or a topic. An async subscription is read with `async for`."""
    async with await coordq.connect_async(url) as client, client.bus.subscribe("@oracle") as inbox:
        answering = asyncio.create_task(_answer_one(inbox))

        assert await client.bus.ask("oracle", "how many?", timeout=60) == 42

        await answering


async def _answer_one(inbox: AsyncSubscription) -> None:
    async for delivery in inbox:
        await delivery.reply(42)  # a reply also acknowledges the request
        return


def test_a_reply_can_be_streamed(client: Client) -> None:
    """`ask_stream` yields the parts as they arrive, such as the output of a language model."""
    with client.bus.subscribe("@poet") as inbox:
        writing = threading.Thread(target=lambda: _write(inbox))
        writing.start()

        parts = [part.body for part in client.bus.ask_stream("poet", "a line?", timeout=60)]

        writing.join()
    assert parts == ["Shall I", "compare thee", "to a summer's day?"]


def _write(inbox: coordq.Subscription) -> None:
    question = inbox.receive(timeout=60)
    assert question is not None
    question.reply("Shall I", more=True)
    question.reply("compare thee", more=True)
    question.reply("to a summer's day?")


def test_ask_raises_on_an_error_reply_or_a_timeout(client: Client) -> None:
    """`AskFailed` has the error of the other side. `WaitTimeout` means that no reply came.

    A request that has timed out is no longer delivered.
    """
    with client.bus.subscribe("@grump") as inbox:
        with pytest.raises(WaitTimeout):
            client.bus.ask("grump", "hello?", timeout=0.05)
        over = time.monotonic() + 0.01
        wait_until(lambda: time.monotonic() > over)

        refusing = threading.Thread(target=lambda: _refuse(inbox))
        refusing.start()
        with pytest.raises(AskFailed, match="not now"):
            client.bus.ask("grump", "are you there?", timeout=60)
        refusing.join()


def _refuse(inbox: coordq.Subscription) -> None:
    question = inbox.receive(timeout=60)
    assert question is not None
    assert question.body == "are you there?"
    question.reply_error("busy", "not now")


def test_a_channel_is_bounded(client: Client) -> None:
    """A channel (a topic or mailbox) has a capacity, in unacknowledged messages and in bytes.

    When it is full, `on_full` decides: the publisher waits up to `timeout` (the default), is
    refused (`reject`), or evicts low-priority messages (`shed`). Low-priority messages may fill 80%
    of the capacity, and critical ones 110%.
    """
    client.bus.set_channel_capacity("flood.*", max_entries=10, max_bytes=1_000_000)
    client.bus.add_group(ConsumerGroup("dam", ("flood.*",)))
    for number in range(10):
        client.bus.publish("flood.water", number, priority="low" if number < 3 else "normal")

    with pytest.raises(ChannelFull):
        client.bus.publish("flood.water", "refused", on_full="reject")
    with pytest.raises(ChannelFull):
        client.bus.publish("flood.water", "waits in vain", timeout=0.05)
    assert client.bus.publish("flood.water", "urgent", priority="critical").receivers == 1

    client.bus.publish("flood.water", "important", on_full="shed")

    shed = client.bus.dead_letters.list(channel="flood.water")
    assert {letter.priority for letter in shed} == {"low"}


def test_system_events_are_published_as_topics(client: Client) -> None:
    """The built-in topics are `task.*`, `flow.*`, `fleet.*`, `agent.*`, `session.*` and `bus.*`."""
    with client.bus.subscribe("task.cancelled") as cancelled:
        task = client.tasks.enqueue("sail", delay=60)
        client.tasks.cancel(task.id)

        delivery = cancelled.receive(timeout=60)

    assert delivery is not None
    assert delivery.topic == "task.cancelled"
    assert delivery.body["id"] == task.id


def test_delivery_can_be_proved(client: Client, shell: Shell) -> None:
    """A broadcast can wait until all have acknowledged it; `delivery` says who has."""
    with client.bus.subscribe("@ada") as ada, client.bus.subscribe("@bob"):
        with raises_code("delivery-incomplete") as raised:
            client.bus.broadcast("stop", wait=0.05)
        assert {"@ada", "@bob"} <= set(raised.value.facts["missing"])
        message_id = raised.value.facts["id"]

        next(iter(ada)).ack()

        assert client.bus.delivery(message_id).acknowledged == ("@ada",)
        assert "waiting" in shell("bus", "delivery", message_id)
        assert "@bob" in json.loads(shell("bus", "delivery", message_id, "--json"))["missing"]


def test_the_bus_on_the_command_line(client: Client, shell: Shell) -> None:
    """`coordq bus` sends and inspects messages.

    It has `publish`, `ask`, `tail`, `list`, `topics`, `show`, `groups`, `capacity`, `delivery` and
    `dead-letter`.
    """
    client.bus.add_group(ConsumerGroup("support", ("tickets.*",)))

    shell("bus", "publish", "tickets.note", "id=7", "--sender", "me", "--priority", "low")

    assert "support" in shell("bus", "show", "tickets.note")
    message = json.loads(shell("bus", "tail", "--group", "support", "--count", "1", "--json"))
    assert (message["channel"], message["sender"], message["body"]) == (
        "tickets.note",
        "me",
        {"id": 7},
    )
    wait_until(lambda: client.bus.group("support").in_flight == 0)
