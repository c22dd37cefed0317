"""One agent in each framework. It is durable in a worker, and runs without coordq as a program.

The prompt is the number of turns. In each turn but the last, the model calls the tool `look_up`.
"""

# ruff: noqa: D103, FBT001
from __future__ import annotations

import asyncio
import os
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from itertools import count
from typing import Any, Final

from openai import AsyncOpenAI, OpenAI

from benchmarks.features.apps.link import serve
from coordq import Agent, Context, SyncContext
from coordq.integrations.any_agent import durable_models, durable_tool

IS_DURABLE: Final = __name__ != "__main__"
PAGE: Final = os.environ["PAGE"]
TURNS_MAX: Final = 1000
PARAMETERS: Final = {"type": "object", "properties": {"page": {"type": "integer"}}}
TOOL: Final = {"type": "function", "function": {"name": "look_up", "parameters": PARAMETERS}}
agent = Agent("conversations")
async_sdk: Any = AsyncOpenAI()
sync_sdk: Any = OpenAI()


async def look_up(page: int) -> str:
    """Returns a page of the handbook."""
    return f"{page} {PAGE}"


def look_up_sync(page: int) -> str:
    return f"{page} {PAGE}"


async_tool = durable_tool(look_up) if IS_DURABLE else look_up
sync_tool = durable_tool(look_up_sync) if IS_DURABLE else look_up_sync


def _recording(stream: bool) -> AbstractContextManager[object]:
    return durable_models(emit=stream) if IS_DURABLE else nullcontext()


def _request(messages: list[Any], stream: bool) -> dict[str, Any]:
    streaming = {"stream": True, "stream_options": {"include_usage": True}} if stream else {}
    return {"model": "local", "messages": messages, "tools": [TOOL], **streaming}


def _turn_messages(answer: Any, turn: int, page: str) -> list[Any]:
    """Returns what a turn adds to the conversation, given a completion or a list of chunks."""
    if isinstance(answer, list):
        text = "".join(one.delta.content or "" for chunk in answer for one in chunk.choices)
    else:
        text = answer.choices[0].message.content
    function = {"name": "look_up", "arguments": "{}"}
    call = {"id": f"call{turn}", "type": "function", "function": function}
    return [
        {"role": "assistant", "content": text, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": call["id"], "content": page},
    ]


async def run_durable_models(turns: int, stream: bool) -> None:
    messages = [{"role": "user", "content": str(turns)}]
    with _recording(stream):
        for turn in count(1):
            answer = await async_sdk.chat.completions.create(**_request(messages, stream))
            answer = [chunk async for chunk in answer] if stream else answer
            if turn == turns:
                return
            messages += _turn_messages(answer, turn, await async_tool(turn))


def run_in_thread(turns: int, stream: bool) -> None:
    messages = [{"role": "user", "content": str(turns)}]
    with _recording(stream):
        for turn in count(1):
            answer = sync_sdk.chat.completions.create(**_request(messages, stream))
            answer = list(answer) if stream else answer
            if turn == turns:
                return
            messages += _turn_messages(answer, turn, sync_tool(turn))


async def run_durable_models_def(turns: int, stream: bool) -> None:
    await asyncio.to_thread(run_in_thread, turns, stream)


@cache
def _pydantic_agent(stream: bool) -> Any:
    import pydantic_ai
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    durability: Any = [CoordqDurability(emit=stream)] if IS_DURABLE else []
    model = OpenAIChatModel("local", provider=OpenAIProvider(openai_client=async_sdk))
    return pydantic_ai.Agent(model, name=f"clerk{stream}", tools=[look_up], capabilities=durability)


async def _discard(_: object, events: Any) -> None:
    async for _event in events:
        pass


async def run_pydantic_ai(turns: int, stream: bool) -> None:
    from pydantic_ai import UsageLimits

    await _pydantic_agent(stream).run(
        str(turns),
        usage_limits=UsageLimits(request_limit=TURNS_MAX),
        event_stream_handler=_discard if stream and not IS_DURABLE else None,
    )


@cache
def _openai_agent() -> Any:
    import agents

    from coordq.integrations.openai_agents import DurableAgent

    model = agents.OpenAIChatCompletionsModel("local", async_sdk)
    kind = DurableAgent if IS_DURABLE else agents.Agent
    return kind(name="clerk", model=model, tools=[agents.function_tool(look_up)])


async def run_openai_agents(turns: int, stream: bool) -> None:
    from agents import Runner

    from coordq.integrations.openai_agents import DurableRunner

    if stream and not IS_DURABLE:
        run = Runner.run_streamed(_openai_agent(), str(turns), max_turns=TURNS_MAX)
        await _discard(run, run.stream_events())
    else:
        runner: Any = DurableRunner(emit=stream) if IS_DURABLE else Runner
        await runner.run(_openai_agent(), str(turns), max_turns=TURNS_MAX)


@cache
def _langchain_agent() -> Any:
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    return create_agent(ChatOpenAI(model="local", stream_usage=True), [look_up], name="clerk")


async def run_langchain(turns: int, stream: bool) -> None:
    from coordq.integrations.langchain import arun_agent

    graph, question = _langchain_agent(), {"messages": [("user", str(turns))]}
    if IS_DURABLE:
        await arun_agent(graph, question, emit=stream)
    elif stream:
        await _discard(graph, graph.astream(question, stream_mode="messages"))
    else:
        await graph.ainvoke(question)


@agent.task(max_attempts=1)
async def converse(ctx: Context, kind: str, turns: int, stream: bool, signal: str = "") -> None:
    await globals()[f"run_{kind}"](turns, stream)
    if signal:
        await ctx.wait_signal(signal)


@agent.task(max_attempts=1)
def converse_def(ctx: SyncContext, kind: str, turns: int, stream: bool, signal: str = "") -> None:  # noqa: ARG001
    run_in_thread(turns, stream)
    if signal:
        ctx.wait_signal(signal)


async def run_at_once(kind: str, turns: int, stream: bool, runs: int) -> None:
    await asyncio.gather(*(globals()[f"run_{kind}"](turns, stream) for _ in range(runs)))


if __name__ == "__main__":
    serve(globals())
