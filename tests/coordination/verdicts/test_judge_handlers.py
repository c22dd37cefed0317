"""What a judge signs for: only what its own handlers have seen and accepted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from coordq import Agent
from coordq.coordination.verdicts.judges.handlers import JudgeHandlers
from tests.coordination.verdicts.simulator import decision_of


@asynccontextmanager
async def booted(agent: Agent) -> AsyncIterator[JudgeHandlers]:
    handlers = JudgeHandlers([agent], concurrency=1)
    await handlers.boot()
    try:
        yield handlers
    finally:
        await handlers.close()


@pytest.mark.parametrize(
    ("hint", "value", "judgement"),
    [
        (float, b"1", True),
        (dict[str, float], b'{"a":1}', True),
        (set[int], b"[2,1]", True),
        (list[float], b"[1,2.5]", True),
        (set[int], b"[1,1]", None),
        (bool, b'"false"', None),
        (list[int], b"[1, 2]", None),
        (str, b'"crash"', None),
        (str, b'"wrong"', False),
    ],
    ids=str,
)
async def test_an_answer_is_judged_only_if_the_hint_leaves_it_as_it_is(
    hint: Any, value: bytes, *, judgement: bool | None
) -> None:
    """Another spelling of a number, or order of a set, is no change. A crash is no judgement."""
    agent = Agent("ann")

    @agent.task
    async def review() -> None: ...

    async def check(answer: object) -> bool:
        assert answer != "crash"
        return answer != "wrong"

    check.__annotations__["answer"] = hint
    agent.judge("review")(check)

    async with booted(agent) as handlers:
        assert await handlers.accepts(decision_of(), value) is judgement


async def test_a_run_ends_with_its_decision() -> None:
    """Else answers that nobody waits for would take all slots."""
    agent = Agent("ann")
    started, ended = asyncio.Event(), asyncio.Event()

    @agent.task
    async def review() -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    async with booted(agent) as handlers:
        answering = asyncio.create_task(handlers.answer(decision_of()))
        await started.wait()
        answering.cancel()

        await asyncio.wait_for(ended.wait(), 60)
