"""Works out which workers leave new tasks to which others; see agents/lib/claim_preference."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import chain, islice
from typing import Final

from coordq.engine.call import Call
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.track_record import TrackRecord, better_agents, experience_by_agent

TASKS_MAX: Final = 100
"""The preference holds for the task names that ran last."""
BETTER_MAX: Final = 8
WORKERS_MAX: Final = 1000
TEXT_MAX: Final = 2000
"""Characters for one worker after which no more task names are added."""


def preferences(
    records: Sequence[TrackRecord], directory: Directory, now_ms: int
) -> dict[str, str]:
    """Returns what to store for each worker that is better or worse than another at some task.

    A worse worker gets " <task>=<better worker>,..." for each such task. One that is only better
    gets "". An agent outside workers counts as a worker.
    """

    def workers_of(agent: str) -> Sequence[str]:
        view = directory.get(agent)
        return view.workers if view and view.workers else (agent,)

    fields: dict[str, str] = {}
    tasks = dict.fromkeys(
        record.task for record in sorted(records, key=lambda record: -record.last_ms)
    )
    for task in islice(tasks, TASKS_MAX):
        experience = {
            agent: experience
            for agent, experience in experience_by_agent(records, task).items()
            if not (view := directory.get(agent)) or not view.workers or task in view.tasks
        }
        for agent, better in better_agents(experience, now_ms=now_ms, limit=BETTER_MAX).items():
            others = list(islice(chain.from_iterable(map(workers_of, better)), BETTER_MAX))
            for other in others:
                fields.setdefault(other, "")
            for worker in workers_of(agent):
                if worker not in others and len(fields.setdefault(worker, "")) < TEXT_MAX:
                    fields[worker] += f" {task}={','.join(others)}"
    return fields


def set_preference(
    epoch: int, shard: int, head_start_ms: int, fields: Mapping[str, str]
) -> Call[bool]:
    """Stores the fields on a shard for ten seconds. The reply raises StaleEpoch."""
    pairs = chain.from_iterable(islice(fields.items(), WORKERS_MAX))
    return Call("work_history/set_claim_preference", shard, (epoch, head_start_ms, *pairs), bool)
