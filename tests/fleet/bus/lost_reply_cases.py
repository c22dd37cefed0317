"""Lost-reply cases for the scripts of the bus: a call, and a check that it had one effect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordq.base.ids import new_id
from coordq.engine.call import Call
from coordq.fleet.bus import keys
from coordq.fleet.bus.calls import consumer_group as groups
from coordq.fleet.bus.calls import queries
from coordq.fleet.bus.calls.consumer_group import cleanup
from coordq.fleet.bus.calls.publish import ONCE, publish, reply
from coordq.fleet.bus.calls.receive import ack_and_receive, settle_all
from coordq.fleet.bus.calls.receive import extend_visibility as hold
from coordq.fleet.bus.dead_letters import calls as bus_dead_letters
from coordq.fleet.bus.model import Message, encode_message
from coordq.work.tasks.origin import Origin
from tests.fleet.bus.bus_shard import BusShard, group_of, nonce
from tests.lua_keys import lua_key

Check = Callable[[Any], None]
Case = Callable[[BusShard], tuple[Call[Any], Check]]
CASES: dict[str, Case] = {}


def case(build: Case) -> Case:
    """Register a case."""
    CASES[build.__name__] = build
    return build


@case
def publish_messages(bus: BusShard) -> tuple[Call[Any], Check]:
    """Each message is stored once, and the reply is that of the first call."""
    bus.new_group("g", "t.*")
    outgoing = [
        encode_message("t.x", 1),
        encode_message("t.y", 2),
        encode_message("@nobody", 3),
        encode_message("u", 4),
    ]

    def check(replies: Any) -> None:
        assert [(each.receivers, each.unknown) for each in replies] == [
            (1, False),
            (1, False),
            (0, True),
            (0, False),
        ]
        assert sorted(bus.receive_bodies("g")) == [1, 2]

    return publish(0, outgoing, nonce=nonce()), check


@case
def publish_once(bus: BusShard) -> tuple[Call[Any], Check]:
    """A message with ONCE may also be repeated in another call."""
    bus.new_group("g", "t.*")
    one = encode_message("t.x", 1)

    def check(replies: Any) -> None:
        assert [each.receivers for each in replies] == [1]
        assert bus.run(publish(0, [one], nonce=ONCE + one.id)) == replies
        assert bus.receive_bodies("g") == [1]

    return publish(0, [one], nonce=ONCE + one.id), check


@case
def publish_until_full(bus: BusShard) -> tuple[Call[Any], Check]:
    """The first call filled the channel; its messages are not refused the second time."""
    bus.set_capacity("t.x", 2)
    bus.new_group("g", "t.*")

    def check(replies: Any) -> None:
        assert [each.full for each in replies] == [False, False, True]
        assert bus.count_messages("t.x") == 2

    outgoing = [encode_message("t.x", n) for n in range(3)]
    return publish(0, outgoing, mode="reject", nonce=nonce()), check


@case
def publish_with_shed(bus: BusShard) -> tuple[Call[Any], Check]:
    """One low-priority message is dropped, not two."""
    bus.set_capacity("t.x", 3)
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2, priority="low")
    bus.publish("t.x", 3)

    def check(replies: Any) -> None:
        assert [each.full for each in replies] == [False]
        assert [dead_message.message().body for dead_message in bus.dead_letters()] == [1]
        assert sorted(bus.receive_bodies("g")) == [2, 3, 4]

    return publish(0, [encode_message("t.x", 4)], mode="shed", nonce=nonce()), check


@case
def receive_messages(bus: BusShard) -> tuple[Call[Any], Check]:
    """The same messages are returned, each as a first delivery."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2, 3)

    def check(result: Any) -> None:
        assert [(each.message().body, each.attempt) for each in result.entries] == [(1, 1), (2, 1)]
        assert bus.receive_bodies("g") == [3]

    return ack_and_receive(0, "r1", ["g"], limit=2, nonce=nonce()), check


@case
def receive_redelivery(bus: BusShard) -> tuple[Call[Any], Check]:
    """A redelivery is counted once."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.receive("g")
    bus.pass_time(31_000)

    def check(result: Any) -> None:
        assert [each.attempt for each in result.entries] == [2]
        bus.pass_time(31_000)
        assert [each.attempt for each in bus.receive("g").entries] == [3]

    return ack_and_receive(0, "r2", ["g"], limit=2, nonce=nonce()), check


@case
def settle_and_receive(bus: BusShard) -> tuple[Call[Any], Check]:
    """Messages are acknowledged, rejected and made dead letters once."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2, 3, 4)
    one, two, three = bus.receive("g", want=3).entries

    def check(result: Any) -> None:
        assert [(each.message().body, each.attempt) for each in result.entries] == [(2, 2)]
        figures = bus.counters("g")
        assert (figures["handled"], figures["nacked"], figures["dead"]) == (1, 1, 1)
        assert bus.receive_bodies("g") == [4]

    settled = [
        *settle_all("a", [one]),
        *settle_all("n", [two], delay_ms=0),
        *settle_all("d", [three], reason="bad"),
    ]
    return ack_and_receive(0, "r1", ["g"], limit=1, nonce=nonce(), settlements=settled), check


@case
def settle_only(bus: BusShard) -> tuple[Call[Any], Check]:
    """A message is rejected for a minute, not for two. The other group is not affected."""
    bus.new_group("g", "t.*")
    bus.new_group("h", "t.*")
    bus.publish("t.x", 1, 2)
    one, two = bus.receive("g").entries

    def check(_: Any) -> None:
        bus.pass_time(60_000)
        assert bus.receive_bodies("g") == [2]
        assert bus.receive_bodies("h") == [1, 2]

    settled = [*settle_all("a", [one]), *settle_all("n", [two], delay_ms=60_000)]
    return ack_and_receive(0, "r1", [], limit=0, nonce=nonce(), settlements=settled), check


@case
def extend_visibility(bus: BusShard) -> tuple[Call[Any], Check]:
    """The message is held for another visibility time."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    given = bus.receive("g").entries

    def check(lost: Any) -> None:
        assert lost == []
        assert bus.receive("g", consumer="r2").entries == ()

    return hold(0, "r1", given), check


@case
def subscribe(bus: BusShard) -> tuple[Call[Any], Check]:
    """One group, and one change of patterns."""

    def check(done: Any) -> None:
        assert done is True
        assert int(bus.execute("GET", lua_key(bus.root, "bus:version"))) == 1

    return groups.subscribe(0, group_of("g", "t.*"), only_new=True), check


@case
def unsubscribe(bus: BusShard) -> tuple[Call[Any], Check]:
    """The group is removed, whatever the second reply says."""
    bus.new_group("g", "t.*")

    def check(_: Any) -> None:
        assert bus.group_view("g") is None
        assert [each.group for each in bus.removed_groups()] == ["g"]

    return groups.unsubscribe(0, "g"), check


@case
def cleanup_page(bus: BusShard) -> tuple[Call[Any], Check]:
    """Released messages are counted once."""
    bus.new_group("g", "t.*")
    bus.new_group("h", "t.*")
    bus.publish("t.x", 1, 2)
    bus.run(groups.unsubscribe(0, "g"))

    def check(_: Any) -> None:
        assert bus.count_messages("t.x") == 2
        events = bus.execute("XRANGE", f"{bus.root}events", "-", "+")
        assert [entry[1][1] for entry in events] == [b"bus-group-dropped - - unsubscribed 2\ng,1,0"]
        assert bus.receive_bodies("h") == [1, 2]

    return cleanup(0, "c0"), check


@case
def set_capacity(bus: BusShard) -> tuple[Call[Any], Check]:
    """The second call changes nothing."""
    bus.new_group("g", "t.*")

    def check(_: Any) -> None:
        bus.publish("t.x", 1)
        view = bus.channel("t.x")
        assert view is not None
        assert (view.max_entries, view.max_bytes) == (7, 1000)

    return queries.set_channel_capacity(0, "t.*", entries=7, max_bytes=1000), check


@case
def list_channels(bus: BusShard) -> tuple[Call[Any], Check]:
    """It changes nothing."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)

    def check(views: Any) -> None:
        assert [(view.name, view.normal, view.groups) for view in views] == [("t.x", 1, ("g",))]

    return queries.list_channels(0), check


@case
def get_capacities(bus: BusShard) -> tuple[Call[Any], Check]:
    """It changes nothing."""
    bus.set_capacity("t.*", 7, 1000)

    def check(found: Any) -> None:
        assert found == [queries.ChannelCapacity("t.*", 7, 1000)]

    return queries.get_channel_capacities(0), check


@case
def get_groups(bus: BusShard) -> tuple[Call[Any], Check]:
    """It changes nothing."""
    bus.new_group("g", "t.*")

    def check(found: Any) -> None:
        assert [view.name for view in found] == ["g"]

    return queries.get_groups(0), check


@case
def get_group_lags(bus: BusShard) -> tuple[Call[Any], Check]:
    """It changes nothing."""
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, 2)

    def check(found: Any) -> None:
        assert [(row.group, row.lag) for row in found] == [("g", 2)]

    return queries.get_group_lags(0), check


def _dead_letter(bus: BusShard) -> str:
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1)
    bus.settle("d", *bus.receive("g").entries, reason="bad")
    return bus.dead_letters()[0].id.partition("/")[2]


@case
def list_dead_letters(bus: BusShard) -> tuple[Call[Any], Check]:
    """It changes nothing."""
    _dead_letter(bus)

    def check(dead_messages: Any) -> None:
        assert [dead_message.reason for dead_message in dead_messages] == ["bad"]

    return bus_dead_letters.list_dead_letters(0), check


@case
def requeue_dead_letters(bus: BusShard) -> tuple[Call[Any], Check]:
    """The message is delivered once."""
    entry = _dead_letter(bus)

    def check(requeued: Any) -> None:
        assert requeued == 1
        assert bus.receive_bodies("g") == [1]

    return bus_dead_letters.requeue_dead_letters(0, [entry]), check


@case
def purge_dead_letters(bus: BusShard) -> tuple[Call[Any], Check]:
    """The dead letter is deleted, whatever the second reply says."""
    entry = _dead_letter(bus)

    def check(_: Any) -> None:
        assert bus.dead_letters() == []

    return bus_dead_letters.purge_dead_letters(0, [entry]), check


@case
def reply_to_request(bus: BusShard) -> tuple[Call[Any], Check]:
    """One reply is stored."""
    request = Message("ask", "t.x", None, reply_to="0:me")

    def check(_: Any) -> None:
        assert bus.execute("XLEN", keys.replies(bus.root, "me")) == 1

    return reply(request, {"a": 1}, sender="ada", nonce=nonce()), check


@case
def erase_message(bus: BusShard) -> tuple[Call[Any], Check]:
    """One message is gone for the group that held it and for the group that had yet to read it."""
    bus.new_group("holds", "t.*")
    bus.new_group("waits", "t.*")
    bus.publish("t.x", 1, 2)
    (held,) = bus.receive("holds", want=1).entries

    def check(_: Any) -> None:
        assert bus.count_messages("t.x") == 1
        assert bus.receive_bodies("holds") == bus.receive_bodies("waits") == [2]

    return Call("bus/erase_message", bus.shard, (held.place, held.entry_id, "take"), bool), check


@case
def rewrite_delivery_log(bus: BusShard) -> tuple[Call[Any], Check]:
    """An older page is replaced by one page."""
    key = f"{bus.root}bus:delivery-log:older"
    entry_id = bus.execute("XADD", key, "*", "lines", "old")

    def check(_: Any) -> None:
        assert [page for _, page in bus.execute("XRANGE", key, "-", "+")] == [[b"lines", b"new"]]

    return Call("bus/rewrite_delivery_log", bus.shard, (entry_id, "old", "new"), bool), check


@case
def get_job_activity(bus: BusShard) -> tuple[Call[Any], Check]:
    """The job is busy with its message, which is still delivered."""
    job_id = new_id(bus.shard)
    bus.new_group("g", "t.*")
    bus.publish("t.x", 1, origin=Origin(job=job_id))

    def check(activity: Any) -> None:
        assert activity[:2] == [1, 1]
        assert bus.receive_bodies("g") == [1]

    return Call("bus/get_job_activity", bus.shard, (job_id,), list), check
