"""The sender decides who receives a message, and a stand-in takes the place of an absent agent."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from coordq import Agent, Client, Context, Reject
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.publish import reply_address
from coordq.testing import InProcessWorker
from tests.fleet.bus.bus_shard import BusShard
from tests.fleet.bus.listeners.message_agents import replies
from tests.raising import raises_code
from tests.waiting import wait_until

pytestmark = pytest.mark.integration
NAMES = ("chief", "manager", "deputy", "coder")
REPORTS = [("manager", "chief"), ("deputy", "manager"), ("coder", "manager")]


@pytest.fixture(autouse=True)
def _team(client: Client) -> Iterator[None]:
    for name in NAMES:
        client.bus.add_group(ConsumerGroup(f"@{name}"))
        client.agents.register(name)
        client.agents.unregister(name)
    yield
    BusShard(client.engine).audit()


def read(client: Client, agent: str) -> list[Any]:
    """Returns the bodies of an agent's mail, up to a last message of the lowest priority."""
    client.bus.send(agent, None, priority="low")
    bodies = []
    with client.bus.subscribe(f"@{agent}") as mailbox:
        for delivery in mailbox:
            delivery.ack()
            if delivery.body is None:
                break
            bodies.append(delivery.body)
    return bodies


def test_a_broadcast_does_not_wait_for_its_sender(client: Client) -> None:
    """It is no unread mail, and a sender that never reads does not fill the channel."""
    sent = client.bus.broadcast("hands off", sender="coder")

    assert sent.receivers == 3
    assert client.bus.delivery(sent.id).missing == ("@chief", "@deputy", "@manager")
    assert client.bus.group("@coder").lag == 0
    assert read(client, "coder") == []


def test_concurrent_broadcasts_reach_exactly_the_linked_agents(client: Client) -> None:
    """Skipping one must not skip an earlier one. A later change of the topology changes nothing."""
    client.topology.set("tree", reports=REPORTS)
    items: list[Any] = [("*", name, {"sender": name}) for name in NAMES]
    with ThreadPoolExecutor(4) as pool:
        for sent in pool.map(client.bus.publish_many, [items] * 8):
            assert [one.receivers for one in sent] == [1, 3, 1, 1]
    client.topology.clear()

    assert sorted(read(client, "manager")) == sorted(["chief", "deputy", "coder"] * 8)
    assert {copy.message.body for copy in client.bus.recent("chief")} == {"chief", "manager"}
    for name in ("chief", "deputy", "coder"):
        assert read(client, name) == ["manager"] * 8
    assert client.bus.channel("*").entries == 0
    assert client.bus.dead_letters.list() == []


def test_broadcasts_follow_the_rule_for_non_members(client: Client) -> None:
    """One that nobody may get is refused, or it would vanish without a word."""
    client.topology.set("star", NAMES[:3])
    with raises_code("topology-denied"):
        client.bus.broadcast(1, sender="coder")
    assert client.bus.broadcast(2, sender="deputy").receivers == 1

    client.topology.set("star", NAMES[:3], non_members="allow")

    assert client.bus.broadcast(3, sender="deputy").receivers == 2
    assert read(client, "coder") == [3]


def test_a_stand_in_has_the_links_of_the_absent_agent(client: Client) -> None:
    """In both directions, so that it can be answered, and only while it stands in."""
    deputy = Agent("deputy")

    @deputy.on(max_deliveries=1)
    async def pass_up(ctx: Context, body: str) -> None:
        await ctx.send("chief", body)

    client.topology.set("tree", reports=REPORTS)
    client.agents.set_stand_in("manager", "deputy")
    with InProcessWorker(client, deputy):
        client.bus.ask("manager", "done", sender="coder", timeout=60)

    assert read(client, "chief") == ["done"]
    assert client.topology.can_send("chief", "deputy")
    client.agents.set_stand_in("manager", None)
    assert not client.topology.can_send("deputy", "chief")


def test_a_subscription_stands_in_like_a_worker(client: Client) -> None:
    """It gets earlier mail, each broadcast once, and none of its own."""
    client.bus.send("manager", "unread")
    client.bus.broadcast("to all", sender="chief")
    client.agents.set_stand_in("manager", "deputy")
    client.bus.broadcast("own", sender="deputy")

    assert sorted(read(client, "deputy")) == ["to all", "unread"]
    assert client.bus.group("@manager").lag == 0


def test_a_subscription_returns_messages_like_a_worker(client: Client) -> None:
    """With in_flight="return", a sender who waits is told."""
    client.bus.send("chief", "?", sender="coder", reply_to=reply_address(0, "me"))
    client.topology.set("tree", reports=REPORTS, in_flight="return")

    assert read(client, "chief") == []
    assert client.bus.dead_letters.list()[0].reason.startswith("topology-denied")
    assert replies(client, "me")[0][0] == "error"


@pytest.mark.parametrize("sender", ["chief", "deputy"])
def test_a_stand_in_acknowledges_a_broadcast_for_both(client: Client, sender: str) -> None:
    """Its sender would otherwise miss an agent that cannot answer."""
    for name in ("@chief", "@coder"):
        client.bus.delete_group(name)
    client.agents.set_stand_in("manager", "deputy")
    deputy = Agent("deputy")

    @deputy.on()
    def hear(body: str) -> None:
        if body == "bad":
            raise Reject("no")

    with InProcessWorker(client, deputy):
        client.bus.broadcast("good", sender=sender, wait=60)
        with raises_code("delivery-incomplete", match=r"@manager \(dead\)"):
            client.bus.broadcast("bad", wait=60)


def test_a_new_agent_that_stands_in_gets_earlier_broadcasts(client: Client) -> None:
    """Its own mailbox did not exist when they were sent."""
    shard = BusShard(client.engine)
    client.bus.broadcast("early")
    sent_ms = shard.now_ms()
    wait_until(lambda: shard.now_ms() > sent_ms)
    client.bus.add_group(ConsumerGroup("@temp"))
    client.agents.register("temp")
    client.agents.set_stand_in("manager", "temp")
    client.bus.broadcast("late")

    assert sorted(read(client, "temp")) == ["early", "late"]


def test_a_stand_in_gets_a_requeued_broadcast(client: Client) -> None:
    """That goes only to the absent agent's mailbox."""
    client.bus.broadcast("again")
    assert read(client, "deputy") == ["again"]
    with client.bus.subscribe("@manager") as mailbox:
        next(iter(mailbox)).reject("a bug")
    client.agents.set_stand_in("manager", "deputy")

    client.bus.dead_letters.requeue(client.bus.dead_letters.list()[0].id)

    assert read(client, "deputy") == ["again"]
