"""Agents of Pydantic AI and of the Agents SDK run in sync tasks, and in parallel without ids."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

import coordq
from benchmarks.provider import HttpRefusal, LocalProvider, script
from coordq import Client
from coordq.errors import TaskFailed
from coordq.testing import InProcessWorker
from coordq.work.replay.order import outcome_order
from coordq.work.tasks.model import format_state
from tests.integrations.frameworks.application import new_client
from tests.waiting import wait_until

pytest.importorskip("agents")
pytest.importorskip("pydantic_ai")

import agents
import pydantic_ai
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from coordq.integrations.openai_agents import DurableAgent, DurableRunner, without_step
from coordq.integrations.pydantic_ai import CoordqDurability

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("exact_replays")]

tasks = coordq.Agent("callers")
runner = DurableRunner()
NO_TRACING = agents.RunConfig(tracing_disabled=True)
deployed: list[Callable[[Any], Any]] = []


@tasks.task(backoff=coordq.Backoff.fixed(0), max_attempts=3)
def in_thread(ctx: coordq.SyncContext) -> Any:
    try:
        return deployed[0](ctx)
    finally:
        # `run_sync` keeps its thread's event loop, which would end with a ResourceWarning.
        with suppress(RuntimeError):
            asyncio.get_event_loop().close()
        asyncio.set_event_loop(None)


@tasks.task(backoff=coordq.Backoff.fixed(0), max_attempts=3)
async def on_loop(ctx: coordq.Context) -> Any:
    return await deployed[0](ctx)


@dataclass
class Clerk:
    """The same agent in either framework."""

    framework: str
    client: Client
    provider: LocalProvider
    effects: list[str] = field(default_factory=list)
    is_hanging: asyncio.Event = field(default_factory=asyncio.Event)

    def start(self, task: str, handler: Callable[[Any], Any]) -> Any:
        deployed[:] = [handler]
        return self.client.tasks.enqueue(task)

    def approve(self, handle: Any) -> None:
        request = wait_until(lambda: self.client.tasks.approvals(handle.id))[0]
        self.client.tasks.approve(handle.id, request=request.id)

    def search(self, n: int) -> str:
        self.effects.append(f"search {n}")
        return f"found {n}"

    async def refund(self, n: int) -> str:
        self.effects.append(f"refund {n}")
        return f"refunded {n}"

    async def hang(self) -> None:
        self.effects.append("hang")
        self.is_hanging.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.to_thread(self.effects.append, "clean up")

    async def confirm(self, *, blocks: bool = False) -> str:
        ctx: coordq.SyncContext = coordq.current_context()
        if blocks:
            await self.is_hanging.wait()
            ctx.wait_approval("confirm")
        await asyncio.to_thread(ctx.wait_approval, "confirm")
        return "confirmed"

    def agent(self, *more_tools: Any) -> Any:
        models = new_client(self.provider.url)
        if self.framework == "agents":
            tools: Any = [
                agents.function_tool(self.search),
                agents.function_tool(self.hang),
                *[agents.function_tool(tool) for tool in more_tools],
                agents.function_tool(self.refund, needs_approval=True),
                without_step(agents.function_tool(self.confirm)),
            ]
            model = agents.OpenAIChatCompletionsModel("m", models)
            return DurableAgent("clerk", model=model, tools=tools)
        tools = [
            self.search,
            self.hang,
            pydantic_ai.Tool(self.refund, requires_approval=True),
            pydantic_ai.Tool(self.confirm, durable=False),
        ]
        chat = OpenAIChatModel("m", provider=OpenAIProvider(openai_client=models))
        return pydantic_ai.Agent(chat, name="clerk", tools=tools, capabilities=[CoordqDurability()])

    async def run(self, prompt: str) -> Any:
        if self.framework == "agents":
            return (await runner.run(self.agent(), prompt, run_config=NO_TRACING)).final_output
        return (await self.agent().run(prompt)).output

    def run_sync(self, prompt: str) -> Any:
        if self.framework == "agents":
            return runner.run_sync(self.agent(), prompt, run_config=NO_TRACING).final_output
        return self.agent().run_sync(prompt).output

    def asyncio_run(self, prompt: str) -> Any:
        return asyncio.run(self.run(prompt))


@pytest.fixture(params=["pydantic_ai", "agents"])
def clerk(
    request: pytest.FixtureRequest, client: Client, provider: LocalProvider
) -> Iterator[Clerk]:
    with InProcessWorker(client, tasks):
        yield Clerk(request.param, client, provider)


only_sdk = pytest.mark.parametrize("clerk", ["agents"], indirect=True)


# -- Sync tasks ------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", [Clerk.run_sync, Clerk.asyncio_run])
def test_an_agent_in_a_sync_task_is_durable(clerk: Clerk, way: Any) -> None:
    """It is replayed after a failed request, an approval beside other tools, and a tool's wait."""
    clerk.provider.refuse_next = [HttpRefusal(500)]
    calls = [("search", {"n": 1}), ("refund", {"n": 2}), ("search", {"n": 3})]
    prompt = script(calls, [("confirm", {})])
    handle = clerk.start("in_thread", lambda _: way(clerk, prompt))

    clerk.approve(handle)
    clerk.approve(handle)

    answer = handle.result(60)
    assert all(word in answer for word in ("found 1", "refunded 2", "found 3", "confirmed"))
    assert "".join(item.chunk for item in handle.stream() if item.kind == "chunk") == answer
    assert sorted(clerk.effects) == ["refund 2", "search 1", "search 3"]
    assert (len(clerk.provider.calls), handle.describe().attempt) == (3, 1)


def test_an_agent_in_a_thread_of_an_async_task_is_durable(clerk: Clerk) -> None:
    """That is how an async handler calls a library that runs an agent."""

    async def handler(ctx: coordq.Context) -> Any:
        answer = await asyncio.to_thread(clerk.asyncio_run, script([("search", {"n": 1})]))
        if ctx.attempt == 1:
            raise coordq.Retry
        return answer

    assert "found 1" in clerk.start("on_loop", handler).result(60)
    assert (clerk.effects, len(clerk.provider.calls)) == (["search 1"], 2)


def test_a_cancel_ends_run_sync_inside_a_tool(clerk: Clerk) -> None:
    """The worker cannot interrupt the thread, or cancel the asyncio tasks of its event loop."""
    ended: list[bool] = []

    def handler(_ctx: Any) -> None:
        try:
            clerk.run_sync(script([("hang", {})]))
        finally:
            ended.append(True)

    handle = clerk.start("in_thread", handler)
    wait_until(lambda: clerk.effects)

    clerk.client.tasks.cancel(handle.id)

    wait_until(lambda: ended and handle.describe().state == "cancelled")
    assert (clerk.effects, len(clerk.provider.calls)) == (["hang", "clean up"], 1)


def test_a_wait_that_would_block_a_parallel_tool_is_rejected(clerk: Clerk) -> None:
    """In a sync task, the wait blocks the event loop that the other tool needs in order to end."""
    prompt = script([("hang", {}), ("confirm", {"blocks": True})])

    with pytest.raises(TaskFailed, match=r"asyncio\.to_thread"):
        clerk.start("in_thread", lambda _: clerk.run_sync(prompt)).result(60)

    assert clerk.effects == ["hang", "clean up"]


@only_sdk
def test_a_sync_tool_can_run_a_sub_agent(clerk: Clerk) -> None:
    """Pydantic AI itself forbids that."""

    def delegate() -> Any:
        return clerk.asyncio_run(script([("search", {"n": 1})]))

    def handler(_ctx: Any) -> Any:
        prompt = script([("delegate", {})], [("refund", {"n": 2})])
        return runner.run_sync(clerk.agent(delegate), prompt, run_config=NO_TRACING).final_output

    handle = clerk.start("in_thread", handler)
    clerk.approve(handle)

    assert "found 1" in handle.result(60)
    assert (clerk.effects, len(clerk.provider.calls)) == (["search 1", "refund 2"], 5)


@only_sdk
def test_run_sync_sends_all_requests_from_one_event_loop(clerk: Clerk) -> None:
    """Tasks share the SDK's client, whose open connections fail on any other event loop."""
    loops = set()

    class Model(agents.OpenAIChatCompletionsModel):
        async def stream_response(self, *args: Any, **kwargs: Any) -> Any:
            loops.add(asyncio.get_running_loop())
            async for event in super().stream_response(*args, **kwargs):
                yield event

    agent = DurableAgent[None]("clerk", model=Model("m", new_client(clerk.provider.url)))

    def handler(_ctx: Any) -> None:
        runner.run_sync(agent, script(), run_config=NO_TRACING)

    for _ in range(2):
        clerk.start("in_thread", handler).result(60)

    assert len(loops) == 1


# -- Telling runs apart ----------------------------------------------------------------------------


def search(n: int, attempt: int = 0) -> str:
    """Returns a prompt that is answered with "Done: found <n>". Its text depends on `attempt`."""
    return script([("search", {"n": n})]) + " " * attempt


def retry_once(ctx: Any) -> None:
    if ctx.attempt == 1:
        raise coordq.Retry


def test_parallel_runs_with_different_inputs_need_no_id(clerk: Clerk) -> None:
    """The replay starts them in the opposite order, and beside a run of the handler itself."""

    async def handler(ctx: coordq.Context) -> list[str]:
        order = (1, 2) if ctx.attempt == 1 else (2, 1)
        runs = {n: asyncio.create_task(clerk.run(search(n))) for n in order}
        answers = [await clerk.run(search(0)), await runs[1], await runs[2]]
        retry_once(ctx)
        return answers

    assert clerk.start("on_loop", handler).result(60) == [f"Done: found {n}" for n in range(3)]
    assert len(clerk.provider.calls) == 6


def test_a_run_without_an_answer_does_not_get_that_of_another(clerk: Clerk) -> None:
    """The second run has stored no answer, and the replay starts it first."""
    scripted = clerk.provider.model
    first_has_ended = threading.Event()

    def model(request: Any) -> Any:
        if request["messages"][-1]["content"] == search(2):
            first_has_ended.wait()
        return scripted(request)

    async def handler(ctx: coordq.Context) -> list[str]:
        order = (1, 2) if ctx.attempt == 1 else (2, 1)
        runs = {n: asyncio.create_task(clerk.run(search(n))) for n in order}
        first = await runs[1]
        if ctx.attempt == 1:
            runs[2].cancel()
            await asyncio.wait([runs[2]])
            first_has_ended.set()
            raise coordq.Retry
        return [first, await runs[2]]

    clerk.provider.model = model

    assert clerk.start("on_loop", handler).result(60) == ["Done: found 1", "Done: found 2"]


def test_a_run_that_had_not_started_cannot_succeed_with_other_answers(clerk: Clerk) -> None:
    """Until the other run starts, it looks like a lone run whose input has changed."""

    async def handler(ctx: coordq.Context) -> None:
        for n in (1, 2) if ctx.attempt == 1 else (2, 1):
            await asyncio.create_task(clerk.run(search(n)))
            retry_once(ctx)

    with pytest.raises(TaskFailed, match="could mix up its runs"):
        clerk.start("on_loop", handler).result(60)


@only_sdk
def test_parallel_runs_with_changing_inputs_are_held(
    clerk: Clerk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing tells which of the stored answers belong to which run."""
    monkeypatch.setattr(outcome_order, "PATIENCE_S", 0.01)

    async def handler(ctx: coordq.Context) -> None:
        await asyncio.gather(*[clerk.run(search(n, ctx.attempt)) for n in (1, 2)])
        retry_once(ctx)

    handle = clerk.start("on_loop", handler)

    wait_until(lambda: "held" in format_state(handle.describe()))
    assert len(clerk.provider.calls) == 4


@pytest.mark.parametrize("task", ["on_loop", "in_thread"])
def test_runs_in_sequence_may_have_changing_inputs(clerk: Clerk, task: str) -> None:
    """A prompt may hold the time, even in a branch or in the asyncio tasks of `run_sync`."""

    async def in_branch(ctx: coordq.Context) -> list[str]:
        async def both() -> list[str]:
            return [await clerk.run(search(n, ctx.attempt)) for n in (1, 2)]

        answers = await asyncio.create_task(both())
        retry_once(ctx)
        return answers

    def with_run_sync(ctx: coordq.SyncContext) -> list[str]:
        answers = [clerk.run_sync(search(n, ctx.attempt)) for n in (1, 2)]
        retry_once(ctx)
        return answers

    handle = clerk.start(task, in_branch if task == "on_loop" else with_run_sync)

    assert handle.result(60) == ["Done: found 1", "Done: found 2"]
    assert len(clerk.provider.calls) == 4


@pytest.mark.parametrize("clerk", ["pydantic_ai"], indirect=True)
def test_the_timestamps_of_a_history_do_not_identify_a_run(clerk: Clerk) -> None:
    """The runs differ only in their histories, which each attempt creates again."""

    async def handler(ctx: coordq.Context) -> list[str]:
        parts = [pydantic_ai.UserPromptPart(search(n)) for n in (1, 2)]
        histories = [[pydantic_ai.ModelRequest([part])] for part in parts]
        runs = [clerk.agent().run(message_history=history) for history in histories]
        results = await asyncio.gather(*runs)
        retry_once(ctx)
        return [result.output for result in results]

    assert clerk.start("on_loop", handler).result(60) == ["Done: found 1", "Done: found 2"]
    assert len(clerk.provider.calls) == 4
