"""The same agent in the block and in each adapter, for the tests with a real model."""

from __future__ import annotations

import json
import os
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import coordq
from coordq.integrations.any_agent import durable_models, durable_tool

URL = os.environ.get("REAL_MODEL_URL", "")
MODEL = os.environ.get("REAL_MODEL", "default")
KEY = os.environ.get("REAL_MODEL_KEY", "none")
INSTRUCTIONS = "Answer with one short sentence."
ORDER = {"type": "object", "properties": {"order": {"type": "integer"}}, "required": ["order"]}

Tools = Sequence[Callable[[int], Awaitable[str]]]
"""Functions that take an `order`. Each call needs an approval."""
Answer = tuple[str, int]
"""The text, and the tokens that the server has reported to the framework."""

agent = coordq.Agent("real")


async def with_block(sdk: Any, prompt: str, tools: Tools = ()) -> Answer:
    messages: list[Any] = [
        {"role": "system", "content": INSTRUCTIONS},
        {"role": "user", "content": prompt},
    ]
    by_name: dict[str, Any] = {tool.__name__: durable_tool(tool, approval=True) for tool in tools}
    options: dict[str, Any] = {"model": MODEL, "stream_options": {"include_usage": True}}
    if tools:
        functions = [{"name": name, "parameters": ORDER} for name in by_name]
        options["tools"] = [{"type": "function", "function": one} for one in functions]
    tokens = 0
    with durable_models(emit=True):
        while True:
            async with sdk.chat.completions.stream(messages=messages, **options) as events:
                completion = (await events.until_done()).current_completion_snapshot
            tokens += completion.usage.total_tokens
            answer = completion.choices[0].message
            if not answer.tool_calls:
                return answer.content, tokens
            (call,) = answer.tool_calls
            function = {"name": call.function.name, "arguments": call.function.arguments}
            result = await by_name[function["name"]](**json.loads(function["arguments"]))
            asked = {"id": call.id, "type": "function", "function": function}
            messages.append({"role": "assistant", "tool_calls": [asked]})
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})


async def with_pydantic_ai(sdk: Any, prompt: str, tools: Tools = ()) -> Answer:
    from pydantic_ai import Agent, Tool
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    clerk = Agent(
        OpenAIChatModel(MODEL, provider=OpenAIProvider(openai_client=sdk)),
        name="clerk",
        instructions=INSTRUCTIONS,
        tools=[Tool(tool, requires_approval=True) for tool in tools],
        capabilities=[CoordqDurability()],
    )
    result = await clerk.run(prompt)
    return result.output, result.usage.total_tokens


async def with_openai_agents(sdk: Any, prompt: str, tools: Tools = ()) -> Answer:
    from agents import OpenAIProvider, RunConfig, function_tool

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    provider = OpenAIProvider(openai_client=sdk, use_responses=False)
    config = RunConfig(model_provider=provider, tracing_disabled=True)
    guarded: Any = [function_tool(tool, needs_approval=True) for tool in tools]
    clerk = DurableAgent[None]("clerk", instructions=INSTRUCTIONS, model=MODEL, tools=guarded)
    result = await DurableRunner().run(clerk, prompt, run_config=config)
    return result.final_output, result.context_wrapper.usage.total_tokens


async def with_langchain(sdk: Any, prompt: str, tools: Tools = ()) -> Answer:
    from langchain.agents import create_agent
    from langchain.agents.middleware import HumanInTheLoopMiddleware
    from langchain.chat_models import init_chat_model

    from coordq.integrations.langchain import arun_agent

    # LangChain never closes a client of its own.
    clients = {"root_async_client": sdk, "async_client": sdk.chat.completions}
    model = init_chat_model(f"openai:{MODEL}", base_url=URL, api_key=KEY, **clients)
    approvals = HumanInTheLoopMiddleware[Any, Any]({tool.__name__: True for tool in tools})
    clerk = create_agent(model, tools, system_prompt=INSTRUCTIONS, middleware=[approvals])
    state = await arun_agent(clerk, {"messages": [("user", prompt)]})
    answers = [message for message in state["messages"] if message.type == "ai"]
    return str(answers[-1].text), sum(one.usage_metadata["total_tokens"] for one in answers)


AGENTS = {
    "block": with_block,
    "pydantic_ai": with_pydantic_ai,
    "openai_agents": with_openai_agents,
    "langchain": with_langchain,
}


@agent.task(max_attempts=1)
async def serve(framework: str, url: str, prompt: str, ledger: str) -> Answer:
    """Runs an agent whose tool writes each refund to the file `ledger`."""
    import openai

    async def refund(order: int) -> str:
        """Refunds an order."""
        with Path(ledger).open("a") as file:  # noqa: ASYNC230 - one short line
            file.write(f"{order}\n")
        return f"Order {order} is refunded."

    async with openai.AsyncOpenAI(base_url=url, api_key=KEY) as sdk:
        return await AGENTS[framework](sdk, prompt, [refund])
