"""The same agent in each framework. To add one, write its function and list it in `FRAMEWORKS`."""

from __future__ import annotations

import asyncio
import json
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import coordq
from coordq.errors import ApprovalRejected

agent = coordq.Agent("frameworks")
INSTRUCTIONS = "Be brief."
MODEL = "first"
OPTIONS: dict[str, Any] = {}
"""Further options for the adapters, which a test may set."""


@dataclass
class Find:
    n: int


class Notes:
    """The context of a run, which is of an ordinary class."""

    def __init__(self) -> None:
        self.finds: list[Find] = []
        self.last = 0
        self.searching = 0
        self.has_found = asyncio.Event()
        self.has_follower = asyncio.Event()


@dataclass
class Job:
    """The input of a run, and its two tools. `refund` needs an approval."""

    url: str
    prompt: str
    folder: Path
    limits: list[str]
    events: bool = False
    notes: Notes = field(default_factory=Notes)
    searched: list[int] = field(default_factory=list)
    """Only `self` leads to this list, and not the context."""

    async def search(self, n: int) -> str:
        """Finds a number."""
        self._note(f"search {n}")
        if self._takes(f"hold {n}"):
            await asyncio.Event().wait()
        self.notes.searching += 1
        if self._takes(f"lead {n}"):
            await self.notes.has_follower.wait()
        if self._takes(f"follow {n}"):
            self.notes.has_follower.set()
            await self.notes.has_found.wait()
        self.notes.searching -= 1
        self.notes.finds.append(Find(n))
        self.searched.append(n)
        self.notes.last = n
        self.notes.has_found.set()
        if self._takes(f"throttle {n}"):
            raise coordq.RateLimited(0.01)
        return f"found {n}"

    def refund(self, n: int) -> str:
        """Refunds an order."""
        self._note(f"refund {n}")
        return f"refunded {n}"

    def _note(self, effect: str) -> None:
        with (self.folder / "effects").open("a") as file:
            file.write(effect + "\n")

    def _takes(self, order: str) -> bool:
        """Returns whether the test has left this file, and removes it."""
        path = self.folder / order
        exists = path.exists()
        path.unlink(missing_ok=True)
        return exists


def new_client(url: str) -> Any:
    """Returns a client with the SDK's default retries. Loading certificates would be slow."""
    import openai

    http = openai.DefaultAsyncHttpxClient(verify=False, trust_env=False)
    return openai.AsyncOpenAI(base_url=url, api_key="none", http_client=http)


async def think(ctx: coordq.Context, client: Any, messages: list[Any]) -> Any:
    import openai

    completions = client.with_options(max_retries=0).chat.completions
    usage = {"include_usage": True}
    try:
        async with completions.stream(
            model=MODEL, messages=messages, stream_options=usage
        ) as events:
            async for event in events:
                if event.type == "content.delta":
                    await ctx.emit(event.delta)
            completion = await events.get_final_completion()
    except openai.RateLimitError as error:
        if error.code == "insufficient_quota":
            raise
        raise coordq.RateLimited(float(error.response.headers["retry-after"])) from error
    if completion.usage is None:
        raise coordq.Retry(reason="the stream has broken off")
    ctx.spend(completion.usage.total_tokens)
    return completion.choices[0].message.to_dict(mode="json")


async def with_plain_sdk(job: Job, client: Any) -> str:
    import openai

    ctx = coordq.current_context()
    messages: list[Any] = [
        {"role": "system", "content": INSTRUCTIONS},
        {"role": "user", "content": job.prompt},
    ]

    async def use_tool(call: Any) -> Any:
        name, args = call["function"]["name"], json.loads(call["function"]["arguments"])
        try:
            if name == "refund":
                await ctx.wait_approval(call["id"], proposal={"tool": name, "args": args})
            result = await ctx.step(call["id"], getattr(job, name), **args)
        except ApprovalRejected as error:
            result = error.message
        return {"role": "tool", "tool_call_id": call["id"], "content": result}

    step = ctx.step.options(retry_on=(openai.InternalServerError, openai.APIConnectionError))
    if job.limits:
        step = step.options(limits=job.limits, cost=300)
    while True:
        reply = await step("think", think, ctx, client, messages)
        if not reply.get("tool_calls"):
            return str(reply["content"])
        messages += [reply, *await asyncio.gather(*map(use_tool, reply["tool_calls"]))]


async def with_pydantic_ai(job: Job, client: Any) -> str:
    from pydantic_ai import Agent, Tool
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    clerk = Agent(
        OpenAIChatModel(MODEL, provider=OpenAIProvider(openai_client=client)),
        name="clerk",
        deps_type=Notes,
        instructions=INSTRUCTIONS,
        tools=[Tool(job.search), Tool(job.refund, requires_approval=True)],
        capabilities=[CoordqDurability(limits=job.limits, events=job.events, **OPTIONS)],
    )
    return (await clerk.run(job.prompt, deps=job.notes)).output


async def with_openai_agents(job: Job, client: Any) -> str:
    from agents import OpenAIProvider, RunConfig, function_tool

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    tools: Any = [function_tool(job.search), function_tool(job.refund, needs_approval=True)]
    clerk = DurableAgent[Notes]("clerk", instructions=INSTRUCTIONS, model=MODEL, tools=tools)
    config = RunConfig(model_provider=OpenAIProvider(openai_client=client), tracing_disabled=True)
    runner = DurableRunner(limits=job.limits, events=job.events, **OPTIONS)
    result = await runner.run(clerk, job.prompt, context=job.notes, run_config=config)
    return str(result.final_output)


async def with_langchain(job: Job, _client: Any) -> str:
    from langchain.agents import create_agent
    from langchain.agents.middleware import HumanInTheLoopMiddleware
    from langchain.chat_models import init_chat_model

    from coordq.integrations.langchain import arun_agent

    clerk = create_agent(
        init_chat_model(f"openai:{MODEL}", base_url=job.url, api_key="none"),
        [job.search, job.refund],
        name="clerk",
        system_prompt=INSTRUCTIONS,
        middleware=[HumanInTheLoopMiddleware({"refund": True})],
    )
    options = {"context": job.notes, "limits": job.limits, "events": job.events, **OPTIONS}
    state = await arun_agent(clerk, {"messages": [("user", job.prompt)]}, **options)
    return str(state["messages"][-1].text)


FRAMEWORKS = {
    "openai": with_plain_sdk,
    "pydantic_ai": with_pydantic_ai,
    "agents": with_openai_agents,
    "langchain_openai": with_langchain,
}
"""By the package that each needs."""


@agent.task(backoff=coordq.Backoff.fixed(0), max_attempts=3)
async def serve(
    framework: str, url: str, prompt: str, folder: str, limits: list[str], *, events: bool = False
) -> str:
    job = Job(url, prompt, Path(folder), limits, events)
    (job.folder / "pid").write_text(str(os.getpid()))
    async with new_client(url) as client:
        answer = await FRAMEWORKS[framework](job, client)
    notes = job.notes
    (job.folder / "searched").write_text(str(job.searched))
    (job.folder / "notes").write_text(f"{notes.finds} {notes.last=} {notes.searching=}")
    return answer


@agent.task
async def chat(ctx: coordq.Context, framework: str, url: str, folder: str) -> None:
    for _ in range(2):
        if not (prompt := await ctx.wait_signal("message")):
            return
        async with new_client(url) as client:
            await FRAMEWORKS[framework](Job(url, prompt, Path(folder), ["model"]), client)
    await ctx.continue_as_new({"framework": framework, "url": url, "folder": folder})
