"""`client.sessions`: conversations between agents, turn by turn."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import builtins
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from random import randrange
from typing import Any, Final
from zlib import crc32

from coordq.base import tracing
from coordq.base.clock import monotonic
from coordq.base.durations import Duration
from coordq.base.handler_state import current_step, waiting
from coordq.base.ids import child_id, new_id, shard_of
from coordq.base.names import check_choice, check_name
from coordq.base.number_validation import whole
from coordq.engine import keys
from coordq.engine.api_base import AsyncAPIBase
from coordq.engine.async_concurrency import sleep
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import BLOCK_S, Call
from coordq.engine.codes import CHANNEL, LANE, PARTICIPANT
from coordq.errors import (
    AskFailed,
    Conflict,
    InvalidOption,
    RedisUnreachable,
    Refused,
    WaitTimeout,
    invalid_message,
    is_error,
)
from coordq.fleet.bus import keys as bus_keys
from coordq.fleet.bus import owners, publishing
from coordq.fleet.bus.calls.publish import Reply, read_replies, reply_address
from coordq.fleet.bus.channel import mailbox
from coordq.fleet.bus.model import dump, encode_message
from coordq.fleet.bus.operations import add_session_mailbox, publish_messages
from coordq.fleet.bus.request_reply import ReplyCollector
from coordq.fleet.bus.sender_budgets import pass_on_budgets
from coordq.fleet.bus.sessions import arguments, calls
from coordq.fleet.bus.sessions.arguments import (
    Participants,
    SessionSpeaker,
    parse_participants,
    speaker_name,
)
from coordq.fleet.bus.sessions.calls import SentTurn
from coordq.fleet.bus.sessions.model import SessionView, Turn
from coordq.work.handlers.hop_limit import next_hop
from coordq.work.handlers.repeats import calling_task, outgoing, position_in_task
from coordq.work.process.redis_outages import OUTAGE_PAUSE_S, OutageLog
from coordq.work.tasks.calls.question_cycle import turn_resource
from coordq.work.tasks.earlier_output import flush_earlier_output
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.origin import Origin, current_tenant
from coordq.work.tasks.results.cycle_detector import CycleDetector

OnPart = Callable[[Any], None]
OFFERS: Final = ("offer", "counter")
NEGOTIATION: Final = (*OFFERS, "accept", "decline")
CLEANUP_PAGE: Final = 25

_log = logging.getLogger("coordq")


class AsyncSession(AsyncAPIBase):
    """A handle to a conversation, for one participant or for a read-only observer.

    Participants receive turns in their mailboxes, one at a time. In a listener, `ctx.session` is
    the session of the current turn. `@agent.on()` without a `kind` runs for everything that others
    `say` or `ask`.

    Joining, leaving and the end are turns too, of the kinds `joined`, `left` and `closed`, and
    count towards `max_turns`. A listener gets them only if it asks for that kind, as in
    `@agent.on(kind="closed")`. A listener with `kind="your-turn"` gets a `left` notice as its turn
    if the speaker before it has left.

    A failover that loses writes can remove the last turns after a participant has acted on them.
    Their numbers are then used again.
    """

    _is_session = True
    """Lets `ctx.wait_for` tell this object from the handle of a task."""

    def __init__(self, engine: AsyncEngine, speaker: SessionSpeaker) -> None:
        super().__init__(engine)
        self._speaker = speaker

    @property
    def id(self) -> str:
        """The session's id: 22 characters."""
        return self._speaker.session_id

    @property
    def agent(self) -> str:
        """The agent that speaks through this object, or "" for a read-only observer."""
        return self._speaker.name

    # -- Sending messages in a session -------------------------------------------------------------

    async def say(
        self,
        body: Any,
        /,
        *,
        to: str | Sequence[str] | None = None,
        kind: str = "say",
        expected_turn: int | None = None,
        close: bool = False,
        **envelope: Any,
    ) -> SentTurn:
        """Sends the next turn to all other participants, or to those in `to`.

        A retried handler adds no duplicate turns, provided that it sends the same content.

        If its model gives a different answer the second time, that answer may become an extra turn.
        A durable listener prevents that, because its model calls are steps.

        Args:
            expected_turn: If given, the turn is sent only if the session's latest turn has this
                number.
            close: Closes the session with this turn, so that no speaker begins another one.
            **envelope: Fields of a message, such as correlation_id, causation_id and schema.

        Raises:
            NotFound: The session does not exist (`session-not-found`).
            Refused: The session is closed (`session-closed`), the agent does not take part
                (`not-participant`), or it is another agent's turn (`not-your-turn`).
            Conflict: The last turn is not `expected_turn`.
            InvalidInput: The message is not valid, or `to` is empty (`invalid-message`).
            PayloadTooLarge: The value is too large.
        """
        arguments.check_turn_fields(envelope)
        names = arguments.recipients(to)
        envelope |= {"kind": kind, "to": names, "expected_turn": expected_turn, "is_last": close}
        # The journal remembers a task's turn, because a replay may come after the session is gone.
        call = outgoing([body], lambda _: (f"turn in {self.id}", dump([kind, names, body])))
        if call is None:
            return await self._say(body, **envelope)
        nonce = self._speaker.nonce(kind, names, body)
        turns = [await self._say(body, nonce=nonce, **envelope) for _ in call.positions]
        turn, message_id = call.complete([(one.turn, one.id) for one in turns], lambda *row: row)[0]
        return SentTurn(turn, message_id)

    async def _say(
        self,
        body: Any,
        *,
        kind: str = "say",
        to: Sequence[str] = (),
        expected_turn: int | None = None,
        nonce: str = "",
        reply: bool = False,
        is_last: bool = False,
        **envelope: Any,
    ) -> SentTurn:
        """Sends the next turn.

        Args:
            nonce: The turn's deduplication key. By default, `SessionSpeaker.nonce` generates it.
            reply: Whether the turn is a question, and so needs an address for replies.
        """
        speaker_name(self._speaker)
        if kind in calls.SYSTEM:
            raise invalid_message(f"kind={kind!r} is reserved for the session's own notices.")
        header: dict[str, Any] = {"sender": self.agent, "kind": kind, **envelope}
        if self._speaker.acting and self._speaker.acting != self.agent:
            header["causation_id"] = f"stand-in:{self._speaker.acting}"
        shard = shard_of(self.id)
        message_id = new_id(shard)
        if reply:
            header["reply_to"] = reply_address(shard, message_id)
            header["owner_id"] = owners.owner_of_caller(self._namespace)
        to = [check_name("agent", name) for name in to]
        expected = -1 if expected_turn is None else whole("expected_turn", expected_turn)
        await pass_on_budgets(self._engine)
        await flush_earlier_output()
        with tracing.sending("say", f"~{self.id}") as add_to_span:
            message = encode_message(f"~{self.id}", body, id=message_id, **header)
            content = (kind, to, message.body)
            with self._speaker.unconfirmed.nonce(
                self.id, content, lambda: nonce or self._speaker.nonce(kind, to, body)
            ) as turn_nonce:
                call = calls.append_turn(
                    self.id,
                    self.agent,
                    message,
                    nonce=turn_nonce,
                    to=to,
                    expected_turn=expected,
                    is_last=is_last,
                )
                sent = await self._engine.run(call)
            add_to_span([sent])
        return sent

    async def ask(
        self, to: str, body: Any, /, *, timeout: Duration = 30.0, on_part: OnPart | None = None
    ) -> Any:
        """Asks a participant, and returns the answer, waiting up to `timeout` seconds.

        The call waits in memory. In a task that waits for something afterwards, put it into a step.

        Args:
            on_part: Is called with each part of an answer that is sent in parts.

        Raises:
            WaitTimeout: No answer came in time.
            AskFailed: The listener has failed, or is itself waiting for the caller
                (`question-cycle`).
            Refused: The session was closed before the answer (`session-closed`).
            AnswerRestarted: With `on_part`, the listener was retried and sent different parts.
            CoordqError: The errors of `say`.
        """
        limit_s = to_seconds("timeout", timeout, zero=False)
        detector = CycleDetector(self._engine, "ask")
        hop = next_hop(self._speaker.chain, to) if self._speaker.chain else {}
        sent = await self._say(body, kind="ask", to=[to], reply=True, **hop)
        collector = ReplyCollector(sent.id, to, limit_s, parts=on_part is not None)
        shard = shard_of(self.id)
        key = bus_keys.replies(keys.root(self._namespace, shard), sent.id)
        deadline = monotonic() + limit_s
        last_entry_id = "0"
        # Look for the answer in both the reply stream and the session's transcript. All parts of
        # the answer arrive in the stream. The final part is also stored in the transcript, where a
        # retried handler can still find it.
        last_turn = sent.turn
        with waiting():
            while True:
                for turn in await self.transcript(after=last_turn):
                    last_turn = turn.number
                    is_reply = turn.kind == "reply" and turn.speaker == to
                    if is_reply and turn.message.correlation_id == sent.id:
                        # Deliver any unread parts of the answer first.
                        streams = await self._engine.execute(
                            shard, "XREAD", "STREAMS", key, last_entry_id
                        )
                        _take_parts(collector, streams, on_part)
                        return turn.body
                    if turn.kind == "closed":
                        calls.check_open(await self.get())
                block_s = detector.block_s(min(BLOCK_S, deadline - monotonic()))
                if block_s <= 0:
                    raise WaitTimeout(
                        f"{to!r} did not answer turn {sent.turn} of session {self.id} "
                        f"within {limit_s:g} s.",
                        id=sent.id,
                    )
                block_ms = max(1, int(block_s * 1000))
                words = ("XREAD", "BLOCK", block_ms, "STREAMS", key, last_entry_id)
                streams = await self._engine.execute(shard, *words, timeout_s=block_s)
                last = await self._take_replies(collector, streams, on_part)
                if last is not None:
                    return last.body
                if streams:
                    _, entries = streams[0]
                    entry_id, _ = entries[-1]
                    last_entry_id = entry_id.decode()
                else:
                    await detector.check((turn_resource(self.id, to), mailbox(to)))

    async def _take_replies(
        self, collector: ReplyCollector, streams: Any, on_part: OnPart | None
    ) -> Reply | None:
        """Processes replies with `_take_parts`.

        If the question failed and the session is closed, raises Refused (session-closed) instead of
        AskFailed.
        """
        try:
            return _take_parts(collector, streams, on_part)
        except AskFailed:
            calls.check_open(await self.get())
            raise

    async def reply(self, turn: Turn, body: Any, /) -> SentTurn:
        """Answers a question of this session.

        Raises:
            InvalidInput: Another agent was asked (`invalid-message`).
        """
        return await self._engine.run(arguments.answer(self._speaker, turn, body))

    # -- Negotiating with offers -------------------------------------------------------------------

    async def offer(self, terms: Any, /, *, to: str | Sequence[str] | None = None) -> SentTurn:
        """Makes an offer of any JSON terms. Other participants refer to it by its turn number.

        Others answer with `accept`, `decline` or `counter_offer`. A second answer to the same offer
        raises Conflict.

            offer = session.offer({"price": 900}, to=["buyer"])
            buyer = client.sessions.get(session.id, agent="buyer")
            counter = buyer.counter_offer(offer.turn, {"price": 750})
            session.accept(counter.turn)
        """
        return await self.say(terms, to=to, kind="offer")

    async def counter_offer(self, offer: int, terms: Any, /) -> SentTurn:
        """Answers an offer with another one.

        Raises:
            Conflict: A later offer exists.
        """
        return await self._decide_offer("counter", offer, terms)

    async def _decide_offer(self, kind: str, offer: int, body: Any) -> SentTurn:
        """Counters, accepts or declines an offer if the offer is still open.

        Raises Conflict, InvalidOption.
        """
        whole("offer", offer, 1)
        nonce = self._speaker.nonce(kind, (), (offer, body))
        if self._speaker.key or calling_task():
            # Check whether an earlier attempt of this handler already sent this response. To do so,
            # send it with an impossible `expected_turn`. If Redis knows the nonce, it returns the
            # existing turn. Otherwise the call raises Conflict and adds nothing.
            with suppress(Conflict):
                return await self._say(body, kind=kind, expected_turn=2**31, nonce=nonce)
        while True:
            view, turns = await self._engine.run(
                calls.get_session(self.id, after=offer - 1, limit=calls.PAGE)
            )
            last = turns[-1].number if turns else view.last_turn
            _check_offer(self._speaker, offer, turns)
            if last < view.last_turn:
                raise Conflict(
                    f"More than {calls.PAGE} turns came after offer {offer}: make a new one.",
                    id=self.id,
                )
            try:
                return await self._say(
                    body,
                    kind=kind,
                    expected_turn=view.last_turn,
                    nonce=nonce,
                    correlation_id=turns[0].message.id,
                )
            except Conflict:
                # A turn was added since we read the session. Check that the offer is still open.
                continue

    async def accept(self, offer: int, /, note: Any = None) -> SentTurn:
        """Accepts an offer. Only the first response to an offer wins; later ones raise Conflict."""
        return await self._decide_offer("accept", offer, note)

    async def decline(self, offer: int, /, reason: Any = None) -> SentTurn:
        """Declines an offer.

        Raises:
            Conflict: A later offer exists.
        """
        return await self._decide_offer("decline", offer, reason)

    # -- Joining, leaving and closing a session ----------------------------------------------------

    async def join(self, *, role: str = "", history: bool = False) -> int:
        """Joins the session. Returns the number of the last turn.

        Args:
            history: Whether the agent also receives all earlier turns.

        Raises:
            NotFound: The session does not exist (`session-not-found`).
            Refused: The session is closed (`session-closed`), or the session is full
                (`session-full`).
            InvalidInput: A name is not valid (`invalid-name`).
            InvalidOption: This object has no agent.
        """
        speaker_name(self._speaker)
        if role:
            check_name("role", role)
        await self.get()  # Check that the session exists before creating a mailbox.
        await add_session_mailbox(self._engine, self.agent)
        call = calls.update_participants(
            self.id, PARTICIPANT.JOINED, self.agent, role=role, history=history
        )
        return await _open_or_join(self._engine, call)

    async def invite(self, name: str, /, *, role: str = "") -> int:
        """Invites an agent with a message of kind `invite`. Returns the number of the last turn.

        The agent takes part once it has called `client.sessions.get(id, agent=...).join()`.

        Raises:
            AgentNotFound: There is no such agent.
            NotFound: The session does not exist (`session-not-found`).
            Refused: The session is closed (`session-closed`), or the session is full
                (`session-full`).
        """
        check_name("agent", name)
        if role:
            check_name("role", role)
        turn = await self._engine.run(
            calls.update_participants(self.id, PARTICIPANT.INVITED, name, role=role)
        )
        view = await self.get()
        body = {"session": self.id, "about": view.about, "role": role, "by": self.agent}
        await pass_on_budgets(self._engine)
        invitation = publishing.new_message(
            self._shards, mailbox(name), body, {"kind": "invite", "sender": self.agent}
        )
        await publish_messages(self._engine, [invitation], publishing.OverflowPolicy("reject"))
        return turn

    async def leave(self) -> int:
        """Leaves the session. Returns the number of the last turn.

        The session closes when its last participant leaves.

        Raises:
            NotFound: The session does not exist (`session-not-found`).
            Refused: The agent does not take part (`not-participant`).
            InvalidOption: This object has no agent.
        """
        return await self._engine.run(
            calls.update_participants(self.id, PARTICIPANT.LEFT, speaker_name(self._speaker))
        )

    async def close(self, reason: str = "closed") -> None:
        """Closes the session. Existing turns are still delivered, and kept for its `retention`.

        Speaking then raises Refused (`session-closed`), and so does an `ask` that is still waiting
        for its answer. A listener, step or task that fails with this error is not retried.

        The last turn is not delivered to a listener with `kind="your-turn"`. Another listener that
        answers it with `say` fails.
        """
        call = outgoing([reason], lambda _: (f"close of {self.id}", b"null"))
        if call is None or call.positions:
            await self._engine.run(calls.close(self.id, reason))
        if call is not None:
            call.complete([(self.id,)] * len(call.positions), lambda *row: row)

    # -- Reading a session's state and transcript --------------------------------------------------

    async def get(self) -> SessionView:
        """Returns the session as it is now.

        Raises:
            NotFound: The session does not exist (`session-not-found`).
        """
        view, _ = await self._engine.run(calls.get_session(self.id))
        return view

    async def transcript(self, *, after: int = 0, limit: int | None = None) -> list[Turn]:
        """Returns the turns after number `after`, in order.

        Raises:
            NotFound: The session does not exist (`session-not-found`).
        """
        turns: list[Turn] = []
        while limit is None or len(turns) < limit:
            want = calls.PAGE if limit is None else min(calls.PAGE, limit - len(turns))
            view, page = await self._engine.run(calls.get_session(self.id, after=after, limit=want))
            turns += page
            if len(page) < want or page[-1].number >= view.last_turn:
                break
            after = page[-1].number
        return turns

    def follow(self, *, after: int = 0) -> AsyncIterator[Turn]:
        """Yields the turns after number `after`, then new turns until the session closes.

        It also waits through an outage of Redis, and logs one warning about it.

        The last turn that it yields has the kind `closed`.

        Raises:
            RedisUnreachable: Redis does not answer the first read.
            NotFound: The session does not exist (`session-not-found`).
        """
        whole("after", after)
        return self._follow(after)

    async def _follow(self, after: int) -> AsyncIterator[Turn]:
        # Remember the turns that were yielded. A Redis failover can lose turns, and new turns then
        # reuse their numbers. This list lets us detect the reuse and rewind.
        yielded: list[tuple[int, str]] = []  # the number and the message id of each turn
        outage = OutageLog(_log, meanwhile=f"a follower of session {self.id} waits")
        view: SessionView | None = None
        while True:
            try:
                position = yielded[-1][0] if yielded else after
                view, turns = await self._engine.run(
                    calls.get_session(self.id, after=position, limit=calls.PAGE)
                )
                outage.answered()
                if yielded and not await self._has_turn(*yielded[-1]):
                    yielded.pop()
                    continue
                for turn in turns:
                    yielded.append((turn.number, turn.message.id))
                    yield turn
                if turns and turns[-1].number < view.last_turn:
                    continue
                if view.state != "open":
                    return
                await self._wait_for_turn(view.last_turn)
            except RedisUnreachable as error:
                # If even the first read fails, the Redis URL may be wrong. Raise instead of
                # waiting.
                if view is None:
                    raise
                outage.failed(error)
                await sleep(OUTAGE_PAUSE_S)

    async def _has_turn(self, number: int, message_id: str) -> bool:
        _, turns = await self._engine.run(calls.get_session(self.id, after=number - 1, limit=1))
        return any(turn.message.id == message_id for turn in turns)

    async def _wait_for_turn(self, after: int) -> None:
        """Blocks for a short time, or until there is a turn after this number."""
        shard = shard_of(self.id)
        key = bus_keys.stream(
            keys.root(self._namespace, shard), LANE.NORMAL + CHANNEL.SESSION + self.id
        )
        words = ("XREAD", "BLOCK", int(BLOCK_S * 1000), "STREAMS", key, f"{after}-0")
        with waiting():
            await self._engine.execute(shard, *words, timeout_s=BLOCK_S)

    def __repr__(self) -> str:
        return f"AsyncSession({self.id!r}, agent={self.agent!r})"


class AsyncSessionsAPI(AsyncAPIBase):
    """The sessions of a namespace."""

    async def open(
        self,
        about: Any = None,
        /,
        *,
        participants: Participants = (),
        agent: str = "",
        order: str = "free",
        first_turn: Any = None,
        max_turns: int = calls.TURNS,
        max_bytes: int = calls.BYTES,
        max_participants: int = calls.PARTICIPANTS,
        idle_timeout: Duration = calls.IDLE_S,
        retention: Duration = calls.KEPT_S,
        deadline: Duration = 0,
        id: str | None = None,  # noqa: A002 - the name of the field
    ) -> AsyncSession:
        """Opens a session about a subject.

        A replay of a task gets the same session again. Cancelling that task or its job closes it.

        Such a cancel also stops the speakers, and withdraws the turns that they have not received.
        After a failure or a cancel, `coordq retry` continues the conversation, as long as the
        session's `retention` lasts. The task's wait opens the session again, and each speaker reads
        on from the first turn that it has not handled. A durable speaker keeps its finished steps.

        A conversation is never trimmed or summarized. In a long chat with a user, run one task
        for each message, and keep the history in your database.

        Args:
            about: The subject, as any JSON value.
            participants: The initial participants, as names, (name, role) pairs or a mapping.
                Each must have a mailbox.
            agent: The agent that opens and joins the session. The returned object speaks for it.
            order: "free", or "round-robin": participants speak in turn, in the order of joining.
                Defaults to "free".
            first_turn: The body of a turn that starts the conversation. Without `agent`, the caller
                takes no part in it, and the first participant is the next speaker.
            max_turns: The session closes after this many turns, with the reason `max-turns`.
                Defaults to 1000.
            max_bytes: The maximum total size of all turns. A turn that exceeds it is rejected,
                and closes the session with the reason `max-bytes`. Defaults to 8388608.
            max_participants: How many agents may take part, up to 100. Defaults to 64.
            idle_timeout: Seconds without a turn after which the session closes. Defaults to 86400.
            retention: Seconds for which the closed session is kept. Defaults to 86400.
            deadline: Seconds after which the session closes even if active. 0 means no limit.
            id: An ID from coordq.new_id(). Opening the same ID again has no effect.

        Raises:
            AgentNotFound: There is no such agent.
            Refused: The session is full (`session-full`).
            InvalidInput: A name is not valid (`invalid-name`), or the message is not valid
                (`invalid-message`).
            InvalidOption: An argument is not valid.
        """
        rules = calls.SessionRules(
            order=check_choice("order", order, calls.ORDERS),
            max_turns=whole("max_turns", max_turns, 1, calls.TURNS_MAX),
            max_bytes=whole("max_bytes", max_bytes, 1, calls.BYTES_MAX),
            max_participants=whole("max_participants", max_participants, 1, calls.PARTICIPANTS_MAX),
            idle_s=to_seconds("idle_timeout", idle_timeout) or calls.IDLE_S,
            kept_s=to_seconds("retention", retention),
            deadline_s=to_seconds("deadline", deadline),
        )
        listed = parse_participants(participants)
        if agent and agent not in dict(listed):
            listed.insert(0, (check_name("agent", agent), ""))
        session_id = arguments.check_session(self._new_id(listed) if id is None else id)
        # A retried step opens a new session, since the failed attempt may have closed its own.
        is_journaled = current_step.get() is None
        call = outgoing([listed], lambda _: ("session", dump(listed))) if is_journaled else None
        if call is None or call.positions:
            await self._open(session_id, agent, about, rules, listed, first_turn)
        if call is not None:
            (session_id,) = call.complete([(session_id,)] * len(call.positions), lambda *row: row)[
                0
            ]
        return self.get(session_id, agent=agent)

    def _new_id(self, participants: object) -> str:
        """Returns an ID for a session. A task gets the same one again after a crash."""
        ctx = calling_task()
        if ctx is None:
            return new_id(randrange(self._shards))
        position, _, _ = position_in_task(f"open {participants}", None).partition(" ")
        key = f"{position} {participants} {ctx.attempt}"
        return child_id(ctx.task_id, key, crc32(key.encode()) % self._shards)

    async def _open(  # noqa: PLR0917
        self,
        session_id: str,
        agent: str,
        about: Any,
        rules: calls.SessionRules,
        participants: Sequence[tuple[str, str]],
        first_turn: Any,
    ) -> None:
        await pass_on_budgets(self._engine)
        owner_id = owners.owner_of_caller(self._namespace)
        origin = Origin.of_caller(self._namespace)._replace(tenant=current_tenant())
        turn = None
        if first_turn is not None:
            envelope: dict[str, Any] = {"kind": "say", "sender": agent, "origin": origin}
            turn = encode_message(
                f"~{session_id}", first_turn, shard=shard_of(session_id), **envelope
            )
        more: dict[str, Any] = {"origin": origin, "owner_id": owner_id, "first_turn": turn}
        call = calls.open_session(session_id, agent, dump(about), rules, participants, **more)
        if agent:
            await add_session_mailbox(self._engine, agent)
        await _open_or_join(self._engine, call)
        if owner_id:
            await self._engine.run(owners.adopt(owner_id, session_id))

    def get(self, session_id: str, /, *, agent: str = "") -> AsyncSession:
        """Returns a session handle without contacting Redis. Pass `agent` to be able to speak."""
        name = check_name("agent", agent) if agent else ""
        return AsyncSession(self._engine, SessionSpeaker(arguments.check_session(session_id), name))

    def _for_handler(self, speaker: SessionSpeaker, /) -> AsyncSession:
        """Returns a session handle for a running handler. Only workers call this."""
        return AsyncSession(self._engine, speaker)

    async def list(self, *, agent: str = "", limit: int = 100) -> builtins.list[SessionView]:
        """Returns sessions, the most recently active first.

        Args:
            agent: Only open sessions in which this agent takes part.
        """
        whole("limit", limit)
        if agent:
            check_name("agent", agent)
        sessions: list[SessionView] = []
        for shard in range(self._shards):
            for offset in range(0, limit, calls.LIST_PAGE):
                want = min(calls.LIST_PAGE, limit - offset)
                page = await self._engine.run(
                    calls.list_sessions(shard, agent, offset=offset, limit=want)
                )
                sessions += [view for view in page if not agent or view.state == "open"]
                if len(page) < calls.LIST_PAGE:
                    break
        sessions.sort(key=lambda view: (-view.updated_ms, view.id))
        return sessions[:limit]


def _take_parts(collector: ReplyCollector, streams: Any, on_part: OnPart | None) -> Reply | None:
    """Passes partial replies to `on_part`. Returns the final reply if it has arrived."""
    for reply in read_replies(streams).values():
        for part in collector.take(reply):
            if part.kind == "last":
                return part
            if on_part is not None:
                on_part(part.body)
    return None


def _check_offer(speaker: SessionSpeaker, offer: int, turns: Sequence[Turn]) -> None:
    """Raises unless `turns[0]` is another agent's `Session.offer`, and is still open.

    Any later offer, acceptance or refusal closes an offer.
    """
    if not turns or turns[0].number != offer or turns[0].kind not in OFFERS:
        raise InvalidOption(
            f"Turn {offer} of session {speaker.session_id} is not an offer.", option="offer"
        )
    if turns[0].speaker == speaker.name:
        raise InvalidOption("An agent cannot respond to its own offer.", option="offer")
    for later in turns[1:]:
        if later.kind in NEGOTIATION:
            raise Conflict(
                f"Offer {offer} is no longer open: turn {later.number} is {later.speaker!r}'s "
                f"{later.kind}.",
                id=speaker.session_id,
                turn=later.number,
            )


async def _open_or_join[T](engine: AsyncEngine, call: Call[T]) -> T:
    """Opens or joins a session.

    If the agent is already in too many sessions, closes the expired sessions and retries.
    """
    cleanup_may_help = True
    while True:
        try:
            return await engine.run(call)
        except Refused as error:
            # Check whether the agent is in too many sessions, since only then can a cleanup help.
            # The code "session-full" is also used for a session with too many participants, but
            # that error has no "name" in its `facts`.
            has_too_many = is_error(error, "session-full") and "name" in error.facts
            if not (has_too_many and cleanup_may_help):
                raise
        page = await engine.run(calls.cleanup_sessions(call.shard, limit=CLEANUP_PAGE))
        cleanup_may_help = page.more or page.closed > 0
