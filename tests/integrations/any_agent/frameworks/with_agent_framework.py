"""An agent of Microsoft Agent Framework, on OpenAI's Responses API."""

import asyncio

from agent_framework import Agent
from agent_framework.openai import OpenAIChatClient

import coordq
from coordq.integrations.any_agent import durable_models

from .shop import price, refund, search

agent = coordq.Agent("shop")


async def ask(url: str, question: str) -> str:
    client = OpenAIChatClient(model="gpt-4o", base_url=url)
    return (await Agent(client=client, tools=[search, refund, price]).run(question)).text


@agent.task
def with_asyncio_run(url: str, question: str) -> str:
    with durable_models():
        return asyncio.run(ask(url, question))


@agent.task
async def in_async_task(url: str, question: str) -> str:
    with durable_models():
        return await ask(url, question)
