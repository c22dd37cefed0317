"""Writes the output of one run, and withdraws what earlier runs have emitted in its place."""

from __future__ import annotations

import asyncio
from collections.abc import Container
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from coordq.work.handlers.context_protocols import ContextBackendProtocol
    from coordq.work.handlers.wait_state import Waits


class OutputWriter:
    """Sends one chunk at a time; lua/tasks/emit.lua decides whether it is a replay."""

    def __init__(self, claim: Any, backend: ContextBackendProtocol, waits: Waits) -> None:
        self._claim = claim
        self._backend = backend
        self._waits = waits
        self._lock = asyncio.Lock()
        self._serial = 0
        self._counts: dict[str, int] = {}

    async def write(self, step: str, chunk: bytes) -> None:
        """Sends the next chunk of a step; the step "" is the handler itself.

        An empty chunk sends nothing, but drops what earlier runs have emitted from here on.
        """
        async with self._lock:
            index = self._counts.get(step, 0) if step else self._waits.next_chunk()
            self._serial += 1
            self._waits.emitters.add(step)
            await self._backend.emit(self._claim, self._serial, step, index, chunk)
            next_index = index + 1 if chunk else index
            if step:
                self._counts[step] = next_index
            else:
                self._waits.chunks = next_index

    async def restart(self, step: str, stored: Container[str]) -> None:
        """Drops the chunks of a step that is about to run, and of unfinished steps inside it."""
        inner = [step_id for step_id in self._waits.emitters if step_id.startswith(f"{step}/")]
        for step_id in (step, *sorted(inner)):
            if step_id in self._waits.emitters and step_id not in stored:
                self._counts[step_id] = 0
                await self.write(step_id, b"")
