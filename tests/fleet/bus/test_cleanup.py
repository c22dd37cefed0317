"""Cleanup of groups, consumers and channels."""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.engine.sync_engine import Engine
from coordq.fleet.bus import keys
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, RemovedGroup, unsubscribe
from coordq.fleet.bus.calls.listener_registry import (
    register_listeners,
    retire_group,
    subscription_version,
)
from coordq.work.tasks.events.model import read_entry
from tests.fleet.bus.bus_shard import BusShard
from tests.lua_keys import lua_key

pytestmark = pytest.mark.integration

MINUTE_MS = 60_000
DAY_MS = 86_400_000


def test_a_removed_group_releases_its_messages(bus: BusShard) -> None:
    """The other group loses nothing."""
    bus.new_group("g", "t.*")
    bus.new_group("h", "t.*")
    bus.publish("t.x", *range(30))
    bus.ack(*bus.receive("g", want=10).entries)
    bus.receive("g", want=5)
    bus.run(unsubscribe(0, "g"))

    assert bus.removed_groups() == [RemovedGroup("g", "unsubscribed", 20)]
    assert bus.count_messages("t.x") == 30
    assert bus.receive_bodies("h") == list(range(30))


def test_many_messages_are_released_page_by_page(bus: BusShard) -> None:
    """Each call is short."""
    bus.new_group("g", "t.*")
    for _ in range(3):
        bus.publish("t.x", *range(400))
    bus.run(unsubscribe(0, "g"))

    pages = bus.cleanup()

    assert max(page.released_messages for page in pages) <= 200
    assert sum(page.released_messages for page in pages) == 1200
    assert bus.channel("t.x") is None


def test_new_messages_do_not_count_for_a_removed_group(bus: BusShard) -> None:
    """They do not keep an unused channel either."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.run(unsubscribe(0, "g"))

    assert bus.publish("t.x", 2)[0].receivers == 0
    bus.new_group("h", "t.*")
    assert bus.publish("t.x", 3)[0].receivers == 1
    assert bus.removed_groups() == [RemovedGroup("g", "unsubscribed", 2)]
    assert bus.receive_bodies("h") == [3]


def test_a_group_that_returns_before_the_cleanup_keeps_its_messages(bus: BusShard) -> None:
    """Its removal has not started."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.run(unsubscribe(0, "g"))
    bus.new_group("g", "t.*")
    bus.publish("t.x", 2)

    assert bus.removed_groups() == []
    assert bus.receive_bodies("g") == [1, 2]


def test_a_removed_pattern_releases_its_topic(bus: BusShard) -> None:
    """Other topics stay."""
    bus.new_group("g", "a.*", "b.*")
    bus.publish("a.x", 1)
    bus.publish("b.x", 2)
    bus.new_group("g", "b.*")
    bus.cleanup()

    assert bus.channel("a.x") is None
    assert bus.receive_bodies("g") == [2]


def test_an_ephemeral_group_is_removed_a_minute_after_its_consumer(bus: BusShard) -> None:
    """Also after a crash."""
    bus.new_group("g", "t.*", ephemeral=True)
    bus.publish("t.x", 1)
    bus.receive("g")
    assert bus.removed_groups() == []
    bus.pass_time(2 * MINUTE_MS)

    assert bus.removed_groups() == [RemovedGroup("g", "ephemeral", 1)]


def test_a_group_stays_while_its_member_renews_though_its_first_call_was_lost(
    bus: BusShard,
) -> None:
    """Only that call names the consumer. Without the name, broadcasts were dropped each minute."""
    group = ConsumerGroup("g", ("t.*",), ephemeral=True)
    bus.run(register_listeners(0, "ada", subscription_version(group), "join"))
    bus.pass_time(2 * MINUTE_MS)
    bus.run(register_listeners(0, "ada", subscription_version(group), "renew"))
    assert bus.removed_groups() == []

    bus.pass_time(2 * MINUTE_MS)

    assert bus.removed_groups() == [RemovedGroup("g", "ephemeral", 0)]


def test_an_abandoned_group_is_removed(bus: BusShard) -> None:
    """Its messages become dead letters, an event reports it, and publishers continue."""
    bus.new_group("g", "t.*", abandon=3600)
    bus.new_group("h", "t.*")
    bus.set_capacity("t.*", 2)
    bus.publish("t.x", 1, 2)
    bus.ack(*bus.receive("h").entries)
    assert bus.publish("t.x", 3)[0].full
    bus.pass_time(7_200_000)

    assert bus.removed_groups() == [RemovedGroup("g", "abandoned", 2)]
    assert not bus.publish("t.x", 4)[0].full
    assert sorted(letter.message().body for letter in bus.dead_letters()) == [1, 2]
    result = [
        (event.kind, event.subject, event.detail)
        for entry in bus.execute("XRANGE", f"{bus.root}events", "-", "+")
        for event in read_entry(0, entry)
    ]
    assert result == [("bus-group-dropped", "g", "abandoned 2")]
    assert bus.execute("HGET", f"{bus.root}counters", "event bus-group-abandoned") == b"1"


@pytest.mark.quick
@pytest.mark.parametrize(("group", "channel"), [("g", "t.x"), ("@ada", "@ada")])
def test_a_group_without_a_consumer_loses_no_message(
    bus: BusShard, group: str, channel: str
) -> None:
    """After a day it stops blocking publishers, and it still gets later messages."""
    bus.new_group(group, "t.*")
    bus.set_capacity(channel, 3)
    bus.publish(channel, 1, 2, 3)
    assert bus.publish(channel, 4)[0].full
    bus.pass_time(2 * DAY_MS)

    assert bus.removed_groups() == []
    assert not bus.publish(channel, 4)[0].full
    assert [letter.message().body for letter in bus.dead_letters()] == [1]
    assert bus.receive_bodies(group) == [2, 3, 4]

    bus.cleanup()
    assert bus.publish(channel, 5)[0].full


def test_the_group_of_a_deleted_listener_is_removed_after_a_day(bus: BusShard) -> None:
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.pass_time(2 * DAY_MS)
    bus.run(retire_group(0, "g", ""))

    assert bus.removed_groups() == [RemovedGroup("g", "abandoned", 1)]
    assert [letter.group for letter in bus.dead_letters()] == ["g"]


def test_a_group_without_messages_is_kept(bus: BusShard) -> None:
    """However long it has no consumer."""
    bus.new_group("g", "t.*", abandon=3600)
    bus.cleanup()
    bus.pass_time(30 * DAY_MS)

    assert bus.removed_groups() == []
    assert bus.publish("t.x", 1)[0].receivers == 1


def test_a_group_with_an_active_consumer_is_kept(bus: BusShard) -> None:
    """However slow the consumer is."""
    bus.new_group("g", "t.*", abandon=1)
    bus.publish("t.x", 1)
    for _ in range(3):
        bus.receive("g", want=0)
        bus.cleanup()
        bus.pass_time(30_000)

    assert bus.removed_groups() == []
    assert bus.receive_bodies("g") == [1]


def test_messages_of_a_dead_consumer_are_kept(bus: BusShard) -> None:
    """Redis deletes pending entries together with a consumer, so it is removed last."""
    bus.new_group("g", "t.*", visibility=3600)
    bus.publish("t.x", 1)
    bus.receive("g", consumer="lost")
    bus.pass_time(2 * MINUTE_MS)
    bus.receive("g", consumer="alive", want=0)

    struck = [page.removed_consumers for page in bus.cleanup()]
    assert sum(struck) == 0
    assert [each.attempt for each in bus.receive("g", consumer="alive").entries] == [2]
    struck = [page.removed_consumers for page in bus.cleanup()]

    assert sum(struck) == 1
    key = keys.stream(bus.root, "nt.x")
    names = {bytes(fields[1]) for fields in bus.execute("XINFO", "CONSUMERS", key, "g")}
    assert names == {b"alive"}


def test_an_unused_channel_is_removed(bus: BusShard) -> None:
    """With all its keys. It is created again when it is used."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, priority="low")
    bus.ack(*bus.receive("g").entries)
    bus.cleanup()
    assert bus.channel("t.x") is not None
    bus.pass_time(700_000)

    bus.cleanup()

    assert [name for name in bus.keys_of_shard() if name.endswith("t.x")] == []
    bus.publish("t.x", 2)
    assert bus.receive_bodies("g") == [2]


def test_lost_index_entries_are_restored(bus: BusShard) -> None:
    """Otherwise nobody would receive the messages."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.execute("DEL", keys.unread_index(bus.root, "g"), keys.marker(bus.root, "g"))
    assert bus.receive_bodies("g") == []

    bus.cleanup()

    assert bus.receive_bodies("g") == [1]


def test_an_ephemeral_group_stays_for_a_minute_without_a_consumer(bus: BusShard) -> None:
    """Its consumer may not have made its first call yet."""
    bus.new_group("g", "t.*", ephemeral=True)

    assert bus.removed_groups() == []
    bus.pass_time(MINUTE_MS + 1)
    assert bus.removed_groups() == [RemovedGroup("g", "ephemeral", 0)]


def test_a_group_with_an_idle_timeout_of_zero_is_never_abandoned(bus: BusShard) -> None:
    """Its messages wait for as long as it takes."""
    bus.new_group("g", "t.*", abandon=0)
    bus.publish("t.x", 1)
    bus.pass_time(400 * DAY_MS)

    assert bus.removed_groups() == []


def test_damaged_groups_do_not_stop_the_cleanup_or_the_list(bus: BusShard) -> None:
    """One that has lost its last activity counts as active now."""
    bus.execute("HSET", keys.groups(bus.root), "damaged", "nonsense")
    bus.new_group("g", "t.*", ephemeral=True)
    bus.execute("HDEL", f"{bus.root}bus:g:g", "seen")

    assert bus.removed_groups() == []
    assert [view.name for view in Client(bus.engine).bus.groups()] == ["g"]


def test_the_cleanup_does_not_shorten_the_delay_of_a_rejected_message(bus: BusShard) -> None:
    """Nobody holds it, which is not the same as a dead consumer."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.settle("n", *bus.receive("g").entries, delay_ms=DAY_MS)

    bus.cleanup()

    assert bus.receive_bodies("g") == []


def test_the_cleanup_corrects_the_size_of_an_empty_channel(bus: BusShard) -> None:
    """A wrong count would take up its capacity for ever."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.ack(*bus.receive("g").entries)
    bus.execute("HSET", lua_key(bus.root, "bus:ch:<channel>", "t.x"), "b", 1000)

    bus.cleanup()

    view = bus.channel("t.x")
    assert view is not None
    assert view.bytes == 0


def test_deleting_a_group_releases_more_than_one_page_of_messages(client: Client) -> None:
    """It needs no supervisor for that."""
    client.bus.add_group(ConsumerGroup("g", ("t.*",)))
    client.bus.publish_many([("t.x", number) for number in range(250)])

    client.bus.delete_group("g")

    assert client.bus.channels() == []


def test_a_full_channel_keeps_a_group_whose_member_has_not_received_yet(bus: BusShard) -> None:
    """Its registration shows that it is alive."""
    group = ConsumerGroup("g", ("t.*",), ephemeral=True)
    bus.run(register_listeners(0, "r1", subscription_version(group), "join"))
    bus.set_capacity("t.x", 1)
    bus.pass_time(2 * MINUTE_MS)
    bus.execute("ZADD", *bus.keys_of_shard("bus:group-members:*"), 2**50, "r1")

    bus.publish("t.x", 1, 2)

    assert bus.receive_bodies("g") == [1]


def test_a_group_that_returns_to_a_channel_keeps_its_lag(bus: BusShard) -> None:
    """A publisher had already noticed that it was leaving."""
    bus.new_group("other", "t.*")
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.new_group("g", "u.*")
    bus.publish("t.x", 2)

    bus.new_group("g", "t.*")
    bus.publish("t.x", 3)

    view = bus.channel("t.x")
    assert view is not None
    assert view.lags["g"] == len(bus.receive_bodies("g"))


def test_a_group_joins_a_channel_whose_messages_are_all_acknowledged(bus: BusShard) -> None:
    """Its stream is empty."""
    bus.new_group("first", "t.*")
    bus.publish("t.x", 1)
    bus.ack(*bus.receive("first").entries)

    bus.new_group("late", "t.*")
    bus.publish("t.x", 2)

    assert bus.receive_bodies("late") == [2]


def test_a_late_acknowledgement_of_a_deleted_group_frees_its_message(bus: BusShard) -> None:
    """Its consumer has not noticed yet."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    held = bus.receive("g").entries
    bus.run(unsubscribe(0, "g"))

    bus.ack(*held)

    assert bus.count_messages("t.x") == 0


def test_a_held_entry_that_was_deleted_by_hand_leaves_no_dead_letter(engine: Engine) -> None:
    """Its group no longer subscribes to the topic."""
    bus = BusShard(engine)
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2)
    gone, _ = bus.receive("g").entries
    bus.execute("XDEL", keys.stream(bus.root, "nt.x"), gone.entry_id)
    bus.new_group("g", "u.*")

    bus.cleanup()

    assert [letter.message().body for letter in bus.dead_letters()] == [2]
