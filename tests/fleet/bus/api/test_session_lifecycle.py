"""Participants open, join, leave and close sessions; idle and overdue sessions are closed too."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.fleet.bus.sessions.calls import cleanup_sessions
from coordq.fleet.bus.subscriptions.sync_subscription import Subscription
from tests.fleet.bus.api.mailbox_helpers import (
    NAMES,
    open_mailboxes,
    open_session,
    receive_bodies,
    three_mailboxes,
)
from tests.lua_keys import lua_key
from tests.raising import raises_code
from tests.waiting import wait_until


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client of the namespace of this test, in which three agents have a mailbox."""
    with three_mailboxes(redis_url, namespace) as client:
        yield client


@pytest.fixture
def mailboxes(client: Client) -> Iterator[dict[str, Subscription]]:
    """Subscriptions to the mailboxes of the three agents."""
    with open_mailboxes(client) as mailboxes:
        yield mailboxes


def test_an_invited_agent_can_join_with_history(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """The invitation is a message, and its role applies unless the agent names another."""
    session = client.sessions.open("plan", participants=["ada"])
    ada = client.sessions.get(session.id, agent="ada")
    ada.say("first")

    ada.invite("bob", role="critic")
    (invitation,) = receive_bodies(mailboxes["bob"])
    client.sessions.get(invitation["session"], agent="bob").join(history=True)

    assert (invitation["about"], invitation["by"]) == ("plan", "ada")
    assert receive_bodies(mailboxes["bob"]) == ["first"]
    bob = next(one for one in session.get().participants if one.name == "bob")
    assert (bob.state, bob.role) == ("joined", "critic")
    assert receive_bodies(mailboxes["ada"]) == [{"name": "bob", "role": "critic"}], (
        "a turn of kind joined"
    )


def test_a_participant_that_left_receives_nothing(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """That includes the turns that it had not read yet."""
    sessions = open_session(client)
    sessions["ada"].say("one")

    sessions["bob"].leave()
    sessions["ada"].say("two")

    assert receive_bodies(mailboxes["bob"]) == []
    with raises_code("not-participant"):
        sessions["bob"].say("still here?")


def test_a_session_closes_when_the_last_participant_leaves(client: Client) -> None:
    """The close reason says that it was empty."""
    sessions = open_session(client)

    for name in NAMES:
        sessions[name].leave()

    view = sessions["ada"].get()
    assert (view.state, view.close_reason) == ("closed", "empty")


def test_pending_turns_are_delivered_after_the_close(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """The turn that reports the close comes last."""
    sessions = open_session(client)
    sessions["ada"].say("one")

    sessions["ada"].close("done")

    assert receive_bodies(mailboxes["bob"]) == ["one", {"why": "done"}]
    with raises_code("session-closed", match="done"):
        sessions["bob"].say("wait")


def make_due(client: Client, session_id: str) -> None:
    """Make the session due for cleanup."""
    root = keys.root(client.namespace, 0)
    client.engine.execute(0, "ZADD", lua_key(root, "bus:sessions:due"), "1", session_id)


def test_an_idle_session_is_closed_and_then_deleted(client: Client) -> None:
    """None of its keys stays in Redis."""
    sessions = open_session(client)
    session_id = sessions["ada"].id
    sessions["ada"].say("one")

    make_due(client, session_id)
    assert client.engine.run(cleanup_sessions(0)).closed == 1
    assert sessions["ada"].get().close_reason == "idle"
    make_due(client, session_id)
    assert client.engine.run(cleanup_sessions(0)).deleted == 1

    with raises_code("session-not-found"):
        sessions["ada"].get()
    root = keys.root(client.namespace, 0)
    left = client.engine.execute(0, "KEYS", f"{root}*{session_id}*".replace("{", "\\{"))
    assert left == []


def test_a_turn_after_the_deadline_is_refused(client: Client) -> None:
    """The deadline does not depend on the periodic cleanup."""
    sessions = open_session(client, deadline=0.001)

    with raises_code("session-closed", match="deadline"):
        wait_until(lambda: sessions["ada"].say("late") is None, what="the deadline")


def test_sessions_are_listed_by_latest_activity(client: Client) -> None:
    """The list can be limited to the open sessions of one agent."""
    first = client.sessions.open("a", participants=["ada"])
    second = client.sessions.open("b", participants=["bob"])
    client.sessions.get(first.id, agent="ada").say("hello")

    assert [view.id for view in client.sessions.list()] == [first.id, second.id]
    assert [view.about for view in client.sessions.list(agent="bob")] == ["b"]


def test_the_opener_joins_and_gets_a_mailbox(client: Client) -> None:
    """A person at a prompt needs no worker."""
    session = client.sessions.open("a", participants=["ada"], agent="grace")

    client.sessions.get(session.id, agent="ada").say("hello")

    with client.bus.subscribe("@grace") as mailbox:
        assert receive_bodies(mailbox) == ["hello"]
