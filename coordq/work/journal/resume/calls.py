"""The call that resumes a held task."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coordq.base import clock
from coordq.base.ids import shard_of
from coordq.base.json_fields import dump_json
from coordq.engine.call import Call
from coordq.work.journal.model import PASS_OVER, Entry
from coordq.work.tasks.model import Task


def resume_task(task: Task, pass_over: Mapping[str, Any], *, by: str, summary: str) -> Call[bool]:
    """Records which calls a replay may skip, and makes a held task ready.

    The reply is False if the task is running, or has changed since it was read.
    """
    body = dump_json({**pass_over, "by": by, "summary": summary})
    entry = Entry(PASS_OVER, ended_ms=clock.redis_now_ms(), body=body)
    args = (task.id, task.version, entry.dump(), by)
    return Call("journal/resume", shard_of(task.id), args, bool)
