"""The support agent of the README's picture in each integration. One refund fails."""

from __future__ import annotations

import asyncio
from functools import partial, wraps
from typing import Any

from pydantic import SecretStr

import coordq
from dashboard import support
from dashboard.support import MODEL, QUESTION, find_order
from tests.integrations.frameworks.application import new_client

agent = coordq.Agent("support-desk")


def refund_raising(error_class: Any) -> Any:
    """Returns the tool, with the error that its framework passes to the model."""

    @wraps(support.refund)
    def refund(order: str, amount: float, method: str) -> str:
        try:
            return support.refund(order, amount, method)
        except ValueError as error:
            raise error_class(str(error)) from error

    return refund


async def with_pydantic_ai(client: Any, question: str) -> object:
    from pydantic_ai import Agent, ModelRetry
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    clerk = Agent(
        OpenAIChatModel(MODEL, provider=OpenAIProvider(openai_client=client)),
        name="clerk",
        tools=[find_order, refund_raising(ModelRetry)],
        capabilities=[CoordqDurability(cost=lambda _: 2)],
    )
    return (await clerk.run(question)).output


async def with_openai_agents(client: Any, question: str) -> object:
    from agents import OpenAIProvider, RunConfig, function_tool

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    tools: Any = [function_tool(find_order), function_tool(support.refund)]
    clerk = DurableAgent[None]("clerk", model=MODEL, tools=tools)
    provider = OpenAIProvider(openai_client=client, use_responses=False)
    config = RunConfig(model_provider=provider, tracing_disabled=True)
    return (
        await DurableRunner().run(clerk, question, run_config=config, max_turns=40)
    ).final_output


def with_langchain(url: str, question: str) -> object:
    from langchain.agents import create_agent
    from langchain_core.tools import StructuredTool, ToolException
    from langchain_openai import ChatOpenAI

    from coordq.integrations.langchain import run_agent

    refund = StructuredTool.from_function(refund_raising(ToolException), handle_tool_error=True)
    model = ChatOpenAI(model=MODEL, base_url=url, api_key=SecretStr("none"))
    clerk = create_agent(model, [find_order, refund], name="clerk")
    return run_agent(clerk, {"messages": [("user", question)]})["messages"][-1].text


def with_client(run_agent: Any, url: str, question: str) -> object:
    async def run() -> object:
        async with new_client(url) as client:
            return await run_agent(client, question)

    return asyncio.run(run())


INTEGRATIONS: dict[str, Any] = {
    "openai": support.answer,
    "openai:streamed": partial(support.answer, stream=True),
    "pydantic_ai": partial(with_client, with_pydantic_ai),
    "agents": partial(with_client, with_openai_agents),
    "langchain_openai": with_langchain,
}
"""By the package that each needs."""


@agent.task(max_attempts=1)
def help_desk(integration: str, url: str, pin: SecretStr | None = None) -> str:
    del pin  # It is only there to be masked.
    return str(INTEGRATIONS[integration](url, QUESTION))
