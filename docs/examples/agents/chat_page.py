from typing import Annotated

from ag_ui.core import RunAgentInput
from ag_ui.encoder import EventEncoder
from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import StreamingResponse
from pydantic_ai import Agent

import coordq
from coordq.errors import InvalidInput, RedisFull, TaskNotFound, WaitExpired
from coordq.integrations.ag_ui import resumed_task_id, stream_run
from coordq.integrations.pydantic_ai import CoordqDurability

agent = coordq.Agent("support")
durability = CoordqDurability(events=True, approval_timeout="1d")
clerk = Agent("openai:gpt-5-mini", name="clerk", capabilities=[durability])


@clerk.tool_plain(requires_approval=True)
def refund(order: int) -> str:
    """Refunds an order."""
    return f"refunded {order}"


@agent.task
async def answer(ctx: coordq.Context, question: str) -> str:
    try:
        return (await clerk.run(question)).output
    except WaitExpired:  # The user has probably closed the page.
        notice = "The approval has expired. Please ask again."
        await ctx.emit(notice)
        return notice


app = FastAPI()


def current_user() -> str:
    return "ann"  # your own authentication goes here


async def find_task(client: coordq.AsyncClient, run: RunAgentInput, user: str) -> str:
    """Enqueues a task for a new question, or returns the task whose approval is being answered."""
    task_id = resumed_task_id(run)
    if task_id is None:
        # A repeated request gets the same task, even if that task has ended.
        task = answer.options(tenant=user, unique=f"run:{run.run_id}", unique_for="1d")
        return (await task.delay_async(str(run.messages[-1].content))).id
    if (await client.tasks.get(task_id)).spec.tenant != user:
        raise HTTPException(404)
    return task_id


@app.post("/chat")
async def chat(
    run: RunAgentInput, user: Annotated[str, Depends(current_user)]
) -> StreamingResponse:
    client = await coordq.get_async_client()
    try:
        task_id = await find_task(client, run, user)
    except InvalidInput, TaskNotFound:
        raise HTTPException(404) from None
    except RedisFull:
        raise HTTPException(503, headers={"Retry-After": "10"}) from None
    encoder = EventEncoder()
    events = (encoder.encode(one) async for one in stream_run(client, task_id, run, by=user))
    return StreamingResponse(events, media_type=encoder.get_content_type())
