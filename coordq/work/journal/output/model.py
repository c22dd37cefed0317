"""The items of an output stream, and its limits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from coordq.base.json_fields import JSONFields
from coordq.work.tasks.model import TaskState

CHUNK_MAX: Final = 64 * 1024
"""The maximum size of one chunk, in bytes of JSON."""
OUTPUT_MAX: Final = 8 * 1024 * 1024
"""The maximum amount of output kept for one task, in bytes."""


class Chunk(NamedTuple):
    """One value passed to `ctx.emit`, ready to be stored.

    Storing it discards any existing chunks of the same step with an equal or higher number.
    """

    step: str
    """The ID of the step that emitted the chunk, or "" outside steps."""
    number: int
    body: bytes
    """The emitted value as JSON.

    An empty body adds no output. It only discards the step's stored chunks from `number` onward.
    """


@dataclass(frozen=True, slots=True)
class OutputItem(JSONFields):
    """An item of `client.tasks.stream`."""

    kind: Literal["chunk", "drop", "end"]
    """The item type: an emitted value ("chunk"), a retraction ("drop") or the outcome ("end").

    After a "drop", discard the chunks of the same task and step from `index` onward.
    """
    cursor: str
    """The value to pass as `after` to resume the stream after this item."""
    task_id: str
    step: str = ""
    """The step that emitted the item, as `<key>#<occurrence>`, or "" outside steps."""
    index: int = 0
    """The number of the chunk within its step, from 0."""
    chunk: Any = None
    state: TaskState | None = None
    """The task's final state: succeeded, failed or cancelled. Set only in the last item."""
