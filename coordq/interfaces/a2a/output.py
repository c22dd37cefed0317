"""Streams a task's `ctx.emit` output to an A2A caller.

The output is sent as updates to a single A2A artifact, interleaved with the task's other events.
"""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, Final

from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.client import AsyncClient
from coordq.errors import NotFound
from coordq.interfaces.a2a import model
from coordq.interfaces.a2a.model import A2AObject
from coordq.work.journal.output.model import OUTPUT_MAX, OutputItem
from coordq.work.tasks.model import Task

SETTLE_S: Final = 0.25
"""How long to wait for more output before telling the caller that a task needs input.

A2A clients stop reading the stream at a request for input, so they would miss any later output.
"""
_CHUNK_OVERHEAD: Final = 100


class _OutputArtifact:
    """Tracks the output that has been streamed to a caller as the parts of one A2A artifact.

    When a step runs again, its earlier output chunks are withdrawn. A2A cannot remove single parts,
    so all remaining parts are then sent again.
    """

    def __init__(self, task: Task) -> None:
        self._task = task
        self._chunks: deque[tuple[str, int, A2AObject]] = deque()
        """The parts sent so far, as (step, index, part)."""
        self._size = 0
        self._was_sent = False

    def apply(self, item: OutputItem) -> A2AObject | None:
        """Converts an output item to an A2A update. Returns None if no update is needed."""
        if item.kind == "chunk":
            part = model.to_part(item.chunk)
            self._remember(item.step, item.index, part)
            return self.update([part])
        if not self._was_sent:
            return None
        if item.kind == "end":
            return self.update([], lastChunk=True)
        earlier = self._chunks
        self._chunks = deque()
        self._size = 0
        for step, index, part in earlier:
            if step != item.step or index < item.index:
                self._remember(step, index, part)
        return self.update([part for _, _, part in self._chunks], replaces=True)

    def update(self, parts: list[A2AObject], *, replaces: bool = False, **fields: Any) -> A2AObject:
        """Returns an event that appends `parts` to the artifact, or replaces its content."""
        append = self._was_sent and not replaces
        self._was_sent = True
        parts = parts or [{"text": ""}]  # An artifact needs at least one part.
        artifact = {"artifactId": "output", "name": "output", "parts": parts}
        update = {"artifact": artifact, "append": append, **model.ids_of(self._task), **fields}
        return {"artifactUpdate": update}

    def _remember(self, step: str, index: int, part: A2AObject) -> None:
        self._chunks.append((step, index, part))
        self._size += _size_of(part)
        # Drop the oldest chunks, as the output stream in Redis does.
        while self._size > OUTPUT_MAX:
            _, _, oldest = self._chunks.popleft()
            self._size -= _size_of(oldest)


def _size_of(part: A2AObject) -> int:
    return len(json.dumps(part, ensure_ascii=False).encode()) + _CHUNK_OVERHEAD


async def _output_events(client: AsyncClient, task: Task) -> AsyncGenerator[A2AObject]:
    artifact = _OutputArtifact(task)
    try:
        async for item in client.tasks.stream(task.id):
            if event := artifact.apply(item):
                yield event
    # If the output is no longer available, close the output artifact with an error code. Do not end
    # the whole stream, because the caller can still receive the task's result.
    except NotFound as error:
        yield artifact.update([], lastChunk=True, metadata={"error": error.code})


def _read_next(events: AsyncIterator[A2AObject]) -> asyncio.Future[A2AObject | None]:
    async def read() -> A2AObject | None:
        return await anext(events, None)

    return BackgroundTasks.start_awaited(read())


async def with_output(
    client: AsyncClient, task: Task, updates: AsyncIterator[A2AObject]
) -> AsyncGenerator[A2AObject]:
    """Yields a task's A2A updates, interleaved with its output from `ctx.emit`.

    This function does not check whether the caller may see the task.
    """
    output = _output_events(client, task)
    next_chunk = _read_next(output)
    next_update = _read_next(updates)
    try:
        while True:
            await asyncio.wait((next_chunk, next_update), return_when=asyncio.FIRST_COMPLETED)
            if not next_chunk.done():
                await asyncio.wait((next_chunk,), timeout=_wait_before(next_update.result()))
            if next_chunk.done() and (chunk := next_chunk.result()):
                yield chunk
                next_chunk = _read_next(output)
            elif update := await next_update:
                yield update
                next_update = _read_next(updates)
            else:
                return
    finally:
        await cancel_and_wait(next_chunk, next_update)


def _wait_before(update: A2AObject | None) -> float | None:
    """Returns how many seconds to wait for more task output before sending an A2A update.

    None means to wait until the output has ended. Clients stop reading at a final status or a
    request for input, so they would miss any output sent after such an update.
    """
    if update is None:
        return 0
    if "artifactUpdate" in update:  # This update carries the task's result.
        return None
    state = update["statusUpdate"]["status"]["state"]
    if state in model.END_STATES.values():
        return None
    return SETTLE_S if state == model.INPUT_REQUIRED else 0
