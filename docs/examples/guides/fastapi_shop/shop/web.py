"""The web application: `uvicorn shop.web:app`. A real one also checks who is asking."""

import json
from collections.abc import AsyncIterator
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse, StreamingResponse

import coordq
from coordq.errors import Conflict, NotFound
from shop.orders import Order
from workers.refunds import add_up, refund_flow

app = FastAPI()
Client = Annotated[coordq.AsyncClient, Depends(coordq.get_async_client)]


@app.exception_handler(NotFound)
@app.exception_handler(Conflict)
async def refuse(_: Request, error: coordq.CoordqError) -> JSONResponse:
    return JSONResponse({"error": error.code}, 404 if isinstance(error, NotFound) else 409)


@app.post("/quotes", status_code=202)
async def start_quote(order: Order) -> dict[str, str]:
    return {"id": (await add_up.delay_async(order)).id}


@app.get("/quotes/{task_id}/events")
async def follow_quote(task_id: str, client: Client) -> StreamingResponse:
    await client.tasks.get(task_id)  # a 404 has to come before the stream begins
    return server_sent_events(
        {"state": task.state, "progress": task.progress, "cents": task.result}
        async for task in client.tasks.follow(task_id)
    )


@app.post("/refunds", status_code=202)
async def start_refund(order: Order, client: Client) -> dict[str, str]:
    return {"id": (await client.flows.run(refund_flow(order))).id}


@app.post("/refunds/{flow_id}/approval", status_code=204)
async def approve_refund(flow_id: str, client: Client) -> None:
    await client.tasks.approve(flow_id, "review")


@app.get("/refunds/{flow_id}/events")
async def follow_refund(flow_id: str, client: Client) -> StreamingResponse:
    await client.flows.get(flow_id, nodes=False)
    return server_sent_events(
        {"state": now.flow.state, "nodes": {node.key: node.state for node in now.flow.nodes}}
        async for now in client.flows.follow(flow_id)
    )


def server_sent_events(updates: AsyncIterator[object]) -> StreamingResponse:
    """Each event has the whole state, so a browser that reconnects needs no earlier one."""
    events = (f"data: {json.dumps(update)}\n\n" async for update in updates)
    return StreamingResponse(events, media_type="text/event-stream")
