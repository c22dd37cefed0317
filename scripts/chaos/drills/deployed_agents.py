"""The application of `agent_deploys.py`: the same agent in each integration.

Each run has two conversations in parallel, and each turn of a conversation calls two tools in
parallel. Every tool writes a line into the ledger when it starts.
"""

from __future__ import annotations

import asyncio
import json
import operator
import os
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, Any, TypedDict

import agents
import openai
import pydantic_ai
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from langgraph.graph import START, StateGraph

import coordq
from coordq.integrations.any_agent import durable_models, durable_tool
from coordq.integrations.langchain import arun_agent, run_agent
from coordq.integrations.openai_agents import DurableAgent, DurableRunner
from coordq.integrations.pydantic_ai import CoordqDurability

# ruff: noqa: D101, D103 - the module's docstring describes all of these agents

TOOL_S = 0.2, 1.2
agent = coordq.Agent("agents")
client = openai.OpenAI()
async_client = openai.AsyncOpenAI()
chat_model = ChatOpenAI(model="m")
agents.set_tracing_disabled(True)


def record(line: str) -> None:
    with Path(os.environ["LEDGER"]).open("a") as ledger:
        ledger.write(f"{line}\n")


def work(name: str) -> str:
    """Does a piece of work."""
    record(name)
    time.sleep(random.uniform(*TOOL_S))
    return name


async def work_async(name: str) -> str:
    """Does a piece of work, which ends with a nested step."""
    record(name)
    await asyncio.sleep(random.uniform(*TOOL_S))
    return await coordq.current_context().step("confirm", str, name)


def _results(calls: list[Any], results: Any) -> list[Any]:
    pairs = zip(calls, results, strict=True)
    return [{"role": "tool", "tool_call_id": call["id"], "content": text} for call, text in pairs]


def _name_in(call: Any) -> str:
    return str(json.loads(call["function"]["arguments"])["name"])


async def _ask(messages: list[Any]) -> Any:
    answer = await async_client.chat.completions.create(model="m", messages=messages)
    return answer.choices[0].message.to_dict()


async def _converse(prompt: str, ask: Callable[..., Any], use: Callable[..., Any]) -> str:
    messages: list[Any] = [{"role": "user", "content": prompt}]
    while calls := (reply := await ask(messages)).get("tool_calls"):
        results = await asyncio.gather(*(use(_name_in(call)) for call in calls))
        messages += [reply, *_results(calls, results)]
    return str(reply["content"])


async def with_steps(side: str, prompt: str) -> str:
    step = coordq.current_context().step
    return await _converse(
        prompt, lambda messages: step(side, _ask, messages), lambda one: step(one, work_async, one)
    )


async def with_block(_side: str, prompt: str) -> str:
    with durable_models(emit=True):
        return await _converse(prompt, _ask, durable_tool(work_async))


def with_block_in_threads(_side: str, prompt: str) -> str:
    messages: list[Any] = [{"role": "user", "content": prompt}]
    with durable_models(), ThreadPoolExecutor() as pool:
        while True:
            reply = client.chat.completions.create(model="m", messages=messages).choices[0].message
            if not (calls := [call.to_dict() for call in reply.tool_calls or ()]):
                return str(reply.content)
            results = pool.map(durable_tool(work), map(_name_in, calls))
            messages += [reply.to_dict(), *_results(calls, results)]


async def with_pydantic_ai(side: str, prompt: str) -> str:
    tools = [pydantic_ai.Tool(work_async, name="work")]
    clerk = pydantic_ai.Agent("openai:m", name=side, tools=tools, capabilities=[CoordqDurability()])
    return (await clerk.run(prompt)).output


async def with_openai_agents(side: str, prompt: str) -> str:
    tool = agents.function_tool(work_async, name_override="work")
    clerk = DurableAgent[None](side, model="m", tools=[tool])
    return str((await DurableRunner().run(clerk, prompt, max_turns=100)).final_output)


async def with_langchain(side: str, prompt: str) -> str:
    clerk = create_agent(chat_model, [work], name=side)
    state = await arun_agent(clerk, {"messages": [("user", prompt)]})
    return str(state["messages"][-1].text)


class GraphState(TypedDict):
    answers: Annotated[list[str], operator.add]


def with_langgraph(number: int, prompts: dict[str, str]) -> list[str]:
    """Runs each conversation inside one node, beside a chain of nodes that have no steps."""

    def converse(prompt: str) -> Any:
        clerk = create_agent(chat_model, [work])
        start: Any = {"messages": [("user", prompt)]}
        return lambda _: {"answers": [clerk.invoke(start)["messages"][-1].text]}

    def plain(name: str) -> Any:
        return lambda _: {"answers": [] if work(name) else None}

    chain = StateGraph(GraphState).add_edge(START, "0")
    chain.add_sequence([(str(link), plain(f"{number} link {link}")) for link in range(15)])
    graph = StateGraph(GraphState).add_node("chain", chain.compile()).add_edge(START, "chain")
    for side, prompt in prompts.items():
        graph.add_node(side, converse(prompt)).add_edge(START, side)
    return sorted(run_agent(graph.compile(), {"answers": []})["answers"])


async def _in_parallel(kind: str, prompts: dict[str, str]) -> list[str]:
    converse = globals()[f"with_{kind}"]
    return list(await asyncio.gather(*(converse(side, prompt) for side, prompt in prompts.items())))


@agent.task(max_attempts=1)
async def in_async_task(
    ctx: coordq.Context, number: int, kind: str, prompts: dict[str, str]
) -> list[str]:
    try:
        return await _in_parallel(kind, prompts)
    finally:
        await ctx.step("clean up", record, f"{number} clean-up")


@agent.task(max_attempts=1)
def in_def_task(
    ctx: coordq.SyncContext, number: int, kind: str, prompts: dict[str, str]
) -> list[str]:
    try:
        if kind == "langgraph":
            return with_langgraph(number, prompts)
        if kind == "block_in_threads":
            with ThreadPoolExecutor() as pool:
                return list(pool.map(with_block_in_threads, prompts, prompts.values()))
        return asyncio.run(_in_parallel(kind, prompts))
    finally:
        ctx.step("clean up", record, f"{number} clean-up")
