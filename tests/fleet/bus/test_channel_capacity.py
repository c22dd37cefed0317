"""Full channels."""

from __future__ import annotations

import threading

import pytest

from coordq import Agent, Client, Context
from coordq.base.ids import new_id
from coordq.engine.codes import CHANNEL_FIELD
from coordq.engine.sync_engine import open_engine
from coordq.errors import ChannelFull
from coordq.fleet.bus import keys
from coordq.fleet.bus.calls import queries
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.publish import find_channel_cycle
from coordq.fleet.bus.publishing import PublishResult
from coordq.fleet.bus.sessions.calls import SessionRules, open_session
from coordq.testing import InProcessWorker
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


@pytest.mark.integration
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


@pytest.mark.parametrize("limit", ["entries", "bytes"])
def test_shed_drops_as_many_messages_as_the_new_one_needs(bus: BusShard, limit: str) -> None:
    """After the capacity was lowered, one is not enough."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", *range(9), priority="low")
    view = bus.channel("t.x")
    assert view is not None
    bus.set_capacity("t.x", *{"entries": (3, 2**30), "bytes": (100, view.bytes // 3)}[limit])

    bus.publish("t.x", 9, mode="shed")

    assert bus.receive_bodies("g") == [9, 7, 8]


def test_a_low_message_sheds_no_other(bus: BusShard) -> None:
    """It is dropped itself."""
    bus.new_group("g", "t.*")
    bus.set_capacity("t.x", 5)

    bus.publish("t.x", *range(5), priority="low", mode="shed")

    assert bus.receive_bodies("g") == [0, 1, 2, 3]


def test_shedding_a_long_backlog_goes_on_in_further_calls(bus: BusShard) -> None:
    """No single call blocks Redis for long, and the new message still finds room."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", *range(300), priority="low")
    bus.set_capacity("t.x", 1)

    bus.publish("t.x", "new", mode="shed")

    assert bus.receive_bodies("g") == ["new"]


def test_listeners_in_a_loop_may_use_a_reserve(bus: BusShard) -> None:
    """Their own messages take up the room that they would wait for."""
    bus.new_group("g", "t.*")
    bus.set_capacity("t.x", 1)

    assert [reply.full for reply in bus.publish("t.x", 1, 2, mode="loop")] == [False, False]
    assert bus.publish("t.x", 3, mode="loop")[0].full
    assert bus.publish("t.x", 3)[0].full


def test_a_listener_that_publishes_to_its_own_full_topic_does_not_wait(client: Client) -> None:
    """It does wait for room in a topic that its message has not passed."""
    agent = Agent("ada")
    outcomes: list[str] = []

    @agent.on("t.own")
    async def echo(ctx: Context, body: str) -> None:
        if body == "first":
            for topic in ("t.other", "t.own"):
                try:
                    await ctx.publish(topic, "second", timeout=0.01)
                    outcomes.append("published")
                except ChannelFull:
                    outcomes.append("full")

    client.bus.add_group(ConsumerGroup("g", ("t.other",)))
    client.bus.set_channel_capacity("t.*", max_entries=1)
    client.bus.publish("t.other", "fills it")
    with InProcessWorker(client, agent):
        client.bus.publish("t.own", "first")
        wait_until(lambda: len(outcomes) == 2)

    assert outcomes == ["full", "published"]


def test_a_channel_with_more_capacity_is_no_longer_listed_as_full(client: Client) -> None:
    """Even before anybody has published to it again."""
    client.bus.add_group(ConsumerGroup("g", ("t.*",)))
    client.bus.set_channel_capacity("t.x", max_entries=1)
    client.bus.publish("t.x", 1)
    assert [view.name for view in client.bus.full_channels()] == ["t.x"]

    client.bus.set_channel_capacity("t.x", max_entries=100)

    assert client.bus.full_channels() == []


def test_all_capacities_are_listed_except_damaged_ones(bus: BusShard) -> None:
    """They are read in pages."""
    many = {f"t.{number:04}": "5 1000" for number in range(1200)} | {"damaged": "5 x"}
    words = [word for pair in many.items() for word in pair]
    bus.execute("HSET", lua_key(bus.root, "bus:capacities"), *words)

    assert len(bus.run(queries.get_channel_capacities(0))) == 1200


def test_waits_for_room_are_a_cycle_only_if_they_lead_back(bus: BusShard) -> None:
    """One that only leads into a cycle of others ends when that one is broken."""

    def waits(source: str, target: str) -> bool:
        is_cycle: bool = bus.run(find_channel_cycle(source, target))
        key = f"{bus.root}bus:room-waits:{source}"
        bus.execute("ZADD", key, 2**50, target)  # it stays fresh however slow the test is
        bus.execute("PERSIST", key)
        return is_cycle

    assert [waits("a", "b"), waits("b", "a"), waits("c", "a")] == [False, True, False]


@pytest.mark.parametrize(("acknowledged", "is_woken"), [(1, False), (3, True)])
def test_publishers_are_woken_when_a_fifth_of_the_bytes_is_free(
    bus: BusShard, acknowledged: int, *, is_woken: bool
) -> None:
    """Free entries alone are no room."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", *range(10))
    view = bus.channel("t.x")
    assert view is not None
    bus.set_capacity("t.x", 1000, view.bytes)
    bus.publish("t.x", 0)
    full_at = CHANNEL_FIELD.FULL_AT + "n"
    bus.execute("HSET", lua_key(bus.root, "bus:ch:<channel>", "t.x"), full_at, 2**50)

    bus.ack(*bus.receive("g", want=acknowledged).entries)

    assert bus.execute("EXISTS", keys.space(bus.root, "nt.x")) == is_woken


def test_a_shed_message_no_longer_counts_for_any_group(bus: BusShard) -> None:
    """Some have read it, and some have not. The audit compares their lags with their streams."""
    for name in "abcde":
        bus.new_group(name, "t.*")
    bus.set_capacity("t.x", 5)
    bus.publish("t.x", 0, priority="low")
    for name in "ab":
        bus.ack(*bus.receive(name).entries)

    bus.publish("t.x", *range(5), mode="shed")

    view = bus.channel("t.x")
    assert view is not None
    assert view.lags == dict.fromkeys("abcde", 5)


def test_the_capacity_of_broadcasts_can_be_set(client: Client) -> None:
    """Their channel is a star, which is no pattern here."""
    assert client.bus.set_channel_capacity("*", max_entries=3).max_entries == 3


def test_a_listener_does_not_wait_for_a_channel_whose_listeners_wait_for_it(client: Client) -> None:
    """Neither would ever get room."""
    agent = Agent("ada")

    @agent.on("t.own")
    async def forward(ctx: Context) -> None:
        await ctx.publish("t.other", 2, timeout=None)

    bus = BusShard(client.engine)
    bus.new_group("g", "t.other")
    bus.set_capacity("t.other", 1)
    bus.publish("t.other", 1)
    bus.execute("ZADD", f"{bus.root}bus:room-waits:t.other", 2**50, "t.own")

    with InProcessWorker(client, agent):
        client.bus.publish("t.own", 0)
        wait_until(lambda: bus.count_messages("t.other") == 2)
