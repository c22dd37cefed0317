"""A cancel or a timeout ends a model call that the provider does not finish."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import coordq
from benchmarks.provider import LocalProvider
from coordq import Client
from coordq.integrations.any_agent import durable_models
from coordq.testing import InProcessWorker
from tests.integrations.any_agent import sdk_agents
from tests.integrations.frameworks.application import new_client
from tests.waiting import wait_until

pytestmark = pytest.mark.integration
PROMPT = "Think about it for a long time."


def with_block(url: str, *, stream: bool) -> Any:
    pytest.importorskip("openai")
    with durable_models():
        return sdk_agents.chat(url, PROMPT, stream=stream)


def _graph(url: str) -> Any:
    from langchain.agents import create_agent
    from langchain.chat_models import init_chat_model

    return create_agent(init_chat_model("openai:m", base_url=url, api_key="none"))


def with_langchain(url: str, *, stream: bool) -> Any:
    from coordq.integrations.langchain import run_agent

    return run_agent(_graph(url), {"messages": [("user", PROMPT)]}, emit=stream)


async def with_async_langchain(url: str, *, stream: bool) -> Any:
    from coordq.integrations.langchain import arun_agent

    return await arun_agent(_graph(url), {"messages": [("user", PROMPT)]}, emit=stream)


async def with_pydantic_ai(url: str, *, stream: bool) -> Any:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    async with new_client(url) as sdk:
        model = OpenAIChatModel("m", provider=OpenAIProvider(openai_client=sdk))
        await Agent(model, name="clerk", capabilities=[CoordqDurability(emit=stream)]).run(PROMPT)


async def with_openai_agents(url: str, *, stream: bool) -> Any:
    from agents import OpenAIProvider, RunConfig

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    async with new_client(url) as sdk:
        config = RunConfig(model_provider=OpenAIProvider(openai_client=sdk), tracing_disabled=True)
        clerk = DurableAgent[None]("clerk", model="m")
        await DurableRunner(emit=stream).run(clerk, PROMPT, run_config=config)


CALLERS = with_block, with_langchain, with_async_langchain, with_pydantic_ai, with_openai_agents


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("ask", CALLERS)
def test_a_cancel_ends_the_call_of_a_sync_task(
    client: Client, provider: LocalProvider, ask: Callable[..., Any], *, stream: bool
) -> None:
    """The provider holds its answer until the test is over."""
    for package in ("agents", "langchain_openai", "pydantic_ai"):
        pytest.importorskip(package)
    agent = coordq.Agent("stopped")
    has_left = []

    @agent.task
    def chat() -> None:
        try:
            if asyncio.iscoroutine(run := ask(provider.url, stream=stream)):
                asyncio.run(run)
        finally:
            has_left.append(True)

    provider.held_call = 1
    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("chat")
        wait_until(lambda: provider.calls, what="the request")
        client.tasks.cancel(handle.id)

        wait_until(lambda: handle.describe().state == "cancelled", what="the cancellation")
        assert has_left
        if ask is not with_langchain:  # LangChain gives no access to a sync model's request.
            assert provider.abandoned.wait(60)


def test_a_timeout_ends_the_call_of_a_sync_task(client: Client, provider: LocalProvider) -> None:
    """The second attempt gets its answer, while the provider still holds the first."""
    pytest.importorskip("openai")
    agent = coordq.Agent("stopped")

    @agent.task(timeout=3, backoff=coordq.Backoff.fixed(0), max_attempts=20)
    def chat() -> Any:
        return with_block(provider.url, stream=False)

    provider.held_call = 1
    with InProcessWorker(client, agent):
        assert client.tasks.run("chat", wait_timeout=120) == PROMPT
        assert provider.abandoned.wait(60)


@pytest.mark.long
def test_the_timeout_of_a_step_ends_the_call_inside(
    client: Client, provider: LocalProvider
) -> None:
    """The model call is a nested step, for which the outer step would otherwise wait."""
    pytest.importorskip("openai")
    agent = coordq.Agent("stopped")

    @agent.task
    def chat(ctx: coordq.SyncContext) -> Any:
        step = ctx.step.options(timeout=3, max_attempts=20, backoff=coordq.Backoff.fixed(0))
        return step("agent", with_block, provider.url, stream=False)

    provider.held_call = 1
    with InProcessWorker(client, agent):
        assert client.tasks.run("chat", wait_timeout=120) == PROMPT
        assert provider.abandoned.wait(60)
