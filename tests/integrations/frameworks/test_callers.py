"""Agents of Pydantic AI and of the Agents SDK run in sync tasks, and in parallel without ids."""

from __future__ import annotations

import asyncio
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
    assert (len(clerk.provider.calls), handle.get().attempt) == (3, 1)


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

    wait_until(lambda: ended and handle.get().state == "cancelled")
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
