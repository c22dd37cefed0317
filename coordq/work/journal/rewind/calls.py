"""The call that rewinds a task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from pydantic_core import to_json

from coordq.base.ids import shard_of
from coordq.engine.call import Call
from coordq.work.journal.model import REWIND, Entry
from coordq.work.tasks.dead_letters.calls import RequeueAnswer, read_answer
from coordq.work.tasks.model import Task

OTHERS_MAX: Final = 250
"""The maximum number of related tasks in each list passed to the rewind script."""


def rewind_task(
    task: Task,
    step: Entry,
    *,
    kept: Sequence[str] = (),
    emitters: Sequence[str] = (),
    versions: Mapping[str, int] | None = None,
    dropped_nodes: Sequence[str] = (),
    needed_again: Sequence[str] = (),
    changes: str = "",
    on_full: str = "wait",
) -> Call[RequeueAnswer]:
    """Discards the results of a step and of all later calls but `kept`, and requeues the task.

    The reply is the same as for a requeue, with the extra status "changed" if a task has changed
    since it was read.
    """
    shard = shard_of(task.id)
    body = {"from": step.number, "kept": kept, "emitters": emitters}
    entry = Entry(REWIND, step.id, body=to_json(body))
    nearby = [pair for pair in (versions or {}).items() if shard_of(pair[0]) == shard]
    expected = to_json({task.id: task.version, **dict(nearby[:OTHERS_MAX])})

    dropped = " ".join(dropped_nodes)
    # The new run will read the results of the tasks in `needed_again`, so the script keeps them
    # from expiring. Pass at most OTHERS_MAX. The rest are protected later, when the run waits for
    # them.
    needed = " ".join(needed_again[:OTHERS_MAX])
    args = (task.id, expected, step.number, entry.dump(), dropped, needed, changes, on_full)
    return Call("journal/rewind", shard, args, read_answer)
