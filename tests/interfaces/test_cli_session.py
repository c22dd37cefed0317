"""Tests of `coordq bus session`."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest

from coordq import Client
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.sessions._sync.api import Session
from tests.fixtures.commands import Shell

NOBODY = "0" * 22


@pytest.fixture
def session(client: Client) -> Session:
    """A session, from the view of `ada`."""
    for name in ("ada", "bob"):
        client.bus.add_group(ConsumerGroup(f"@{name}"))
    participants = [("ada", "captain"), ("bob", "")]
    opened = client.sessions.open("where to sail", participants=participants, deadline=3600)
    return client.sessions.get(opened.id, agent="ada")


def test_transcript(session: Session, shell: Shell, client: Client) -> None:
    """It has speakers, recipients and kinds; long texts are aligned."""
    question = session.say("how deep?", to=["bob"], kind="ask", correlation_id="log-1").id
    bob = client.sessions.get(session.id, agent="bob")
    bob.say(7, kind="reply", correlation_id=question)
    session.offer({"course": "north"})
    bob.accept(3)
    session.say("two\nlines \x1b[31m")
    client.sessions.get(session.id, agent="eve").join(role="guest")
    session.close("decided")

    facts, _, turns = shell("bus", "session", "show", session.id).stdout.partition("\n\n")

    assert "about\twhere to sail\n" in facts
    assert "decided" in facts
    assert "ada (captain)\treceived all turns up to" in facts
    said = turns.splitlines()[1:]
    assert [line.split("  ", 2)[-1].strip() for line in said] == [
        "ada to bob (ask): how deep?",
        "bob (answers 1): 7",
        'ada (offer): {"course":"north"}',
        "bob (accept 3)",
        "ada: two",
        "lines \\x1b[31m",
        "- eve joined as guest",
        "- closed: decided",
    ]
    assert said[5].index("lines") == said[4].index("ada"), "under where the words begin"


def test_transcript_is_limited(session: Session, shell: Shell) -> None:
    """By --after and --limit."""
    for number in range(5):
        session.say(number)

    said = shell.json("bus", "session", "show", session.id, "--after", "2", "--limit", "2")

    assert [turn["body"] for turn in said["transcript"]] == [2, 3]
    assert (said["last_turn"], said["participants"][0]["role"]) == (5, "captain")


def test_say_prints_the_number_of_the_turn(session: Session, shell: Shell) -> None:
    """Other kinds can have JSON bodies."""
    assert shell.line("bus", "session", "say", session.id, "--as", "ada", "--text", "hello") == "1"
    said = shell.json(
        "bus", "session", "say", session.id, "--as", "bob", "--kind", "plan", "course=north"
    )

    (_, turn) = session.transcript()
    assert (turn.speaker, turn.kind, turn.body) == ("bob", "plan", {"course": "north"})
    assert said == {"turn": 2, "id": turn.message.id}


def test_say_with_join(session: Session, shell: Shell) -> None:
    """Joining again changes nothing."""
    for number in range(2):
        shell.line(
            "bus", "session", "say", session.id, "--as", "me", "--join", "--text", str(number)
        )

    assert [turn.kind for turn in session.transcript()] == ["joined", "say", "say"]


def test_sessions_are_listed(session: Session, shell: Shell) -> None:
    """All sessions, or the open ones of a participant."""
    session.say("hello")

    (row,) = shell("bus", "session", "list", "--of", "ada").stdout.splitlines()[1:]
    shell("bus", "session", "close", session.id)

    assert row.split("\t")[:5] == [session.id, "where to sail", "open", "1", "2"]
    assert shell.json("bus", "session", "list", "--of", "ada") == []
    assert [one["state"] for one in shell.json("bus", "session", "list")] == ["closed"]


def follow(shell: Shell, *words: str) -> subprocess.Popen[str]:
    """Run `coordq bus session show --follow` in its own process."""
    command = [sys.executable, "-u", "-m", "coordq", "bus", "session", "show", *words, "--follow"]
    return subprocess.Popen(
        command, env=shell.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )


@pytest.mark.integration
def test_follow_until_the_session_is_closed(session: Session, shell: Shell) -> None:
    """New turns are printed at once."""
    session.say("before")
    with follow(shell, session.id) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if line.endswith("ada: before\n"):
                break
        answer = session.say("now", kind="plan")
        assert process.stdout.readline().endswith("ada (plan): now\n")
        session.say("yes", correlation_id=answer.id)
        assert process.stdout.readline().endswith("ada (say 2): yes\n")
        session.close("decided")
        assert process.stdout.read().endswith("- closed: decided\n")
        assert process.wait(60) == 0


def test_follow_as_json(session: Session, shell: Shell) -> None:
    """Each turn is one line."""
    for number in range(3):
        session.say(number)

    words = (
        "bus",
        "session",
        "show",
        session.id,
        "--json",
        "--follow",
        "--after",
        "1",
        "--limit",
        "2",
    )
    done = shell(*words)

    assert done.exit_code == 0, done.stderr
    assert [json.loads(line)["body"] for line in done.stdout.splitlines()] == [1, 2]


@pytest.mark.integration
def test_ctrl_c_ends_follow(session: Session, shell: Shell) -> None:
    """The exit code is 130, and the session stays open."""
    session.say("hello")
    with follow(shell, session.id, "--json") as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert json.loads(process.stdout.readline())["body"] == "hello"
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
        assert process.stderr.read().strip() == ""
    assert session.get().state == "open"


def test_close_with_a_reason(session: Session, shell: Shell) -> None:
    """The reason is stored."""
    said = shell.line("bus", "session", "close", session.id, "--reason", "decided")

    assert said == f"session {session.id} is closed"
    assert (session.get().state, session.get().close_reason) == ("closed", "decided")


@pytest.mark.parametrize(
    ("words", "exit_code", "code"),
    [
        (["show", "zzz"], 3, "session-not-found"),
        (["show", NOBODY], 3, "session-not-found"),
        (["say", NOBODY, "--as", "ada", "--text", "x"], 3, "session-not-found"),
        (["say", "TALK", "--as", "eve", "--text", "x"], 5, "not-participant"),
        (["say", "TALK", "--as", "ada", "--to", "eve", "--text", "x"], 5, "not-participant"),
        (["say", "TALK", "--as", "a b", "--text", "x"], 2, "invalid-name"),
        (["say", "TALK", "--as", "ada", "--expected-turn", "7"], 5, "conflict"),
        (["say", "TALK", "--text", "x"], 2, "usage"),
        (["say", "TALK", "--as", "ada", "--text", "x", "--body", "1"], 2, "usage"),
        (["say", "TALK", "--as", "ada", "--body", "{"], 2, "invalid-message"),
        (["say", "TALK", "--as", "ada", "--kind", "closed"], 2, "invalid-message"),
        (["show", NOBODY, "--follow"], 3, "session-not-found"),
        (["show", "TALK", "--follow", "--after", "-1"], 2, "usage"),
        (["close", NOBODY], 3, "session-not-found"),
        (["list", "--of", "a b"], 2, "invalid-name"),
    ],
)
def test_bad_input_is_refused(
    session: Session, shell: Shell, words: list[str], exit_code: int, code: str
) -> None:
    """The session does not change."""
    done = shell("bus", "session", *[session.id if word == "TALK" else word for word in words])

    assert done.exit_code == exit_code, done.stderr
    assert f"(code: {code})" in done.stderr
    assert session.get().last_turn == 0


def test_an_open_session_says_who_speaks_next(
    shell: Shell, client: Client, session: Session
) -> None:
    """When turns stall, that is the agent to look at; other sessions have no next speaker."""
    assert "next speaker" not in shell("bus", "session", "show", session.id).stdout
    taking_turns = client.sessions.open(
        None, agent="ada", participants=["ada", "bob"], order="round-robin"
    )

    shown = shell("bus", "session", "show", taking_turns.id)

    assert shown.exit_code == 0
    assert shown.stdout.startswith("about\t\nstate\topen\n")
    assert " by ada\n" in shown.stdout
    assert "next speaker\tada\n" in shown.stdout
    assert "deadline" not in shown.stdout
    taking_turns.close()
    assert "next speaker" not in shell("bus", "session", "show", taking_turns.id).stdout


def test_follow_of_a_closed_session_prints_all_and_ends(
    shell: Shell, client: Client, session: Session
) -> None:
    """No further turn can come, so waiting for one would hang."""
    eve = client.sessions.get(session.id, agent="eve")
    eve.join()
    eve.say(None)
    eve.leave()
    assert "eve\tleft at turn " in shell("bus", "session", "show", session.id).stdout
    session.close()

    shown = shell("bus", "session", "show", session.id, "--follow").stdout

    assert shown.startswith("about\twhere to sail\n")
    assert "- eve joined\n" in shown
    assert "  eve: \n" in shown
