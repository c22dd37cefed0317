"""Redeliveries, dead letters, and ordered groups."""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.engine.codes import SETTLEMENT
from coordq.engine.sync_engine import Engine
from coordq.fleet.bus.calls.consumer_group import unsubscribe
from coordq.fleet.bus.calls.receive import ack_and_receive, extend_visibility, start_deliveries
from coordq.fleet.bus.dead_letters.calls import requeue_dead_letters
from tests.fleet.bus.bus_shard import BusShard
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

# -- giving back -------------------------------------------------------------------------------


def test_a_rejected_message_is_redelivered_after_its_delay(bus: BusShard) -> None:
    """The consumer learns when that will be."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.settle("n", *bus.receive("g").entries, delay_ms=60_000)

    received = bus.receive("g", consumer="r2")
    assert received.entries == ()
    assert 0 < (received.next_due_ms or 0) <= 60_000
    bus.pass_time(60_000)

    assert [each.attempt for each in bus.receive("g", consumer="r2").entries] == [2]


def test_only_the_holder_can_reject_a_message(bus: BusShard) -> None:
    """A slow consumer does not affect the next one."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    (slow,) = bus.receive("g", consumer="slow").entries
    bus.pass_time(31_000)
    bus.receive("g", consumer="quick")

    bus.settle("n", slow, consumer="slow", delay_ms=0)
    bus.settle("d", slow, consumer="slow", reason="no")

    assert bus.receive_bodies("g", consumer="third") == []
    assert bus.dead_letters() == []


@pytest.mark.parametrize("action", ["n", "r", "d"])
def test_an_expired_delivery_cannot_return_a_later_one(bus: BusShard, action: str) -> None:
    """A consumer may receive its own message again while it still handles the first delivery."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    (first,) = bus.receive("g").entries
    bus.pass_time(31_000)
    (second,) = bus.receive("g").entries

    bus.settle(action, first, delay_ms=0, reason="over")

    assert bus.receive("g").entries == ()
    assert bus.dead_letters() == []
    bus.settle(action, second, delay_ms=0, reason="over")
    again = [each.attempt for each in bus.receive("g").entries]
    assert (again, len(bus.dead_letters())) == {"n": ([3], 0), "r": ([2], 0), "d": ([], 1)}[action]


def test_a_returned_message_was_not_delivered(bus: BusShard) -> None:
    """A consumer that stops returns the messages that it has prefetched."""
    bus.new_group("g", "t.*", max_deliveries=1)
    bus.publish("t.x", 1)
    bus.settle("r", *bus.receive("g").entries)

    (given,) = bus.receive("g", consumer="r2").entries

    assert given.attempt == 1


def test_unacknowledged_messages_are_redelivered(bus: BusShard) -> None:
    """After the visibility time, to any consumer."""
    bus.new_group("g", "t.*", visibility=500)
    bus.publish("t.x", 1)
    bus.receive("g", consumer="r1")
    assert bus.receive("g", consumer="r2").entries == ()
    bus.pass_time(500_000)

    assert [each.attempt for each in bus.receive("g", consumer="r2").entries] == [2]


def test_an_extended_message_is_not_redelivered(bus: BusShard) -> None:
    """Its number of deliveries stays the same."""
    bus.new_group("g", "t.*", visibility=500)
    bus.publish("t.x", 1)
    (given,) = bus.receive("g").entries
    bus.pass_time(400_000)
    assert bus.run(extend_visibility(0, "r1", [given])) == []
    bus.pass_time(400_000)
    assert bus.receive("g", consumer="r2").entries == ()
    bus.pass_time(200_000)

    assert [each.attempt for each in bus.receive("g", consumer="r2").entries] == [2]
    assert bus.run(extend_visibility(0, "r1", [given])) == [given]


def test_a_restarted_consumer_receives_its_messages_at_once(bus: BusShard) -> None:
    """Messages of other consumers stay with them."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2)
    bus.receive("g", want=1, consumer="w1/1")
    bus.receive("g", want=1, consumer="w2/1")

    received = bus.receive("g", consumer="w1/1", is_first_call=True)

    assert [(each.message().body, each.attempt) for each in received.entries] == [(1, 2)]


def test_a_restart_does_not_shorten_delays(bus: BusShard) -> None:
    """For messages that were rejected with a delay."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.settle("n", *bus.receive("g").entries, delay_ms=60_000)

    assert bus.receive("g", is_first_call=True).entries == ()


# -- dead letters ------------------------------------------------------------------------------


def test_a_message_becomes_a_dead_letter_after_its_last_delivery(bus: BusShard) -> None:
    """With its content and the number of deliveries."""
    bus.new_group("g", "t.*", max_deliveries=2)
    bus.publish("t.x", {"n": 1})
    for _ in range(2):
        bus.receive("g")
        bus.pass_time(31_000)

    assert bus.receive("g").entries == ()
    (dead_message,) = bus.dead_letters()
    assert (
        dead_message.group,
        dead_message.channel,
        dead_message.reason,
        dead_message.deliveries,
    ) == (
        "g",
        "t.x",
        "too many deliveries",
        2,
    )
    assert dead_message.message().body == {"n": 1}
    assert bus.count_messages("t.x") == 0


def test_the_last_rejection_gives_the_reason(bus: BusShard) -> None:
    """The message becomes a dead letter at once."""
    bus.new_group("g", "t.*", max_deliveries=1)
    bus.publish("t.x", 1)

    bus.settle("n", *bus.receive("g").entries, delay_ms=60_000, reason="no such file")

    assert [dead_message.reason for dead_message in bus.dead_letters()] == ["no such file"]


def test_a_dead_letter_belongs_to_one_group(bus: BusShard) -> None:
    """Other groups still receive the message."""
    bus.new_group("a", "t.*")
    bus.new_group("b", "t.*")
    bus.publish("t.x", 1)

    bus.settle("d", *bus.receive("a").entries, reason="not for me")

    assert [(dead_message.group, dead_message.reason) for dead_message in bus.dead_letters()] == [
        ("a", "not for me")
    ]
    assert bus.receive_bodies("b") == [1]


def test_an_expired_message_is_not_delivered(bus: BusShard) -> None:
    """Neither for the first time nor again."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", "brief", expires=0.001)
    bus.publish("t.x", "lasting")
    first = bus.now_ms()
    wait_until(lambda: bus.now_ms() > first + 2)

    assert bus.receive_bodies("g") == ["lasting"]
    assert [dead_message.reason for dead_message in bus.dead_letters()] == ["expired"]


def test_a_message_that_expires_is_not_redelivered(bus: BusShard) -> None:
    """The consumer that holds it may finish."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, expires=3)
    (given,) = bus.receive("g").entries
    wait_until(lambda: bus.now_ms() > given.expires_ms)
    bus.pass_time(31_000)

    assert bus.receive("g").entries == ()
    assert [dead_message.reason for dead_message in bus.dead_letters()] == ["expired"]


def test_a_requeued_dead_letter_goes_to_its_group(bus: BusShard) -> None:
    """With its old topic, as a first delivery."""
    bus.new_group("a", "t.*")
    bus.new_group("b", "t.*")
    bus.publish("t.x", "again", priority="critical")
    bus.settle("d", *bus.receive("a").entries, reason="no")
    bus.ack(*bus.receive("b").entries)
    (dead_message,) = bus.dead_letters()

    requeued = bus.run(requeue_dead_letters(0, [dead_message.id.partition("/")[2]]))

    assert requeued == 1
    (given,) = bus.receive("a", "b").entries
    message = given.message()
    assert (given.group, message.channel, message.body) == ("a", "t.x", "again")
    assert (message.priority, message.attempt) == ("critical", 1)
    assert bus.dead_letters() == []


def test_a_dead_letter_without_its_group_stays(bus: BusShard) -> None:
    """Nobody could receive it."""
    bus.new_group("a", "t.*")
    bus.publish("t.x", 1)
    bus.settle("d", *bus.receive("a").entries, reason="no")
    bus.run(unsubscribe(0, "a"))
    (dead_message,) = bus.dead_letters()

    assert bus.run(requeue_dead_letters(0, [dead_message.id.partition("/")[2]])) == 0
    assert bus.dead_letters() == [dead_message]


# -- in order ----------------------------------------------------------------------------------


def test_an_ordered_group_receives_one_message_of_a_topic_at_a_time(bus: BusShard) -> None:
    """Other topics are not affected."""
    bus.new_group("g", "t.*", ordered=True)
    bus.publish("t.a", 1, 2)
    bus.publish("t.b", 3)

    first = bus.receive("g", consumer="r1").entries
    assert sorted(each.message().body for each in first) == [1, 3]
    assert bus.receive("g", consumer="r2").entries == ()
    bus.ack(*first)

    assert bus.receive_bodies("g", consumer="r2") == [2]


def test_an_ordered_group_keeps_the_order_after_a_rejection(bus: BusShard) -> None:
    """The rejected message comes first."""
    bus.new_group("g", "t.*", ordered=True)
    bus.publish("t.a", 1, 2)
    bus.settle("n", *bus.receive("g").entries, delay_ms=60_000)
    assert bus.receive("g").entries == ()
    bus.pass_time(60_000)

    (again,) = bus.receive("g").entries

    assert again.message().body == 1
    bus.settle("d", again, reason="hopeless")
    assert bus.receive_bodies("g") == [2]


def test_the_messages_of_a_deleted_group_cannot_be_kept_or_settled(bus: BusShard) -> None:
    """Its consumer gets no error, and makes no dead letters."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    held = bus.receive("g").entries
    bus.run(unsubscribe(0, "g"))

    assert bus.run(extend_visibility(0, "r1", held)) == list(held)
    assert bus.run(start_deliveries(0, "r1", held)) == [0]
    bus.settle(SETTLEMENT.DEAD_LETTER, *held)
    assert bus.dead_letters() == []


def test_a_prefetched_delivery_cannot_start_after_a_later_one(bus: BusShard) -> None:
    """The same consumer has got the message again, and would handle it twice."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    first = bus.receive("g").entries
    bus.pass_time(60_000)
    second = bus.receive("g").entries

    assert bus.run(start_deliveries(0, "r1", [*first, *second])) == [0, 1]


@pytest.mark.parametrize("command", ["XACK", "XDEL"])
def test_a_held_entry_that_was_removed_by_hand_does_not_stop_the_group(
    engine: Engine, command: str
) -> None:
    """It is forgotten when it is due."""
    bus = BusShard(engine)
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2)
    gone, _ = bus.receive("g").entries
    group = ["g"] if command == "XACK" else []
    bus.execute(command, f"{bus.root}bus:s:nt.x", *group, gone.entry_id)
    bus.pass_time(60_000)

    assert bus.receive_bodies("g") == [2]
    assert bus.execute("ZCARD", f"{bus.root}bus:in-flight:g") == 1


def test_a_restarted_consumer_goes_on_after_a_stream_was_deleted_by_hand(engine: Engine) -> None:
    """It gets the messages of the other topics."""
    bus = BusShard(engine)
    bus.new_group("g", "t.*")
    bus.publish("t.gone", 1, 2)
    bus.publish("t.x", 3)
    bus.receive("g")
    bus.publish("t.gone", 4)
    bus.execute("DEL", f"{bus.root}bus:s:nt.gone")

    assert bus.receive_bodies("g", is_first_call=True) == [3]
    assert [view.name for view in Client(engine).bus.groups()] == ["g"]
    assert bus.removed_groups() == []


def test_a_requeued_dead_letter_keeps_its_topic_when_it_fails_again(bus: BusShard) -> None:
    """It is not named after the channel that has brought it back."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.settle(SETTLEMENT.DEAD_LETTER, *bus.receive("g").entries)
    bus.run(requeue_dead_letters(0, [bus.dead_letters()[0].id.partition("/")[2]]))

    bus.settle(SETTLEMENT.DEAD_LETTER, *bus.receive("g").entries)

    assert [letter.channel for letter in bus.dead_letters()] == ["t.x"]


def test_an_ordered_group_goes_on_after_a_stream_was_deleted_by_hand(engine: Engine) -> None:
    """It gets the messages of the other topics, and its lag can still be read."""
    bus = BusShard(engine)
    bus.new_group("g", "t.*", ordered=True)
    bus.publish("t.gone", 1)
    bus.publish("t.x", 2)
    bus.execute("DEL", f"{bus.root}bus:s:nt.gone")

    assert Client(engine).bus.group("g").lag == 1
    assert bus.receive_bodies("g") == [2]


def test_an_event_that_is_rejected_is_no_dead_letter(engine: Engine) -> None:
    """It stays in the stream of events. An entry that is no event is skipped."""
    bus = BusShard(engine)
    bus.new_group("g", "task.*")
    bus.execute("XADD", f"{bus.root}events", "*", "e", "nonsense")
    client = Client(engine)
    client.tasks.cancel(client.tasks.enqueue("job").id)
    lag = client.bus.group("g").lag
    events = bus.receive("g").entries

    bus.settle(SETTLEMENT.DEAD_LETTER, *events)

    assert lag == len(events) > 0
    assert (bus.dead_letters(), client.bus.group("g").lag) == ([], 0)
    bus.execute("DEL", f"{bus.root}events")
    assert (client.bus.group("g").lag, bus.receive("g").entries) == (0, ())


def test_a_repeated_receive_leaves_out_what_was_deleted_meanwhile(engine: Engine) -> None:
    """Its first reply was lost."""
    bus = BusShard(engine)
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2)
    call = ack_and_receive(0, "r1", ["g"], limit=2, nonce="same")
    gone, kept = bus.run(call).entries
    bus.execute("XDEL", f"{bus.root}bus:s:nt.x", gone.entry_id)

    assert bus.run(call).entries == (kept,)
