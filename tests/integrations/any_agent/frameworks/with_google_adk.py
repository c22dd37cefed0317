"""An agent of Google's ADK, with a Gemini model."""

import asyncio
from types import ModuleType

from google.adk import Agent
from google.adk.models import Gemini
from google.adk.runners import InMemoryRunner
from google.genai.types import Content, Part

import coordq
from coordq.integrations.any_agent import durable_models

from . import async_shop, shop

agent = coordq.Agent("shop")


async def ask(url: str, question: str, tools: ModuleType) -> str:
    model = Gemini(model="gemini-2.5-flash", base_url=url)
    clerk = Agent(name="clerk", model=model, tools=[tools.search, tools.refund, tools.price])
    runner = InMemoryRunner(clerk)
    session = await runner.session_service.create_session(app_name=runner.app_name, user_id="ann")
    message = Content(role="user", parts=[Part(text=question)])
    events = runner.run_async(user_id="ann", session_id=session.id, new_message=message)
    return [event async for event in events][-1].content.parts[0].text


@agent.task
def with_asyncio_run(url: str, question: str) -> str:
    with durable_models():
        return asyncio.run(ask(url, question, shop))


@agent.task
async def in_async_task(url: str, question: str) -> str:
    with durable_models():
        return await ask(url, question, async_shop)
