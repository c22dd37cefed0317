"""The Redis keys of the registry of agents, on shard 0; see `keys.py`."""

from __future__ import annotations


def stand_ins(root: str) -> str:
    """Stand-ins of agents: HASH, name to `<stand-in> <who> <since_ms>`; shard 0 only."""
    return f"{root}stand-ins"


def agent_totals(root: str) -> str:
    """What agents have done: HASH of `<succeeded> <failed> <worked_ms>`, capped; shard 0 only."""
    return f"{root}agent-totals"


def track_records(root: str) -> str:
    """The latest runs of agents: HASH, `<agent> <task>` to `<ms> <outcomes>`; shard 0 only."""
    return f"{root}track-records"


def task_summaries(root: str) -> str:
    """The last success and failure of each agent at each task name: HASH; shard 0 only."""
    return f"{root}task-summaries"


def forgotten_outcomes(root: str) -> str:
    """Forgotten past work: ZSET of the last 10,000 `<task id> <version>`; shard 0 only."""
    return f"{root}task-summaries:forgotten"


def claim_idle(root: str, worker: str) -> str:
    """What a worker in `claim-preference` has room for: STRING for 30 s, on each shard."""
    return f"{root}claim-idle:{worker}"


def external_claimants(root: str) -> str:
    """The last 200 agents outside workers that asked for tasks: ZSET for a day, on each shard."""
    return f"{root}external-claimants"


def agents(root: str) -> str:
    """The registry of agents: HASH, name to record, see lua/agents/lib/agents.lua; shard 0 only."""
    return f"{root}agents"


def external_agents(root: str) -> str:
    """Agents outside workers: HASH of until when they count as online, and load; shard 0 only."""
    return f"{root}external-agents"


def agent_owner(root: str, name: str) -> str:
    """STRING: the client that has reserved the name of an agent; see agents/reserve_name."""
    return f"{root}agent-owner:{name}"
