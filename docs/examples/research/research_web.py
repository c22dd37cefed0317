"""The API of a research service: `uvicorn research_web:app`. A real one checks who is asking."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

from fastapi import FastAPI, Header, Request
from fastapi.responses import JSONResponse, PlainTextResponse, StreamingResponse

import coordq
from coordq.errors import Conflict, InvalidInput, NotFound, TaskFailed


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    """One client serves all requests. COORDQ_URL says which Redis it uses."""
    async with coordq.connect_async() as client:
        app.state.tasks = client.tasks
        yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(InvalidInput)
@app.exception_handler(NotFound)
@app.exception_handler(Conflict)
@app.exception_handler(TaskFailed)
async def refuse(_: Request, error: coordq.CoordqError) -> JSONResponse:
    """Answers with the code and the message of an error."""
    status = 404 if isinstance(error, NotFound) else 422 if isinstance(error, InvalidInput) else 409
    return JSONResponse({"error": error.code, "message": error.message}, status)


@app.post("/runs", status_code=202)
async def start(topic: str, budget: int = 50_000) -> dict[str, str]:
    """Starts a run, which may spend `budget` tokens together with its assistants."""
    handle = await app.state.tasks.enqueue("research", {"topic": topic}, budget=budget)
    return {"id": handle.id}


@app.get("/runs/{run}/events")
async def events(
    run: str, last_event_id: Annotated[str | None, Header()] = None
) -> StreamingResponse:
    """Streams what all agents of a run write. A browser that reconnects continues where it was."""
    await app.state.tasks.get(run, load_blobs=False)  # a 404 has to come before the stream begins
    items = app.state.tasks.stream(run, after=last_event_id, children=True)
    lines = (f"id: {one.cursor}\ndata: {json.dumps(one.to_json())}\n\n" async for one in items)
    return StreamingResponse(lines, media_type="text/event-stream")


@app.get("/approvals")
async def approvals() -> list[Any]:
    """Lists the drafts that wait for a person."""
    return [request.to_json() for request in await app.state.tasks.approvals()]


@app.post("/runs/{run}/approvals/{request}", status_code=204)
async def approve(run: str, request: str) -> None:
    """Approves the draft that the person has read, and no other."""
    await app.state.tasks.approve(run, request=request)


@app.get("/runs/{run}/report")
async def report(run: str) -> PlainTextResponse:
    """Waits for the end of a run, and returns its report."""
    return PlainTextResponse(await app.state.tasks.result(run))
