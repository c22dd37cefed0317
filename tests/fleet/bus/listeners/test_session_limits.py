"""A session that reaches a limit ends, and nobody waits for it or tries again."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq import Agent, Client, Context
from coordq.testing import InProcessWorker
from tests.raising import raises_code
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def test_racing_speakers_close_a_session_once(client: Client) -> None:
    """The last speaker gets the number of its own turn, not that of the notice."""
    session = client.sessions.open(agent="ada", max_turns=4)

    with ThreadPoolExecutor(8) as threads:
        said = [threads.submit(session.say, number) for number in range(8)]

    assert sorted(one.result().turn for one in said if not one.exception()) == [1, 2, 3, 4]
    assert [turn.kind for turn in session.follow()] == ["say"] * 4 + ["closed"]
    assert session.get().close_reason == "max-turns"


def test_joining_can_be_the_last_turn(client: Client) -> None:
    """Nobody could speak after it."""
    session = client.sessions.open(agent="ada", max_turns=1)

    client.sessions.get(session.id, agent="bob").join()

    assert session.get().close_reason == "max-turns"


def test_a_turn_that_does_not_fit_ends_the_session(client: Client) -> None:
    """The others would wait for that turn until the session is idle."""
    session = client.sessions.open(agent="ada", max_bytes=1000)
    session.say("x" * 600)

    with raises_code("session-closed", match="max-bytes"):
        session.say("y" * 600)

    assert [turn.kind for turn in session.follow()] == ["say", "closed"]


@pytest.mark.parametrize("max_turns", [1, 2, 3])
def test_a_question_ends_with_its_session(client: Client, max_turns: int) -> None:
    """The listener that is refused runs once, and the asker does not wait for its timeout."""
    bob = Agent("bob")
    attempts = []

    @bob.on(kind="ask")
    async def ramble(ctx: Context) -> None:
        attempts.append(ctx.message.attempt)
        for number in range(3):
            await ctx.session.say(number)

    with InProcessWorker(client, bob):
        session = client.sessions.open(participants=["bob"], agent="ada", max_turns=max_turns)
        with raises_code("session-closed", match="max-turns"):
            session.ask("bob", {}, timeout=600)
        wait_until(client.bus.dead_letters.list, what="the dead letter")

    assert client.bus.dead_letters.list()[0].reason.startswith("session-closed")
    assert attempts == [1]


def test_an_answer_can_be_the_last_turn(client: Client) -> None:
    """The asker gets it, although the session is closed by then."""
    bob = Agent("bob")

    @bob.on(kind="ask")
    def agree() -> str:
        return "yes"

    with InProcessWorker(client, bob):
        session = client.sessions.open(participants=["bob"], agent="ada", max_turns=2)
        assert session.ask("bob", {}, timeout=60) == "yes"

    assert session.get().close_reason == "max-turns"
