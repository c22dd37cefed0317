"""Runs like those of an agent, with steps, output, children, approvals and a budget.

A `research` has steps in sequence, in parallel and inside another, and two `assistant` children, of
which one may be on another shard. Each step spends, emits some words that no other execution has,
and returns them. Some attempts fail halfway, and one step fails in all its attempts, so that the
run falls back to another. The run then asks for three approvals under one key: two have the same
proposal, and that of the third changes once in some runs.

Its `reviewer` stands for the user. It has its own budget, and as it is no child, no part in the
output. It reads for a moment, saves its cursor, and continues on whichever worker gets it next. It
gives each answer a second time, too late, and raises the budget of some runs that have used it up.
At the end it records what it has read, and what Redis has.
"""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import suppress
from itertools import count
from typing import Any, Final

from chaos.history.agent_run_history import DELETED_FOR_ROOM
from chaos.history.journal import monotonic_ms
from chaos.workload.handlers import Recorder
from chaos.workload.orders import POLL_S
from chaos.workload.tasks import AGENT_RUN, AMPLE_BUDGET
from coordq import Agent, Snooze, allow_blocking_waits
from coordq.base.ids import child_id
from coordq.errors import BudgetExceeded, Conflict, CoordqError, NotFound, WaitTimeout
from coordq.work.handlers.context import Context

STEP_COST: Final = 10
SOMETIMES: Final = 1 / 3
WORD_S: Final = 0.04
"""The time between two words, in which a fault may hit a step."""
LAST_READ_S: Final = 5.0
"""Seeing the end of all descendants takes several round trips, which a busy machine makes slow."""
READ_S: Final = 0.5
APPROVAL_TIMEOUT_S: Final = 30.0
"""Ends a run whose reviewer has been in too many crashes."""
RAISES_MAX: Final = 10
"""One is not always enough: a child may have been refused just before it, and fail just after."""
_ENQUEUE: Final = "enqueue reviewer"


class ModelError(Exception):
    """A step has failed on purpose."""


class _Run:
    """One run of a handler; it records each execution of a step, and each result that it gets."""

    def __init__(self, ctx: Context, recorder: Recorder, root: str) -> None:
        recorder.run_began(ctx)
        self._ctx = ctx
        self._journal = recorder.journal
        self._root = root
        self._serials = count(1)

    async def step(
        self,
        step_id: str,
        *,
        failure_rate: float = 0,
        max_attempts: int | None = None,
        inner: str = "",
    ) -> list[str]:
        """Calls the step that coordq should know by this id. `inner` is a step inside it."""
        key = step_id.rpartition("/")[2].partition("#")[0]
        called_ms = monotonic_ms()

        async def execute() -> list[str]:
            ctx = self._ctx
            serial = next(self._serials)
            self._record("step-began", step_id, ctx.fence, serial, STEP_COST, called_ms)
            ctx.spend(STEP_COST)
            words = [f"{ctx.fence}.{serial}.{index}" for index in range(random.randint(1, 4))]
            for word in words:
                await ctx.emit(word)
                await asyncio.sleep(WORD_S)
            if inner:
                await self.step(inner)
            if random.random() < failure_rate:
                raise ModelError(step_id)
            return words

        words = await self._ctx.step.options(max_attempts=max_attempts)(key, execute)
        self._record("step-returned", step_id, json.dumps(words))
        return words

    async def exhaust(self, step_id: str) -> None:
        """Calls a step that always fails, and returns so that its fallback is no clean-up."""
        try:
            await self.step(step_id, failure_rate=1, max_attempts=2)
        except BudgetExceeded:
            raise
        except ModelError, CoordqError:  # a full Redis refuses its words
            return

    async def ask(self, number: int, proposal: Any) -> None:
        """Waits for an approval. `number` is its place in the handler."""
        approval = await self._ctx.wait_approval(
            "publish", proposal=proposal, timeout=APPROVAL_TIMEOUT_S
        )
        self._record("approval-received", number, json.dumps(proposal), json.dumps(approval.value))

    def _record(self, kind: str, *fields: object) -> None:
        self._journal.write(kind, self._root, monotonic_ms(), self._ctx.task_id, *fields)


async def _enqueue_reviewer(ctx: Context, *, may_raise: bool) -> None:
    """A step, or each run would make it again once it is a dead letter that has been purged."""
    args = {"root": ctx.task_id, "may_raise": may_raise}
    task_id = child_id(ctx.task_id, "reviewer")
    await ctx.client.tasks.enqueue("reviewer", args, id=task_id, budget=AMPLE_BUDGET, **AGENT_RUN)


def add_agent_runs(agent: Agent, recorder: Recorder) -> None:
    """Adds `research` and its children."""

    @agent.task
    async def research(ctx: Context, cap: int, *, is_raised: bool) -> list[str]:
        """Returns what it has emitted outside steps."""
        me = ctx.task_id
        run = _Run(ctx, recorder, me)
        recorder.journal.write("budget-set", me, monotonic_ms(), cap)
        await ctx.step(_ENQUEUE, _enqueue_reviewer, ctx, may_raise=is_raised)
        headings = ["the same in each run", f"run {ctx.fence}"]
        for heading in headings:
            await ctx.emit(heading)
        for number in (1, 2):
            await run.step(f"think#{number}")
        children = [
            await ctx.spawn("assistant", {"root": me}, **AGENT_RUN),
            await ctx.spawn("assistant", {"root": me}, unique=me, **AGENT_RUN),
        ]
        await asyncio.gather(run.step("search#1", failure_rate=SOMETIMES), run.step("fetch#1"))
        await ctx.wait_for(children)
        await run.exhaust("first-model#1")
        draft = await run.step("draft#1", failure_rate=SOMETIMES, inner="draft#1/quote#1")
        # The proposal must not change after the run has gone on from it, or the task is held.
        revised = recorder.marker(f"revised-{me}")
        is_revised = revised.exists()
        for number, proposal in enumerate((draft, draft, [*draft, is_revised])):
            await run.ask(number, proposal)
        if not is_revised and random.Random(me).random() < SOMETIMES:
            revised.touch()
            raise ModelError("outside the steps, which changes the third proposal")
        await run.step("publish#1", failure_rate=SOMETIMES)
        recorder.run_ended(ctx)
        return headings

    @agent.task
    async def assistant(ctx: Context, root: str) -> list[str]:
        """Has two steps, and emits nothing outside them."""
        run = _Run(ctx, recorder, root)
        for number in (1, 2):
            await run.step(f"read#{number}", failure_rate=SOMETIMES if number == 2 else 0)
        recorder.run_ended(ctx)
        return []


def add_reviewers(agent: Agent, recorder: Recorder) -> None:
    """Adds the task that stands for the user of a `research`."""

    @agent.task
    async def reviewer(ctx: Context, root: str, *, may_raise: bool) -> None:
        """Follows a run to its end."""
        recorder.run_began(ctx)
        review = _Review(ctx, recorder, root)
        try:
            await review.go_on(may_raise=may_raise)
        except NotFound as error:
            is_for_room = "Redis was nearly full" in error.message
            review.record("output-refused", DELETED_FOR_ROOM if is_for_room else error.code)
        recorder.run_ended(ctx)


class _Review:
    """One run of a reviewer."""

    def __init__(self, ctx: Context, recorder: Recorder, root: str) -> None:
        self._ctx = ctx
        self._tasks = ctx.client.tasks
        self._journal = recorder.journal
        self._root = root
        self._state = ctx.state or {"cursor": None, "items": [], "answered": None, "raises": 0}

    def record(self, kind: str, *fields: object) -> None:
        """Adds a line about the run to the journal."""
        self._journal.write(kind, self._root, monotonic_ms(), *fields)

    async def go_on(self, *, may_raise: bool) -> None:
        """Raises Snooze until the run has ended, and NotFound if it or its output is gone."""
        end = await self._read()
        if end == "failed" and may_raise and self._state["raises"] < RAISES_MAX:
            self._state["raises"] += 1
            self.record("budget-set", AMPLE_BUDGET)
            await self._tasks.retry(self._root, budget=AMPLE_BUDGET)
        elif end:
            await self._record_end()
            return
        for request in await self._tasks.approvals(self._root):
            if self._state["answered"]:
                await self._approve(*self._state["answered"])
            await self._approve(request.id, request.proposal)
            self._state["answered"] = [request.id, request.proposal]
        await self._ctx.checkpoint(self._state)
        raise Snooze(POLL_S / 4)

    async def _read(self) -> str:
        """Reads on from the cursor for a moment. Returns how the run has ended, or ""."""
        state = self._state
        has_ended = (await self._tasks.get(self._root)).state.ended
        timeout = LAST_READ_S if has_ended else READ_S
        with allow_blocking_waits(), suppress(WaitTimeout):
            items = self._tasks.stream(
                self._root, after=state["cursor"], children=True, timeout=timeout
            )
            async for item in items:
                state["cursor"] = item.cursor
                if item.state:
                    return str(item.state.value)
                state["items"].append([item.kind, item.task_id, item.step, item.index, item.chunk])
        return ""

    async def _approve(self, request: str, proposal: Any) -> None:
        with suppress(Conflict):
            value = [request, proposal, self._ctx.fence]
            await self._tasks.approve(self._root, request=request, value=value)
            self.record("approval-accepted", request)

    async def _record_end(self) -> None:
        steps = []
        results = {}
        for task_id in (self._root, *(await self._tasks.children(self._root)).values()):
            steps += [
                [task_id, f"{step.key}#{step.occurrence}", step.result, step.cost / step.attempt]
                for step in await self._tasks.steps(task_id)
                if step.key != _ENQUEUE and step.status == "succeeded"
            ]
            if (task := await self._tasks.get(task_id)).state == "succeeded":
                results[task_id] = task.result or []
        for budget in await self._tasks.budgets(self._root):  # none if it was purged just now
            facts = [self._state["items"], steps, results, budget.spent]
            self.record("run-reviewed", json.dumps(facts))
