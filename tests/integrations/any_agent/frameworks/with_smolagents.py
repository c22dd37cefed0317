"""Both agents of smolagents."""

from smolagents import CodeAgent, OpenAIModel, ToolCallingAgent, tool

import coordq
from coordq.integrations.any_agent import durable_models

from .shop import price, refund, search

agent = coordq.Agent("shop")

TOOLS = [tool(search), tool(refund), tool(price)]


@agent.task
def tool_calling(url: str, question: str) -> str:
    clerk = ToolCallingAgent(TOOLS, OpenAIModel("gpt-4o", api_base=url))
    with durable_models():
        return str(clerk.run(question))


@agent.task
def code(url: str, question: str) -> str:
    clerk = CodeAgent(TOOLS, OpenAIModel("gpt-4o", api_base=url))
    with durable_models():
        return str(clerk.run(question))
