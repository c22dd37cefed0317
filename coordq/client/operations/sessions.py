"""Operations on sessions of more than one step, shared by both clients."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final, TypeVar
from uuid import uuid4

from coordq.blocking_waits import waiting
from coordq.bus import body as bodies
from coordq.bus import session as session_calls
from coordq.bus.channel import mailbox
from coordq.bus.consumer_group import ConsumerGroup
from coordq.bus.message import Message, encode_message
from coordq.bus.question_cycle import turn_resource
from coordq.bus.reply import Reply, read_reply, reply_address
from coordq.bus.session import SentTurn, SessionRules
from coordq.bus.session_view import SessionView, Turn
from coordq.client.operations import bus, publish
from coordq.client.operations.operation import BLOCK_S, Operation, RedisCommand
from coordq.client.request_reply import CycleDetector, ReplyCollector
from coordq.clock import monotonic
from coordq.content_hash import digest
from coordq.engine import bus_keys, keys
from coordq.engine.call import Call
from coordq.errors import (
    Conflict,
    InvalidInput,
    InvalidOption,
    NotFound,
    Refused,
    WaitTimeout,
    is_error,
)
from coordq.hops import next_hop
from coordq.ids import is_id, new_id, shard_of
from coordq.names import check_name
from coordq.number_validation import whole
from coordq.work.options import to_seconds

T = TypeVar("T")
CLEANUP_PAGE: Final = 25
Participants = Iterable[str | tuple[str, str]] | Mapping[str, str]
"""Names, or names with roles."""
OnPart = Callable[[Any], None]
OFFERS: Final = ("offer", "counter")
NEGOTIATION: Final = (*OFFERS, "accept", "decline")


@dataclass(slots=True)
class SessionSpeaker:
    """Who speaks in a session.

    A handler that says the same again uses the same nonces, so it repeats no turn.
    """

    session_id: str
    name: str
    key: str = ""
    """The same for all runs of a handler. "": nothing is repeated."""
    acting: str = ""
    """The stand-in that speaks for this agent, if one does."""
    handles: Message | None = None
    """The turn for which a listener runs."""
    _said: dict[str, tuple[int, str]] = field(default_factory=dict)
    """By recipients: how many turns this run has sent, and the hash of them all."""

    def nonce(self, kind: str, to: Sequence[str], body: Any) -> str:
        """Returns the nonce for the next turn: its position, and its content."""
        if not self.key:
            return uuid4().hex
        recipients = " ".join(sorted(to))
        amount, before = self._said.get(recipients, (0, recipients))
        content = digest(before, kind, body)
        self._said[recipients] = amount + 1, content
        return f"{self.key}:{amount + 1} {content}"


def check_session(session_id: object) -> str:
    """Returns `session_id` if it has the form of an id. Raises NotFound (session-not-found)."""
    if not isinstance(session_id, str) or not is_id(session_id):
        raise NotFound(
            f"{session_id!r:.60} is not a session: ids have 22 characters, as "
            "`coordq bus session list` shows.",
            code="session-not-found",
            id=session_id,
        )
    return session_id


def rules(**given: Any) -> SessionRules:
    """Builds the rules of a session. Raises InvalidOption."""
    order = given["order"]
    if order not in session_calls.ORDERS:
        raise InvalidOption(
            f"order={order!r}: use one of {', '.join(session_calls.ORDERS)}.", option="order"
        )
    spans = {name: to_seconds(name, given[name]) for name in ("idle", "keep", "deadline")}
    return SessionRules(
        order=order,
        max_turns=whole("turns", given["turns"], 1, session_calls.TURNS_MAX),
        max_bytes=whole("max_bytes", given["max_bytes"], 1, session_calls.BYTES_MAX),
        max_participants=whole("max_people", given["max_people"], 1, session_calls.PEOPLE_MAX),
        idle_s=spans["idle"] or session_calls.IDLE_S,
        kept_s=spans["keep"],
        deadline_s=spans["deadline"],
    )


def parse_participants(given: Participants) -> list[tuple[str, str]]:
    """Returns names and roles, each once. Raises InvalidInput (invalid-name), InvalidOption."""
    if isinstance(given, str):
        raise InvalidOption(f"participants={given!r}: give a list of names.", option="participants")
    pairs = given.items() if isinstance(given, Mapping) else given
    people: dict[str, str] = {}
    for one in pairs:
        name, role = (one, "") if isinstance(one, str) else one
        people[check_name("agent", name)] = check_name("role", role) if role else ""
    return list(people.items())


def open_session(
    shards: int, speaker: SessionSpeaker, about: Any, *, how: SessionRules, people: Participants
) -> Operation[None]:
    """Opens a session. The agent that opens it takes part and has a mailbox from now on."""
    listed = parse_participants(people)
    if speaker.name and speaker.name not in dict(listed):
        listed.insert(0, (speaker.name, ""))
    text = bodies.dump(about)
    if speaker.name:
        yield from bus.add_group(shards, ConsumerGroup(mailbox(speaker.name)), only_new=True)
    yield from _open_or_join(
        session_calls.open_session(speaker.session_id, speaker.name, text, how, listed)
    )


def _open_or_join(call: Call[T]) -> Operation[T]:
    """Opens or joins a session. If an agent has too many, closes those whose time is over."""
    more = True
    while True:
        try:
            result: T = yield call
        except Refused as error:
            if not is_error(error, "session-full"):
                raise
            if not more or "name" not in error.facts:
                raise
        else:
            return result
        page = yield session_calls.cleanup_sessions(call.shard, limit=CLEANUP_PAGE)
        more = page.more or page.closed > 0


def _speaker_name(speaker: SessionSpeaker) -> str:
    """Returns who speaks, joins or leaves. Raises InvalidOption without an agent."""
    if not speaker.name:
        raise InvalidOption("No sender is set. Get the session with agent=<name>.", option="agent")
    return speaker.name


def join(shards: int, speaker: SessionSpeaker, role: str, *, history: bool) -> Operation[int]:
    """Joins a session. The agent has a mailbox from now on."""
    _speaker_name(speaker)
    if role:
        check_name("role", role)
    yield session_calls.get_session(
        speaker.session_id
    )  # raises session-not-found before a mailbox is created
    yield from bus.add_group(shards, ConsumerGroup(mailbox(speaker.name)), only_new=True)
    call = session_calls.update_participants(
        speaker.session_id, "j", speaker.name, role=role, history=history
    )
    return (yield from _open_or_join(call))


def leave(speaker: SessionSpeaker) -> Operation[int]:
    """Leaves a session."""
    turn: int = yield session_calls.update_participants(
        speaker.session_id, "l", _speaker_name(speaker)
    )
    return turn


def invite(shards: int, speaker: SessionSpeaker, name: str, role: str) -> Operation[int]:
    """Invites an agent with a message of kind `invite`."""
    check_name("agent", name)
    if role:
        check_name("role", role)
    turn: int = yield session_calls.update_participants(speaker.session_id, "i", name, role=role)
    view, _ = yield session_calls.get_session(speaker.session_id)
    body = {"session": speaker.session_id, "about": view.about, "role": role, "by": speaker.name}
    letter = publish.new_message(
        shards, mailbox(name), body, {"kind": "invite", "sender": speaker.name}
    )
    yield from publish.publish_messages("", shards, [letter], publish.OverflowPolicy("refuse"))
    return turn


def say(
    speaker: SessionSpeaker,
    body: Any,
    *,
    kind: str = "say",
    to: Sequence[str] = (),
    expected_turn: int | None = None,
    nonce: str = "",
    reply: bool = False,
    **envelope: Any,
) -> Operation[SentTurn]:
    """Sends the next turn."""
    _speaker_name(speaker)
    if kind in session_calls.SYSTEM:
        raise InvalidInput(
            f"kind={kind!r} is reserved for the session's own notices.", code="invalid-message"
        )
    header: dict[str, Any] = {"sender": speaker.name, "kind": kind, **envelope}
    if speaker.acting and speaker.acting != speaker.name:
        header["causation_id"] = f"stand-in:{speaker.acting}"
    shard = shard_of(speaker.session_id)
    message_id = new_id(shard)
    if reply:
        header["reply_to"] = reply_address(shard, message_id)
    to = [check_name("agent", name) for name in to]
    made = encode_message(f"~{speaker.session_id}", body, id=message_id, **header)
    turn: SentTurn = yield session_calls.append_turn(
        speaker.session_id,
        speaker.name,
        made,
        nonce=nonce or speaker.nonce(kind, to, body),
        to=to,
        expected_turn=-1 if expected_turn is None else whole("expected_turn", expected_turn),
    )
    return turn


def ask(
    namespace: str,
    speaker: SessionSpeaker,
    to: str,
    body: Any,
    *,
    limit_s: float,
    on_part: OnPart | None,
) -> Operation[Any]:
    """Asks a participant, and waits for the answer.

    Repeated after a crash it is the same question, unless that has failed.
    """
    detector = CycleDetector("ask")
    hop = next_hop(speaker.handles, to) if speaker.handles else {}
    sent: SentTurn = yield from say(speaker, body, kind="ask", to=[to], reply=True, **hop)
    collector = ReplyCollector(sent.id, to, limit_s, parts=on_part is not None)
    shard = shard_of(speaker.session_id)
    key = bus_keys.replies(keys.root(namespace, shard), sent.id)
    deadline, after, read = monotonic() + limit_s, "0", sent.turn
    with waiting():
        while True:
            for turn in (yield from transcript(speaker.session_id, read, None)):
                read = turn.number
                if (turn.kind, turn.speaker, turn.message.correlation_id) == ("reply", to, sent.id):
                    # parts of it may not have been read yet
                    entries = yield RedisCommand(shard, ("XREAD", "STREAMS", key, after))
                    _take_parts(collector, entries, on_part)
                    return turn.body
            block = detector.block_s(min(BLOCK_S, deadline - monotonic()))
            if block <= 0:
                raise WaitTimeout(
                    f"{to!r} did not answer turn {sent.turn} of session {speaker.session_id} "
                    f"within {limit_s:g} s.",
                    id=sent.id,
                )
            words = ("XREAD", "BLOCK", max(1, int(block * 1000)), "STREAMS", key, after)
            entries = yield RedisCommand(shard, words, timeout_s=block)
            if (last := _take_parts(collector, entries, on_part)) is not None:
                return last.body
            if entries:
                after = entries[0][1][-1][0].decode()
            else:
                yield from detector.check((turn_resource(speaker.session_id, to), mailbox(to)))


def _take_parts(collector: ReplyCollector, entries: Any, on_part: OnPart | None) -> Reply | None:
    """Passes on the parts of an answer. Returns the last one if it has come."""
    for _, fields in entries[0][1] if entries else []:
        for part in collector.take(read_reply(fields)):
            if part.kind == "last":
                return part
            if on_part is not None:
                on_part(part.body)
    return None


def answer(speaker: SessionSpeaker, question: Turn, body: Any) -> Call[SentTurn]:
    """Answers a question. Raises InvalidInput (invalid-message) if it was put to somebody else."""
    name = _speaker_name(speaker)
    if question.message.reply_to and question.to and name not in question.to:
        raise InvalidInput(
            f"Turn {question.number} asks {', '.join(question.to)}, so {name!r} cannot answer it. "
            "Use `say` to add something.",
            code="invalid-message",
        )
    return session_calls.answer(question.message, body, name)


def transcript(session_id: str, after: int, limit: int | None) -> Operation[list[Turn]]:
    """Reads the turns after a number, page by page, up to a limit."""
    found: list[Turn] = []
    while limit is None or len(found) < limit:
        want = session_calls.PAGE if limit is None else min(session_calls.PAGE, limit - len(found))
        view, page = yield session_calls.get_session(session_id, after=after, limit=want)
        found += page
        if len(page) < want or page[-1].number >= view.last_turn:
            break
        after = page[-1].number
    return found


def next_turns(namespace: str, session_id: str, after: int) -> Operation[tuple[list[Turn], bool]]:
    """Waits for the turns after a number. Returns them, and whether more may come."""
    shard = shard_of(session_id)
    key = bus_keys.stream(keys.root(namespace, shard), f"n~{session_id}")
    while True:
        view, turns = yield session_calls.get_session(
            session_id, after=after, limit=session_calls.PAGE
        )
        ended = view.state != "open"
        if turns or ended:
            return turns, bool(turns) and (not ended or turns[-1].number < view.last_turn)
        words = ("XREAD", "BLOCK", int(BLOCK_S * 1000), "STREAMS", key, f"{view.last_turn}-0")
        with waiting():
            yield RedisCommand(shard, words, timeout_s=BLOCK_S)


def decide_offer(speaker: SessionSpeaker, kind: str, offer: int, body: Any) -> Operation[SentTurn]:
    """Counters, accepts or declines an offer if it is still the last one.

    Raises Conflict, InvalidOption.
    """
    whole("offer", offer, 1)
    nonce = speaker.nonce(kind, (), (offer, body))
    if speaker.key:
        # No session has so many turns: this only finds the decision of an earlier run.
        with suppress(Conflict):
            return (yield from say(speaker, body, kind=kind, expected_turn=2**31, nonce=nonce))
    while True:
        view, turns = yield session_calls.get_session(
            speaker.session_id, after=offer - 1, limit=session_calls.PAGE
        )
        last = turns[-1].number if turns else view.last_turn
        _check_offer(speaker, offer, turns)
        if last < view.last_turn:
            raise Conflict(
                f"More than {session_calls.PAGE} turns came after offer {offer}: make a new one.",
                id=speaker.session_id,
            )
        try:
            sent: SentTurn = yield from say(
                speaker,
                body,
                kind=kind,
                expected_turn=view.last_turn,
                nonce=nonce,
                correlation_id=turns[0].message.id,
            )
        except Conflict:
            continue  # another turn came first: check again
        return sent


def _check_offer(speaker: SessionSpeaker, offer: int, turns: Sequence[Turn]) -> None:
    if not turns or turns[0].number != offer or turns[0].kind not in OFFERS:
        raise InvalidOption(
            f"Turn {offer} of session {speaker.session_id} is not an offer.", option="offer"
        )
    if turns[0].speaker == speaker.name:
        raise InvalidOption("An agent cannot decide about its own offer.", option="offer")
    for later in turns[1:]:
        if later.kind in NEGOTIATION:
            raise Conflict(
                f"Offer {offer} is no longer open: turn {later.number} is {later.speaker!r}'s "
                f"{later.kind}.",
                id=speaker.session_id,
                turn=later.number,
            )


def list_sessions(shards: int, name: str, limit: int) -> Operation[list[SessionView]]:
    """Reads sessions, the most recently active first."""
    whole("limit", limit)
    if name:
        check_name("agent", name)
    found: list[SessionView] = []
    for shard in range(shards):
        offset = 0
        while offset < limit:
            want = min(session_calls.PAGE, limit - offset)
            page: list[SessionView] = yield session_calls.list_sessions(
                shard, name, offset=offset, limit=want
            )
            found += [view for view in page if not name or view.state == "open"]
            offset += len(page)
            if len(page) < session_calls.PAGE:
                break
    found.sort(key=lambda view: (-view.updated_ms, view.id))
    return found[:limit]


def positive_seconds(option: str, value: float | timedelta) -> float:
    """Returns a time in seconds. Raises InvalidOption (invalid-time)."""
    return to_seconds(option, value, zero=False)
