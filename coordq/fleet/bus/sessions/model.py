"""The state of sessions, and their turns."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.json_fields import JSONFields, read_json
from coordq.base.untrusted_data import count_or_zero, none_if_damaged
from coordq.engine.call import as_dict, as_text, chunks
from coordq.engine.codes import ENTRY_FIELD, PARTICIPANT
from coordq.fleet.bus.model import Message, read_message

_STATES: Final = {
    PARTICIPANT.JOINED: "joined",
    PARTICIPANT.INVITED: "invited",
    PARTICIPANT.LEFT: "left",
}


@dataclass(frozen=True, slots=True)
class Participant(JSONFields):
    """A present, invited or former participant."""

    name: str
    state: str
    """The participant's state: joined, invited or left."""
    role: str
    since_turn: int
    """The session's last turn number at the time when the participant entered this state."""
    delivered: int = 0
    """The number of the last turn that was delivered."""
    pending: int = 0
    """The number of turns that this participant has received but not acknowledged."""


@dataclass(frozen=True, slots=True)
class Turn:
    """A turn of a session."""

    number: int
    """The position of the turn in the session, starting at 1."""
    speaker: str
    """The agent that spoke, or "" for turns that coordq adds, such as the closing notice."""
    to: tuple[str, ...] | None
    """The recipients; None for all participants. Empty for a reply, which goes to the requester."""
    message: Message

    @property
    def kind(self) -> str:
        """The kind of turn, such as "say", "ask", "reply", "offer", "joined" or "closed".

        You can also use custom kinds.
        """
        return self.message.kind

    @property
    def body(self) -> Any:
        """The body of the message."""
        return self.message.body

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON."""
        fields = self.message
        return {
            "turn": self.number,
            "speaker": self.speaker,
            "to": None if self.to is None else list(self.to),
            "kind": fields.kind,
            "id": fields.id,
            "correlation_id": fields.correlation_id,
            "sent_ms": fields.sent_ms,
            "body": fields.body,
        }


@dataclass(frozen=True, slots=True)
class SessionView(JSONFields):
    """The state of a session."""

    id: str
    state: str
    """The session's state: open or closed."""
    about: Any
    """The subject of the session, as passed to `open`."""
    opened_by: str
    opened_ms: int
    closed_ms: int
    """When the session closed, in milliseconds since 1970, or 0 while it is open."""
    close_reason: str
    """Why the session was closed.

    This is the reason passed to `close`, or one of "empty", "idle", "deadline", "max-turns",
    "max-bytes", "speaker-failed" and "cancelled".

    "empty" means that the last participant has left. "speaker-failed" means that the `next_speaker`
    of a round-robin session has failed to answer: its turn has become a dead letter, or its task
    has failed or was cancelled.
    """
    order: str
    """Either "free" (anyone may speak at any time) or "round-robin" (participants take turns)."""
    next_speaker: str
    """The next speaker, if the order is round-robin."""
    last_turn: int
    """The number of the last turn."""
    bytes: int
    max_turns: int
    max_bytes: int
    max_participants: int
    deadline_ms: int
    """When the session closes at the latest, in milliseconds since 1970. 0 means no deadline."""
    participant_count: int = 0
    """Number of present participants."""
    participants: tuple[Participant, ...] = ()
    """The current, invited and former participants. `sessions.list` leaves this empty."""
    updated_ms: int = 0
    """When the last turn was added, in milliseconds since 1970. Only `sessions.list` sets this."""
    turn_to_answer: int = 0
    """The number of the turn that `next_speaker` has to answer."""
    job_id: str = ""
    """The job that opened the session, or "" if it was opened from outside a job."""
    tenant: str = ""

    @property
    def joined(self) -> tuple[str, ...]:
        """The names of present participants, in the order in which they joined."""
        return tuple(
            participant.name for participant in self.participants if participant.state == "joined"
        )


def _read_participants(flat: Sequence[str], counts: Sequence[Any]) -> tuple[Participant, ...]:
    """Parses the participants of a session, and returns them in the order of joining."""
    deliveries = {name: (int(sent), int(pending)) for name, sent, pending in chunks(counts, 3)}
    participants = []
    positions = {}
    for name, text in as_dict(flat).items():
        state, since_turn, position, role = text.split(" ", 3)
        delivered, pending = deliveries.get(name, (0, 0))
        participants.append(
            Participant(name, _STATES[state], role, int(since_turn), delivered, pending)
        )
        positions[name] = int(position)
    return tuple(sorted(participants, key=lambda participant: positions[participant.name]))


def _json_or_text(text: str) -> Any:
    try:
        return read_json(text)
    except ValueError:
        return text


def read_view(
    session_id: str,
    flat: Sequence[str],
    *,
    people: Sequence[str] = (),
    deliveries: Sequence[Any] = (),
    updated_ms: float = 0,
    participant_count: int | None = None,
) -> SessionView:
    """Reads a session from HASH bus:session:<id> and the reply of sessions/get.

    Args:
        participant_count: The number of participants, if `people` is not given.
    """
    fields = as_dict(flat)
    participants = _read_participants(people, deliveries)
    if participant_count is None:
        participant_count = sum(participant.state == "joined" for participant in participants)

    def number(field: str) -> int:
        return count_or_zero(fields.get(field))

    return SessionView(
        id=session_id,
        state=fields.get("state", ""),
        about=_json_or_text(fields.get("about") or "null"),
        opened_by=fields.get("by", ""),
        opened_ms=number("opened"),
        closed_ms=number("closed"),
        close_reason=fields.get("why", ""),
        order=fields.get("order", ""),
        next_speaker=fields.get("next", "") if fields.get("order") == "round-robin" else "",
        last_turn=number("turn"),
        bytes=number("bytes"),
        max_turns=number("turns"),
        max_bytes=number("most"),
        max_participants=number("people"),
        deadline_ms=number("until"),
        participant_count=participant_count,
        participants=participants,
        updated_ms=round(updated_ms),
        turn_to_answer=number("turn_to_answer"),
        job_id=fields.get("job", ""),
        tenant=fields.get("tenant", ""),
    )


@none_if_damaged
def read_turn(session_id: str, entry: bytes, flat: list[bytes]) -> Turn:
    """Decodes a turn. Returns None if the entry is malformed."""
    fields = dict(zip(as_text(flat[::2]), flat[1::2], strict=True))
    number = int(entry.partition(b"-")[0])
    header = fields[ENTRY_FIELD.HEADER]
    message = read_message(
        f"~{session_id}", "normal", header, fields[ENTRY_FIELD.BODY], turn=number
    )
    recipients = as_text(fields.get(ENTRY_FIELD.RECIPIENTS, "*"))
    to = None
    if recipients != "*":  # "*" stands for all participants, and "-" for none
        to = tuple(name for name in recipients.split() if name != "-")
    return Turn(number, as_text(fields.get(ENTRY_FIELD.SPEAKER, "")), to, message)
