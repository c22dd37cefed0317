"""`client.sessions`: conversations between agents, turn by turn."""

from __future__ import annotations

import builtins
from collections.abc import AsyncIterator, Sequence
from datetime import timedelta
from random import randrange
from typing import Any

from coordq.bus import session as session_calls
from coordq.bus.session import SentTurn
from coordq.bus.session_view import SessionView, Turn
from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.operations import sessions
from coordq.client.operations.sessions import OnPart, Participants, SessionSpeaker
from coordq.engine.async_engine import AsyncEngine
from coordq.ids import new_id
from coordq.names import check_name
from coordq.number_validation import whole


class AsyncSession(AsyncAPIBase):
    """A conversation, as one participant uses it, or somebody who only reads it."""

    def __init__(self, engine: AsyncEngine, speaker: SessionSpeaker) -> None:
        super().__init__(engine)
        self._speaker = speaker

    @property
    def id(self) -> str:
        """The session's id: 22 characters."""
        return self._speaker.session_id

    @property
    def agent(self) -> str:
        """The agent that speaks through this object; "" for somebody who only reads."""
        return self._speaker.name

    # -- speak ---------------------------------------------------------------------------------

    async def say(
        self,
        body: Any,
        /,
        *,
        to: Sequence[str] = (),
        kind: str = "say",
        expected_turn: int | None = None,
        **envelope: Any,
    ) -> SentTurn:
        """Sends the next turn to all other participants, or to those in `to`.

        expected_turn: the number that the last turn must have; else nothing is sent (Conflict).
        envelope: fields of a message, such as correlation_id, causation_id and schema.

        A handler that runs again adds no turns as long as it says the same again. Raises
        NotFound (session-not-found), Refused (session-closed, not-participant, not-your-turn,
        session-full), Conflict, InvalidInput (invalid-message), PayloadTooLarge.
        """
        return await self._run(
            sessions.say(
                self._speaker, body, kind=kind, to=to, expected_turn=expected_turn, **envelope
            )
        )

    async def ask(
        self, to: str, body: Any, /, *, timeout: float = 30.0, on_part: OnPart | None = None
    ) -> Any:
        """Asks a participant, and returns the answer, waiting up to `timeout` seconds.

        on_part: is called with each part of an answer that is sent in parts.

        Raises WaitTimeout, AskFailed, AskFailed (question-cycle) in a listener for which `to` waits
        itself, AnswerRestarted as `client.bus.ask_stream` with `on_part`, and the errors of `say`.
        """
        limit_s = sessions.positive_seconds("timeout", timeout)
        return await self._run(
            sessions.ask(self._namespace, self._speaker, to, body, limit_s=limit_s, on_part=on_part)
        )

    async def reply(self, turn: Turn, body: Any, /) -> SentTurn:
        """Answers a question of this session.

        Raises InvalidInput (invalid-message) if another agent was asked.
        """
        return await self._engine.run(sessions.answer(self._speaker, turn, body))

    # -- negotiate -----------------------------------------------------------------------------

    async def offer(self, terms: Any, /, *, to: Sequence[str] = ()) -> SentTurn:
        """Makes an offer: any JSON. Others counter, accept or decline it by its turn."""
        return await self.say(terms, to=to, kind="offer")

    async def counter_offer(self, offer: int, terms: Any, /) -> SentTurn:
        """Answers an offer with another one. Raises Conflict if a later one exists."""
        return await self._run(sessions.decide_offer(self._speaker, "counter", offer, terms))

    async def accept(self, offer: int, /, note: Any = None) -> SentTurn:
        """Accepts an offer. Only one of several decisions counts; the others get Conflict."""
        return await self._run(sessions.decide_offer(self._speaker, "accept", offer, note))

    async def decline(self, offer: int, /, reason: Any = None) -> SentTurn:
        """Declines an offer. Raises Conflict if a later one exists."""
        return await self._run(sessions.decide_offer(self._speaker, "decline", offer, reason))

    # -- take part -----------------------------------------------------------------------------

    async def join(self, *, role: str = "", history: bool = False) -> int:
        """Takes part from now on. Returns the number of the last turn.

        history: receives all earlier turns, too.

        Raises NotFound (session-not-found), Refused (session-closed, session-full), InvalidInput
        (invalid-name), and InvalidOption when this object has no agent.
        """
        return await self._run(sessions.join(self._shards, self._speaker, role, history=history))

    async def invite(self, name: str, /, *, role: str = "") -> int:
        """Invites an agent with a message of kind `invite`. Returns the number of the last turn.

        Raises AgentNotFound, NotFound (session-not-found), Refused (session-closed, session-full).
        """
        return await self._run(sessions.invite(self._shards, self._speaker, name, role))

    async def leave(self) -> int:
        """Leaves the session. Returns the number of the last turn.

        The session closes with its last participant. Raises NotFound (session-not-found), Refused
        (not-participant), InvalidOption.
        """
        return await self._run(sessions.leave(self._speaker))

    async def close(self, reason: str = "closed") -> None:
        """Closes the session for all. Its turns are still delivered, and kept for a while."""
        await self._engine.run(session_calls.close(self.id, reason))

    # -- read ----------------------------------------------------------------------------------

    async def get(self) -> SessionView:
        """Returns the session as it is now. Raises NotFound (session-not-found)."""
        view, _ = await self._engine.run(session_calls.get_session(self.id))
        return view

    async def transcript(self, *, after: int = 0, limit: int | None = None) -> list[Turn]:
        """Returns the turns after number `after`, in order. Raises NotFound (session-not-found)."""
        return await self._run(sessions.transcript(self.id, after, limit))

    def follow(self, *, after: int = 0) -> AsyncIterator[Turn]:
        """Yields the turns after number `after`, and waits for new ones until it is closed.

        Raises NotFound (session-not-found).
        """
        whole("after", after)
        return self._follow(after)

    async def _follow(self, after: int) -> AsyncIterator[Turn]:
        more = True
        while more:
            turns, more = await self._run(sessions.next_turns(self._namespace, self.id, after))
            for turn in turns:
                after = turn.number
                yield turn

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
        max_turns: int = session_calls.TURNS,
        max_bytes: int = session_calls.BYTES,
        max_participants: int = session_calls.PEOPLE,
        idle_timeout: float | timedelta = session_calls.IDLE_S,
        retention: float | timedelta = session_calls.KEPT_S,
        deadline: float | timedelta = 0,
        id: str | None = None,  # noqa: A002 - that is what it is
    ) -> AsyncSession:
        """Opens a session about a subject: any JSON.

        participants: agents that take part from the start, as names, (name, role) or a mapping.
            Each must have a mailbox.
        agent: who opens it, takes part, and speaks through the returned object.
        order: "free", or "round-robin": participants speak in turn, in the order of joining.
        max_turns, max_bytes, max_participants: limits of the session.
        idle_timeout: it closes after this many seconds without a turn.
        deadline: it closes after this many seconds in any case. 0: never.
        retention: seconds for which it is kept after it has closed.
        id: from coordq.new_id(). Opening the same id again has no effect.

        Raises AgentNotFound, Refused (session-full), InvalidInput (invalid-name), InvalidOption,
        InvalidInput (invalid-message).
        """
        rules = sessions.rules(
            order=order,
            turns=max_turns,
            max_bytes=max_bytes,
            max_people=max_participants,
            idle=idle_timeout,
            keep=retention,
            deadline=deadline,
        )
        session_id = new_id(randrange(self._shards)) if id is None else sessions.check_session(id)
        speaker = SessionSpeaker(session_id, check_name("agent", agent) if agent else "")
        await self._run(
            sessions.open_session(self._shards, speaker, about, how=rules, people=participants)
        )
        return AsyncSession(self._engine, speaker)

    def get(self, session_id: str, /, *, agent: str = "") -> AsyncSession:
        """Returns a session, to speak in it as `agent` or only to read. Does not ask Redis."""
        name = check_name("agent", agent) if agent else ""
        return AsyncSession(self._engine, SessionSpeaker(sessions.check_session(session_id), name))

    def for_handler(self, speaker: SessionSpeaker, /) -> AsyncSession:
        """Returns the session in which a handler speaks. For workers."""
        return AsyncSession(self._engine, speaker)

    async def list(self, *, agent: str = "", limit: int = 100) -> builtins.list[SessionView]:
        """Returns sessions, the most recently active first.

        agent: only open sessions in which this agent takes part.
        """
        return await self._run(sessions.list_sessions(self._shards, agent, limit))
