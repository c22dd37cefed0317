"""The call that rewinds a task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import uuid4

from pydantic_core import to_json

from coordq.base.ids import shard_of
from coordq.engine.call import Call
from coordq.work.tasks.journal.model import REWIND, Entry
from coordq.work.tasks.model import Task

OTHERS_MAX: Final = 250
"""How many other tasks each list of the call may have."""


def rewind_task(
    task: Task,
    step: Entry,
    *,
    emitters: Sequence[str] = (),
    versions: Mapping[str, int] | None = None,
    dropped_nodes: Sequence[str] = (),
    needed_again: Sequence[str] = (),
) -> Call[tuple[str, str]]:
    """Drops a step and what came after it, and makes the task ready.

    The reply is "ok", "changed" or "missing", and the flow that does not go on at once, or "".
    """
    shard = shard_of(task.id)
    body = {"from": step.number, "emitters": emitters}
    entry = Entry(REWIND, step.id, body=to_json(body))
    nearby = [pair for pair in (versions or {}).items() if shard_of(pair[0]) == shard]
    expected = to_json({task.id: task.version, **dict(nearby[:OTHERS_MAX])})

    def read(reply: Any) -> tuple[str, str]:
        status, _, flow_id = reply.decode().partition(" ")
        return status, flow_id

    dropped = " ".join(dropped_nodes)
    needed = " ".join(needed_again[:OTHERS_MAX])  # the run keeps the rest when it waits for them
    args = (task.id, uuid4().hex, expected, step.number, entry.dump(), dropped, needed)
    return Call("journal/rewind", shard, args, read)
