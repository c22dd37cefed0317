from langchain.chat_models import init_chat_model
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

import coordq
from coordq.integrations.langchain import arun_agent

agent = coordq.Agent("chat")


def track(order: int) -> str:
    """Says where an order is."""
    return "shipped"


model = init_chat_model("openai:gpt-5-mini").bind_tools([track])


async def think(state: MessagesState) -> MessagesState:
    return {"messages": [await model.ainvoke(state["messages"])]}


builder = StateGraph(MessagesState).add_node(think).add_node("tools", ToolNode([track]))
builder.add_edge(START, "think").add_conditional_edges("think", tools_condition)
builder.add_edge("tools", "think")


@agent.task(check_files=False)  # All workers share chats.db.
async def reply(chat: str, message: str) -> str:
    async with AsyncSqliteSaver.from_conn_string("chats.db") as saver:
        graph = builder.compile(checkpointer=saver)
        question = {"messages": [("user", message)]}
        state = await arun_agent(graph, question, {"configurable": {"thread_id": chat}})
    return str(state["messages"][-1].text)
