"""A running task and its agent, as `client.memory.assignments` returns them."""

from __future__ import annotations

from dataclasses import dataclass

from coordq.base.json_fields import JSONFields
from coordq.work.tasks.progress import Progress


@dataclass(frozen=True, slots=True)
class Assignment(JSONFields):
    """A task that an agent runs now."""

    task_id: str
    task: str
    queue: str
    agent: str | None
    """None if the registry cannot tell, as for a worker that has died."""
    worker: str
    since_ms: int
    """When this run began, in milliseconds since 1970."""
    progress: Progress | None
    """The last report, with its blockers."""
