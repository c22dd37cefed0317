"""Helpers that give three agents a mailbox, open a session, and read mailboxes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from coordq import Client, connect
from coordq.fleet.bus._sync.delivery import Delivery
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.sessions._sync.api import Session
from coordq.fleet.bus.subscriptions.sync_subscription import Subscription

NAMES = ("ada", "bob", "eve")


@contextmanager
def three_mailboxes(url: str, namespace: str) -> Iterator[Client]:
    """A client of a namespace in which three agents have a mailbox."""
    with connect(url, namespace=namespace) as client:
        for name in NAMES:
            client.bus.add_group(ConsumerGroup(f"@{name}"))
        yield client


@contextmanager
def open_mailboxes(client: Client) -> Iterator[dict[str, Subscription]]:
    """Subscriptions to the mailboxes of the three agents."""
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(client.bus.subscribe(f"@{name}", prefetch=1))
            for name in NAMES
        }


def open_session(client: Client, **rules: Any) -> dict[str, Session]:
    """Open a session of the three agents, and return a handle for each."""
    rules = {"participants": NAMES} | rules
    session_id = client.sessions.open("plan", **rules).id
    return {name: client.sessions.get(session_id, agent=name) for name in NAMES}


def receive_one(mailbox: Subscription, *, ack: bool = True) -> Delivery | None:
    """The next message of a mailbox, if one is there."""
    delivery = mailbox.receive(0.3)
    if delivery is not None and ack:
        delivery.ack()
    return delivery


def receive_bodies(mailbox: Subscription) -> list[Any]:
    """Receive and acknowledge all messages, and return their bodies."""
    bodies = []
    while (delivery := receive_one(mailbox)) is not None:
        bodies.append(delivery.body)
    return bodies
