from typing import TypedDict

from langgraph.config import get_stream_writer
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt

import coordq
from coordq.integrations.langchain import arun_agent

agent = coordq.Agent("articles")


class Article(TypedDict):
    text: str


async def call_service(action: str, text: str) -> str:
    return f"{action} of {text}"  # your side effect goes here


async def draft(state: Article) -> Article:
    get_stream_writer()({"status": "drafting"})
    return {"text": await call_service("draft", state["text"])}


async def publish(state: Article) -> Article:
    interrupt({"publish": state["text"]})
    return {"text": await call_service("publication", state["text"])}


graph = StateGraph(Article).add_sequence([draft, publish]).add_edge(START, "draft").compile()


@agent.task
async def write_article(topic: str) -> str:
    state = await arun_agent(graph, {"text": topic})
    return str(state["text"])
