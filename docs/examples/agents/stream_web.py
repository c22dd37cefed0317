import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import FastAPI, Header, HTTPException
from fastapi.responses import StreamingResponse

import coordq
from coordq.errors import InvalidInput, NotFound, TaskNotFound


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with coordq.connect_async() as app.state.client:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/runs/{task_id}/output")
async def output(
    task_id: str, last_event_id: Annotated[str | None, Header()] = None
) -> StreamingResponse:
    tasks = app.state.client.tasks
    try:  # Check first: after an error inside the stream, a browser would reconnect forever.
        await tasks.get(task_id, load_blobs=False)
        items = tasks.stream(task_id, after=last_event_id)
    except TaskNotFound:
        raise HTTPException(404) from None
    except InvalidInput as error:
        raise HTTPException(400, str(error)) from None
    return StreamingResponse(as_events(items), media_type="text/event-stream")


async def as_events(items: AsyncIterator[coordq.OutputItem]) -> AsyncIterator[str]:
    try:
        async for item in items:
            yield f"id: {item.cursor}\ndata: {json.dumps(item.to_json())}\n\n"
    except NotFound as error:  # The output has expired, or a full Redis has deleted it.
        yield f"data: {json.dumps({'kind': 'end', 'error': error.code})}\n\n"
