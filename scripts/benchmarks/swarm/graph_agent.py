"""A LangGraph graph with a node for `ChatOpenAI` and a node for its tool."""

from __future__ import annotations

from langchain_core.messages import HumanMessage
from langchain_core.runnables import RunnableConfig
from langchain_openai import ChatOpenAI
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode

from benchmarks.swarm.scenario import TEXT, current_scenario, recorded_run, turns_of
from coordq import Agent
from coordq.integrations.langchain import arun_agent

agent = Agent("swarm")
_CONFIG = RunnableConfig(recursion_limit=100_000)


async def look_up(turn: int) -> str:
    """Looks something up."""
    return f"{turn} {TEXT}"


# Left to their defaults, the graph would stream on coordq and not without it.
_streams = current_scenario().kind == "langgraph-streamed"
_chat = ChatOpenAI(model="local", streaming=_streams, disable_streaming=not _streams)
_model = _chat.bind_tools([look_up])


async def _ask(state: MessagesState) -> MessagesState:
    return {"messages": [await _model.ainvoke(state["messages"])]}


async def _after_tool(state: MessagesState) -> str:
    number = int(state["messages"][0].text)
    turns_taken = len(state["messages"]) // 2
    return "model" if turns_taken < turns_of(number) else END


_graph = (
    StateGraph(MessagesState)
    .add_node("model", _ask)
    .add_node("tools", ToolNode([look_up]))
    .add_edge(START, "model")
    .add_edge("model", "tools")
    .add_conditional_edges("tools", _after_tool)
    .compile()
)


def _prompt(number: int) -> MessagesState:
    return {"messages": [HumanMessage(str(number))]}


@agent.task(name=current_scenario().kind)
async def durable(number: int) -> None:
    """Runs the graph on coordq."""
    with recorded_run(number):
        await arun_agent(_graph, _prompt(number), _CONFIG)


async def bare(number: int) -> None:
    """Runs the graph without coordq, and without a checkpointer."""
    await _graph.ainvoke(_prompt(number), _CONFIG)
