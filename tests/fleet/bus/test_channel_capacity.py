"""Full channels."""

from __future__ import annotations

import threading

import pytest

from coordq import Client
from coordq.base.ids import new_id
from coordq.engine.sync_engine import open_engine
from coordq.errors import ChannelFull
from coordq.fleet.bus import keys
from coordq.fleet.bus.calls import queries
from coordq.fleet.bus.publishing import PublishResult
from coordq.fleet.bus.sessions.calls import SessionRules, open_session
from tests.fleet.bus.bus_shard import BusShard
from tests.lua_keys import lua_key
from tests.waiting import wait_until


def test_the_capacity_depends_on_the_priority(bus: BusShard) -> None:
    """Of 100: 80 low ones, 100 with normal ones, 110 with critical ones."""
    bus.set_capacity("t.*", 100)
    bus.new_group("g", "t.*")

    low = bus.publish("t.x", *range(120), priority="low")
    normal = bus.publish("t.x", *range(120))
    critical = bus.publish("t.x", *range(120), priority="critical")

    received = [sum(not each.full for each in replies) for replies in (low, normal, critical)]
    assert received == [80, 20, 10]


def test_the_capacity_is_also_limited_in_bytes(bus: BusShard) -> None:
    """A few large messages fill a channel."""
    bus.set_capacity("t.*", 1000, max_bytes=5_000)
    bus.new_group("g", "t.*")

    replies = bus.publish("t.x", *["x" * 1_000] * 10)

    assert sum(not each.full for each in replies) == 4
    bus.ack(*bus.receive("g").entries)
    assert not bus.publish("t.x", "x" * 1_000)[0].full


def test_a_message_above_the_capacity_fits_into_an_empty_channel(bus: BusShard) -> None:
    """Otherwise it would wait for ever."""
    bus.set_capacity("t.*", 10, max_bytes=100)
    bus.new_group("g", "t.*")

    assert not bus.publish("t.x", "x" * 1_000)[0].full
    assert bus.publish("t.x", 1)[0].full


def test_no_message_overtakes_one_that_waits_for_room(bus: BusShard) -> None:
    """A small message waits behind a large one."""
    bus.set_capacity("t.*", 100, max_bytes=2_000)
    bus.new_group("g", "t.*")

    replies = bus.publish("t.x", "x" * 1_000, "x" * 1_000, "small")

    assert [each.full for each in replies] == [False, True, True]


def test_a_full_channel_does_not_block_others(bus: BusShard) -> None:
    """Each channel has its own capacity."""
    bus.set_capacity("t.full", 1)
    bus.new_group("g", "t.*")
    bus.publish("t.full", 1)

    assert bus.publish("t.full", 2)[0].full
    assert not bus.publish("t.other", 3)[0].full


def test_shed_drops_the_oldest_low_priority_messages(bus: BusShard) -> None:
    """They become dead letters, so that they are not lost."""
    bus.set_capacity("t.*", 10)
    bus.new_group("g", "t.*")
    bus.publish("t.x", *range(5), priority="low")
    bus.publish("t.x", *range(5, 10))

    replies = bus.publish("t.x", 10, 11, mode="shed")

    assert [each.full for each in replies] == [False, False]
    assert [(each.message().body, each.reason) for each in bus.dead_letters()] == [
        (1, "shed"),
        (0, "shed"),
    ]
    assert bus.receive_bodies("g") == [5, 6, 7, 8, 9, 10, 11, 2, 3, 4]


def test_shed_drops_the_new_message_if_no_other_can_go(bus: BusShard) -> None:
    """Normal messages do not replace each other."""
    bus.set_capacity("t.*", 2)
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2)

    assert [each.full for each in bus.publish("t.x", 3, mode="shed")] == [True]


def test_delivered_messages_are_not_dropped(bus: BusShard) -> None:
    """A consumer is handling them."""
    bus.set_capacity("t.*", 4)
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2, priority="low")
    bus.receive("g", want=1)
    bus.publish("t.x", 3, 4)

    bus.publish("t.x", 5, mode="shed")

    assert [each.message().body for each in bus.dead_letters()] == [2]


def test_the_client_names_the_full_channel(bus: BusShard) -> None:
    """In the facts of ChannelFull."""
    bus.set_capacity("t.*", 1)
    bus.new_group("g", "t.*")
    client_bus = Client(bus.engine).bus
    client_bus.publish("t.x", 1)

    with pytest.raises(ChannelFull) as full:
        client_bus.publish_many([("t.y", 2), ("t.x", 3)], on_full="reject")

    assert full.value.facts["channel"] == "t.x"
    assert bus.count_messages("t.y") == 1
    with pytest.raises(ChannelFull):
        client_bus.publish("t.x", 3, timeout=0.05)
    assert client_bus.publish("t.x", 3, on_full="shed").shed


def test_only_the_messages_without_room_are_reported_as_shed(bus: BusShard) -> None:
    """A caller that publishes the shed ones again must not repeat the others."""
    bus.set_capacity("t.*", 1)
    bus.new_group("g", "t.*")
    messages = [("t.x", 1), ("t.x", 2), ("t.y", 3)]

    results = Client(bus.engine).bus.publish_many(messages, on_full="shed")

    assert [result.shed for result in results] == [False, True, False]
    assert [result.receivers for result in results] == [1, 0, 1]


def test_a_publisher_waits_until_there_is_room(bus: BusShard, redis_url: str) -> None:
    """It waits in one blocking command until an acknowledgement notifies it."""
    bus.set_capacity("t.*", 2)
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2)
    done: list[PublishResult] = []

    def publish() -> None:
        with open_engine(redis_url, namespace=bus.engine.namespace) as engine:
            done.append(Client(engine).bus.publish("t.x", 3, timeout=120))

    publisher = threading.Thread(target=publish)
    publisher.start()
    space = keys.space(bus.root, "nt.x")
    wait_until_blocked(bus, space)
    bus.ack(*bus.receive("g").entries)
    publisher.join(60)

    assert [each.receivers for each in done] == [1]
    assert bus.receive_bodies("g") == [3]


def wait_until_blocked(bus: BusShard, key: str) -> None:
    """Wait until a client blocks on a key."""

    def waits() -> bool:
        clients = bus.execute("CLIENT", "LIST").decode()
        return any("cmd=blpop" in line and "flags=b" in line for line in clients.splitlines())

    wait_until(waits, what=f"somebody to block on {key}")


@pytest.mark.parametrize("priority", ["critical", "normal", "low"])
def test_waiting_publishers_are_notified(bus: BusShard, priority: str) -> None:
    """For each priority separately, and only if one waits."""
    bus.set_capacity("t.*", 10)
    bus.new_group("g", "t.*")
    space = keys.space(bus.root, f"{priority[0]}t.x")
    bus.publish("t.x", *range(5), priority=priority)
    bus.ack(*bus.receive("g").entries)
    assert bus.execute("LLEN", space) == 0

    bus.publish("t.x", *range(15), priority=priority)
    bus.ack(*bus.receive("g").entries)

    assert bus.execute("LLEN", space) > 0


def test_memory_stays_within_the_capacity(bus: BusShard) -> None:
    """Whatever is published."""
    bus.set_capacity("t.*", 100_000, max_bytes=200_000)
    bus.new_group("g", "t.*")

    for _ in range(10):
        bus.publish("t.x", *["x" * 500] * 400, mode="reject")

    view = bus.channel("t.x")
    assert view is not None
    assert view.bytes <= 200_000
    used = sum(
        int(bus.execute("MEMORY", "USAGE", name, "SAMPLES", 0) or 0)
        for name in bus.keys_of_shard("bus:*")
        if ":sent:" not in name
    )
    assert used < 250_000


def test_a_new_capacity_is_shown_at_once(bus: BusShard) -> None:
    """Also when it is removed."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.publish("t.y", 1)

    def shown(name: str = "") -> dict[str, tuple[int, int]]:
        views = bus.run(queries.list_channels(0, name))
        return {view.name: (view.max_entries, view.max_bytes) for view in views}

    usual = shown()["t.x"]
    bus.set_capacity("t.*", 7, max_bytes=700)
    bus.set_capacity("t.y", 9, max_bytes=900)
    assert shown() == {"t.x": (7, 700), "t.y": (9, 900)}
    assert shown("t.x") == {"t.x": (7, 700)}
    bus.set_capacity("t.y", 0)
    bus.set_capacity("t.*", 0)
    assert shown() == {"t.x": usual, "t.y": usual}


def test_a_channel_with_a_capacity_is_shown_before_its_first_message(bus: BusShard) -> None:
    """Only if the capacity was set for its name, not for a pattern."""
    bus.set_capacity("t.x", 7, max_bytes=700)
    bus.set_capacity("u.*", 7)

    (view,) = bus.run(queries.list_channels(0, "t.x"))

    assert (view.max_entries, view.entries, view.used_ms, view.groups) == (7, 0, 0, ())
    assert bus.run(queries.list_channels(0, "u.x")) == []
    assert bus.run(queries.list_channels(0)) == []
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    assert bus.run(queries.list_channels(0, "t.x"))[0].used_ms > 0


def test_capacities_do_not_apply_to_sessions(bus: BusShard) -> None:
    """Sessions have limits of their own."""
    bus.new_group("@ada")
    session_id = new_id()
    bus.run(open_session(session_id, "", b"null", SessionRules(), [("ada", "")]))
    before = bus.run(queries.list_channels(0))

    bus.set_capacity("**", 7)

    assert bus.run(queries.list_channels(0)) == before


def test_malformed_capacities_are_ignored(bus: BusShard) -> None:
    """The others are still listed."""
    bus.set_capacity("orders.*", 5, 1000)
    bus.execute("HSET", lua_key(bus.root, "bus:capacities"), "odd", "many")

    assert bus.run(queries.get_channel_capacities(bus.shard)) == [
        queries.ChannelCapacity("orders.*", 5, 1000)
    ]
