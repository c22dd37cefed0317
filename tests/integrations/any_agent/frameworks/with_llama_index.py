"""LlamaIndex's FunctionAgent."""

import asyncio

from llama_index.core.agent.workflow import FunctionAgent
from llama_index.llms.openai import OpenAI

import coordq
from coordq.integrations.any_agent import durable_models

from .shop import price, refund, search

agent = coordq.Agent("shop")


async def ask(url: str, question: str) -> str:
    # Without this, the stream reports no usage, and the tokens are only estimated.
    usage = {"stream_options": {"include_usage": True}}
    llm = OpenAI(model="gpt-4o", api_base=url, additional_kwargs=usage)
    return str(await FunctionAgent(tools=[search, refund, price], llm=llm).run(question))


@agent.task
def with_asyncio_run(url: str, question: str) -> str:
    with durable_models():
        return asyncio.run(ask(url, question))


@agent.task
async def in_async_task(url: str, question: str) -> str:
    with durable_models():
        return await ask(url, question)
