"""Lost-reply cases for the scripts of sessions."""

from __future__ import annotations

from typing import Any

from coordq.base.ids import new_id
from coordq.engine.call import Call
from coordq.engine.codes import SETTLEMENT
from coordq.engine.keys import question_waits
from coordq.fleet.bus.model import encode_message
from coordq.fleet.bus.sessions import calls as talk
from coordq.fleet.bus.sessions.calls import SessionRules
from coordq.fleet.bus.sessions.model import Turn
from coordq.work.tasks.calls.question_cycle import HeldResource, QuestionWait, find_question_cycle
from tests.fleet.bus.bus_shard import BusShard, nonce
from tests.fleet.bus.lost_reply_cases import Check, case
from tests.lua_keys import lua_key


def open_session(bus: BusShard) -> str:
    """A session of two participants."""
    for name in ("ada", "bob"):
        bus.new_group(f"@{name}")
    session_id = new_id(bus.shard)
    people = [("ada", ""), ("bob", "critic")]
    bus.run(talk.open_session(session_id, "ada", b'"plan"', SessionRules(), people))
    return session_id


def turns(bus: BusShard, session_id: str) -> list[Any]:
    """The bodies of all turns."""
    found: list[Turn] = bus.run(talk.get_session(session_id, limit=100))[1]
    return [turn.body for turn in found]


@case
def open_session_once(bus: BusShard) -> tuple[Call[Any], Check]:
    """There is one session with its participants."""
    bus.new_group("@ada")
    session_id = new_id(bus.shard)

    def check(_: Any) -> None:
        view = bus.run(talk.list_sessions(bus.shard, "ada"))[0]
        assert (view.id, view.participant_count) == (session_id, 1)

    return talk.open_session(session_id, "", b"null", SessionRules(), [("ada", "")]), check


@case
def append_turn(bus: BusShard) -> tuple[Call[Any], Check]:
    """There is one turn."""
    session_id = open_session(bus)
    message = encode_message(f"~{session_id}", "hello", sender="ada")

    def check(result: Any) -> None:
        assert (result.turn, result.id) == (1, message.id)
        assert turns(bus, session_id) == ["hello"]
        assert bus.receive_bodies("@bob") == ["hello"]

    return talk.append_turn(session_id, "ada", message, nonce=nonce()), check


@case
def join_session(bus: BusShard) -> tuple[Call[Any], Check]:
    """There is one new participant, and one turn about it."""
    session_id = open_session(bus)
    bus.new_group("@eve")

    def check(_: Any) -> None:
        assert turns(bus, session_id) == [{"name": "eve", "role": ""}]

    return talk.update_participants(session_id, "j", "eve"), check


@case
def leave_session(bus: BusShard) -> tuple[Call[Any], Check]:
    """There is one turn about it."""
    session_id = open_session(bus)

    def check(_: Any) -> None:
        assert turns(bus, session_id) == [{"name": "bob"}]

    return talk.update_participants(session_id, "l", "bob"), check


@case
def close_session(bus: BusShard) -> tuple[Call[Any], Check]:
    """The session is closed once."""
    session_id = open_session(bus)

    def check(_: Any) -> None:
        assert turns(bus, session_id) == [{"why": "done"}]

    return talk.close(session_id, "done"), check


@case
def get_session(bus: BusShard) -> tuple[Call[Any], Check]:
    """It changes nothing."""
    session_id = open_session(bus)

    def check(result: Any) -> None:
        assert result[0].joined == ("ada", "bob")

    return talk.get_session(session_id), check


@case
def list_sessions(bus: BusShard) -> tuple[Call[Any], Check]:
    """It changes nothing."""
    session_id = open_session(bus)

    def check(result: Any) -> None:
        assert [(view.id, view.participant_count) for view in result] == [(session_id, 2)]

    return talk.list_sessions(bus.shard), check


@case
def cleanup_sessions(bus: BusShard) -> tuple[Call[Any], Check]:
    """An expired session is closed, and not deleted by the second call."""
    session_id = open_session(bus)
    bus.execute("ZADD", f"{bus.root}bus:sessions:due", "1", session_id)

    def check(_: Any) -> None:
        assert (
            bus.execute("HGET", lua_key(bus.root, "bus:session:<session_id>", session_id), "why")
            == b"idle"
        )

    return talk.cleanup_sessions(bus.shard), check


@case
def record_question_wait(bus: BusShard) -> tuple[Call[Any], Check]:
    """There is one wait."""
    wait = QuestionWait(new_id(0), "ada", "run", "ask", ["@bob"])

    def check(result: Any) -> None:
        assert result[1] == []
        assert bus.execute("ZCARD", question_waits(bus.root, "@ada")) == 1

    return find_question_cycle(wait, [HeldResource("@ada")], 1), check


@case
def watch_session(bus: BusShard) -> tuple[Call[Any], Check]:
    """The task is listed once."""
    session_id = open_session(bus)
    task_id = new_id(bus.shard)

    def check(result: Any) -> None:
        key = lua_key(bus.root, "bus:session:<session_id>", session_id)
        assert (result[0], bus.execute("HGET", key, "waiters")) == ("", task_id.encode())
        bus.run(talk.close(session_id, "done"))

    return talk.watch(session_id, task_id), check


@case
def erase_session(bus: BusShard) -> tuple[Call[Any], Check]:
    """The session is closed once, and its transcript stays until it is deleted."""
    session_id = open_session(bus)

    def check(_: Any) -> None:
        assert turns(bus, session_id) == [{"why": "erased"}]
        assert bus.execute("HGET", f"{bus.root}counters", "sessions") == b"0"

    return Call("sessions/erase", bus.shard, (session_id, "close"), bool), check


@case
def resume_session(bus: BusShard) -> tuple[Call[Any], Check]:
    """The session is opened once, and the speaker that has failed gets its turn again."""
    bus.new_group("@ada")
    session_id = new_id(bus.shard)
    turn = encode_message(f"~{session_id}", "begin")
    rules = SessionRules(order="round-robin")
    bus.run(talk.open_session(session_id, "", b"null", rules, [("ada", "")], first_turn=turn))
    bus.settle(SETTLEMENT.DEAD_LETTER, *bus.receive("@ada").entries)

    def check(result: Any) -> None:
        assert (result[0], bus.receive_bodies("@ada")) == ("", ["begin"])
        assert bus.execute("HGET", f"{bus.root}counters", "sessions") == b"1"
        bus.run(talk.close(session_id, "done"))

    return talk.watch(session_id, new_id(bus.shard), retries=1), check


@case
def resume_session_while_its_notice_is_held(bus: BusShard) -> tuple[Call[Any], Check]:
    """The speaker gets its turn again once it has acknowledged the notice of the end."""
    bus.new_group("@ada")
    session_id = new_id(bus.shard)
    turn = encode_message(f"~{session_id}", "begin")
    rules = SessionRules(order="round-robin")
    bus.run(talk.open_session(session_id, "", b"null", rules, [("ada", "")], first_turn=turn))
    bus.settle(SETTLEMENT.DEAD_LETTER, *bus.receive("@ada").entries)
    (notice,) = bus.receive("@ada").entries

    def check(_: Any) -> None:
        assert bus.receive_bodies("@ada") == []
        bus.settle(SETTLEMENT.ACK, notice)
        assert bus.receive_bodies("@ada") == ["begin"]
        bus.run(talk.close(session_id, "done"))

    return talk.watch(session_id, new_id(bus.shard), retries=1), check
