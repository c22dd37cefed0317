"""An async loop on LiteLLM."""

import asyncio
import json

import litellm

import coordq
from coordq.integrations.any_agent import durable_models

from .async_shop import price, refund, search

agent = coordq.Agent("shop")

TOOLS = {"search": search, "refund": refund, "price": price}
PARAMETERS = {"type": "object", "properties": {"n": {"type": "integer"}}, "required": ["n"]}
SCHEMAS = [
    {"type": "function", "function": {"name": name, "parameters": PARAMETERS}} for name in TOOLS
]


async def call_tool(call) -> dict[str, str]:
    result = await TOOLS[call.function.name](**json.loads(call.function.arguments))
    return {"role": "tool", "tool_call_id": call.id, "content": result}


async def ask(url: str, question: str) -> str:
    messages = [{"role": "user", "content": question}]
    while True:
        response = await litellm.acompletion("openai/gpt-4o", messages, tools=SCHEMAS, api_base=url)
        reply = response.choices[0].message
        if not reply.tool_calls:
            return reply.content
        messages += [reply, *await asyncio.gather(*map(call_tool, reply.tool_calls))]


@agent.task
def with_asyncio_run(url: str, question: str) -> str:
    with durable_models():
        return asyncio.run(ask(url, question))


@agent.task
async def in_async_task(url: str, question: str) -> str:
    with durable_models():
        return await ask(url, question)
