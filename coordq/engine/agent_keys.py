"""The Redis keys of the registry of agents, on shard 0; see `keys.py`."""

from __future__ import annotations


def agents(root: str) -> str:
    """The registry of agents: HASH, name to record, see lua/lib/agents.lua; shard 0 only."""
    return f"{root}agents"


def agents_revision(root: str) -> str:
    """The revision of the last change of the registry: STRING, in microseconds; shard 0 only."""
    return f"{root}agents:revision"


def agents_moved(root: str) -> str:
    """The revision in which each agent last changed, or was deleted: ZSET; shard 0 only."""
    return f"{root}agents:moved"


def agent_workers(root: str) -> str:
    """Which workers host an agent: ZSET of `<agent> <worker>`, all of score 0; shard 0 only."""
    return f"{root}agent-workers"


def worker_agents(root: str) -> str:
    """Which agents a worker hosts: ZSET of `<worker> <agent>`, all of score 0; shard 0 only."""
    return f"{root}worker-agents"


def external_agents(root: str) -> str:
    """Agents outside workers: HASH of until when they count as online, and load; shard 0 only."""
    return f"{root}external-agents"


def offline_agents(root: str) -> str:
    """Since when agents are offline: HASH; shard 0 only."""
    return f"{root}offline-agents"


def stand_ins(root: str) -> str:
    """Stand-ins of agents: HASH, name to `<stand-in> <who> <since_ms>`; shard 0 only."""
    return f"{root}stand-ins"


def agent_totals(root: str) -> str:
    """What agents have done: HASH of `<succeeded> <failed> <worked_ms>`, capped; shard 0 only."""
    return f"{root}agent-totals"


def agent_totals_updated(root: str) -> str:
    """When the totals of each agent last grew: ZSET, capped; shard 0 only."""
    return f"{root}agent-totals:updated"


def agent_counts(root: str, source: str) -> str:
    """What a worker or a claim has added to the totals: HASH, expires; shard 0 only."""
    return f"{root}agent-counts:{source}"


def track_records(root: str) -> str:
    """The latest runs of agents: HASH, `<agent> <task>` to `<ms> <outcomes>`; shard 0 only."""
    return f"{root}track-records"


def track_record_times(root: str) -> str:
    """When each of the at most 2,000 track records last changed: ZSET; shard 0 only."""
    return f"{root}track-records:times"


def task_summaries(root: str) -> str:
    """The last success and failure of each agent at each task name: HASH; shard 0 only."""
    return f"{root}task-summaries"


def task_summary_times(root: str) -> str:
    """When the task of each of the at most 2,000 summaries ended: ZSET; shard 0 only."""
    return f"{root}task-summaries:times"


def forgotten_outcomes(root: str) -> str:
    """Forgotten past work: ZSET of the last 10,000 `<task id> <version>`; shard 0 only."""
    return f"{root}task-summaries:forgotten"


def recorder_settings(root: str) -> str:
    """The rules for events in memory, and the head start of better agents: HASH; shard 0 only."""
    return f"{root}recorder:settings"


def recorder_cursors(root: str) -> str:
    """The last event of each shard that the leader has recorded: HASH; shard 0 only."""
    return f"{root}recorder:cursors"


def claim_preference(root: str) -> str:
    """Which workers leave new tasks to which others: HASH for 10 s, on each shard."""
    return f"{root}claim-preference"


def claim_idle(root: str, worker: str) -> str:
    """What a worker in `claim-preference` has room for: STRING for 30 s, on each shard."""
    return f"{root}claim-idle:{worker}"


def external_claimants(root: str) -> str:
    """The last 200 agents outside workers that asked for tasks: ZSET for a day, on each shard."""
    return f"{root}external-claimants"


def expired_lease_seen(root: str) -> str:
    """The end of a worker's lease that a claimant saw expired: STRING for a week, on each shard."""
    return f"{root}expired-lease-seen"


def claim_passed(root: str, name: str) -> str:
    """That a worker has left a task to others and woken them: STRING for 20 s, on each shard."""
    return f"{root}claim-passed:{name}"
