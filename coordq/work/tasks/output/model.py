"""The items of an output stream, and its limits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from coordq.base.json_fields import JSONFields
from coordq.work.tasks.model import TaskState

CHUNK_MAX: Final = 64 * 1024
"""Bytes of JSON that one chunk may take."""
OUTPUT_MAX: Final = 8 * 1024 * 1024
"""Bytes that are kept of one task's output."""


class Chunk(NamedTuple):
    """A chunk on its way to Redis. It replaces the chunks of its step from its number on."""

    step: str
    """The id of the step that has emitted it, or "" outside steps."""
    number: int
    body: bytes
    """JSON, or empty to only drop the earlier chunks."""


@dataclass(frozen=True, slots=True)
class OutputItem(JSONFields):
    """An item of `client.tasks.stream`."""

    kind: Literal["chunk", "drop", "end"]
    """A drop withdraws the earlier chunks of its task and step, from its index on."""
    cursor: str
    """Pass it as `after` to continue after this item."""
    task_id: str
    step: str = ""
    """The step that emitted it, as `<key>#<occurrence>`, or "" outside steps."""
    index: int = 0
    """The number of the chunk within its step, from 0."""
    chunk: Any = None
    state: TaskState | None = None
    """In the last item, whether the task has succeeded, failed or was cancelled."""
