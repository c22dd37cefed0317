"""Sessions: conversations of several agents, as a sequence of turns.

A session is a channel of its own, `~<id>`. Participants receive its turns in their mailboxes, one
at a time and in order: the next turn comes after the last was acknowledged. All turns are kept, so
a consumer that crashed can continue, and participants that join later can read everything.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from uuid import uuid4

from coordq.base.content_hash import digest
from coordq.base.ids import shard_of
from coordq.engine.call import Call, NamedArguments, as_text, named_call, paged, read_into
from coordq.errors import from_code
from coordq.fleet.bus.calls.publish import reply
from coordq.fleet.bus.model import Message, OutgoingMessage, encode_message
from coordq.fleet.bus.sessions.model import SessionView, Turn, read_turn, read_view
from coordq.work.handlers.message_body import plain_body
from coordq.work.tasks.origin import NO_ORIGIN, Origin

ORDERS: Final = ("free", "round-robin")
TURNS: Final = 1_000
TURNS_MAX: Final = 100_000
BYTES: Final = 8 * 1024 * 1024
BYTES_MAX: Final = 2**30
PARTICIPANTS: Final = 64
PARTICIPANTS_MAX: Final = 100
"""The maximum number of participants in a session.

This bounds the work of the Lua script that notifies all participants of each turn.
"""
IDLE_S: Final = 86_400.0
KEPT_S: Final = 86_400.0
PAGE: Final = 500
LIST_PAGE: Final = 50
SYSTEM: Final = ("joined", "left", "closed")
"""Kinds of turns that coordq adds itself."""
YOUR_TURN: Final = "your-turn"
"""The `kind` of a listener that gets only the turns that it must answer in a round-robin order."""


@dataclass(frozen=True, slots=True)
class SentTurn:
    """A turn that was added."""

    turn: int
    id: str
    """The id of the message."""


@dataclass(frozen=True, slots=True)
class SessionRules:
    """Options of a session. Times are in seconds."""

    order: str = "free"
    max_turns: int = TURNS
    max_bytes: int = BYTES
    max_participants: int = PARTICIPANTS
    idle_s: float = IDLE_S
    """The session is closed after this time without a turn."""
    kept_s: float = KEPT_S
    """A closed session is deleted after this time."""
    deadline_s: float = 0
    """The session is closed after this time in any case; 0 means no limit."""


def open_session(
    session_id: str,
    by: str,
    about: bytes,
    rules: SessionRules,
    participants: Sequence[tuple[str, str]],
    *,
    origin: Origin = NO_ORIGIN,
    owner_id: str = "",
    first_turn: OutgoingMessage | None = None,
) -> Call[None]:
    """Opens a session. The call is idempotent.

    Running the call may raise AgentNotFound, Refused (session-full).

    Args:
        participants: Names and roles of the participants.
    """
    args: NamedArguments = {
        "session": session_id,
        "by": by,
        "about": about,
        "order": rules.order,
        "turns": rules.max_turns,
        "most": rules.max_bytes,
        "people": rules.max_participants,
        "idle_ms": round(rules.idle_s * 1000),
        "ttl_ms": round(rules.kept_s * 1000),
        "until_ms": round(rules.deadline_s * 1000),
        "job": origin.job,
        "tenant": origin.tenant,
        "owner": owner_id,
        "cancels": int(not origin.is_clean_up),
        "header": first_turn.header if first_turn else "",
        "body": first_turn.body if first_turn else "",
        "participants": [word for name_and_role in participants for word in name_and_role],
    }
    shard = shard_of(session_id)
    return named_call("sessions/open", shard, args, lambda reply: _check_reply(session_id, *reply))


def update_participants(
    session_id: str, action: str, name: str, *, role: str = "", history: bool = False
) -> Call[int]:
    """Lets an agent join or leave, or invites it. Returns the number of the last turn.

    The call raises NotFound (session-not-found), Refused (session-closed, session-full,
    not-participant), AgentNotFound.

    Args:
        history: Whether a new participant receives all earlier turns.
    """

    def read(reply: Any) -> int:
        outcome, detail = reply
        if outcome in {"nobody", "busy", "stranger"}:
            detail = name
        _check_reply(session_id, outcome, detail)
        return int(detail)

    args: NamedArguments = {
        "session": session_id,
        "verb": action,
        "name": name,
        "role": role,
        "from": int(history),
    }
    return named_call("sessions/update_participants", shard_of(session_id), args, read)


def append_turn(
    session_id: str,
    speaker: str,
    message: OutgoingMessage,
    *,
    nonce: str,
    to: Sequence[str] = (),
    expected_turn: int = -1,
    answers: tuple[str, str, str] = ("", "", ""),
    is_last: bool = False,
) -> Call[SentTurn]:
    """Appends a turn. The call is idempotent, even if it is repeated much later.

    Running the call may raise NotFound (session-not-found), Refused (session-closed,
    not-participant, not-your-turn) or Conflict.

    Args:
        to: The recipients. By default, all other participants.
        expected_turn: If given, the call raises Conflict unless the session's latest turn has this
            number.
        answers: For a reply: the requester, the request ID and `Reply.delivery`. Only the
            requester receives a reply.
    """
    recipients = f" {' '.join(to)} " if to else ""

    def read(reply: Any) -> SentTurn:
        outcome, detail, message = reply
        _check_reply(session_id, outcome, speaker if outcome == "stranger" else detail)
        return SentTurn(int(detail), message)

    asker, request, delivery = answers
    args: NamedArguments = {
        "session": session_id,
        "nonce": nonce,
        "speaker": speaker,
        "to": recipients,
        "expects": expected_turn,
        "message": message.id,
        "asker": asker,
        "request": request,
        "delivery": delivery,
        "header": message.header,
        "body": message.body,
        "is_last": int(is_last),
    }
    return named_call("sessions/append_turn", shard_of(session_id), args, read)


def answer(
    message: Message, body: Any, speaker: str, *, delivery: str = "", is_only_answer: bool = False
) -> Call[SentTurn]:
    """Replies to a request in a session, and appends the reply as a turn unless it is a duplicate.

    Raises InvalidInput (invalid-message) or PayloadTooLarge. Running the call may raise the same
    errors as `append_turn`.

    Args:
        is_only_answer: Whether a second answer is a duplicate even if its body differs.
    """
    session_id = message.channel[1:]
    encoded = encode_message(
        message.channel,
        body,
        sender=speaker,
        kind="reply",
        correlation_id=message.id,
        tenant=message.tenant,
        shard=shard_of(session_id),
        # The worker sends a listener's result after the handler, so the job cannot be inherited.
        origin=Origin(tenant=message.tenant, job=message.job_id) if message.job_id else None,
    )
    requester = message.reply_to.partition(":")[2]
    nonce = f"reply:{message.id}:{'' if is_only_answer else digest(plain_body(body))}"
    answers = (requester, message.id, delivery)
    return append_turn(session_id, speaker, encoded, nonce=nonce, answers=answers)


def reply_to(
    message: Message, body: Any, group: str, *, number: int, kind: str, sender: str, nonce: str
) -> Call[Any]:
    """Replies to a request on behalf of a consumer group.

    If the request came from a session, the final reply is also added to that session as a turn.
    Arguments and errors are those of `publish.reply`.
    """
    if message.turn and kind == "last" and message.reply_to:
        return answer(message, body, group.removeprefix("@"), delivery=nonce)
    return reply(
        message, body, number=number, kind=kind, sender=sender or group, nonce=nonce, group=group
    )


def reject_question(message: Message, group: str, reason: str) -> Call[Any]:
    """Answers an undeliverable question with an error. `reason` is `<code>: <text>`."""
    body = {"code": reason.partition(":")[0], "message": reason}
    return reply_to(message, body, group, number=1, kind="error", sender="", nonce=uuid4().hex)


def close(session_id: str, reason: str) -> Call[None]:
    """Closes a session. Running the call may raise NotFound (session-not-found)."""
    read = partial(_check_reply, session_id, detail="")
    return Call("sessions/close", shard_of(session_id), (session_id, reason), read)


def watch(session_id: str, task_id: str, retries: int = 0) -> Call[tuple[str, str]]:
    """Lets a task wait for a session. Returns its ending as JSON or "", and its owner."""

    def read(reply: Any) -> tuple[str, str]:
        outcome, ending, owner_id = reply
        _check_reply(session_id, outcome, "")
        return ending, owner_id

    return Call("sessions/watch", shard_of(session_id), (session_id, task_id, retries), read)


def get_session(
    session_id: str, *, after: int = 0, limit: int = 0
) -> Call[tuple[SessionView, list[Turn]]]:
    """Reads a session and its turns after number `after`. Running the call may raise NotFound."""

    def read(reply: Any) -> tuple[SessionView, list[Turn]]:
        if not reply[1:]:
            _check_reply(session_id, "unknown", "")
        _, turns, *state = reply
        fields, participants, deliveries = as_text(state)
        parsed_turns = [read_turn(session_id, entry, words) for entry, words in turns]
        view = read_view(session_id, fields, people=participants, deliveries=deliveries)
        return view, [turn for turn in parsed_turns if turn is not None]

    return paged("sessions/get", shard_of(session_id), (session_id, after, limit), read, raw=True)


def list_sessions(
    shard: int, name: str = "", *, offset: int = 0, limit: int = LIST_PAGE
) -> Call[list[SessionView]]:
    """Lists a page of sessions without their participants, most recently active first.

    Args:
        name: Only open sessions in which this agent takes part.
    """

    def read(reply: Any) -> list[SessionView]:
        return [
            read_view(id_, fields, updated_ms=float(updated_ms), participant_count=present)
            for id_, updated_ms, fields, present in reply
            if fields
        ]

    return Call("sessions/list", shard, (name, offset, limit), read)


@dataclass(frozen=True, slots=True)
class SessionCleanupPage:
    """The result of one `cleanup_sessions` call."""

    closed: int
    deleted: int
    more: bool


def cleanup_sessions(
    shard: int, *, limit: int = 200, epoch: int | None = None
) -> Call[SessionCleanupPage]:
    """Closes sessions that have timed out, and deletes closed sessions after their retention.

    Running the call raises StaleEpoch if the caller is no longer the leader.

    Args:
        epoch: The epoch of the leader; None for other callers.
    """
    args = ("" if epoch is None else epoch, limit)
    return Call("sessions/cleanup", shard, args, read_into(SessionCleanupPage))


_ERRORS: Final[dict[str, tuple[str, str, str]]] = {
    "unknown": (
        "session-not-found",
        "There is no session {id}: it was never opened, or has been deleted.",
        "",
    ),
    "closed": ("session-closed", "Session {id} is closed ({detail}).", "why"),
    "nobody": (
        "agent-not-found",
        "Nobody consumes the mailbox of {detail!r}: start its worker, or subscribe to it.",
        "agent",
    ),
    "busy": ("session-full", "{detail!r} takes part in 1,000 sessions already.", "name"),
    "crowded": ("session-full", "Session {id} has the maximum number of participants.", ""),
    "watched": ("session-full", "20 tasks wait for session {id} already.", ""),
    "stranger": ("not-participant", "{detail!r} is not a participant of session {id}.", "name"),
    "absent": ("not-participant", "{detail!r} is not a participant of session {id}.", "name"),
    "not-yours": (
        "not-your-turn",
        "Session {id} has a fixed order, and it is the turn of {detail!r}.",
        "next",
    ),
    "conflict": (
        "conflict",
        "Session {id} has a new turn: its last turn is {detail}. Read it, and try again.",
        "turn",
    ),
}
"""Maps each failure that a session script reports to (error code, message template, key).

If the key is not empty, the script's detail value is stored under it in the error's `facts`.
"""


def check_open(view: SessionView) -> None:
    """Raises Refused (session-closed) unless the session is open."""
    if view.state != "open":
        _check_reply(view.id, "closed", view.close_reason)


def _check_reply(session_id: str, outcome: str, detail: str) -> None:
    """Raises the exception that matches a session script's `outcome`, unless that is "ok"."""
    if outcome == "ok":
        return
    code, template, fact = _ERRORS[outcome]
    facts = {"id": session_id}
    if fact:
        facts[fact] = detail
    raise from_code(code, template.format(id=session_id, detail=detail), **facts)
