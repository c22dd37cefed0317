"""Fixtures for gossip: a key file, members in this process, and real workers and supervisors."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from coordq import Client
from coordq.coordination.gossip.keyring import new_key
from coordq.coordination.gossip.local_member import LocalMember
from coordq.coordination.gossip.node import GossipSubscription
from tests.waiting import wait_until

ANY_PORT = "127.0.0.1:0"
NewMember = Callable[..., LocalMember]


@pytest.fixture(autouse=True)
def key_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The key file of all members that the test starts."""
    file = tmp_path / "gossip.key"
    file.write_text(new_key())
    monkeypatch.setenv("COORDQ_GOSSIP_KEY_FILE", str(file))
    return file


@pytest.fixture
def new_member(namespace: str) -> Iterator[NewMember]:
    """Starts a member in this process, which joins the given ones: `new_member("b", a)`."""
    with ExitStack() as stack:

        def start(name: str, *others: LocalMember, **metadata: str) -> LocalMember:
            member = LocalMember(name, namespace=namespace, bind=ANY_PORT, metadata=metadata)
            stack.enter_context(closing(member))
            assert all(member.node.join([other.node.address]) for other in others)
            return member

        yield start


def wait_for_event(
    subscription: GossipSubscription, kind: str, subject: str
) -> list[tuple[str, str]]:
    """Waits for an event about a member, or a broadcast of this text; returns all up to it."""
    heard: list[tuple[str, str]] = []

    def has_come() -> bool:
        events = subscription.pending_events()
        heard.extend((one.kind, one.data.decode() or one.member.name) for one in events)
        return (kind, subject) in heard

    wait_until(has_come, what=f"{kind} {subject}")
    return heard


def healths(reader: Client) -> list[str]:
    """The health of each worker, by name."""
    return [worker.health.value for worker in reader.fleet.status().workers]
