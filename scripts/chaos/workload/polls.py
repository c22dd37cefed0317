"""Sessions in which several agents answer the same turn.

A `poll` opens a session and says one turn to two voters. Each of them asks the adviser, in the same
words, and then votes, in the same words. So only who speaks tells their questions and votes apart.
"""

from __future__ import annotations

from typing import Any, Final

from chaos.history.journal import monotonic_ms
from chaos.workload.handlers import Recorder
from chaos.workload.listeners import MANY_DELIVERIES, VISIBILITY_S
from chaos.workload.orders import record_answer
from chaos.workload.tasks import BACKOFF
from coordq import Agent
from coordq.base.ids import child_id
from coordq.fleet.bus.sessions.arguments import SessionSpeaker
from coordq.work.handlers.context import Context

VOTERS: Final = ("voter-1", "voter-2")
ADVISER: Final = "adviser"
POLL_MAILBOXES: Final = frozenset(f"@{name}" for name in (*VOTERS, ADVISER))
IDLE_S: Final = 3600.0
"""A poll that was interrupted may wait for many minutes in the backlog of a soak."""
_OPTIONS: Final[dict[str, Any]] = {
    "visibility_timeout": VISIBILITY_S,
    "backoff": BACKOFF,
    "max_deliveries": MANY_DELIVERIES,
}


def add_polls(agent: Agent, recorder: Recorder) -> None:
    """Adds the task that starts a poll."""

    @agent.task
    async def poll(ctx: Context) -> None:
        """Opens a session, and calls for votes."""
        recorder.run_began(ctx)
        sessions = ctx.client.sessions
        session_id = child_id(ctx.task_id, "session")
        recorder.journal.write("poll-opening", session_id)
        await sessions.open(participants=(*VOTERS, ADVISER), id=session_id, idle_timeout=IDLE_S)
        session = sessions._for_handler(SessionSpeaker(session_id, ADVISER, key="call"))  # noqa: SLF001
        await session.say({"please": "vote"}, to=VOTERS)
        recorder.run_ended(ctx)


def poll_agents(recorder: Recorder) -> list[Agent]:
    """Returns the voters and the adviser."""
    adviser = Agent(ADVISER)

    @adviser.on(**_OPTIONS)
    async def advise(ctx: Context, body: Any) -> list[object]:
        """Answers with who has asked."""
        return [ctx.session.id, ctx.message.sender, ctx.message.turn, body]

    return [*(_voter(name, recorder) for name in VOTERS), adviser]


def _voter(name: str, recorder: Recorder) -> Agent:
    voter = Agent(name)

    @voter.on(**_OPTIONS)
    async def vote(ctx: Context, body: Any) -> None:
        """Asks for advice, and votes."""
        if body != {"please": "vote"}:
            return
        session = ctx.session
        began_ms = monotonic_ms()
        record_answer(recorder, session.id, name, await session.ask(ADVISER, "how?", timeout=10))
        await session.say({"vote": "yes"}, to=[ADVISER])
        recorder.journal.write("voted", session.id, name, began_ms, monotonic_ms())

    return voter
