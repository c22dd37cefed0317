"""What a stall of the replicas means for claims, messages, sessions and approvals."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq import Client, Flow
from coordq.base.clock import redis_now_ms
from coordq.base.ids import new_id
from coordq.engine import durability
from coordq.errors import Conflict
from coordq.fleet.bus.sessions.arguments import SessionSpeaker
from tests.engine.test_durability import PATIENT_S, durable_client, frozen, meta_key, unconfirmed
from tests.fleet.bus.bus_shard import BusShard
from tests.replicas import Trio

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def trio(server_binary: Path) -> Iterator[Trio]:
    with Trio(server_binary) as servers:
        yield servers


@pytest.fixture
def client(trio: Trio, namespace: str) -> Iterator[Client]:
    with durable_client(trio, namespace) as connected:
        yield connected


def test_a_repeated_finish_waits_although_a_beat_does_not(trio: Trio, client: Client) -> None:
    """It finds its result stored, but only on the primary."""
    handle = client.tasks.enqueue("job")
    task = client.tasks.claim(me="ann", names=["job"])
    assert task is not None

    with frozen(trio.replica, trio.second_replica):
        client.tasks.claimed(task.token).beat()
        unconfirmed(client, lambda: task.finish(7))
        unconfirmed(client, lambda: task.finish(7))
    task.finish(7)

    assert handle.result(PATIENT_S) == 7


@pytest.mark.parametrize("handler_key", ["", "task"])
def test_a_repeated_turn_is_said_once(trio: Trio, client: Client, handler_key: str) -> None:
    """Once it is confirmed, the same words are a new turn."""
    opened = client.sessions.open(agent="ann")
    session = client.sessions._for_handler(SessionSpeaker(opened.id, "ann", handler_key))
    with frozen(trio.replica):
        unconfirmed(client, lambda: session.say("yes"))

    session.say("yes")
    session.say("yes")

    assert [turn.body for turn in session.transcript() if turn.kind == "say"] == ["yes", "yes"]


def test_a_repeated_approval_succeeds(trio: Trio, client: Client) -> None:
    """It must not be taken for the answer to whatever the task waits for by then."""
    flow = Flow("release")
    flow.approval("ship")
    (node,) = client.flows.get(client.flows.run(flow).id).nodes
    with frozen(trio.replica):
        unconfirmed(client, lambda: client.tasks.approve(node.id))

    client.tasks.approve(node.id)

    with pytest.raises(Conflict):
        client.tasks.approve(node.id)


def test_a_repeated_message_with_once_is_published_once(trio: Trio, client: Client) -> None:
    """The id alone is not enough, so the error has to say that."""
    message_id = new_id()
    with client.bus.subscribe("news") as news:
        with frozen(trio.replica):
            error = unconfirmed(
                client, lambda: client.bus.publish("news", 1, id=message_id, once=True)
            )
        client.bus.publish("news", 1, id=message_id, once=True)

        assert len(news.receive_many(5, timeout=PATIENT_S)) == 1
    assert "once=True" in error.message


@pytest.mark.long
def test_a_stall_costs_a_message_no_delivery(trio: Trio, client: Client) -> None:
    """Its consumer could not acknowledge it, or has not even seen it yet."""
    bus = BusShard(client.engine)
    bus.new_group("g", "t.*", max_deliveries=1)
    bus.publish("t.x", 1)
    bus.receive("g")
    bus.pass_time(31_000)
    with frozen(trio.replica, trio.second_replica):
        while not trio.master.ask("HEXISTS", meta_key(client.namespace), "stalled_at"):
            unconfirmed(client, client.stats)
        with durability.skip_replica_wait():
            bus.receive("g", consumer="r2")
    assert not bus.dead_letters()

    trio.master.ask("HINCRBY", meta_key(client.namespace), "stalled_at", -60_000)
    bus.pass_time(60_000)
    bus.receive("g", consumer="r2")
    assert len(bus.dead_letters()) == 1


def test_a_long_stall_costs_a_subscription_no_messages(trio: Trio, client: Client) -> None:
    """Its calls are its heartbeats, and the cleanup may be the first to go on."""
    bus = BusShard(client.engine)
    bus.new_group("g", "t.*", ephemeral=True)
    bus.publish("t.x", 1)
    bus.receive("g")
    bus.removed_groups()
    bus.pass_time(120_000)
    trio.master.ask("HSET", meta_key(client.namespace), "stalled_at", redis_now_ms() - 1000)

    assert bus.removed_groups() == []
