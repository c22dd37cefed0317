"""The identity of a session's speaker, and validation of the session API's arguments."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import uuid4

from coordq.base.content_hash import digest
from coordq.base.ids import is_id
from coordq.base.names import check_name
from coordq.engine.call import Call
from coordq.engine.durability import UnconfirmedCalls
from coordq.errors import InvalidOption, NotFound, invalid_message
from coordq.fleet.bus.sessions import calls
from coordq.fleet.bus.sessions.calls import SentTurn
from coordq.fleet.bus.sessions.model import Turn
from coordq.work.handlers.message_body import plain_body
from coordq.work.handlers.repeats import position_in_task
from coordq.work.tasks.options.spec import MessageChain

Participants = Iterable[str | tuple[str, str]] | Mapping[str, str]
"""Participants given as agent names, (name, role) pairs, or a mapping of names to roles."""
TURN_FIELDS: Final = (
    "priority",
    "correlation_id",
    "causation_id",
    "trace",
    "schema",
    "expires",
    "compress",
)
"""The fields of a message that the speaker of a turn may set."""


def recipients(to: str | Sequence[str] | None) -> list[str]:
    """Returns the names in `to`, or [] for everyone. Raises InvalidInput (invalid-message)."""
    if to is None:
        return []
    names = [to] if isinstance(to, str) else list(to)
    if not names:
        raise invalid_message("to= is empty. Leave it out to address all other participants.")
    return names


def check_turn_fields(envelope: Mapping[str, Any]) -> None:
    """Raises InvalidInput (invalid-message) for a field that a turn does not have."""
    for name in envelope:
        if name not in TURN_FIELDS:
            raise invalid_message(f"A turn has no {name!r}; it has: {', '.join(TURN_FIELDS)}.")


@dataclass(slots=True)
class SessionSpeaker:
    """The identity of an agent that speaks in a session.

    This object also generates a nonce (a deduplication ID) for each turn. A retried handler gets
    the same nonces for the same turns, so Redis does not store those turns twice.
    """

    session_id: str
    name: str
    key: str = ""
    """A key that stays the same when a handler is retried, so that no turn is sent twice.

    "" disables this deduplication.
    """
    acting: str = ""
    """The agent that actually speaks. If the agent `name` is absent, this is its stand-in."""
    chain: MessageChain | None = None
    """The chain of messages that led to the calling listener, used to count hops."""
    unconfirmed: UnconfirmedCalls = field(default_factory=UnconfirmedCalls, compare=False)
    _sent: dict[str, tuple[int, str]] = field(default_factory=dict)
    """Maps each set of recipients to (count, hash) of the turns sent to them in this run."""

    def nonce(self, kind: str, to: Sequence[str], body: Any) -> str:
        """Returns the value by which Redis detects a duplicate of the next turn.

        A retried handler that sends the same turns in the same order gets the same values. Outside
        tasks, the value is random if `key` is empty.
        """
        recipients = " ".join(sorted(to))
        if not self.key:
            subject = f"{self.session_id} {self.name} {recipients}"
            return position_in_task(subject, (kind, plain_body(body))) or uuid4().hex
        turns, previous_hash = self._sent.get(recipients, (0, recipients))
        chained_hash = digest(previous_hash, kind, plain_body(body))
        self._sent[recipients] = turns + 1, chained_hash
        return f"{self.key}:{turns + 1} {chained_hash}"


def check_session(session_id: object) -> str:
    """Returns `session_id` if it is a well-formed ID. Raises NotFound (session-not-found)."""
    if not isinstance(session_id, str) or not is_id(session_id):
        raise NotFound(
            f"{session_id!r:.60} is not a session: ids have 22 characters, as "
            "`client.sessions.list()` shows.",
            code="session-not-found",
            id=session_id,
        )
    return session_id


def parse_participants(participants: Participants) -> list[tuple[str, str]]:
    """Returns unique (name, role) pairs. Raises InvalidInput (invalid-name), InvalidOption."""
    if isinstance(participants, str):
        raise InvalidOption(
            f"participants={participants!r}: give a list of names.", option="participants"
        )
    pairs = participants.items() if isinstance(participants, Mapping) else participants
    roles: dict[str, str] = {}
    for participant in pairs:
        name, role = (participant, "") if isinstance(participant, str) else participant
        roles[check_name("agent", name)] = check_name("role", role) if role else ""
    return list(roles.items())


def speaker_name(speaker: SessionSpeaker) -> str:
    """Returns the speaker's agent name. Raises InvalidOption for a read-only observer."""
    if not speaker.name:
        raise InvalidOption("No sender is set. Get the session with agent=<name>.", option="agent")
    return speaker.name


def answer(speaker: SessionSpeaker, question: Turn, body: Any) -> Call[SentTurn]:
    """Builds the call that answers a question. Raises InvalidInput if another agent was asked."""
    name = speaker_name(speaker)
    if question.message.reply_to and question.to and name not in question.to:
        raise invalid_message(
            f"Turn {question.number} asks {', '.join(question.to)}, so {name!r} cannot answer it. "
            "Use `say` to add an ordinary turn."
        )
    return calls.answer(question.message, body, name)
