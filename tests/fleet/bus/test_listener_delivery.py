"""Tests what Redis decides for workers: versions of a group, deferred messages, suspects."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.listener_registry import (
    RegisteredListener,
    get_listeners,
    group_version,
    register_listeners,
    renew_listeners,
)
from coordq.fleet.bus.calls.receive import (
    CRASHED,
    SUSPECT,
    ReceivedEntry,
    extend_consumer,
    extend_visibility,
)
from tests.fleet.bus.bus_shard import BusShard
from tests.lua_keys import lua_key
from tests.waiting import wait_until


def register(bus: BusShard, worker: str, action: Any, *patterns: str) -> None:
    version = group_version(ConsumerGroup("g", patterns), [])
    if action != "renew" or bus.run(renew_listeners(0, worker, [version])):
        bus.run(register_listeners(0, worker, version, action))


def renew_for(bus: BusShard, seconds: int, worker: str, *patterns: str) -> None:
    """Let time pass, in which one worker renews its lease."""
    for _ in range(seconds // 10):
        bus.pass_time(10_000)
        register(bus, worker, "renew", *patterns)


def topics(bus: BusShard) -> set[str]:
    return set(bus.execute("HGET", lua_key(bus.root, "bus:patterns"), "g").decode().split())


def take(bus: BusShard, *, restarted: bool = False, **room: int) -> tuple[ReceivedEntry, ...]:
    """Receive as a worker whose listeners have so much room."""
    return bus.receive("g", listener_limits={"g": room}, is_first_call=restarted).entries


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(5))
def test_a_group_has_the_topics_of_its_live_members(bus: BusShard, seed: int) -> None:
    """Workers join, leave and die in any order: none loses a topic, and none leaves one behind."""
    random, live = Random(seed), {"first": ["a"]}
    register(bus, "first", "join", "a")
    for step in range(40):
        if step < 30 and random.random() < 0.5:
            live[f"w{step}"] = random.sample("abcdefgh", 2)
            register(bus, f"w{step}", "join", *live[f"w{step}"])
        elif step < 30 and len(live) > 1:
            patterns = live.pop(worker := random.choice(list(live)))
            if random.random() < 0.5:
                register(bus, worker, "leave", *patterns)
        bus.pass_time(3_600_000 if step == 15 else 5000)  # once, Redis is away for long
        for worker, patterns in live.items():
            register(bus, worker, "renew", *patterns)
            assert topics(bus) >= set().union(*live.values())

    for _ in range(65):
        bus.pass_time(10_000)
        for worker, patterns in live.items():
            register(bus, worker, "renew", *patterns)
    assert topics(bus) == set().union(*live.values())


def test_versions_that_join_at_once_all_count(bus: BusShard) -> None:
    """Together they may have more patterns than one of them may."""
    wanted = [[f"t{one}.n{number}" for number in range(10)] for one in range(8)]

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda patterns: register(bus, patterns[0], "join", *patterns), wanted))

    assert len(topics(bus)) == 80
    assert bus.group_view("g") is not None


def test_topics_outlive_a_stop_of_all_workers(bus: BusShard) -> None:
    """The first worker that is back may not be the one that knows them."""
    register(bus, "old", "join", "a")
    register(bus, "old", "leave", "a")
    assert topics(bus) == {"a"}, "messages are kept while no worker runs"

    register(bus, "new", "join", "b")

    renew_for(bus, 600, "new", "b")
    assert topics(bus) == {"a", "b"}
    renew_for(bus, 60, "new", "b")
    assert topics(bus) == {"b"}


def test_a_worker_replaces_the_settings_of_versions_that_have_left(bus: BusShard) -> None:
    """After a stop and a start, the new settings apply at once, and also after the next join."""
    old = group_version(ConsumerGroup("g", ("t",), max_deliveries=20), [])
    new = group_version(ConsumerGroup("g", ("t",), max_deliveries=2), [])
    bus.run(register_listeners(0, "old", old, "join"))
    bus.run(register_listeners(0, "old", old, "leave"))

    for worker in ("first", "second"):
        bus.run(register_listeners(0, worker, new, "join"))

        assert (view := bus.group_view("g"))
        assert view.group.max_deliveries == 2


@pytest.mark.parametrize("junk", [b"", b"\xff", b"1 2\n[[1]]", b"\n[[1,2,3]]", b"\n7"])
def test_damaged_versions_and_notes_harm_nothing_else(bus: BusShard, junk: bytes) -> None:
    """Another program may have written them."""
    bus.execute("HSET", lua_key(bus.root, "bus:group-versions:<group>", "g"), "x", junk)
    bus.execute(
        "ZADD", lua_key(bus.root, "bus:group-members:<group>|<version>", "g", "x"), "inf", "other"
    )
    register(bus, "w", "join", "t")
    bus.publish("t", 1)
    (one,) = take(bus, a=1)
    bus.execute(
        "HSET", lua_key(bus.root, "bus:delivery-notes:<group>", "g"), f"nt {one.entry_id}", junk
    )

    assert bus.run(get_listeners(0, "g")) == [[]]
    assert len(take(bus, restarted=True, a=1)) == 1


def test_deferred_messages_keep_their_order_and_deliveries(bus: BusShard) -> None:
    """Only their listener gets them, after critical ones and before newer ones."""
    bus.new_group("g", "t", max_deliveries=1, visibility=600)
    bus.publish("t", *range(12))
    bus.settle("p", *take(bus, a=0, b=12), delay_ms=60_000, reason="a ")
    assert not take(bus, a=0, b=12)
    bus.publish("t", 12)
    bus.publish("t", -1, priority="critical")

    taken = [one for _ in range(14) for one in take(bus, a=1)]
    bus.ack(*taken)

    assert [one.message().body for one in taken] == list(range(-1, 13))
    assert not [*bus.keys_of_shard("bus:deferred:*"), *bus.keys_of_shard("bus:delivery-notes:*")]


def test_a_deferred_message_outlives_its_listener(bus: BusShard) -> None:
    """The version that it was left to may never come back."""
    bus.new_group("g", "t")
    bus.publish("t", 1)
    bus.settle("p", *take(bus, old=1), delay_ms=60_000, reason="new old")

    bus.pass_time(61_000)

    assert [(one.attempt, one.tried) for one in take(bus, old=1)] == [(1, ("old",))]


@pytest.mark.parametrize("deliveries", [1, 2, 3, 9])
def test_only_messages_that_crash_alone_are_blamed(bus: BusShard, deliveries: int) -> None:
    """However many are poison, however many a worker takes, and however few deliveries remain."""
    random = Random(deliveries)
    poison, blamed = set(random.sample(range(30), 5)), set()
    bus.new_group("g", "t", max_deliveries=deliveries)
    bus.publish("t", *range(30))

    while taken := take(bus, restarted=True, a=random.randint(1, 30)):
        for one in taken:
            assert one.attempt <= deliveries
            if one.suspicion == SUSPECT:
                bus.settle("s", one)
            if one.suspicion == CRASHED:
                blamed.add(one.message().body)
            elif one.message().body in poison:
                break
            bus.ack(one)

    assert blamed == poison
    assert bus.counters("g")["handled"] == 30


def test_messages_of_a_version_that_is_gone_become_dead_letters(bus: BusShard) -> None:
    """It may come back after a rollback, and then they can be requeued."""
    register(bus, "old", "join", "a")
    register(bus, "new", "join", "a", "b")
    bus.publish("b", 1, 2, 3)
    bus.settle("p", *take(bus, old=1), delay_ms=60_000, reason="new old")
    renew_for(bus, 660, "old", "a")

    bus.cleanup()

    assert [one.reason.split(":")[0] for one in bus.dead_letters()] == ["unsubscribed"] * 3
    assert not list(bus.keys_of_shard("bus:delivery-notes:*"))


@pytest.mark.parametrize("end", ["shutdown", "crash"])
def test_a_version_has_ten_minutes_to_restart(bus: BusShard, end: str) -> None:
    """Its only worker ends: its topics stay, and its messages wait, but not for ever."""
    register(bus, "old", "join", "a")
    register(bus, "new", "join", "a", "b")
    if end == "shutdown":
        register(bus, "new", "leave", "a", "b")

    seen = []
    for seconds in (600, 60):
        renew_for(bus, seconds, "old", "a")
        seen.append((topics(bus), len(bus.run(get_listeners(0, "g", restarting=True)))))

    assert seen == [({"a", "b"}, 2), ({"a"}, 1)]


@pytest.mark.parametrize("gone", ["a", "b"])
def test_a_live_version_comes_before_one_that_may_be_restarting(bus: BusShard, gone: str) -> None:
    """A message must not wait ten minutes if a live worker can take it."""
    for route in "ab":
        version = group_version(ConsumerGroup("g", ("t",)), [RegisteredListener(route, "", ["t"])])
        bus.run(register_listeners(0, route, version, "join"))
        if route == gone:
            bus.run(register_listeners(0, route, version, "leave"))

    _, (last,) = bus.run(get_listeners(0, "g", restarting=True))

    assert last.route == gone


def test_versions_still_count_after_an_outage(bus: BusShard) -> None:
    """The worker that is back first must not give up what only the other one knows."""
    register(bus, "old", "join", "a")
    register(bus, "new", "join", "a", "b")
    bus.pass_time(3_600_000)
    assert len(bus.run(get_listeners(0, "g"))) == 2

    register(bus, "old", "renew", "a")

    assert len(bus.run(get_listeners(0, "g"))) == 2


@pytest.mark.parametrize("silent_ms", [0, 600_000])
def test_a_change_of_a_group_keeps_the_topics_of_its_members(bus: BusShard, silent_ms: int) -> None:
    """A script that sets up groups may be older than the workers, and run while they restart."""
    register(bus, "w", "join", "a", "task.failed")
    bus.pass_time(silent_ms)

    bus.new_group("g", "a", "b")

    assert topics(bus) == {"a", "b", "task.failed"}


def test_listeners_change_only_the_settings_that_they_name(bus: BusShard) -> None:
    """And when a later version names one no more, the group has its own again."""
    own = ConsumerGroup("g", ("t",), visibility_s=2, max_deliveries=20, ordered=True, abandon_s=0)
    bus.subscribe(own)
    for named, expected in [((2,), replace(own, max_deliveries=5)), ((), own)]:
        version = group_version(ConsumerGroup("g", ("t",)), [], named)
        bus.run(register_listeners(0, "w", version, "join"))
        bus.run(register_listeners(0, "w", version, "leave"))

        assert (view := bus.group_view("g"))
        assert view.group == expected


def test_a_short_visibility_of_the_group_takes_nothing_from_a_worker(bus: BusShard) -> None:
    """The worker extends its messages by its own timeout, and anybody may change the group's."""
    bus.new_group("g", "t", visibility=0.1)
    bus.publish("t", 1)
    held = bus.receive("g", hold_ms=600_000).entries
    for extension in (
        extend_visibility(0, "r1", held, hold_ms=600_000),
        extend_consumer(0, "r1", keep_s=600, hold_ms=600_000),
        None,
    ):
        bus.pass_time(400_000)
        assert not bus.receive("g", consumer="r2").entries
        if extension:
            bus.run(extension)


def test_one_call_gives_up_a_limited_number_of_expired_messages(bus: BusShard) -> None:
    """A mailbox may be full of old questions when its agent comes back."""
    bus.new_group("g", "t")
    bus.publish("t", *range(500), expires=0.001)
    expired_ms = bus.now_ms() + 2
    wait_until(lambda: bus.now_ms() > expired_ms, what="the expiry")

    assert bus.receive("g", want=1).more
    assert 300 <= bus.count_messages("t") < 500
