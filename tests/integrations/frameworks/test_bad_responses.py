"""After a bad response of the model, the command that `why` names makes the task succeed."""

from __future__ import annotations

import re
import shlex
from typing import Any

import pytest
from pydantic import BaseModel, field_validator

import coordq
from benchmarks.provider import LocalProvider
from coordq import Client
from coordq.errors import TaskFailed
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.integrations.frameworks.application import new_client

pytestmark = pytest.mark.integration

tasks = coordq.Agent("service")
NAME = "front desk"
"""The shell needs quotes around it."""
accepted: list[int] = []


class Answer(BaseModel):
    """The provider repeats its prompt, so the test decides which responses are valid."""

    n: int

    @field_validator("n")
    @classmethod
    def check(cls, n: int) -> int:
        if n not in accepted:
            raise ValueError("a bad response")
        return n


async def with_pydantic_ai(client: Any, prompt: str) -> Any:
    from pydantic_ai import Agent, PromptedOutput
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    model = OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client))
    agent = Agent(model, name=NAME, retries=0, capabilities=[CoordqDurability()])
    return (await agent.run(prompt, output_type=PromptedOutput(Answer))).output


async def with_openai_agents(client: Any, prompt: str) -> Any:
    from agents import OpenAIChatCompletionsModel, RunConfig

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    model = OpenAIChatCompletionsModel("m", client)
    agent = DurableAgent[None](NAME, model=model, output_type=Answer)
    result = await DurableRunner().run(agent, prompt, run_config=RunConfig(tracing_disabled=True))
    return result.final_output


async def with_langchain(client: Any, prompt: str) -> Any:
    from langchain.agents import create_agent
    from langchain.agents.structured_output import ProviderStrategy
    from langchain.chat_models import init_chat_model

    from coordq.integrations.langchain import arun_agent

    agent = create_agent(
        init_chat_model("openai:m", base_url=str(client.base_url), api_key="none"),
        name=NAME,
        response_format=ProviderStrategy(Answer),
    )
    # A short input would keep its first value, and the provider would repeat the bad response.
    messages = [("user", prompt.ljust(3000))]
    return (await arun_agent(agent, {"messages": messages}))["structured_response"]


FRAMEWORKS = {
    "pydantic_ai": with_pydantic_ai,
    "agents": with_openai_agents,
    "langchain_openai": with_langchain,
}


@tasks.task(backoff=coordq.Backoff.fixed(0), max_attempts=2)
async def ask(ctx: coordq.Context, framework: str, url: str, place: str) -> int:
    async def run() -> int:
        async with new_client(url) as client:
            answer = await FRAMEWORKS[framework](
                client, f'{{"n": {accepted[0] if accepted else 0}}}'
            )
        return int(answer.n)

    if place == "in a step":
        return await ctx.step("outer", run)
    try:
        return await run()
    except Exception as error:
        if place == "wrapped":
            raise RuntimeError("the agent has failed") from error
        raise


@pytest.mark.parametrize("place", ["in the handler", "in a step", "wrapped"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_why_names_the_retry_that_asks_the_model_again(
    client: Client, provider: LocalProvider, shell: Shell, framework: str, place: str
) -> None:
    """A plain retry would replay the stored response, and fail again."""
    pytest.importorskip(framework)
    accepted.clear()
    with InProcessWorker(client, tasks):
        args = {"framework": framework, "url": provider.url, "place": place}
        handle = client.tasks.enqueue("ask", args)
        with pytest.raises(TaskFailed):
            handle.result(60)
        accepted.append(1)

        (command,) = re.findall("`coordq (retry .*?)`", client.tasks.why(handle.id))
        assert shell(*shlex.split(command)).exit_code == 0

        assert handle.result(60) == 1
    assert len(provider.calls) == 2
