"""The turns of a session have one order, are delivered one at a time, and are not duplicated."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.errors import AskFailed, Conflict, CoordqError, WaitTimeout
from coordq.fleet.bus import keys as bu_keys
from coordq.fleet.bus.calls.publish import reply_address
from coordq.fleet.bus.sessions._sync.api import Session
from coordq.fleet.bus.sessions.arguments import SessionSpeaker
from coordq.fleet.bus.subscriptions.sync_subscription import Subscription
from coordq.work.tasks.options.spec import MessageChain
from tests.fleet.bus.api.mailbox_helpers import (
    NAMES,
    open_mailboxes,
    open_session,
    receive_bodies,
    receive_one,
    three_mailboxes,
)
from tests.raising import raises_code
from tests.stepping import observed
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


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


def test_all_other_participants_receive_turns_in_one_order(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """A speaker does not receive its own turns."""
    sessions = open_session(client)

    numbers = [sessions[name].say(f"{name}{n}").turn for n in range(3) for name in ("ada", "bob")]

    assert numbers == [1, 2, 3, 4, 5, 6]
    assert receive_bodies(mailboxes["eve"]) == ["ada0", "bob0", "ada1", "bob1", "ada2", "bob2"]
    assert receive_bodies(mailboxes["ada"]) == ["bob0", "bob1", "bob2"]
    assert [turn.body for turn in sessions["eve"].transcript()] == expected_bodies(6)


def expected_bodies(amount: int) -> list[str]:
    """The bodies that the test above sends, in order."""
    return [f"{name}{n}" for n in range(amount // 2) for name in ("ada", "bob")]


def test_the_next_turn_comes_when_the_last_was_acknowledged(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """So a participant receives turns in order even with two processes."""
    sessions = open_session(client)
    sessions["ada"].say("first")
    sessions["ada"].say("second")
    with client.bus.subscribe("@bob", prefetch=1) as other_process:
        first = receive_one(mailboxes["bob"], ack=False)
        assert first is not None
        assert receive_one(other_process) is None, "not before the first is acknowledged"
        first.ack()

        second = receive_one(other_process)

    assert (first.body, first.message.turn) == ("first", 1)
    assert second is not None
    assert (second.body, second.message.turn) == ("second", 2)


def test_a_restarted_consumer_resumes_in_order(client: Client) -> None:
    """The unacknowledged turn comes again, before newer turns."""
    sessions = open_session(client)
    sessions["ada"].say("first")
    lost = client.bus.subscribe("@bob", consumer="bob-1", prefetch=1)
    assert receive_one(lost, ack=False) is not None
    sessions["ada"].say("second")

    with client.bus.subscribe("@bob", consumer="bob-1", prefetch=1) as again:
        bodies = receive_bodies(again)

    assert bodies == ["first", "second"]


def test_an_addressed_turn_is_delivered_only_to_its_recipients(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """It is not secret: all participants can read it in the transcript."""
    sessions = open_session(client)

    sessions["ada"].say("psst", to=["eve"])
    sessions["ada"].say("all")

    assert receive_bodies(mailboxes["bob"]) == ["all"]
    assert receive_bodies(mailboxes["eve"]) == ["psst", "all"]
    assert [turn.to for turn in sessions["bob"].transcript()] == [("eve",), None]


def test_round_robin_enforces_the_order_of_speakers(client: Client) -> None:
    """They speak in the order of joining, and the error names the next speaker."""
    sessions = open_session(client, order="round-robin")

    with raises_code("not-your-turn", match="turn of 'ada'"):
        sessions["bob"].say("me first")
    for name in (*NAMES, *NAMES):
        sessions[name].say(name)

    assert [turn.speaker for turn in sessions["ada"].transcript()] == [*NAMES, *NAMES]
    assert sessions["ada"].get().next_speaker == "ada"


def test_an_addressed_turn_is_exempt_from_round_robin(client: Client) -> None:
    """It does not change the next speaker."""
    sessions = open_session(client, order="round-robin", participants=("eve", "bob", "ada"))

    sessions["ada"].say("psst", to=["bob"])

    assert sessions["eve"].get().next_speaker == "eve", "the order is that of `participants`"
    assert sessions["eve"].say("to all").turn == 2


def test_round_robin_skips_a_participant_that_left(client: Client) -> None:
    """Otherwise the session would wait for it for ever."""
    sessions = open_session(client, order="round-robin")
    sessions["ada"].say("one")

    sessions["bob"].leave()

    assert sessions["eve"].say("two").turn == 3
    assert sessions["ada"].get().joined == ("ada", "eve")


def test_a_reply_goes_only_to_the_asker(client: Client, mailboxes: dict[str, Subscription]) -> None:
    """It is in the transcript, but not in the mailboxes of the others."""
    sessions = open_session(client)
    answers: list[Any] = []
    asking = threading.Thread(
        target=lambda: answers.append(sessions["ada"].ask("bob", "how many?"))
    )
    asking.start()
    wait_until(sessions["bob"].transcript, what="the question")

    (question,) = sessions["bob"].transcript()
    sessions["bob"].reply(question, 42)
    asking.join(60)

    assert answers == [42]
    assert [turn.kind for turn in sessions["eve"].transcript()] == ["ask", "reply"]
    assert receive_bodies(mailboxes["eve"]) == []
    assert receive_bodies(mailboxes["bob"]) == ["how many?"]


def test_parts_sent_before_the_asker_waits_are_received(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """The whole reply can be there before the asker starts to read."""
    sessions = open_session(client)
    parts: list[Any] = []
    steps = count()

    def answer_after_the_question(_step: object) -> None:
        if next(steps) == 1:
            question = mailboxes["bob"].receive(60)
            assert question is not None
            for part in ("one", "two"):
                question.reply(part, more=True)
            question.reply("all")

    engine = observed(client.engine, answer_after_the_question)
    asker = Session(engine, SessionSpeaker(sessions["ada"].id, "ada"))

    assert asker.ask("bob", "?", timeout=60, on_part=parts.append) == "all"
    assert parts == ["one", "two"]


def test_a_delivery_can_reply_in_parts(client: Client, mailboxes: dict[str, Subscription]) -> None:
    """The parts go to the asker, and only the last one is in the transcript."""
    sessions = open_session(client)
    parts: list[Any] = []
    answers: list[Any] = []
    asking = threading.Thread(
        target=lambda: answers.append(sessions["ada"].ask("bob", "?", on_part=parts.append))
    )
    asking.start()
    question = mailboxes["bob"].receive(60)
    assert question is not None

    question.reply("half", more=True)
    question.reply("all")
    asking.join(60)

    assert (parts, answers) == (["half"], ["all"])
    assert [(turn.kind, turn.body) for turn in sessions["eve"].transcript()][1:] == [
        ("reply", "all")
    ]
    assert receive_bodies(mailboxes["bob"]) == [], "and the question is acknowledged"


def test_an_unanswered_question_times_out(client: Client) -> None:
    """The error names the participant and the turn."""
    sessions = open_session(client)

    with pytest.raises(WaitTimeout, match="'bob' did not answer turn 1"):
        sessions["ada"].ask("bob", "?", timeout=0.2)


def test_an_error_reply_raises_in_the_asker(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """The asker does not have to wait for a timeout."""
    sessions = open_session(client)
    errors: list[CoordqError] = []

    def ask() -> None:
        try:
            sessions["ada"].ask("bob", "?")
        except AskFailed as error:
            errors.append(error)

    asking = threading.Thread(target=ask)
    asking.start()
    question = mailboxes["bob"].receive(60)
    assert question is not None
    question.reply_error("tired", "not today")
    asking.join(60)

    assert "not today" in str(errors[0])


def test_a_repeated_run_does_not_duplicate_turns(client: Client) -> None:
    """A handler that crashed after its first turn continues with its second."""
    sessions = open_session(client)
    first_run = client.sessions._for_handler(SessionSpeaker(sessions["ada"].id, "ada", key="task7"))
    first_run.say("one")

    second_run = client.sessions._for_handler(
        SessionSpeaker(sessions["ada"].id, "ada", key="task7")
    )
    appended = [second_run.say("one"), second_run.say("two")]

    assert [one.turn for one in appended] == [1, 2]
    assert [turn.body for turn in sessions["bob"].transcript()] == ["one", "two"]


def test_a_repeated_question_gets_the_original_reply(client: Client) -> None:
    """The transcript still has the reply when its own key is gone."""
    sessions = open_session(client)
    before = client.sessions._for_handler(SessionSpeaker(sessions["ada"].id, "ada", key="task7"))
    with pytest.raises(WaitTimeout):
        before.ask("bob", "?", timeout=0.01)
    sessions["bob"].reply(sessions["bob"].transcript()[0], "yes")
    root = keys.root(client.namespace, 0)
    question = sessions["bob"].transcript()[0].message.id
    client.engine.execute(0, "DEL", bu_keys.replies(root, question))

    again = client.sessions._for_handler(SessionSpeaker(sessions["ada"].id, "ada", key="task7"))

    assert again.ask("bob", "?", timeout=60) == "yes"
    assert len(sessions["ada"].transcript()) == 2


def test_only_one_of_two_concurrent_accepts_succeeds(client: Client) -> None:
    """The other one gets a conflict."""
    sessions = open_session(client)
    offer = sessions["ada"].offer({"price": 7}).turn
    outcomes: list[str] = []
    start = threading.Barrier(2)

    def accept(name: str) -> None:
        start.wait()
        try:
            sessions[name].accept(offer)
            outcomes.append("accepted")
        except Conflict:
            outcomes.append("too late")

    threads = [threading.Thread(target=accept, args=(name,)) for name in ("bob", "eve")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)

    assert sorted(outcomes) == ["accepted", "too late"]
    assert [turn.kind for turn in sessions["ada"].transcript()] == ["offer", "accept"]


def test_an_offer_stays_open_during_ordinary_turns(client: Client) -> None:
    """Only a negotiation turn, such as a counter-offer, closes it."""
    sessions = open_session(client)
    offer = sessions["ada"].offer({"price": 7}).turn
    sessions["eve"].say("hm")

    counter = sessions["bob"].counter_offer(offer, {"price": 5}).turn

    with pytest.raises(Conflict, match="no longer open"):
        sessions["eve"].accept(offer)
    assert sessions["ada"].accept(counter).turn == 4
    assert sessions["bob"].transcript(after=3)[0].message.correlation_id


def test_a_stale_expected_turn_is_refused(client: Client) -> None:
    """The option gives compare-and-set for decisions that depend on the transcript."""
    sessions = open_session(client)
    sessions["ada"].say("one")

    with pytest.raises(Conflict, match="last turn is 1"):
        sessions["bob"].say("after nothing", expected_turn=0)
    assert sessions["bob"].say("after one", expected_turn=1).turn == 2


@pytest.mark.quick
def test_turns_of_many_speakers_are_numbered_without_a_gap(client: Client) -> None:
    """Three threads add ten turns each, and each thread's order is kept."""
    sessions = open_session(client)

    def speak(name: str) -> None:
        for n in range(10):
            sessions[name].say(n)

    threads = [threading.Thread(target=speak, args=(name,)) for name in NAMES]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)

    turns = sessions["ada"].transcript()
    assert [turn.number for turn in turns] == list(range(1, 31))
    for name in NAMES:
        assert [turn.body for turn in turns if turn.speaker == name] == list(range(10))


@pytest.mark.parametrize("speakers", [(), ("bob",), ("eve",), ("bob", "bob", "eve")])
def test_an_acknowledged_turn_wakes_a_consumer_only_for_another(
    client: Client, mailboxes: dict[str, Subscription], speakers: tuple[str, ...]
) -> None:
    """A wake-up for nothing, or for the agent's own answer, would cost two round trips a turn."""
    sessions = open_session(client)
    unread = bu_keys.unread_index(keys.root(client.engine.namespace, 0), "@bob")
    sessions["ada"].say("first")
    held = mailboxes["bob"].receive(30)
    assert held is not None
    for name in speakers:
        sessions[name].say(name)
    assert mailboxes["bob"].receive(0) is None

    held.ack()

    assert client.engine.execute(0, "ZCARD", unread) == speakers.count("eve")
    sessions["ada"].say("last")
    assert receive_bodies(mailboxes["bob"]) == ["eve"] * speakers.count("eve") + ["last"]


def test_the_first_to_join_an_empty_round_begins(client: Client) -> None:
    """One who leaves out of turn does not change whose turn it is."""
    sessions = open_session(client, participants=[], order="round-robin")
    for name in NAMES:
        sessions[name].join()
    sessions["bob"].leave()

    with raises_code("not-your-turn"):
        sessions["eve"].say("first")
    sessions["ada"].say("first")


def test_a_reply_is_exempt_from_round_robin(client: Client) -> None:
    """Anybody may reply to a turn that is no question, or to a question for all."""
    sessions = open_session(client, order="round-robin")
    sessions["ada"].say("for bob", to="bob")
    (said,) = sessions["ada"].transcript()
    question = said.message._replace(reply_to=reply_address(0, said.message.id))

    assert said.to == ("bob",)
    with raises_code("invalid-message", match="so 'eve' cannot answer"):
        sessions["eve"].reply(replace(said, message=question), "mine")
    assert sessions["eve"].reply(replace(said, message=question, to=()), "mine").turn == 2


def test_a_turn_of_a_stand_in_names_it(client: Client) -> None:
    """The speaker is still the agent that takes part."""
    session_id = open_session(client)["ada"].id
    for acting in ("ada", "bob"):
        client.sessions._for_handler(SessionSpeaker(session_id, "ada", acting=acting)).say(1)

    turns = client.sessions.get(session_id).transcript()

    assert [(turn.speaker, turn.message.causation_id) for turn in turns] == [
        ("ada", ""),
        ("ada", "stand-in:bob"),
    ]


def test_an_offer_that_was_never_made_cannot_be_accepted(client: Client) -> None:
    """Its number is after the last turn."""
    with raises_code("invalid-option", match="is not an offer"):
        open_session(client)["bob"].accept(1)


def test_an_offer_before_more_than_a_page_of_turns_cannot_be_accepted(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A later turn that was not read may have declined it."""
    monkeypatch.setattr("coordq.fleet.bus.sessions.calls.PAGE", 2)
    sessions = open_session(client)
    offer = sessions["ada"].offer(10).turn
    sessions["ada"].say("well?")
    sessions["eve"].decline(offer)

    with pytest.raises(Conflict, match="make a new one"):
        sessions["bob"].accept(offer)


def test_a_second_run_asks_again_what_was_answered_with_an_error(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """Without `on_part`, it gets only the end of the new answer."""
    session_id = open_session(client)["ada"].id

    def run() -> Any:
        speaker = SessionSpeaker(session_id, "ada", key="turn")
        return client.sessions._for_handler(speaker).ask("bob", "now?", timeout=60)

    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(run)
        next(iter(mailboxes["bob"])).reply_error("busy", "not now")
        assert isinstance(first.exception(60), AskFailed)

        second = pool.submit(run)
        again = mailboxes["bob"].receive(60)
        assert again is not None
        again.reply("well", more=True)
        again.reply("yes")
        assert second.result(60) == "yes"


def test_a_question_of_a_listener_counts_a_hop(client: Client) -> None:
    """So two listeners cannot ask each other for ever."""
    session_id = open_session(client)["ada"].id
    chain = MessageChain(f"~{session_id}", hops=3, via="", repliers="")
    ada = client.sessions._for_handler(SessionSpeaker(session_id, "ada", chain=chain))

    with pytest.raises(WaitTimeout):
        ada.ask("bob", 1, timeout=0.001)

    assert [turn.message.hops for turn in ada.transcript()] == [4]


def test_a_participant_gets_its_turn_after_many_for_others(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """Skipping them takes more than one call."""
    ada = open_session(client)["ada"]
    for number in range(110):
        ada.say(number, to="eve")
    ada.say("for bob", to="bob")

    assert client.bus.group("@bob").lag == 1
    delivery = mailboxes["bob"].receive(60)
    assert delivery is not None
    assert delivery.body == "for bob"


def test_a_turn_that_is_no_question_has_no_reply(
    client: Client, mailboxes: dict[str, Subscription]
) -> None:
    """Nobody waits for one. A session can still add one as a turn, whoever was addressed."""
    sessions = open_session(client)
    sessions["ada"].say(1, to="bob")
    (said,) = sessions["ada"].transcript()

    with raises_code("invalid-message", match="is not a request"):
        next(iter(mailboxes["bob"])).reply(2)
    assert sessions["eve"].reply(said, 2).turn == 2
    assert said.to_json()["to"] == ["bob"]


def test_a_transcript_is_read_in_parts(client: Client) -> None:
    """`after` and `limit` select the turns."""
    session = client.sessions.open("plan", participants=["ada", "bob"], agent="ada")
    for text in "abcde":
        session.say(text)

    assert [turn.body for turn in session.transcript(after=2, limit=2)] == ["c", "d"]
    assert session.get().opened_by == "ada"
