"""Invalid session calls are refused with a specific error."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from coordq import Client
from coordq.base.ids import new_id
from coordq.errors import AgentNotFound, CoordqError, InvalidOption
from coordq.fleet.bus.sessions._sync.api import Session
from tests.fleet.bus.api.mailbox_helpers import NAMES, open_session, three_mailboxes
from tests.raising import raises_code

pytestmark = pytest.mark.integration


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client of the namespace of this test, in which three agents have a mailbox."""
    with three_mailboxes(redis_url, namespace) as client:
        yield client


Sessions = dict[str, Session]
Mistake = Callable[[Client, Sessions], object]
BAD: dict[str, tuple[Mistake, str | type[CoordqError]]] = {
    "an unknown agent": (
        lambda c, _t: c.sessions.open("a", participants=["nobody"]),
        AgentNotFound,
    ),
    "too many": (
        lambda c, _t: c.sessions.open("a", participants=NAMES, max_participants=2),
        "session-full",
    ),
    "one more": (lambda c, t: c.sessions.get(t["ada"].id, agent="dan").join(), "session-full"),
    "an invalid name": (lambda c, _t: c.sessions.open("a", participants=["a b"]), CoordqError),
    "an invalid role": (
        lambda c, _t: c.sessions.open("a", participants={"ada": "a b"}),
        CoordqError,
    ),
    "names as text": (lambda c, _t: c.sessions.open("a", participants="ada"), CoordqError),
    "an invalid order": (lambda c, _t: c.sessions.open("a", order="chaos"), CoordqError),
    "no turns": (lambda c, _t: c.sessions.open("a", max_turns=0), CoordqError),
    "too many turns": (lambda c, _t: c.sessions.open("a", max_turns=10**9), CoordqError),
    "a negative time": (lambda c, _t: c.sessions.open("a", idle_timeout=-1), CoordqError),
    "an invalid id": (lambda c, _t: c.sessions.get("x"), "session-not-found"),
    "an unknown session": (
        lambda c, _t: c.sessions.get(new_id(0), agent="ada").say("?"),
        "session-not-found",
    ),
    "a non-participant": (
        lambda c, t: c.sessions.get(t["ada"].id, agent="dan").say("?"),
        "not-participant",
    ),
    "no speaker": (lambda c, t: c.sessions.get(t["ada"].id).say("?"), CoordqError),
    "to a non-participant": (lambda _c, t: t["ada"].say("?", to=["dan"]), "not-participant"),
    "a reserved kind": (lambda _c, t: t["ada"].say("?", kind="closed"), CoordqError),
    "more turns": (lambda _c, t: [t["ada"].say(n) for n in range(3)], "session-closed"),
    "more bytes": (lambda _c, t: t["ada"].say("x" * 3_000), "session-closed"),
    "no JSON": (lambda _c, t: t["ada"].say({1, 2}), CoordqError),
    "published instead": (lambda c, t: c.bus.publish("~" + t["ada"].id, "?"), "invalid-topic"),
    "no offer": (lambda _c, t: t["bob"].accept(t["ada"].say("?").turn), CoordqError),
    "one's own offer": (lambda _c, t: t["ada"].accept(t["ada"].offer(7).turn), CoordqError),
    "an invalid turn": (lambda _c, t: t["bob"].accept(0), CoordqError),
    "a non-participant leaves": (
        lambda c, t: c.sessions.get(t["ada"].id, agent="dan").leave(),
        "not-participant",
    ),
}


@pytest.mark.parametrize("how", BAD)
def test_mistakes_get_an_error_with_a_code(client: Client, how: str) -> None:
    """A program can check the code, and a person can read the message."""
    mistake, kind = BAD[how]
    sessions = open_session(client, max_turns=2, max_participants=3, max_bytes=2_000)

    with raises_code(kind) as caught:
        mistake(client, sessions)

    assert caught.value.code != "coordq-error"
    assert len(str(caught.value)) > 20


@pytest.mark.parametrize(
    "option",
    ["max_turns", "max_bytes", "max_participants", "idle_timeout", "retention", "deadline"],
)
def test_an_invalid_rule_is_named_as_the_caller_wrote_it(client: Client, option: str) -> None:
    """The caller searches their code for this word."""
    given: dict[str, Any] = {option: -1}

    with pytest.raises(InvalidOption, match=f"^{option}=-1"):
        client.sessions.open("a", **given)


@pytest.mark.parametrize("field", ["colour", "nonce", "reply", "sender"])
def test_a_turn_has_only_the_fields_of_a_message(client: Client, field: str) -> None:
    """An unknown field was a TypeError, and a private one could drop the turn as a repeat."""
    session = open_session(client)["ada"]
    envelope: dict[str, Any] = {field: "x"}

    with raises_code("invalid-message"):
        session.say("hello", **envelope)
