"""Every group receives each message, and one consumer of the group handles it."""

from __future__ import annotations

import pytest

from coordq.fleet.bus import keys
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, subscribe
from coordq.fleet.bus.calls.publish import PublishReply
from coordq.fleet.bus.calls.receive import settle_all
from coordq.fleet.bus.dead_letters.calls import requeue_dead_letters
from tests.fleet.bus.bus_shard import BusShard

pytestmark = pytest.mark.integration

# -- who hears what ----------------------------------------------------------------------------


def test_every_group_receives_a_message_once(bus: BusShard) -> None:
    """Consumers of a group share its messages."""
    bus.new_group("a", "orders.*")
    bus.new_group("b", "orders.created")
    bus.new_group("c", "invoices.**")

    replies = bus.publish("orders.created", 1, 2)

    assert [each.receivers for each in replies] == [2, 2]
    assert bus.receive_bodies("a", want=1, consumer="r1") == [1]
    assert bus.receive_bodies("a", consumer="r2") == [2]
    assert bus.receive_bodies("b") == [1, 2]
    assert bus.receive_bodies("c") == []


def test_entries_with_one_field_and_with_several_are_read_together(bus: BusShard) -> None:
    """Large messages have the fields that earlier builds wrote for all. Each can be requeued."""
    bus.new_group("g", "t")
    bodies = ["small", "large" * 1000, "two\nlines"]
    bus.publish("t", *bodies)
    stored = bus.execute("XRANGE", keys.stream(bus.root, "nt"), "-", "+")
    assert [fields[::2] for _, fields in stored] == [[b"m"], [b"h", b"b"], [b"m"]]

    given = bus.receive("g").entries
    assert [each.message().body for each in given] == bodies
    bus.ack(given[0])
    bus.audit()
    bus.settle("d", *given[1:])
    bus.audit()

    bus.run(requeue_dead_letters(0, [each.id[2:] for each in bus.dead_letters()]))
    assert bus.receive_bodies("g") == [bodies[2], bodies[1]]


def test_a_large_batch_leaves_no_trace_in_the_index(bus: BusShard) -> None:
    """The index of held messages is prepared for many entries in one call."""
    bus.new_group("a", "orders.*")
    bus.publish("orders.created", *range(60))

    received = bus.receive("a", want=60)

    held = bus.execute("ZCARD", keys.in_flight(bus.root, "a"))
    assert held == len(received.entries) == 60
    bus.ack(*received.entries)
    assert bus.count_messages("orders.created") == 0


def test_a_topic_without_groups_is_not_stored(bus: BusShard) -> None:
    """Neither its messages nor its name."""
    before = set(bus.keys_of_shard())

    (replies,) = bus.publish("orders.created", 1)

    assert replies.receivers == 0
    assert {name for name in bus.keys_of_shard() if ":sent:" not in name} == before


def test_an_unknown_agent_has_no_mailbox(bus: BusShard) -> None:
    """The publisher learns that; the other messages of the call are delivered."""
    bus.new_group("@ada")

    (unknown,) = bus.publish("@bob", 1)
    (known,) = bus.publish("@ada", 2)

    assert unknown.unknown
    assert known == PublishReply(known.id, 1)
    assert bus.receive_bodies("@ada") == [2]


def test_a_broadcast_reaches_every_mailbox(bus: BusShard) -> None:
    """Also new ones; groups of topics do not receive it."""
    bus.new_group("@ada")
    bus.new_group("listeners", "**")
    bus.publish("*", "first")
    bus.new_group("@bob", "news.*")

    (replies,) = bus.publish("*", "second")

    assert replies.receivers == 2
    assert bus.receive_bodies("@ada") == ["first", "second"]
    assert bus.receive_bodies("@bob") == ["second"]
    assert bus.receive_bodies("listeners") == []


def test_a_group_receives_messages_since_its_creation(bus: BusShard) -> None:
    """Also those before its first consumer."""
    bus.new_group("early", "t.*")
    bus.publish("t.x", 1)
    bus.new_group("late", "t.x")
    bus.publish("t.x", 2)

    assert bus.receive_bodies("late") == [2]
    assert bus.receive_bodies("early") == [1, 2]


def test_changed_patterns_apply_to_new_messages(bus: BusShard) -> None:
    """Unread messages of old patterns stay."""
    bus.new_group("g", "a.*")
    bus.publish("a.x", 1)
    bus.new_group("g", "b.*")
    assert bus.publish("a.x", 2)[0].receivers == 0
    assert bus.publish("b.x", 3)[0].receivers == 1

    assert sorted(bus.receive_bodies("g")) == [1, 3]


def test_only_new_does_not_change_a_group(bus: BusShard) -> None:
    """For consumers that only want to read."""
    bus.new_group("g", "a.*")

    assert bus.run(subscribe(0, ConsumerGroup("g"), only_new=True)) is False
    assert bus.publish("a.x", 1)[0].receivers == 1


# -- lanes and turns ---------------------------------------------------------------------------


def test_messages_come_by_priority(bus: BusShard) -> None:
    """Across all topics."""
    bus.new_group("g", "t.*")
    bus.publish("t.a", "low", priority="low")
    bus.publish("t.b", "normal")
    bus.publish("t.c", "critical", priority="critical")

    assert bus.receive_bodies("g") == ["critical", "normal", "low"]


def test_critical_messages_come_before_redeliveries(bus: BusShard) -> None:
    """Many redeliveries must not delay them."""
    bus.new_group("g", "t.*")
    bus.publish("t.a", *range(10))
    bus.settle("n", *bus.receive("g").entries, delay_ms=0)
    bus.publish("t.b", "critical", priority="critical")

    assert bus.receive_bodies("g", want=3) == ["critical", 0, 1]


def test_topics_take_turns(bus: BusShard) -> None:
    """Many messages in one topic do not delay another topic."""
    bus.new_group("g", "t.*")
    bus.publish("t.flood", *["flood"] * 200)
    bus.publish("t.drop", "drop")

    assert "drop" in bus.receive_bodies("g", want=64)


def test_messages_of_a_topic_keep_their_order(bus: BusShard) -> None:
    """Within a priority, across several calls."""
    bus.new_group("g", "t.*")
    bus.publish("t.a", *range(50))
    bus.publish("t.a", *range(50, 100))

    assert bus.receive_bodies("g", want=70) + bus.receive_bodies("g") == list(range(100))


def test_several_groups_are_read_in_one_call(bus: BusShard) -> None:
    """As workers with many agents do."""
    for agent in ("ada", "bob", "eve"):
        bus.new_group(f"@{agent}")
        bus.publish(f"@{agent}", agent)

    given = bus.receive("@ada", "@bob", "@eve").entries

    assert {(each.group, each.message().body) for each in given} == {
        ("@ada", "ada"),
        ("@bob", "bob"),
        ("@eve", "eve"),
    }


def test_the_reply_says_whether_there_are_more_messages(bus: BusShard) -> None:
    """Another consumer is notified."""
    bus.new_group("g", "t.*")
    bus.publish("t.a", 1, 2, 3)
    bus.execute("DEL", keys.marker(bus.root, "g"))

    received = bus.receive("g", want=2)

    assert received.more
    assert bus.execute("ZCARD", keys.marker(bus.root, "g")) == 1
    assert not bus.receive("g").more


def test_missing_groups_are_reported(bus: BusShard) -> None:
    """The consumer can create them again."""
    bus.new_group("g", "t.*")

    assert bus.receive("gone", "g").missing_groups == ("gone",)


# -- acknowledging -----------------------------------------------------------------------------


def test_a_message_is_deleted_after_the_last_acknowledgement(bus: BusShard) -> None:
    """And not before."""
    bus.new_group("a", "t.*")
    bus.new_group("b", "t.*")
    bus.publish("t.x", 1, 2)
    first, second = bus.receive("a").entries
    bus.ack(first, second)
    assert bus.count_messages("t.x") == 2

    bus.ack(bus.receive("b").entries[0])

    assert bus.count_messages("t.x") == 1


def test_one_call_acknowledges_and_receives(bus: BusShard) -> None:
    """It saves a round trip."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2)
    first = bus.receive("g", want=1).entries

    second = bus.receive("g", settlements=settle_all("a", first)).entries

    assert [each.message().body for each in second] == [2]
    assert bus.count_messages("t.x") == 1


def test_a_late_acknowledgement_counts_once(bus: BusShard) -> None:
    """The message was redelivered, and is not delivered a third time."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    (slow,) = bus.receive("g", consumer="slow").entries
    bus.pass_time(31_000)
    (again,) = bus.receive("g", consumer="quick").entries
    assert again.attempt == 2

    bus.ack(slow, consumer="slow")
    bus.ack(again, consumer="quick")

    assert bus.counters("g")["handled"] == 1
    assert bus.count_messages("t.x") == 0
    bus.pass_time(100_000)
    assert bus.receive_bodies("g") == []


def test_an_acknowledgement_twice_in_one_call_counts_once(bus: BusShard) -> None:
    """Also if other groups have not read the message yet."""
    bus.new_group("a", "t.*")
    bus.new_group("b", "t.*")
    bus.publish("t.x", 1)
    (given,) = bus.receive("a").entries

    bus.ack(given, given, given)

    assert bus.counters("a")["handled"] == 1
    assert bus.receive_bodies("b") == [1]
