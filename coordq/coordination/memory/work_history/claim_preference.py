"""Decides which agents get a head start on new tasks, based on their track records.

lua/agents/lib/claim_preference.lua applies the result when a worker claims tasks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import chain, islice
from typing import Final

from coordq.engine.call import Call
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.track_record import TrackRecord, better_agents, experience_by_agent

TASKS_MAX: Final = 100
"""Preferences are computed for this many of the most recently run task names."""
BETTER_MAX: Final = 8
WORKERS_MAX: Final = 1000
TEXT_MAX: Final = 2000
"""Once a worker's preference string is this long, no more task names are added to it."""


def preferences(
    records: Sequence[TrackRecord], directory: Directory, now_ms: int
) -> dict[str, str]:
    """Maps each worker to the workers that have a better track record at its tasks.

    For example, `{"w1": " review=w2,w3", "w2": "", "w3": ""}` means that w2 and w3 are better than
    w1 at the task `review`. A worker maps to "" if no worker is better at any task. Workers that
    are neither better nor worse than any other are omitted. An outside agent counts as a worker.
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
    """Stores the preferences on a shard for ten seconds. The call may raise StaleEpoch."""
    pairs = chain.from_iterable(islice(fields.items(), WORKERS_MAX))
    return Call("work_history/set_claim_preference", shard, (epoch, head_start_ms, *pairs), bool)
