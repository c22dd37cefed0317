"""The model calls of a plain listener count against budgets and limits, with every adapter."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import coordq
from benchmarks.provider import HttpRefusal, LocalProvider
from coordq import Client, Context
from coordq.errors import AskFailed, BudgetExceeded
from coordq.integrations.any_agent import durable_models
from coordq.testing import InProcessWorker
from tests.waiting import wait_until

openai = pytest.importorskip("openai")
pytestmark = pytest.mark.integration
LIMITS = ["provider"]
QUESTION: Any = [{"role": "user", "content": "Hello."}]


def blocking_sdk(url: str) -> Any:
    with openai.OpenAI(base_url=url, api_key="k") as sdk, durable_models(limits=LIMITS):
        return sdk.chat.completions.create(model="m", messages=QUESTION).choices[0].message.content


def blocking_sdk_stream(url: str) -> Any:
    with openai.OpenAI(base_url=url, api_key="k") as sdk, durable_models(limits=LIMITS):
        events = sdk.responses.create(model="m", input="Hello.", stream=True)
        return [event.type for event in events]


async def sdk_stream(url: str) -> Any:
    async with openai.AsyncOpenAI(base_url=url, api_key="k") as sdk:
        with durable_models(limits=LIMITS):
            events = await sdk.responses.create(model="m", input="Hello.", stream=True)
            return [event.type async for event in events]


def sdk_on_own_loop(url: str) -> Any:
    return asyncio.run(sdk_stream(url))


async def pydantic_ai(url: str, *, streams: bool = False) -> Any:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    async with openai.AsyncOpenAI(base_url=url, api_key="k") as sdk:
        model = OpenAIChatModel("m", provider=OpenAIProvider(openai_client=sdk))
        agent = Agent(model, name="adviser", capabilities=[CoordqDurability(limits=LIMITS)])
        if not streams:
            return (await agent.run("Hello.")).output
        async with agent.run_stream("Hello.") as result:
            return await result.get_output()


async def pydantic_ai_stream(url: str) -> Any:
    return await pydantic_ai(url, streams=True)


async def adapter_inside_durable_models(url: str) -> Any:
    with durable_models(limits=LIMITS):
        return await pydantic_ai(url)


async def openai_agents(url: str, *, streams: bool = False) -> Any:
    import agents

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    async with openai.AsyncOpenAI(base_url=url, api_key="k") as sdk:
        runner = DurableRunner(limits=LIMITS)
        config = agents.RunConfig(
            tracing_disabled=True, model_provider=agents.OpenAIProvider(openai_client=sdk)
        )
        if not streams:
            agent = DurableAgent[Any]("adviser", model=agents.OpenAIResponsesModel("m", sdk))
            return (await runner.run(agent, "Hello.", run_config=config)).final_output
        result = runner.run_streamed(
            DurableAgent("adviser", model="m"), "Hello.", run_config=config
        )
        return [event.type async for event in result.stream_events()]


async def openai_agents_stream(url: str) -> Any:
    return await openai_agents(url, streams=True)


def _chat_model(url: str) -> Any:
    from langchain_openai import ChatOpenAI

    options: Any = {"base_url": url, "api_key": "k", "stream_usage": True}
    return ChatOpenAI(model="m", **options)


async def langchain(url: str) -> Any:
    from langchain.agents import create_agent

    from coordq.integrations.langchain import arun_agent

    state = await arun_agent(create_agent(_chat_model(url)), {"messages": QUESTION}, limits=LIMITS)
    return state["messages"][-1].text


def blocking_langchain(url: str) -> Any:
    from coordq.integrations.langchain import run_agent

    return run_agent(_chat_model(url), "Hello.", limits=LIMITS).text


def blocking_langchain_stream(url: str) -> Any:
    from langchain_core.runnables import RunnableLambda

    from coordq.integrations.langchain import run_agent

    chain = RunnableLambda[str, Any](lambda text: [c.text for c in _chat_model(url).stream(text)])
    return run_agent(chain, "Hello.", limits=LIMITS)


async def langchain_stream(url: str) -> Any:
    from langchain_core.runnables import RunnableLambda

    from coordq.integrations.langchain import arun_agent

    async def read(text: str) -> Any:
        return [chunk.text async for chunk in _chat_model(url).astream(text)]

    return await arun_agent(RunnableLambda(read), "Hello.", limits=LIMITS)


CALLERS = [
    *(blocking_sdk, blocking_sdk_stream, sdk_stream, sdk_on_own_loop),
    *(pydantic_ai, pydantic_ai_stream, adapter_inside_durable_models),
    *(openai_agents, openai_agents_stream),
    *(langchain, langchain_stream, blocking_langchain, blocking_langchain_stream),
]
each_caller = pytest.mark.parametrize("caller", CALLERS, ids=lambda caller: caller.__name__)


@pytest.fixture
def team(client: Client, provider: LocalProvider, caller: Callable[[str], Any]) -> Iterator[Client]:
    """A worker whose expert answers each question with one model call."""
    lead, expert = coordq.Agent("lead"), coordq.Agent("expert")

    def blocking() -> Any:
        return caller(provider.url)

    async def awaiting() -> Any:
        return await caller(provider.url)

    listener: Any = awaiting if inspect.iscoroutinefunction(caller) else blocking
    expert.on(backoff=coordq.Backoff.fixed(0))(listener)

    @lead.task
    async def ask_until_stopped(ctx: Context) -> str:
        while True:
            try:
                assert await ctx.ask("expert", "Why?", timeout=60)
            except BudgetExceeded as error:
                return error.message

    client.limits.set("provider", quota="1000000/365days", concurrency=1)
    with InProcessWorker(client, lead, expert):
        yield client


@each_caller
def test_calls_are_charged_until_the_budget_is_used_up(
    team: Client, provider: LocalProvider
) -> None:
    handle = team.tasks.enqueue("ask_until_stopped", budget=100)

    assert "A model call did not start" in handle.result(120)

    tokens = [call.tokens for call in provider.calls]
    assert sum(tokens[:-1]) < 100 <= sum(tokens)
    (group,) = team.jobs.get(handle.id).cost(by=["agent", "model"]).groups
    assert (group.agent, group.model, group.tokens) == ("expert", "m", sum(tokens))
    assert team.tasks.budgets(handle.id)[0].spent == sum(tokens)
    limit = team.limits.get("provider")
    assert (limit.spent, limit.running) == (sum(tokens), 0)
    assert team.bus.group("@expert").counters.get("again", 0) == 0


@each_caller
def test_a_rejected_request_is_not_sent_again(team: Client, provider: LocalProvider) -> None:
    provider.refuse_next = [HttpRefusal(400, "invalid_request_error")] * 5

    with pytest.raises(AskFailed):
        team.bus.ask("expert", "Why?", timeout=60)

    assert provider.refused == [400]
    assert team.limits.get("provider").running == 0


@pytest.mark.parametrize("caller", [blocking_sdk, sdk_stream])
def test_a_call_waits_for_the_permit_of_another(team: Client, provider: LocalProvider) -> None:
    provider.held_call = 1
    for _ in range(2):
        team.bus.send("expert", "Why?")

    wait_until(lambda: team.limits.get("provider").waiting and provider.calls)
    assert len(provider.calls) == 1
    provider.release.set()

    wait_until(lambda: team.jobs.cost().tokens == 2 * provider.calls[0].tokens)


@pytest.mark.parametrize("caller", [blocking_sdk])
def test_the_permit_of_a_crashed_listener_is_freed(team: Client) -> None:
    from coordq.engine import keys
    from coordq.work.jobs.keys import call_holder
    from coordq.work.limits.step_calls import StepNeed, StepRequest, start_step

    holder = coordq.new_id()
    request = StepRequest(f"t{holder}", f"p{holder}", "gone", 1, "", 1)
    request.needs = [StepNeed("provider", 1)]
    team.engine.run(start_step(request, "gone"))
    assert team.limits.get("provider").running == 1

    assert team.engine.execute(0, "DEL", call_holder(keys.root(team.namespace, 0), holder))

    assert team.bus.ask("expert", "Why?", timeout=60)


@pytest.mark.parametrize("caller", [sdk_stream, pydantic_ai, openai_agents, langchain])
def test_the_budget_stops_the_model_calls_of_a_durable_listener(
    client: Client, provider: LocalProvider, caller: Callable[[str], Any]
) -> None:
    lead, expert = coordq.Agent("lead"), coordq.Agent("expert")

    @expert.on(durable=True)
    async def answer() -> Any:
        return await caller(provider.url)

    @lead.task
    async def ask_until_stopped(ctx: Context) -> None:
        with contextlib.suppress(BudgetExceeded):
            while True:
                await ctx.ask("expert", "Why?", timeout=60)

    client.limits.set("provider", concurrency=1)
    with InProcessWorker(client, lead, expert):
        handle = ask_until_stopped.options(budget=100).enqueue(client)
        handle.result(120)

    tokens = [call.tokens for call in provider.calls]
    assert sum(tokens[:-1]) < 100 <= sum(tokens)
    (group,) = client.jobs.get(handle.id).cost(by=["agent", "model"]).groups
    assert (group.agent, group.model, group.tokens) == ("expert", "m", sum(tokens))
