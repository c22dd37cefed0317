"""A tool result that no model call reads is still streamed, and only once."""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from benchmarks.provider import LocalProvider, script
from coordq.testing import InProcessWorker
from tests.integrations.frameworks.application import Find, new_client

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("exact_replays")]

tasks = coordq.Agent("last-results")
FIRST = ("search", {"n": 1})
SECOND = ("search", {"n": 2})


async def search(n: int) -> str:
    """Finds a number."""
    return f"found {n}"


async def with_pydantic_ai(client: Any) -> None:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    clerk = Agent(
        OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client)),
        name="clerk",
        tools=[search],
        output_type=Find,
        end_strategy="exhaustive",
        capabilities=[CoordqDurability(events=True)],
    )
    output = ("final_result", {"n": 0})
    result = await clerk.run(script([FIRST, output]))
    await clerk.run(script([SECOND, output]), message_history=result.all_messages())


async def with_openai_agents(client: Any) -> None:
    from agents import OpenAIResponsesModel, RunConfig, function_tool

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    tools: Any = [function_tool(search)]
    clerk = DurableAgent[None]("clerk", tools=tools, tool_use_behavior="stop_on_first_tool")
    config = RunConfig(model=OpenAIResponsesModel("m", client), tracing_disabled=True)
    runner = DurableRunner(events=True)
    result = await runner.run(clerk, script([FIRST]), run_config=config)
    messages: Any = [*result.to_input_list(), {"role": "user", "content": script([SECOND])}]
    async for _ in runner.run_streamed(clerk, messages, run_config=config).stream_events():
        pass


async def with_langchain(client: Any) -> None:
    from langchain.agents import create_agent
    from langchain.chat_models import init_chat_model
    from langchain.tools import tool

    from coordq.integrations.langchain import arun_agent

    clerk = create_agent(
        init_chat_model("openai:m", base_url=str(client.base_url), api_key="none"),
        [tool(search, return_direct=True)],
    )
    state = await arun_agent(clerk, {"messages": [("user", script([FIRST]))]}, events=True)
    second_turn = {"messages": [*state["messages"], ("user", script([SECOND]))]}
    await arun_agent(clerk, second_turn, events=True)


CHATS = {
    "pydantic_ai": with_pydantic_ai,
    "agents": with_openai_agents,
    "langchain_openai": with_langchain,
}


@tasks.task(backoff=coordq.Backoff.fixed(0))
async def replayed_chat(ctx: coordq.Context, framework: str, url: str) -> None:
    async with new_client(url) as client:
        await CHATS[framework](client)
    if ctx.attempt == 1:
        raise coordq.Retry


@pytest.mark.parametrize("framework", CHATS)
def test_a_result_that_ends_a_run_is_streamed_once(
    client: coordq.Client, provider: LocalProvider, framework: str
) -> None:
    """Neither the replay nor the chat's next run, which reads that result, may send it again."""
    pytest.importorskip("openai")
    pytest.importorskip(framework)
    with InProcessWorker(client, tasks):
        args = {"framework": framework, "url": provider.url}
        handle = client.tasks.enqueue("replayed_chat", args)
        handle.result(60)

    *items, _ = handle.stream(timeout=60)

    assert {item.kind for item in items} == {"chunk"}
    events: list[Any] = [item.chunk for item in items]
    call = ["TOOL_CALL_START", "TOOL_CALL_ARGS", "TOOL_CALL_END", "TOOL_CALL_RESULT"]
    assert [event["type"] for event in events] == 2 * call
    assert [event["content"] for event in events if "content" in event] == ["found 1", "found 2"]
