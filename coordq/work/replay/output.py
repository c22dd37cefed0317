"""Writes a run's streamed output, and withdraws outdated chunks from earlier runs.

A chunk is identified by its step ID and its index within that step. An empty chunk withdraws the
step's output from that index on. An *emitter* is the ID of a step that has emitted chunks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Final

from coordq.work.journal.model import STEP
from coordq.work.journal.output.model import CHUNK_MAX, Chunk
from coordq.work.values.type_codec import dump_json

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun

OUTSIDE_STEPS: Final = ""
"""The step ID used for chunks that the handler emits outside any step."""


class OutputWriter:
    """Numbers a run's chunks, so that lua/tasks/emit.lua can recognize replayed chunks."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self._counts: dict[str, int] = {}
        emitters = run.checkpoints.saved.emitters
        self.earlier_emitters = {one for one in emitters if not run.sections.has_ended(one)}
        """The IDs of the steps and sections that emitted output in earlier runs, and may run again.

        A step is removed once this run has replayed it or dropped its old output.
        """
        self._dropped_emitters = run.journal.dropped_emitters
        self._withdrawing = asyncio.Lock()
        self.earlier_emitters |= self._dropped_emitters
        if run.journal.has_emitted_before_rewind:
            self.earlier_emitters.add(OUTSIDE_STEPS)

    def emit(self, step_id: str, value: Any) -> Coroutine[Any, Any, None]:
        """Encodes a chunk in the caller's thread, and returns the coroutine that writes it."""
        body = dump_json("A chunk of output", value, CHUNK_MAX, exact=False)
        return self._write(step_id, body)

    async def _write(self, step_id: str, body: bytes) -> None:
        """Adds the next chunk of a step, or of the handler, to the run's buffer."""
        run = self._run
        await run.backend.check_room_for_chunk(run.claim)
        self._add(step_id, body)
        await run.writer.drain()

    def _add(self, step_id: str, body: bytes) -> None:
        """Assigns the next index to an output chunk, and buffers the chunk.

        An empty body tells Redis to drop the step's stored chunks from that index on.
        """
        run = self._run
        index = self._counts.get(step_id, 0) if step_id else run.checkpoints.next_chunk()
        run.writer.add_chunk(Chunk(step_id, index, body))
        next_index = index + 1 if body else index
        if step_id:
            self._counts[step_id] = next_index
        else:
            run.checkpoints.chunks = next_index

    async def restart(self, step_id: str) -> None:
        """Drops the output that earlier runs emitted for a step that is about to run again.

        The output of unfinished steps nested in it is dropped too.
        """
        await self._withdraw_dropped_steps()
        for emitter in sorted(self.earlier_emitters):
            is_inside = emitter.startswith(f"{step_id}/")
            has_outcome = f"{STEP} {emitter}" in self._run.journal.outcomes
            # A section that has no record, such as a node's second try, may have emitted again.
            is_outdated = not has_outcome and emitter not in self._counts
            if emitter == step_id or (is_inside and is_outdated):
                await self._drop(emitter)

    async def withdraw(self, step_id: str) -> None:
        """Drops the output that a failed or cancelled step has emitted.

        A retry or a fallback may then emit new output in its place.
        """
        if step_id in self._counts or step_id in self.earlier_emitters:
            await self._drop(step_id)

    async def _withdraw_dropped_steps(self) -> None:
        """Drops the output of the steps that were discarded by rewinding the task.

        The handler may now take a different path, and never run those steps again.
        """
        # The lock keeps parallel steps from emitting until the old output is dropped.
        async with self._withdrawing:
            for step_id in sorted(self._dropped_emitters):
                await self._drop(step_id)
            self._dropped_emitters = set()

    async def _drop(self, step_id: str) -> None:
        self._counts[step_id] = 0
        self._add(step_id, b"")
        await self._run.writer.flush_chunks()
        self.earlier_emitters.discard(step_id)
        self._counts.pop(step_id, None)

    async def drop_rest(self) -> None:
        """Drops the output that earlier runs emitted outside steps and this run did not repeat."""
        await self._withdraw_dropped_steps()
        if OUTSIDE_STEPS in self.earlier_emitters:
            self._add(OUTSIDE_STEPS, b"")
            await self._run.writer.flush_chunks()
