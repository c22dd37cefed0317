"""The options of the bus and of sessions arrive in Redis, in the right unit."""

from __future__ import annotations

from datetime import timedelta

import pytest

import coordq
from coordq import Client
from coordq.engine import keys
from coordq.errors import Conflict

pytestmark = pytest.mark.integration


def test_a_subscription_stores_its_settings(client: Client) -> None:
    """All consumers of the group work by them."""
    with client.bus.subscribe(
        "t.*", group="g", visibility_timeout=70, max_deliveries=2, idle_timeout=timedelta(hours=2)
    ):
        (group,) = (view.group for view in client.bus.groups())

    assert (group.visibility_s, group.max_deliveries, group.abandon_s) == (70, 2, 7200)


def test_channels_and_their_capacities_are_listed(sharded_url: str) -> None:
    """The limit is for all shards together."""
    with coordq.connect(sharded_url) as client, client.bus.subscribe("t.*", group="g"):
        client.bus.set_channel_capacity("t.*", max_entries=7, max_bytes=90_000)
        client.bus.publish_many([(f"t.{name}", 1) for name in "abcdef"])

        channels = client.bus.channels()
        assert len(channels) == 6
        assert len(client.bus.channels(limit=2)) == 2
        assert ("t.*", 7, 90_000) in client.bus.channel_capacities()


def test_ack_many_acknowledges_only_the_given_messages(client: Client) -> None:
    """The others are still in work."""
    with client.bus.subscribe("t.*", group="g") as subscription:
        client.bus.publish_many([("t.x", number) for number in range(3)])
        first, _, third = subscription.receive_many(3, timeout=60)

        subscription.ack_many([first, third])

        assert [view.in_flight for view in client.bus.groups()] == [1]


def test_a_session_stores_its_limits(client: Client) -> None:
    """Durations are given in seconds and stored in milliseconds."""
    view = client.sessions.open(
        agent="ada",
        max_turns=11,
        max_bytes=5000,
        max_participants=3,
        idle_timeout=70,
        retention=80,
        deadline=90,
    ).get()

    assert (view.max_turns, view.max_bytes, view.max_participants) == (11, 5000, 3)
    assert view.deadline_ms - view.opened_ms == 90_000
    key = f"{keys.root(client.namespace, 0)}bus:session:{view.id}"
    assert client.engine.execute(0, "HMGET", key, "idle", "ttl") == [b"70000", b"80000"]


def test_a_declined_offer_cannot_be_accepted(client: Client) -> None:
    """Its author may have turned to somebody else."""
    ada = client.sessions.open(agent="ada")
    bob = client.sessions.get(ada.id, agent="bob")
    bob.join()
    offer = ada.offer({"price": 5}, to=["bob"]).turn

    bob.decline(offer, "too much")

    with pytest.raises(Conflict, match="no longer open"):
        bob.accept(offer)
    (offered,) = ada.transcript(after=offer - 1, limit=1)
    (declined,) = ada.transcript(after=offer)
    assert (offered.kind, offered.to) == ("offer", ("bob",))
    assert (declined.kind, declined.body) == ("decline", "too much")
    assert declined.message.correlation_id == offered.message.id
