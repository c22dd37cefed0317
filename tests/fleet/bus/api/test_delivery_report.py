"""`client.bus.delivery` says "acknowledged" only of groups that have acknowledged."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq import Client, ConsumerGroup, connect, new_id
from coordq.engine.codes import SETTLEMENT
from coordq.errors import ChannelFull
from coordq.fleet.bus.calls.receive import extend_consumer
from tests.fleet.bus.bus_shard import BusShard
from tests.raising import raises_code


def states(client: Client, message_id: str) -> dict[str, str]:
    """The state in each group, with its consumer or reason."""
    groups = client.bus.delivery(message_id).groups
    return {one.group: f"{one.state} {one.consumer}{one.reason}".strip() for one in groups}


@pytest.mark.parametrize("shard", [0, 1])
def test_each_group_has_its_state(sharded_url: str, shard: int) -> None:
    """Also with an id of another shard, after a requeue, and when the message itself is gone."""
    with connect(sharded_url) as client:
        a, b, c, _, _ = (client.bus.subscribe("t.*", group=name, consumer=name) for name in "abcde")
        sent = client.bus.publish("t.x", 1, id=new_id(shard)).id
        client.bus.add_group(ConsumerGroup("late", ("t.*",)))
        next(iter(a)).ack()
        held = next(iter(b))
        next(iter(c)).reject("not for me")
        client.bus.delete_group("e")
        dropped = "dropped the group is not subscribed any more"
        assert states(client, sent) == {
            "a": "acknowledged",
            "b": "held b",
            "c": "dead not for me",
            "d": "waiting",
            "e": dropped,
        }

        client.bus.dead_letters.requeue(client.bus.dead_letters.list()[0].id)
        assert states(client, sent)["c"] == "waiting"
        next(iter(c)).ack()
        held.ack()
        client.bus.delete_group("d")

        report = client.bus.delivery(sent)
        assert (report.acknowledged, report.missing) == (("a", "b", "c"), ("d", "e"))


def test_a_shed_message_is_dead_for_those_who_had_not_read_it(client: Client) -> None:
    """It leaves the channel as an acknowledged one does."""
    client.bus.set_channel_capacity("t.x", max_entries=1, max_bytes=10**6)
    fast, _ = (client.bus.subscribe("t.*", group=name) for name in ("fast", "slow"))
    sent = client.bus.publish("t.x", 1, priority="low").id
    next(iter(fast)).ack()

    client.bus.publish("t.x", 2, on_full="shed")

    assert states(client, sent) == {"fast": "acknowledged", "slow": "dead shed"}


@pytest.mark.integration
def test_a_message_that_is_being_rejected_never_looks_acknowledged(client: Client) -> None:
    """The report takes several calls, and the rejection may come between them."""
    with ThreadPoolExecutor() as pool, client.bus.subscribe("t.*") as messages:
        for _ in range(50):
            sent = client.bus.publish("t.x", 1).id
            pool.submit(next(iter(messages)).reject, "no")

            assert client.bus.delivery(sent, wait=60).acknowledged == ()


def test_a_broadcast_returns_when_all_have_acknowledged(client: Client) -> None:
    """Without agents that is at once."""
    assert client.bus.broadcast("stop", wait=60).receivers == 0
    with ThreadPoolExecutor() as pool, client.bus.subscribe("@ada") as ada:
        pool.submit(lambda: next(iter(ada)).ack())

        assert states(client, client.bus.broadcast("stop", wait=60).id) == {"@ada": "acknowledged"}


@pytest.mark.integration
def test_the_oldest_messages_are_forgotten(client: Client) -> None:
    """The log is bounded. Long names of groups fill it fast."""
    for number in range(100):
        client.bus.add_group(ConsumerGroup(f"{number:0100}", ("t.*",)))
    sent = [client.bus.publish("t.x", n).id for n in range(470)]

    assert len(client.bus.delivery(sent[100]).missing) == 100
    with raises_code("message-not-found"):
        client.bus.delivery(sent[0])
    with raises_code("invalid-message"):
        client.bus.delivery("nonsense")


def test_a_broadcast_that_was_shed_does_not_pass_as_delivered(client: Client) -> None:
    """It has no receivers, like one without any agent."""
    client.bus.add_group(ConsumerGroup("@ada"))
    client.bus.set_channel_capacity("**", max_entries=1, max_bytes=10**6)
    client.bus.broadcast("first")

    with pytest.raises(ChannelFull):
        client.bus.broadcast("stop", on_full="shed", wait=60)


def test_waiting_for_a_report_ends_after_the_given_time(client: Client) -> None:
    """The report then says who has not acknowledged."""
    client.bus.add_group(ConsumerGroup("g", ("t.*",)))

    report = client.bus.delivery(client.bus.publish("t.x", 1).id, wait=0.01)

    assert (report.ended, report.missing) == (False, ("g",))


@pytest.mark.parametrize(("silent", "end"), [(10, r"@a9 \(waiting\): "), (11, " and 1 more: ")])
def test_an_incomplete_broadcast_names_up_to_ten_agents(
    client: Client, silent: int, end: str
) -> None:
    """The facts of the error name all."""
    for number in range(silent):
        client.bus.add_group(ConsumerGroup(f"@a{number}"))

    with raises_code("delivery-incomplete", match=end) as caught:
        client.bus.broadcast(1, wait=0.001)

    assert len(caught.value.facts["missing"]) == silent


def test_a_message_is_held_only_within_its_visibility_time(client: Client) -> None:
    """A worker may have extended all of its messages at once."""
    bus = BusShard(client.engine)
    bus.new_group("g", "t.*", visibility=600)
    sent = client.bus.publish("t.x", 1).id
    bus.receive("g")

    bus.pass_time(600_001)
    assert states(client, sent) == {"g": "waiting"}

    bus.run(extend_consumer(0, "r1", keep_s=600))
    assert states(client, sent) == {"g": "held r1"}


def test_a_dropped_message_is_reported_with_its_reason(client: Client) -> None:
    """It is neither delivered again nor a dead letter."""
    bus = BusShard(client.engine)
    bus.new_group("g", "t.*")
    sent = client.bus.publish("t.x", 1).id

    bus.settle(SETTLEMENT.DROP, *bus.receive("g").entries, reason="a duplicate")

    assert states(client, sent) == {"g": "dropped a duplicate"}
    assert (bus.count_messages("t.x"), bus.dead_letters()) == (0, [])
    bus.audit()


def test_a_message_is_not_mistaken_for_one_with_a_similar_id(client: Client) -> None:
    """The log stores the common beginning of ids only once."""
    client.bus.add_group(ConsumerGroup("g", ("t.*",)))
    stem = new_id()[:20]
    client.bus.publish("t.x", 1, id=f"{stem}00")

    with raises_code("message-not-found"):
        client.bus.delivery(f"{stem}01")


def test_a_message_whose_publication_has_left_the_log_is_not_found(client: Client) -> None:
    """Its later lines name only some of its groups."""
    with client.bus.subscribe("t.*", group="g") as messages:
        sent = client.bus.publish("t.x", 1).id
        client.engine.execute(0, "DEL", f"{BusShard(client.engine).root}bus:delivery-log")
        next(iter(messages)).reject("no")

    with raises_code("message-not-found"):
        client.bus.delivery(sent)
