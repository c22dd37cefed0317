"""A handler that goes on after a step has failed may go another way in its next run."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from coordq import Agent, Client, Context, Middleware
from coordq.errors import ApprovalRejected
from coordq.testing import InProcessWorker
from tests.work.handlers import test_steps
from tests.work.handlers.test_steps import calls, failing_once, failure, next_request, pay, start

client = test_steps.client


def test_a_model_may_ask_for_a_failed_tool_call_again(client: Client) -> None:
    """The next run makes that call twice too. Each tool runs until it has succeeded once."""
    tool = failing_once()

    async def think(results: list[str]) -> str:
        return "aab"[len(results)]

    async def handler(ctx: Context) -> list[str]:
        results: list[str] = []
        for _ in range(3):
            wanted = await ctx.step("think", think, results)
            try:
                results.append(await ctx.step("tool", tool, wanted))
            except ConnectionError:
                results.append("error")
        await ctx.sleep(0.01)
        return results

    assert start(client, handler).result(30) == calls == ["a", "a", "b"]


def test_a_loop_that_skipped_a_round_does_not_get_the_results_of_the_next(client: Client) -> None:
    """In the second run the first page is fetched, and the first stored `parse` is not for it."""
    fetch = failing_once()

    async def handler(ctx: Context) -> None:
        for url in "ab":
            with suppress(ConnectionError):
                await ctx.step("parse", pay, await ctx.step("fetch", fetch, url))
        await ctx.sleep(0.01)

    assert failure(start(client, handler))[:2] == ("ambiguous-key", 1)


def test_a_step_after_a_fallback_keeps_its_result(client: Client) -> None:
    """Although it has other arguments in the second run."""
    ask = failing_once()

    async def handler(ctx: Context) -> str:
        try:
            answer = await ctx.step("ask", ask, "large")
        except ConnectionError:
            answer = await ctx.step("fallback", ask, "small")
        summary: str = await ctx.step("summary", pay, answer)
        await ctx.sleep(0.01)
        return summary

    assert start(client, handler).result(30) == "small"


def test_a_class_among_the_arguments_does_not_hide_the_error(client: Client) -> None:
    """It is how the format of a model's answer is given."""
    ask = failing_once()

    @dataclass
    class Answer:
        text: str

    async def parse(what: str, _format: type) -> str:
        return await ask(what)

    async def handler(ctx: Context) -> str:
        with suppress(ConnectionError):
            await ctx.step("ask", parse, "a", Answer)
        return await ctx.step("ask", parse, "b", Answer)

    handle = start(client, handler)

    assert (handle.result(30), handle.get().attempt) == ("b", 1)


def test_middleware_may_go_on_with_steps_after_an_error(client: Client) -> None:
    """With its own, and by calling the handler again."""
    ask = failing_once()

    class Again(Middleware):
        async def wrap_run(self, ctx: Context, call_next: Any) -> Any:
            try:
                return await call_next()
            except ConnectionError:
                await ctx.step("report", pay, "report")
                return await call_next()

    agent = Agent("wrapped", middleware=[Again()])

    @agent.task(queue="wrapped", max_attempts=1)
    async def wrapped(ctx: Context) -> str:
        return await ctx.step("ask", ask, "a")

    with InProcessWorker(client, agent):
        assert wrapped.enqueue(client).result(30) == "a"
    assert calls == ["a", "report", "a"]


def test_a_requeue_does_not_ask_about_a_draft_that_was_replaced(client: Client) -> None:
    """The handler has dealt with that rejection, and has failed for another reason."""

    async def handler(ctx: Context) -> str:
        for draft in "ab":
            with suppress(ApprovalRejected):
                await ctx.wait_approval("publish", proposal=draft)
                break
        assert "repaired" in calls
        return draft

    handle = start(client, handler)
    for answer in client.tasks.reject, client.tasks.approve:
        answer(handle.id, request=next_request(client, handle.id).id)
    assert failure(handle)[0] == "exception"
    calls.append("repaired")
    client.tasks.retry(handle.id)

    assert handle.result(30) == "b"
