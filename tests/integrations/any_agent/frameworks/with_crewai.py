"""A crew of one agent."""

from crewai import LLM, Agent, Crew, Task
from crewai.tools import tool

import coordq
from coordq.integrations.any_agent import durable_models

from .shop import price, refund, search

agent = coordq.Agent("shop")


def new_crew(url: str) -> Crew:
    clerk = Agent(
        role="Clerk",
        goal="Help customers",
        backstory="You work in a shop.",
        llm=LLM(model="openai/gpt-4o", base_url=url),
        tools=[tool(search), tool(refund), tool(price)],
    )
    task = Task(description="{question}", expected_output="An answer", agent=clerk)
    return Crew(agents=[clerk], tasks=[task])


@agent.task
def sync(url: str, question: str) -> str:
    with durable_models():
        return new_crew(url).kickoff(inputs={"question": question}).raw


@agent.task
async def in_async_task(url: str, question: str) -> str:
    with durable_models():
        return (await new_crew(url).kickoff_async(inputs={"question": question})).raw
