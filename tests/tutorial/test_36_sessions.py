"""Chapter 36. Sessions.

A session is a conversation between agents. Its messages, called turns, are numbered and stored in
Redis, so it survives a crash of its participants.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordq import Client, Session, new_id
from coordq.errors import AgentNotFound, Conflict
from tests.raising import raises_code
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

AGENTS = """
from typing import Any

from coordq import Agent, Context

captain, mate, critic = Agent("captain"), Agent("mate"), Agent("critic")


@captain.on(kind="plan")
async def plan(ctx: Context, body: str) -> None:
    depth = await ctx.session.ask("mate", "how deep?", timeout=30)
    await ctx.session.say(f"{body}, at {depth} fathoms", kind="decision")


@captain.on(kind="fragile")
async def say_two_things(ctx: Context, body: Any) -> None:
    await ctx.session.say("one", to=["me"])
    if ctx.attempt == 1:
        raise ValueError("the mast broke")
    await ctx.session.say("two", to=["me"])


@mate.on(kind="ask")
async def measure(body: str) -> int:
    return 7


@critic.on(kind="invite")
async def accept(ctx: Context, session: str, role: str, about: Any) -> None:
    invited = ctx.client.sessions.get(session, agent="critic")
    await invited.join()
    await invited.say(f"as {role} I doubt it")


@critic.on(kind="offer")
async def bargain(ctx: Context, body: dict) -> None:
    if body["price"] > 5:
        await ctx.session.counter_offer(ctx.message.turn, {"price": 5})


@captain.on()
@mate.on()
@critic.on()
async def listen(body: Any) -> None: ...
"""


@pytest.fixture(scope="module", autouse=True)
def listening(worker: object, client: Client) -> None:  # noqa: ARG001 - it must run
    """Waits until the worker's agents have mailboxes, which participants need."""
    wait_until(lambda: {"@captain", "@mate", "@critic"} <= _groups(client))


def _groups(client: Client) -> set[str]:
    return {one.name for one in client.bus.groups()}


def turns_of(session: Session) -> list[tuple[str, str, Any]]:
    """Returns the speaker, kind and body of each turn."""
    return [(turn.speaker, turn.kind, turn.body) for turn in session.transcript()]


def test_open_say_and_read(client: Client) -> None:
    """`agent` is the name under which you speak. `say` adds a turn, and `transcript` reads them."""
    session = client.sessions.open("where to sail", participants={"mate": "navigator"}, agent="me")

    assert session.say("North, I think.").turn == 1

    assert turns_of(session) == [("me", "say", "North, I think.")]
    view = session.get()
    assert (view.about, view.state, view.last_turn) == ("where to sail", "open", 1)
    assert {one.name: one.role for one in view.participants} == {"me": "", "mate": "navigator"}


def test_all_participants_share_one_order_of_turns(client: Client) -> None:
    """Each participant gets its own handle from `client.sessions.get(id, agent=...)`.

    With `expected_turn`, `say` raises `Conflict` if a later turn has been added.
    """
    ada = client.sessions.open("plan", participants=["mate"], agent="ada")
    mate = client.sessions.get(ada.id, agent="mate")
    ada.say("one")
    mate.say("two", expected_turn=1)

    with pytest.raises(Conflict):
        ada.say("after one?", expected_turn=1)

    assert [turn.number for turn in ada.transcript(after=1)] == [2]


def test_turns_are_delivered_in_order_one_at_a_time(client: Client) -> None:
    """Your mailbox receives the others' turns, each after you acknowledge the previous one."""
    session = client.sessions.open("plan", participants=["mate"], agent="me")
    other = client.sessions.get(session.id, agent="mate")
    for number in range(3):
        session.say("mine")
        other.say(number)

    with client.bus.subscribe("@me") as mailbox:
        received: list[tuple[int, Any]] = []
        while len(received) < 3:
            delivery = mailbox.receive(timeout=60)
            assert delivery is not None
            received.append((delivery.message.turn, delivery.body))
            delivery.ack()

    assert received == [(2, 0), (4, 1), (6, 2)]


def test_listeners_take_part_in_sessions(client: Client) -> None:
    """`ctx.session` is the session of the current message. Its `ask` waits for the reply."""
    session = client.sessions.open("where to sail", participants=["captain", "mate"], agent="me")

    session.say("north", kind="plan", to=["captain"])

    wait_until(lambda: session.get().last_turn == 4, what="the decision")
    assert turns_of(session) == [
        ("me", "plan", "north"),
        ("captain", "ask", "how deep?"),
        ("mate", "reply", 7),
        ("captain", "decision", "north, at 7 fathoms"),
    ]


def test_a_client_can_ask_a_participant(client: Client) -> None:
    """The reply is the listener's return value. Request and reply are both in the transcript."""
    session = client.sessions.open("depth", participants=["mate"], agent="me")

    assert session.ask("mate", "how deep?", timeout=30) == 7

    assert [turn.kind for turn in session.transcript()] == ["ask", "reply"]


def test_a_retried_listener_adds_no_duplicate_turns(client: Client) -> None:
    """A retry skips the turns that an earlier attempt has added, even after a crash.

    Turns are recognized by their position, so the handler must say the same things in the same
    order. A repeated `ask` returns the earlier reply.
    """
    session = client.sessions.open("storm", participants=["captain"], agent="me")

    session.say(None, kind="fragile")

    wait_until(lambda: session.get().last_turn == 3, what="the second run")
    assert [body for _, _, body in turns_of(session)] == [None, "one", "two"]


def test_invite_and_join(client: Client) -> None:
    """An invitation is a message of kind `invite`. An agent that joins receives all later turns.

    With `join(history=True)` it receives the earlier turns, too.
    """
    session = client.sessions.open("where to sail", agent="me")
    session.say("North!")

    session.invite("critic", role="sceptic")

    wait_until(lambda: session.get().last_turn == 3, what="the critic")
    assert turns_of(session)[1:] == [
        ("critic", "joined", {"name": "critic", "role": "sceptic"}),
        ("critic", "say", "as sceptic I doubt it"),
    ]


def test_a_participant_can_leave(client: Client) -> None:
    """It then neither sends nor receives turns. The session closes when the last one leaves."""
    session = client.sessions.open("plan", participants=["mate"], agent="me")
    session.leave()

    with raises_code("not-participant"):
        session.say("one more thing")

    client.sessions.get(session.id, agent="mate").leave()
    assert (session.get().state, session.get().close_reason) == ("closed", "empty")


def test_a_closed_session_takes_no_more_turns(client: Client) -> None:
    """Earlier turns are still delivered, and the transcript is kept for a day (`retention`)."""
    session = client.sessions.open("plan", agent="me")
    session.say("enough")
    session.close("decided")

    with raises_code("session-closed", match="decided"):
        session.say("wait")

    assert turns_of(session)[0] == ("me", "say", "enough")


def test_follow_streams_the_turns(client: Client) -> None:
    """`follow` yields the earlier turns, waits for new ones, and ends when the session closes."""
    session = client.sessions.open("where to sail", agent="me")
    session.say("North!")
    turns = session.follow()
    assert next(turns).body == "North!"

    session.say("Or south.")

    assert next(turns).body == "Or south."
    session.close("decided")
    assert [turn.kind for turn in turns] == ["closed"]


def test_round_robin_enforces_the_speaking_order(client: Client) -> None:
    """With `order="round-robin"`, a participant that speaks out of turn gets `Refused`."""
    me = client.sessions.open("debate", participants=["mate"], agent="me", order="round-robin")
    mate = client.sessions.get(me.id, agent="mate")

    with raises_code("not-your-turn", match="turn of 'me'"):
        mate.say("me first")

    me.say("for")
    mate.say("against")
    assert me.get().next_speaker == "me"


def test_participants_negotiate_with_offers(client: Client) -> None:
    """`counter_offer`, `accept` and `decline` take an offer's turn number.

    The first answer wins.
    """
    session = client.sessions.open("a boat", participants=["critic"], agent="me")
    offer = session.offer({"price": 9}).turn
    wait_until(lambda: turns_of(session)[-1][1] == "counter", what="the counter-offer")

    session.accept(offer + 1, note="done")

    assert [(kind, body) for _, kind, body in turns_of(session)] == [
        ("offer", {"price": 9}),
        ("counter", {"price": 5}),
        ("accept", "done"),
    ]
    with pytest.raises(Conflict, match="no longer open"):
        client.sessions.get(session.id, agent="critic").decline(offer)


def test_a_session_has_limits(client: Client) -> None:
    """You can limit turns, bytes, participants, idle time (a day by default) and total time.

    The option for the total time is `deadline`.
    """
    session = client.sessions.open(
        "short", agent="me", max_turns=1, max_bytes=10_000, max_participants=2, idle_timeout=60
    )
    session.say("that is all")

    with raises_code("session-full"):
        session.say("not quite")


def test_opening_again_by_the_same_id_has_no_effect(client: Client) -> None:
    """Create the id yourself, and `open` is safe to repeat after a crash."""
    chosen = new_id()
    first = client.sessions.open("plan", agent="me", id=chosen)
    first.say("hello")

    again = client.sessions.open("plan", agent="me", id=chosen)

    assert turns_of(again) == [("me", "say", "hello")]


def test_an_agent_without_a_mailbox_cannot_take_part(client: Client) -> None:
    """`open` raises at once, so you do not wait for a reply that cannot come."""
    with pytest.raises(AgentNotFound, match="nobody"):
        client.sessions.open("plan", participants=["nobody"])


def test_sessions_on_the_command_line(shell: Shell, client: Client) -> None:
    """`coordq bus session` has `say`, `show`, `list` and `close`.

    `show --follow` prints the transcript until the session is closed.
    """
    session = client.sessions.open("where to sail", participants=["mate"], agent="me").id
    shell("bus", "session", "say", session, "--as", "me", "--text", "North, I think.")
    shell("bus", "session", "say", session, "--as", "guest", "--join", "--text", "Agreed.")
    shell("bus", "session", "close", session, "--reason", "decided")

    lines = shell("bus", "session", "show", session, "--follow").splitlines()

    assert lines[0] == "about\twhere to sail"
    assert lines[-4].endswith("  me: North, I think.")
    assert lines[-3].endswith("  - guest joined")
    assert lines[-1].endswith("  - closed: decided")
    listed = json.loads(shell("bus", "session", "list", "--json"))
    assert (listed[0]["id"], listed[0]["state"]) == (session, "closed")
