from typing import TypedDict

from langgraph.config import get_config
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt

import coordq


class Article(TypedDict):
    text: str


async def ask_model(prompt: str) -> str:
    answer, tokens = prompt, 400  # your call of a model goes here
    ctx = coordq.current_context()
    ctx.spend(tokens)
    await ctx.emit(answer)
    return answer


async def ask(prompt: str) -> str:
    """Calls the model in a step, whose key is LangGraph's name for this run of the node."""
    ctx: coordq.Context = coordq.current_context()
    key = get_config().get("metadata", {})["langgraph_checkpoint_ns"]
    return await ctx.step(key, ask_model, prompt)


async def outline(state: Article) -> Article:
    return {"text": await ask(f"outline of {state['text']}")}


async def draft(state: Article) -> Article:
    return {"text": await ask(f"draft from {state['text']}")}


async def publish(state: Article) -> Article:
    answer = interrupt({"publish": state["text"]})
    return {"text": f"{state['text']}, approved by {answer['by']}"}


builder = StateGraph(Article).add_sequence([outline, draft, publish]).add_edge(START, "outline")
