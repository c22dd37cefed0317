"""The members of a job. They spend and emit, and keep their own ledger in the journal.

A `team_lead` has a budget and a tenant. It spawns one `teammate`, perhaps on another shard, and
enqueues another. It also begins two debates, in which a plain and a durable listener take turns.
Each member gets the job and tenant in its arguments, and records those that coordq tells it.

A finite job takes a few turns. The others go on until their budget is used up or their user cancels
them, see `team_users`. If coordq does not stop them, they end after TURNS_MAX turns.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any, Final
from uuid import uuid4

from chaos.history.journal import monotonic_ms
from chaos.history.team_history import (
    CHILD,
    CHUNKS_PER_CALL,
    CLEAN_UP,
    DEBATES,
    DURABLE,
    ENQUEUED,
    LEAD,
    PLAIN,
    TeamTurn,
)
from chaos.workload.handlers import Recorder
from chaos.workload.listeners import MANY_DELIVERIES
from chaos.workload.tasks import AGENT_RUN, BACKOFF, PERSISTENT
from coordq import Agent
from coordq.base.ids import child_id
from coordq.errors import BudgetExceeded, TaskFailed
from coordq.work.handlers.context import Context

FINITE: Final = "finite"
ENDLESS: Final = "endless"
CANCELLED: Final = "cancelled"
TURNS_MAX: Final = 40
FINITE_TURNS: Final = 3
CALL_S: Final = 0.2
TEAM_GROUPS: Final = {PLAIN: "team-plain", DURABLE: "team-durable"}
DELIVERY_TASK: Final = "team.answer"


@dataclass(frozen=True, slots=True)
class Brief:
    """What a member is told."""

    job: str
    tenant: str
    kind: str
    speaker: str = LEAD
    turn: int = 0
    after: str = ""
    """The ID of the last stored call that has led to this member."""

    @property
    def turns(self) -> int:
        """How many turns each task and each debate takes at most."""
        return FINITE_TURNS if self.kind == FINITE else TURNS_MAX


class _Member:
    """One run of a task or listener."""

    def __init__(self, ctx: Context, recorder: Recorder, brief: Brief, own_id: str) -> None:
        self._ctx = ctx
        self._journal = recorder.journal
        self._brief = brief
        self.after = brief.after
        self._record("team-member", brief.speaker, brief.turn, own_id, ctx.job_id, ctx.tenant or "")

    def pay(self, number: int, fence: int = 0) -> str:
        """Begins a paid call, and returns its ID. The ledger has it before the bill can."""
        call_id = uuid4().hex[:12]
        speaker = self._brief.speaker
        self._record("team-call", speaker, number, call_id, self.after, fence, os.getpid())
        self._ctx.spend(1, model=speaker)
        return call_id

    async def speak(self, number: int) -> None:
        """Makes a paid call in a step, which emits the call's ID."""

        async def call() -> str:
            call_id = self.pay(number, self._ctx.fence)
            for _ in range(CHUNKS_PER_CALL):
                await self._ctx.emit(call_id)
                await asyncio.sleep(CALL_S / CHUNKS_PER_CALL)
            return call_id

        self.after = await self._ctx.step(f"turn {number}", call)
        self._record("team-stored", self.after)

    def brief_for(self, speaker: str, turn: int = 0) -> dict[str, Any]:
        """Returns what this member tells the next one."""
        return asdict(replace(self._brief, speaker=speaker, turn=turn, after=self.after))

    async def pass_on(self, listener: str, debate: str, number: int) -> None:
        """Gives a listener its turn in a debate, unless the debate is over."""
        if number < self._brief.turns:
            turn = TeamTurn(f"{listener}/{debate}", number)
            await self._ctx.publish(f"team.{listener}", self.brief_for(*turn), max_hops=TURNS_MAX)
            self._record("team-sent", *turn)

    def _record(self, kind: str, *fields: object) -> None:
        self._journal.write(kind, self._brief.job, monotonic_ms(), *fields)


def team_agent(recorder: Recorder, visibility_s: float) -> Agent:
    """Returns the agent that has all members."""
    agent = Agent("team")
    _add_tasks(agent, recorder)
    _add_listeners(agent, recorder, visibility_s)
    return agent


async def _enqueue_teammate(ctx: Context, brief: dict[str, Any]) -> None:
    task_id = child_id(ctx.task_id, ENQUEUED)
    await ctx.client.tasks.enqueue("teammate", {"brief": brief}, id=task_id, **AGENT_RUN)


def _add_tasks(agent: Agent, recorder: Recorder) -> None:
    @agent.task
    async def team_lead(ctx: Context, brief: Brief) -> None:
        """Does not fail at the budget, because a purge of its dead letter would delete that."""
        recorder.run_began(ctx)
        me = _Member(ctx, recorder, brief, ctx.task_id)

        async def wait_for(child: Any) -> str:
            with suppress(TaskFailed):
                return str(await ctx.wait_for(child))
            return me.after

        with suppress(BudgetExceeded):
            await me.speak(0)
            args = {"brief": me.brief_for(CHILD)}
            child = await ctx.spawn("teammate", args, unique=ctx.task_id, **AGENT_RUN)
            await ctx.step("enqueue", _enqueue_teammate, ctx, me.brief_for(ENQUEUED))
            for debate in DEBATES:
                await me.pass_on(debate, debate, 0)
            me.after = await recorder.wait(ctx, wait_for(child))
            await me.speak(1)
        recorder.run_ended(ctx)

    @agent.task
    async def teammate(ctx: Context, brief: Brief) -> str:
        """Takes its turns, and returns the ID of its last call."""
        recorder.run_began(ctx)
        me = _Member(ctx, recorder, brief, ctx.task_id)
        try:
            for number in range(brief.turns):
                await me.speak(number)
        except asyncio.CancelledError:
            await me.speak(CLEAN_UP)
            raise
        recorder.run_ended(ctx)
        return me.after


def _add_listeners(agent: Agent, recorder: Recorder, visibility_s: float) -> None:
    plain: dict[str, Any] = {"max_deliveries": MANY_DELIVERIES, "backoff": BACKOFF}
    plain |= {"group": TEAM_GROUPS[PLAIN], "visibility_timeout": visibility_s}
    durable: dict[str, Any] = {"group": TEAM_GROUPS[DURABLE], "visibility_timeout": visibility_s}

    @agent.on(f"team.{PLAIN}", **plain)
    async def argue(ctx: Context, body: Brief) -> None:
        """Makes one call. In one debate of a job that is cancelled, it speaks until stopped."""
        me = _Member(ctx, recorder, body, ctx.message.id)
        debate = body.speaker.partition("/")[2]
        keeps_talking = (body.kind, debate) == (CANCELLED, PLAIN)
        last = body.turns - 1 if keeps_talking else body.turn
        for number in range(body.turn, last + 1):
            me.pay(number)
            await asyncio.sleep(CALL_S)
        await me.pass_on(DURABLE, debate, last + 1)

    @agent.on(f"team.{DURABLE}", durable=True, **durable, **PERSISTENT)
    async def answer(ctx: Context, body: Brief) -> None:
        """Makes one call."""
        recorder.run_began(ctx)
        me = _Member(ctx, recorder, body, ctx.task_id)
        await me.speak(body.turn)
        await me.pass_on(PLAIN, body.speaker.partition("/")[2], body.turn + 1)
        recorder.run_ended(ctx)
