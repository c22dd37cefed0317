"""An agent of Agno."""

from agno.agent import Agent
from agno.models.openai import OpenAIChat

import coordq
from coordq.integrations.any_agent import durable_models

from .shop import price, refund, search

agent = coordq.Agent("shop")


def new_clerk(url: str) -> Agent:
    return Agent(model=OpenAIChat(id="gpt-4o", base_url=url), tools=[search, refund, price])


@agent.task
def sync(url: str, question: str) -> str:
    with durable_models():
        return new_clerk(url).run(question).content


@agent.task
async def in_async_task(url: str, question: str) -> str:
    with durable_models():
        return (await new_clerk(url).arun(question)).content
