"""The block and the adapters against a real model. docs/internals/testing.md says how to run it."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.integrations.any_agent import durable_models
from coordq.testing import InProcessWorker
from tests.integrations.any_agent.support import shown_text

URL = os.environ.get("REAL_MODEL_URL", "")
MODEL = os.environ.get("REAL_MODEL", "default")
KEY = os.environ.get("REAL_MODEL_KEY", "none")
INSTRUCTIONS = "Answer with one short sentence."

pytestmark = [pytest.mark.long, pytest.mark.skipif(not URL, reason="REAL_MODEL_URL is not set")]

Answer = tuple[str, int]
"""The text, and the tokens that the server has reported to the framework."""


async def with_block(sdk: Any, prompt: str) -> Answer:
    messages = [{"role": "system", "content": INSTRUCTIONS}, {"role": "user", "content": prompt}]
    options = {"stream": True, "stream_options": {"include_usage": True}}
    with durable_models(emit=True):
        stream = await sdk.chat.completions.create(model=MODEL, messages=messages, **options)
        chunks = [chunk async for chunk in stream]
    words = [chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices]
    return "".join(words), chunks[-1].usage.total_tokens


async def with_pydantic_ai(sdk: Any, prompt: str) -> Answer:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    model = OpenAIChatModel(MODEL, provider=OpenAIProvider(openai_client=sdk))
    clerk = Agent(model, name="clerk", instructions=INSTRUCTIONS, capabilities=[CoordqDurability()])
    result = await clerk.run(prompt)
    return result.output, result.usage.total_tokens


async def with_openai_agents(sdk: Any, prompt: str) -> Answer:
    from agents import OpenAIProvider, RunConfig

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    provider = OpenAIProvider(openai_client=sdk, use_responses=False)
    config = RunConfig(model_provider=provider, tracing_disabled=True)
    clerk = DurableAgent[None]("clerk", instructions=INSTRUCTIONS, model=MODEL)
    result = await DurableRunner().run(clerk, prompt, run_config=config)
    return result.final_output, result.context_wrapper.usage.total_tokens


async def with_langchain(sdk: Any, prompt: str) -> Answer:
    from langchain.agents import create_agent
    from langchain.chat_models import init_chat_model

    from coordq.integrations.langchain import arun_agent

    # LangChain never closes a client of its own.
    clients = {"root_async_client": sdk, "async_client": sdk.chat.completions}
    model = init_chat_model(f"openai:{MODEL}", base_url=URL, api_key=KEY, **clients)
    clerk = create_agent(model, system_prompt=INSTRUCTIONS)
    state = await arun_agent(clerk, {"messages": [("user", prompt)]})
    answer = state["messages"][-1]
    return str(answer.text), answer.usage_metadata["total_tokens"]


@pytest.mark.parametrize("ask", [with_block, with_pydantic_ai, with_openai_agents, with_langchain])
def test_a_real_answer_is_streamed_counted_and_replayed(
    client: Client, ask: Callable[[Any, str], Awaitable[Answer]]
) -> None:
    """Real servers differ from our scripted one in their fields and in the pieces of a stream."""
    openai = pytest.importorskip("openai")
    agent = coordq.Agent("real")
    runs: list[Answer] = []

    @agent.task(max_attempts=1)
    async def answer(ctx: coordq.Context) -> str:
        async with openai.AsyncOpenAI(base_url=URL, api_key=KEY) as sdk:
            runs.append(await ask(sdk, "Name one colour."))
        await ctx.sleep(0.001)
        return runs[-1][0]

    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("answer", {}, budget=100_000)
        text = handle.result(280)

    first, replayed = runs
    assert first == replayed
    assert shown_text(handle) == text != ""
    assert client.tasks.budgets(handle.id)[0].spent == first[1] > 0
    assert "warning" not in str(client.tasks.logs(handle.id))
