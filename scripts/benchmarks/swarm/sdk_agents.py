"""A loop around the OpenAI SDK, async and sync. The agents of a process share their client."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from openai import AsyncOpenAI, OpenAI
from openai.types.chat import ChatCompletion

from benchmarks.swarm.scenario import TEXT, recorded_run, turns_of
from coordq import Agent
from coordq.integrations.any_agent import durable_models, durable_tool

agent = Agent("swarm")
async_client = AsyncOpenAI()
sync_client = OpenAI()


def _look_up(turn: int) -> str:
    return f"{turn} {TEXT}"


async def _look_up_async(turn: int) -> str:
    return _look_up(turn)


_durable_look_up = durable_tool(_look_up)
_durable_look_up_async = durable_tool(_look_up_async)


def _messages_of_turn(answer: ChatCompletion, result: str) -> list[dict[str, Any]]:
    message = answer.choices[0].message
    assert message.tool_calls, "the model always calls the tool"
    tool_message = {"role": "tool", "tool_call_id": message.tool_calls[0].id, "content": result}
    return [message.model_dump(exclude_none=True), tool_message]


async def bare_async(number: int, tool: Callable[[int], Awaitable[str]] = _look_up_async) -> None:
    """Runs the async agent, by default without coordq."""
    messages: list[Any] = [{"role": "user", "content": str(number)}]
    for turn in range(turns_of(number)):
        answer = await async_client.chat.completions.create(model="local", messages=messages)
        messages += _messages_of_turn(answer, await tool(turn))


def bare_sync(number: int, tool: Callable[[int], str] = _look_up) -> None:
    """Runs the sync agent, by default without coordq."""
    messages: list[Any] = [{"role": "user", "content": str(number)}]
    for turn in range(turns_of(number)):
        answer = sync_client.chat.completions.create(model="local", messages=messages)
        messages += _messages_of_turn(answer, tool(turn))


@agent.task(name="async")
async def durable_async(number: int) -> None:
    """Runs the async agent on coordq."""
    with recorded_run(number), durable_models():
        await bare_async(number, _durable_look_up_async)


@agent.task(name="def")
def durable_sync(number: int) -> None:
    """Runs the sync agent on coordq."""
    with recorded_run(number), durable_models():
        bare_sync(number, _durable_look_up)
