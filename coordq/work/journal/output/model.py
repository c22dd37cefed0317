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
    """An item of `client.tasks.stream` or `job.stream`.

    A completed step sends its chunks once. Readers get a drop when a step runs again, and when it
    has used up its attempts. This function applies the drops:

        def current_chunks(items):
            kept = []
            for item in items:
                if item.kind == "chunk":
                    kept.append(item)
                elif item.kind == "drop":
                    source = (item.task_id, item.step)
                    kept = [
                        one for one in kept
                        if (one.task_id, one.step) != source or one.index < item.index
                    ]
            return [one.chunk for one in kept]
    """

    kind: Literal["chunk", "drop", "end", "start", "message", "approval"]
    """The item type: an emitted value ("chunk"), a retraction ("drop") or the outcome ("end").

    After a "drop", discard the chunks of the same task and step from `index` onward. Only a
    job's stream has the kinds "start", "message" and "approval":

    - "start": The task `task_id`, named `name`, has begun its first run. The job's first task has
      no such item.
    - "message": `agent` has sent `message`, which is a message, question, reply or turn of a
      session. A reply has the `kind` "reply", "reply-part" or "reply-error", and its question's ID
      as `correlation_id`.
    - "approval": The task asks for the approval `key`. `job.approvals()` has the proposal while the
      request is open.
    """
    cursor: str
    """The value to pass as `after` to resume the stream after this item."""
    task_id: str
    """The task that the item is about, or "" for a message."""
    step: str = ""
    """The step that emitted the item, as `<key>#<occurrence>`, or "" outside steps."""
    index: int = 0
    """The number of the chunk within its step, from 0."""
    chunk: Any = None
    state: TaskState | None = None
    """The task's final state: succeeded, failed or cancelled. Set only in the last item."""
    agent: str = ""
    """The agent that runs the task or has sent the message, or "" if it is not known."""
    time_ms: int = 0
    """When Redis stored the item, in milliseconds since 1970. It is 0 for "end"."""
    name: str = ""
    """In a job's stream, the name of the task. It is "" in the chunks of the job's first task."""
    tenant: str = ""
    """The tenant of the task that `name` names, or of the message."""
    message: Any = None
    """The message, reply or turn of a session, as a `coordq.Message`."""
    recipients: tuple[str, ...] | None = None
    """The participants that a turn is addressed to, if it is not for all of them."""
    key: str = ""
    """The key of the approval."""
    request_id: str = ""
    """The ID of the approval request."""

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON, without those of a job's stream that are not set."""
        values = JSONFields.to_json(self)
        for name in ("name", "tenant", "message", "recipients", "key", "request_id"):
            if values[name] in (None, ""):
                del values[name]
        return values
