"""Calls of the bus do a limited amount of work, and continue without losing or repeating any."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from coordq import Client
from coordq.engine.call import Call, next_page
from coordq.fleet.bus.calls import queries
from coordq.fleet.bus.calls.consumer_group import cleanup, unsubscribe
from coordq.fleet.bus.calls.publish import publish
from coordq.fleet.bus.calls.receive import ReceivedEntry, ack_and_receive, settle_all
from coordq.fleet.bus.dead_letters.calls import list_dead_letters, requeue_dead_letters
from coordq.fleet.bus.model import encode_message
from coordq.fleet.bus.sessions.calls import get_session
from coordq.work.handlers.topics import matches
from tests.fleet.bus.bus_shard import BusShard, nonce
from tests.fleet.page_costs import Cost, measure
from tests.lost_reply import ENGINES, drop_next_reply
from tests.lua_keys import lua_key
from tests.proxy import LossyProxy

pytestmark = pytest.mark.integration

COMMANDS_MAX = 900
LARGE = "x" * 300_000


def publishing(*topics: str, mode: str = "wait") -> Call[Any]:
    """The call that publishes its position to each topic."""
    messages = [encode_message(topic, at) for at, topic in enumerate(topics)]
    return publish(0, messages, mode=mode, nonce=nonce())


def receive_all(bus: BusShard, group: str) -> list[ReceivedEntry]:
    """Receives until nothing is left, and checks the cost of each call."""
    entries: list[ReceivedEntry] = []
    while True:
        cost = measure(bus.engine, ack_and_receive(0, "r1", [group], limit=500, nonce=nonce()))
        assert cost.commands < COMMANDS_MAX
        assert cost.sent_bytes < 2 * len(LARGE)
        entries += cost.result.entries
        if not cost.result.more:
            return entries


def test_a_topic_without_readers_does_not_depend_on_other_groups(bus: BusShard) -> None:
    """Neither the commands nor the keys that they read grow with the groups."""
    bus.new_group("first", "orders.first.*")
    bus.publish("log.1", 1)
    few = measure(bus.engine, publishing("log.1", "orders.none.x"))
    for number in range(100):
        bus.new_group(f"g{number}", f"orders.{number}.*")
    bus.execute("SET", lua_key(bus.root, "bus:patterns"), "reading this would fail")

    assert measure(bus.engine, publishing("log.1", "orders.none.x")).commands == few.commands


def test_the_index_matches_as_python_does(bus: BusShard) -> None:
    """All patterns and topics of up to three words, after some patterns were replaced."""
    heads = [words for size in range(3) for words in product(("a", "ab", "*"), repeat=size)]
    patterns = [".".join((*head, last)) for head in heads for last in ("a", "*", "**")]
    for at, pattern in enumerate(patterns):
        bus.new_group(f"g{at}", "**")
        bus.new_group(f"g{at}", pattern)

    for size in (1, 2, 3):
        for topic in map(".".join, product(("a", "ab"), repeat=size)):
            bus.publish(topic, 1)
            view = bus.channel(topic)
            assert view is not None
            assert set(view.groups) == {
                f"g{at}" for at, pattern in enumerate(patterns) if matches(pattern, topic)
            }


@pytest.mark.parametrize("has_index", [False, True])
def test_groups_of_a_build_without_the_index_get_messages(
    bus: BusShard, *, has_index: bool
) -> None:
    """It may have written all data, or run beside this one."""
    bus.new_group("new", "t.*")
    bus.new_group("old", "other")
    bus.set_capacity("t.*", 7)
    bus.execute("HSET", lua_key(bus.root, "bus:patterns"), "old", "t.x")
    bus.execute("INCR", lua_key(bus.root, "bus:version"))
    if not has_index:
        bus.execute("DEL", lua_key(bus.root, "bus:pattern-index"))
    bus.new_group("later", "t.**")

    assert bus.publish("other", 1)[0].receivers == 0
    assert [reply.full for reply in bus.publish("t.x", *range(8))] == [False] * 7 + [True]
    assert bus.publish("t.y", 1)[0].receivers == 2
    assert bus.receive_bodies("old") == list(range(7))


@pytest.mark.quick
def test_many_topics_are_published_read_and_settled_in_pages(bus: BusShard) -> None:
    """Each message arrives once."""
    bus.new_group("g", "t.*")

    published = measure(bus.engine, publishing(*(f"t.{number}" for number in range(200))))
    entries = receive_all(bus, "g")
    settlements = settle_all("a", entries[:100]) + settle_all("d", entries[100:])
    call = ack_and_receive(0, "r1", ["g"], limit=0, nonce=nonce(), settlements=settlements)
    settled = measure(bus.engine, call)

    assert max(published.commands, settled.commands) < COMMANDS_MAX
    assert [reply.receivers for reply in published.result] == [1] * 200
    assert sorted(entry.message().body for entry in entries) == list(range(200))
    assert (bus.counters("g")["handled"], bus.counters("g")["dead"]) == (100, 100)
    assert len(bus.run(queries.list_channels(0))) == 200


@pytest.mark.parametrize("kind", ENGINES)
def test_a_page_whose_reply_is_lost_is_published_once(
    bus: BusShard, proxy: LossyProxy, kind: str
) -> None:
    """The repeated call returns the cursor of the first."""
    bus.new_group("g", "t.*")
    call = publishing(*(f"t.{number}" for number in range(60)))
    drop_next_reply(bus, proxy, call)

    replies = ENGINES[kind](proxy.url, bus.engine.namespace, call)

    assert (proxy.dropped, len(replies)) == (1, 60)
    assert sorted(entry.message().body for entry in receive_all(bus, "g")) == list(range(60))


def test_a_full_channel_stays_full_for_later_pages(bus: BusShard) -> None:
    """Otherwise a small message would overtake a large one that has to wait."""
    bus.new_group("g", "t.*")
    bus.set_capacity("t.x", 100, 1000)
    between = [encode_message(f"t.{number}", 0) for number in range(60)]
    first, large, small = (encode_message("t.x", body) for body in (1, "x" * 1000, 2))

    replies = bus.publish_all([first, large, *between, small])

    assert [reply.id for reply in replies if reply.full] == [large.id, small.id]


def test_shedding_continues_within_a_batch(bus: BusShard) -> None:
    """Each new message replaces one low message."""
    bus.new_group("g", "t")
    bus.set_capacity("t", 200)
    bus.publish("t", *range(160), priority="low")

    cost = measure(bus.engine, publishing(*["t"] * 200, mode="shed"))

    assert cost.commands < COMMANDS_MAX
    assert not any(reply.full for reply in cost.result)
    assert len(bus.dead_letters()) == 160
    assert [entry.message().body for entry in receive_all(bus, "g")] == list(range(200))


def test_large_messages_are_read_one_at_a_time(bus: BusShard) -> None:
    """Also as dead letters, and after those were requeued."""
    bus.new_group("g", "t")
    bus.publish("t", *[LARGE] * 4, 1)

    bus.settle("d", *receive_all(bus, "g"))
    listed = measure(bus.engine, list_dead_letters(0))
    ids = [letter.id.partition("/")[2] for letter in listed.result]
    requeued = measure(bus.engine, requeue_dead_letters(0, ids))

    assert listed.sent_bytes < 2 * len(LARGE)
    assert (requeued.result, requeued.calls) == (5, 4)
    assert len(receive_all(bus, "g")) == 5


def test_cleanup_continues_within_the_groups_of_a_channel(bus: BusShard) -> None:
    """It reaches the end, and reports each removed group once. It marks them with few commands."""
    for number in range(600):
        bus.new_group(f"g{number}", "t.*")
    for topic in ("t.a", "t.b"):
        bus.publish(topic, 1)
    for number in range(450):
        bus.run(unsubscribe(0, f"g{number}"))

    costs = [measure(bus.engine, cleanup(0))]
    while costs[-1].result.cursor:
        costs.append(measure(bus.engine, cleanup(0, costs[-1].result.cursor)))

    removed = [group for cost in costs for group in cost.result.removed_groups]
    assert max(cost.commands for cost in costs) < COMMANDS_MAX
    assert sorted((one.group, one.messages) for one in removed) == sorted(
        (f"g{number}", 2) for number in range(450)
    )


def many_groups(bus: BusShard, amount: int) -> list[str]:
    """Creates groups that read the topic `t`, and one topic each."""
    return [bus.new_group(f"g{number}", "t", f"own.{number}") for number in range(amount)]


def told(bus: BusShard) -> int:
    """How many groups know that they have something to read."""
    return len(set(bus.keys_of_shard("bus:unread-index:*")))


@pytest.mark.long
def test_many_groups_learn_of_a_message_in_pages(bus: BusShard) -> None:
    """Also those that join a channel that has a stream already; later batches follow."""
    bus.new_group("first", "t", "other")
    bus.publish("t", "early")
    many_groups(bus, 600)

    cost = measure(bus.engine, publishing("t", "other"))

    assert cost.commands < COMMANDS_MAX
    assert [reply.receivers for reply in cost.result] == [601, 1]
    assert told(bus) == len(set(bus.keys_of_shard("bus:marker:*"))) == 601
    assert bus.receive_bodies("g599") == [0]
    assert not list(bus.keys_of_shard("bus:announcements"))


def test_consumers_go_on_where_a_publisher_has_died(bus: BusShard) -> None:
    """Until then, a consumer in causal order is told that the channel may have more."""
    many_groups(bus, 300)
    page: Call[Any] = replace(publishing("t"), read=list, paged=False)
    while not bus.count_messages("t"):
        page = next_page(page, bus.run(page))
    assert told(bus) == 0
    assert bus.run(Call("bus/acquire_exclusive_consumer", 0, ("g0", "r1", 0, "t"), list))[1] == 1

    assert len(receive_all(bus, "g0")) == 1
    assert told(bus) == 299
    assert not list(bus.keys_of_shard("bus:announcements"))


@pytest.mark.long
def test_a_full_channel_with_many_groups_takes_few_commands(bus: BusShard) -> None:
    """To refuse a message, to shed one past those that are held, and to requeue that."""
    many_groups(bus, 600)
    bus.set_capacity("t", 5)
    bus.publish("t", *range(4), priority="low")
    bus.publish("t", "fills it")
    bus.receive("g7", want=4)

    refused = measure(bus.engine, publishing("t", mode="reject"))
    shed = measure(bus.engine, publishing("t", mode="shed"))
    (letter,) = bus.dead_letters()
    call = requeue_dead_letters(0, [letter.id.partition("/")[2]])
    requeued = measure(bus.engine, call)

    assert (refused.result[0].full, shed.result[0].full, requeued.result) == (True, False, 1)
    assert max(refused.commands, shed.commands, requeued.commands) < 400


def test_a_consumer_of_many_groups_receives_in_pages(bus: BusShard) -> None:
    """The most urgent message comes first, and a missing group is still reported."""
    names = [*many_groups(bus, 200), "missing"]
    limits = {name: {"route": 0 if name == "g0" else 5} for name in names}
    bus.publish("t", "normal")
    bus.publish("own.199", "critical", priority="critical")

    costs: list[Cost] = []
    while not costs or costs[-1].result.more:
        call = ack_and_receive(0, "r1", names, limit=500, nonce=nonce(), listener_limits=limits)
        costs.append(measure(bus.engine, call))

    entries = [entry for cost in costs for entry in cost.result.entries]
    assert max(cost.commands for cost in costs) < COMMANDS_MAX
    assert [entry.message().body for entry in entries] == ["critical"] + ["normal"] * 199
    assert {entry.group for entry in entries} == set(names[1:-1])
    idle = bus.receive(*names, listener_limits=limits)
    assert (idle.more, idle.missing_groups) == (False, ("missing",))
    assert idle.next_due_ms
    again = bus.receive(*names, listener_limits=limits, is_first_call=True)
    assert again.more
    assert again.entries


def test_all_groups_are_listed(bus: BusShard, client: Client) -> None:
    """Redis returns a small hash whole, however few fields a scan asks for."""
    names = sorted(bus.new_group(f"g{number}") for number in range(100))

    assert measure(client.engine, queries.get_groups(0)).calls > 1
    assert [view.name for view in client.bus.groups()] == names


def test_the_delivery_log_takes_few_bytes_for_a_batch(bus: BusShard, client: Client) -> None:
    """It still knows the entry of each message."""
    bus.new_group("g", "t")
    ids = [result.id for result in client.bus.publish_many([("t", 1)] * 200)]
    bus.ack(*bus.receive("g").entries[::2])

    states = [client.bus.delivery(each).groups[0].state for each in ids]

    assert states == ["acknowledged", "held"] * 50 + ["waiting"] * 100
    assert bus.execute("STRLEN", lua_key(bus.root, "bus:delivery-log")) < 200 * 20


def test_a_long_transcript_is_read_in_pages(client: Client) -> None:
    """Each turn comes once, in order."""
    session = client.sessions.open(agent="ann")
    for number in range(3):
        session.say([number, LARGE])

    assert measure(client.engine, get_session(session.id, limit=3)).calls == 3
    assert [turn.body[0] for turn in session.transcript()] == [0, 1, 2]
