"""An answer belongs to one question, and a repeat is what says the same again."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq import Client
from coordq.engine import keys
from coordq.errors import AnswerRestarted, AskFailed, WaitTimeout
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.publish import Reply
from coordq.fleet.bus.request_reply import ReplyCollector
from coordq.fleet.bus.sessions._sync.api import Session
from coordq.fleet.bus.sessions.arguments import SessionSpeaker
from coordq.work.journal.saved_state import SavedState
from coordq.work.replay.checkpoints import Checkpoints
from tests.lua_keys import lua_key
from tests.raising import raises_code

ANSWER = st.tuples(st.sampled_from("gh"), st.text("ab", min_size=1, max_size=4))


@given(st.lists(ANSWER, min_size=1, max_size=4), st.randoms(use_true_random=False))
def test_parts_of_groups_and_attempts_never_mix(answers: list[tuple[str, str]], rng: Any) -> None:
    """In whatever order parts arrive, the asker ends with one whole answer of the first group."""
    attempts = [
        [
            Reply("q", at, "part" if at < len(text) else "last", "ada", word, group, str(number))
            for at, word in enumerate(text, 1)
        ]
        for number, (group, text) in enumerate(answers)
    ]
    order = [parts for parts in attempts for _ in parts]
    rng.shuffle(order)
    replies = [parts.pop(0) for parts in order]
    collector = ReplyCollector("q", "ada", 1, parts=True)

    try:
        heard = [part.body for reply in replies for part in collector.take(reply)]
    except AnswerRestarted as error:
        heard = error.parts
        assert len({text for group, text in answers if group == replies[0].group}) > 1

    assert collector.ended
    assert (replies[0].group, "".join(heard)) in answers


def test_a_run_that_continues_from_a_checkpoint_repeats_what_came_after_it() -> None:
    """Its first message is not the first one of the task, although it says the same."""
    first, second = Checkpoints(), Checkpoints(SavedState(state=1))
    first.state_was_read = second.state_was_read = True
    before = first.next_message("t.x", "tick")
    first.set_state(1)

    assert second.next_message("t.x", "tick") == first.next_message("t.x", "tick") != before


def open_session(client: Client, **options: Any) -> Session:
    """A session of ada, bob and eve, as eve uses it."""
    for name in ("ada", "bob"):
        client.bus.add_group(ConsumerGroup(f"@{name}"))
    return client.sessions.open(participants=["ada", "bob", "eve"], agent="eve", **options)


def new_run(client: Client, session: Session, name: str) -> Session:
    """The session in a new run of an agent's handler, always for the same turn."""
    return client.sessions._for_handler(SessionSpeaker(session.id, name, key="turn"))


def test_two_agents_that_ask_the_same_get_their_own_answers(client: Client) -> None:
    """Both handle the same turn, and only the participant that was asked can answer."""
    session = open_session(client)
    for name in ("ada", "bob"):
        with pytest.raises(WaitTimeout):
            new_run(client, session, name).ask("eve", "who am I?", timeout=0.01)

    for question in session.transcript():
        with raises_code("invalid-message", match="asks eve"):
            new_run(client, session, "bob").reply(question, "nobody")
        session.reply(question, question.speaker)

    for name in ("ada", "bob"):
        assert new_run(client, session, name).ask("eve", "who am I?") == name
    with pytest.raises(WaitTimeout):
        new_run(client, session, "ada").ask("eve", "another question", timeout=0.01)


def test_a_second_run_is_heard_from_its_first_difference(client: Client) -> None:
    """Equal words after the difference are no repeats."""
    session = open_session(client)

    for text in ("abcc", "axcc", "axcc"):
        run = new_run(client, session, "ada")
        for letter in text:
            run.say(letter)

    assert "".join(turn.body for turn in session.transcript()) == "abccxcc"


def test_a_second_run_gets_no_second_turn_in_a_round(client: Client) -> None:
    """The next speaker may have answered the first one already."""
    session = open_session(client, order="round-robin")

    assert [new_run(client, session, "ada").say(word).turn for word in ("yes", "no")] == [1, 1]


def test_a_second_run_finds_its_own_decision(client: Client) -> None:
    """It is no conflict with itself."""
    session = open_session(client)
    offer = session.offer(7).turn

    assert [new_run(client, session, "ada").accept(offer).turn for _ in range(2)] == [2, 2]


@pytest.mark.integration
def test_sessions_that_are_over_need_no_supervisor(client: Client) -> None:
    """They free their places, take no turns, and are reported as closed."""
    sessions = [client.sessions.open(agent="ada") for _ in range(1000)]
    other = client.sessions.get(client.sessions.open(agent="bob").id, agent="ada")
    due = lua_key(keys.root(client.namespace, 0), "bus:sessions:due")
    with raises_code("session-full"):
        other.join()

    def make_idle() -> Session:
        client.engine.execute(0, "ZADD", due, 1, sessions[-1].id)
        return sessions.pop()

    assert make_idle().id not in {one.id for one in client.sessions.list(agent="ada")}
    other.join()
    make_idle()
    client.sessions.open(agent="ada")
    assert [turn.body for turn in make_idle().follow()] == [{"why": "idle"}]
    with raises_code("session-closed", match="idle"):
        make_idle().say("late")


def test_an_error_reply_acknowledges_the_question(client: Client) -> None:
    """A question that was answered with an error is not delivered again."""
    with ThreadPoolExecutor() as pool, client.bus.subscribe("sums.*", group="g") as questions:
        answer = pool.submit(client.bus.ask, "sums.add", "x", timeout=60)
        question = questions.receive(60)
        assert question is not None

        question.reply_error("bad", "no numbers")

        assert isinstance(answer.exception(), AskFailed)
        assert client.bus.group("g").in_flight == 0


def test_a_late_reply_to_another_question_is_ignored() -> None:
    """Questions of one client share their reply address."""
    collector = ReplyCollector("q", "ada", 1, parts=False)

    assert list(collector.take(Reply("earlier", 1, "last", "ada", 1, "g", "1"))) == []
    assert not collector.ended


def test_an_error_reply_may_be_plain_text() -> None:
    """A consumer in another language need not send a code."""
    collector = ReplyCollector("q", "ada", 1, parts=False)

    with pytest.raises(AskFailed, match="ada answered with an error: no paper"):
        list(collector.take(Reply("q", 1, "error", "ada", "no paper", "g", "1")))
