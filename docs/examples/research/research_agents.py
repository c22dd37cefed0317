"""The agents of a research service. Run them with `coordq worker research_agents.py`."""

import os

from pydantic_ai import Agent, RunContext, UsageLimits

import coordq
from coordq.integrations.pydantic_ai import CoordqDurability
from stand_ins import model, publish, search

MODEL = os.environ.get("RESEARCH_MODEL") or model
NO_LIMIT = UsageLimits(request_limit=None)  # the task's budget is the limit

agent = coordq.Agent("researcher")
assistant = Agent(
    MODEL,
    name="assistant",
    instructions="Search once, and answer the question in two sentences.",
    tools=[search],
    capabilities=[CoordqDurability()],
)
lead = Agent(
    MODEL,
    name="lead",
    instructions="Search, give three questions to your assistants, and write a short article.",
    tools=[search],
    capabilities=[CoordqDurability()],
)


@lead.tool(durable=False)  # a tool that waits cannot be a step
async def ask_assistants(run: RunContext, questions: list[str]) -> list[str]:
    """Have each question answered by an assistant."""
    ctx = coordq.current_context()
    key = f"question {run.run_step} {run.tool_call_id}"
    tasks = [await ctx.spawn(answer, {"question": one}, key=key) for one in questions]
    answers: list[str] = await ctx.wait_for(tasks)
    return answers


@agent.task
async def answer(question: str) -> str:
    """Answers one question, on any worker."""
    return (await assistant.run(question, usage_limits=NO_LIMIT)).output


@agent.task
async def research(ctx: coordq.Context, topic: str) -> str:
    """Writes a draft, publishes it when a person has approved it, and returns the report."""
    draft = (await lead.run(topic, usage_limits=NO_LIMIT)).output
    await ctx.wait_approval("publish", proposal=draft, timeout=86_400)
    return await ctx.step("publish", publish, draft)
