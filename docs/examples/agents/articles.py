from itertools import count
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.types import Command

import coordq
from article_graph import builder

agent = coordq.Agent("articles")
MAX_STEPS = 100


async def saved_answers(saver: AsyncSqliteSaver, config: RunnableConfig) -> list[Any]:
    """Returns the answers that the graph has received already."""
    answers = []
    async for checkpoint in saver.alist(config):
        for _, channel, value in checkpoint.pending_writes or ():
            if channel == "__resume__":
                answers += value
    return answers


async def advance(thread_id: str, topic: str, answers: dict[str, Any]) -> dict[str, Any]:
    """Runs the next nodes of the graph. It is safe to repeat this after a crash."""
    config: RunnableConfig = {"configurable": {"thread_id": thread_id}}
    async with AsyncSqliteSaver.from_conn_string("graphs.db") as saver:
        graph = builder.compile(checkpointer=saver, interrupt_after="*")
        state = await graph.aget_state(config)
        # LangGraph would take an answer that is sent twice for that to the node's next question.
        saved = await saved_answers(saver, config) if answers else []
        resume = {
            one.id: answers[one.id]
            for one in state.interrupts
            if one.id in answers and answers[one.id] not in saved
        }
        if state.created_at is None:
            await graph.ainvoke({"text": topic}, config, durability="sync")
        else:
            await graph.ainvoke(
                Command(resume=resume) if resume else None, config, durability="sync"
            )
        state = await graph.aget_state(config)
    return {
        "text": state.values["text"],
        "is_done": not state.tasks,
        "questions": {one.id: one.value for one in state.interrupts},
    }


@agent.task
async def write_article(ctx: coordq.Context, topic: str) -> str:
    answers: dict[str, Any] = {}
    numbers = count(1)  # makes each answer unique
    for _ in range(MAX_STEPS):
        state = await ctx.step("graph", advance, ctx.task_id, topic, answers)
        if state["is_done"]:
            return str(state["text"])
        answers = {}
        for interrupt_id, question in state["questions"].items():
            approval = await ctx.wait_approval("interrupt", proposal=question)
            answers[interrupt_id] = {
                "number": next(numbers),
                "by": approval.by,
                "note": approval.note,
                "value": approval.value,
            }
    raise coordq.Reject(f"the graph has not ended after {MAX_STEPS} steps")
