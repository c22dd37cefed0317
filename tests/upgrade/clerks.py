"""The same agent in each integration, for `test_under_load.py`.

Each run looks an order up twice, and then refunds it after an approval. Its tools call the provider
too. Workers of the last release import this file, so it may only use what that release has.
"""

from __future__ import annotations

import json
from typing import Any, Final

import agents as sdk
import pydantic_ai
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt
from openai import AsyncOpenAI, OpenAI
from provider_calls import ask, prompt_for

import coordq
from coordq.integrations.any_agent import durable_models, durable_tool
from coordq.integrations.langchain import arun_agent
from coordq.integrations.openai_agents import DurableAgent, DurableRunner
from coordq.integrations.pydantic_ai import CoordqDurability

LIMITS: Final = ["model"]

agent = coordq.Agent("clerks", task_defaults={"budget": 100_000, "max_attempts": 1})


def look_up(order: str, page: int) -> str:
    """Reads a page of an order."""
    ask(f"look_up {page}", prompt_for(order))
    return f"page {page}"


def refund(order: str) -> str:
    """Refunds an order."""
    ask("refund", prompt_for(order))
    return "refunded"


@agent.task
def plain_steps(ctx: coordq.SyncContext, order: str) -> str:
    def answer() -> Any:
        response = ask("small", messages)
        ctx.spend(response["usage"]["total_tokens"])
        ctx.emit(response["choices"][0]["message"]["content"])
        return response["choices"][0]["message"]

    messages = prompt_for(order)
    model_step = ctx.step.options(limits=LIMITS, cost=100)
    while (message := model_step("model", answer))["tool_calls"]:
        (call,) = message["tool_calls"]
        name, arguments = call["function"]["name"], json.loads(call["function"]["arguments"])
        if name == "refund":
            ctx.wait_approval("refund")
        result = ctx.step(name, refund if name == "refund" else look_up, *arguments.values())
        messages += [message, {"role": "tool", "content": result}]
    return str(message["content"])


openai_client = OpenAI()
durable_tools: dict[str, Any] = {
    "look_up": durable_tool(look_up),
    "refund": durable_tool(approval=True)(refund),
}


@agent.task
def any_agent(order: str) -> str:
    messages = prompt_for(order)
    with durable_models(limits=LIMITS, emit=True):
        while True:
            with openai_client.chat.completions.stream(
                model="small", messages=messages, stream_options={"include_usage": True}
            ) as stream:
                message = stream.get_final_completion().choices[0].message
            if not message.tool_calls:
                return str(message.content)
            (call,) = message.tool_calls
            result = durable_tools[call.function.name](**json.loads(call.function.arguments))
            messages += [message.to_dict(), {"role": "tool", "content": result}]


pydantic_clerk = pydantic_ai.Agent(
    "openai-chat:small",
    name="clerk",
    tools=[look_up, pydantic_ai.Tool(refund, requires_approval=True)],
    capabilities=[CoordqDurability(limits=LIMITS, emit=True)],
)


@agent.task(name="pydantic_ai")
async def run_pydantic_ai(order: str) -> str:
    return (await pydantic_clerk.run(order)).output


sdk.set_tracing_disabled(disabled=True)
sdk_clerk: Any = DurableAgent(
    name="clerk",
    model=sdk.OpenAIChatCompletionsModel("small", AsyncOpenAI()),
    model_settings=sdk.ModelSettings(include_usage=True),
    tools=[sdk.function_tool(look_up), sdk.function_tool(refund, needs_approval=True)],
)


@agent.task
async def openai_agents(order: str) -> str:
    result = await DurableRunner(limits=LIMITS, emit=True).run(sdk_clerk, order)
    return str(result.final_output)


chat_model = ChatOpenAI(model="small", stream_usage=True, use_responses_api=False)
langchain_clerk: Any = create_agent(
    chat_model,
    [look_up, refund],
    name="clerk",
    middleware=[HumanInTheLoopMiddleware({"refund": True})],
)


@agent.task
async def langchain(order: str) -> str:
    state = await arun_agent(langchain_clerk, {"messages": prompt_for(order)}, limits=LIMITS)
    return str(state["messages"][-1].text)


async def think(state: MessagesState) -> dict[str, Any]:
    """A replay skips finished nodes. This one waits after its model call, so it reads that step."""
    message = await chat_model.bind_tools([look_up, refund]).ainvoke(state["messages"])
    if [call["name"] for call in message.tool_calls] == ["refund"]:
        interrupt("Refund it?")
    return {"messages": [message]}


builder = StateGraph(MessagesState).add_node(think).add_node("tools", ToolNode([look_up, refund]))
builder.add_edge(START, "think").add_edge("tools", "think")
graph = builder.add_conditional_edges("think", tools_condition).compile()


@agent.task
async def langgraph(order: str) -> str:
    state = await arun_agent(graph, {"messages": prompt_for(order)}, limits=LIMITS)
    return str(state["messages"][-1].text)
