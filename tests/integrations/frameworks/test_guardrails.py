"""Readers of a task get the text of an agent with a guardrail only after the check."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

import coordq
from benchmarks.provider import LocalProvider
from coordq.testing import InProcessWorker
from tests.integrations.frameworks.application import new_client

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("exact_replays")]

tasks = coordq.Agent("guarded")
CARD = "The card is 4000 1234."
HARMLESS = "The shop opens at nine."


class Blocked(Exception):
    pass


def check(text: str) -> str:
    if "4000" in text:
        raise Blocked
    return text


async def with_pydantic_ai(client: Any, text: str, kind: str, options: Any) -> None:
    from pydantic_ai import Agent, TextOutput
    from pydantic_ai.capabilities import AbstractCapability, Hooks
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    class Guard(AbstractCapability[Any]):
        async def after_output_process(self, ctx: Any, *, output: Any, **_: Any) -> Any:
            return check(output)

    async def check_response(_run: Any, *, response: Any, **_: Any) -> Any:
        check(response.text)
        return response

    def reject(text: str) -> str:
        return "" if "4000" in text else text

    guards: Any = {"capability": [Guard()], "hook": [Hooks(after_model_request=check_response)]}
    clerk: Any = Agent(
        OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client)),
        name="clerk",
        output_type=TextOutput(reject) if kind == "function" else str,
        capabilities=[*guards.get(kind, ()), CoordqDurability(**options)],
    )
    if kind in {"validator", "streamed"}:
        clerk.output_validator(check)
    if kind == "streamed":
        async with clerk.run_stream(text) as stream:
            await stream.get_output()
    else:
        await clerk.run(text)


async def with_openai_agents(client: Any, text: str, kind: str, options: Any) -> None:
    import agents

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    async def judge(_run: Any, _agent: Any, text: Any) -> agents.GuardrailFunctionOutput:
        return agents.GuardrailFunctionOutput(None, tripwire_triggered="4000" in str(text))

    model = agents.OpenAIChatCompletionsModel("m", client)
    clerk = DurableAgent[None]("clerk")
    config = agents.RunConfig(model=model, tracing_disabled=True)
    if kind == "input":
        clerk.input_guardrails = [agents.InputGuardrail(judge)]
    elif kind == "config":
        config.output_guardrails = [agents.OutputGuardrail(judge)]
    elif kind != "none":
        clerk.output_guardrails = [agents.OutputGuardrail(judge)]
    runner = DurableRunner(**options)
    with suppress(agents.InputGuardrailTripwireTriggered, agents.OutputGuardrailTripwireTriggered):
        if kind == "streamed":
            async for _ in runner.run_streamed(clerk, text, run_config=config).stream_events():
                pass
        else:
            await runner.run(clerk, text, run_config=config)


async def with_langchain(client: Any, text: str, kind: str, options: Any) -> None:
    from langchain.agents import create_agent, middleware
    from langchain.chat_models import init_chat_model
    from langgraph.graph import MessagesState, StateGraph

    from coordq.integrations.langchain import arun_agent

    def judge(state: Any, _runtime: Any) -> None:
        check(state["messages"][-1].text)

    layers: Any = [middleware.TodoListMiddleware(), middleware.HumanInTheLoopMiddleware({})]
    if kind != "none":
        hook: Any = middleware.after_model if kind == "after_model" else middleware.after_agent
        layers.append(hook(judge))
    model = init_chat_model("openai:m", base_url=str(client.base_url), api_key="none")
    clerk: Any = create_agent(model, middleware=layers)
    if kind == "subgraph":
        clerk = (
            StateGraph(MessagesState).add_node("clerk", clerk).set_entry_point("clerk").compile()
        )
    await arun_agent(clerk, {"messages": [("user", text)]}, **options)


FRAMEWORKS = {
    "pydantic_ai": with_pydantic_ai,
    "agents": with_openai_agents,
    "langchain_openai": with_langchain,
}
GUARDRAILS = {
    "pydantic_ai": ("validator", "streamed", "function", "capability", "hook"),
    "agents": ("output", "streamed", "config", "input"),
    "langchain_openai": ("after_model", "after_agent", "subgraph"),
}


@tasks.task(backoff=coordq.Backoff.fixed(0), max_attempts=2)
async def answer(
    ctx: coordq.Context, framework: str, url: str, text: str, *, kind: str, options: dict[str, bool]
) -> None:
    """The provider repeats its prompt. The handler is replayed once after its end."""
    async with new_client(url) as client:
        with suppress(Blocked):
            await FRAMEWORKS[framework](client, text, kind, options)
    if ctx.attempt == 1:
        raise coordq.Retry


def chunks_of(handle: Any) -> list[Any]:
    handle.result(60)
    return [item for item in handle.stream() if item.kind == "chunk"]


@pytest.mark.parametrize(
    ("framework", "kind"), [(name, kind) for name, kinds in GUARDRAILS.items() for kind in kinds]
)
def test_only_text_that_has_passed_is_streamed(
    client: coordq.Client, provider: LocalProvider, framework: str, kind: str
) -> None:
    pytest.importorskip(framework)
    with InProcessWorker(client, tasks):
        blocked, passed = (
            answer.enqueue(client, framework, provider.url, text, kind=kind, options={})
            for text in (CARD, HARMLESS)
        )

        assert chunks_of(blocked) == []
        assert [(item.step, item.chunk) for item in chunks_of(passed)] == [("", HARMLESS)]


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_model_call_streams_without_a_guardrail_or_on_request(
    client: coordq.Client, provider: LocalProvider, framework: str
) -> None:
    pytest.importorskip(framework)
    with InProcessWorker(client, tasks):
        for kind, options in (("none", {}), (GUARDRAILS[framework][0], {"emit": True})):
            handle = answer.enqueue(
                client, framework, provider.url, HARMLESS, kind=kind, options=options
            )

            chunks = chunks_of(handle)
            assert "".join(item.chunk for item in chunks) == HARMLESS
            assert all("model" in item.step for item in chunks)
