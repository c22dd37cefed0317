"""An agent of Strands, with an OpenAI model."""

from strands import Agent, tool
from strands.models.openai import OpenAIModel

import coordq
from coordq.integrations.any_agent import durable_models

from .shop import price, refund, search

agent = coordq.Agent("shop")


def new_clerk(url: str) -> Agent:
    model = OpenAIModel(client_args={"base_url": url}, model_id="gpt-4o")
    return Agent(model=model, tools=[tool(search), tool(refund), tool(price)])


@agent.task
def sync(url: str, question: str) -> str:
    with durable_models():
        return str(new_clerk(url)(question)).strip()


@agent.task
async def in_async_task(url: str, question: str) -> str:
    with durable_models():
        return str(await new_clerk(url).invoke_async(question)).strip()
