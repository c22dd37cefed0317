"""Builds the Redis key names of the agent registry. See `keys.py` for the naming scheme."""

from __future__ import annotations


def stand_ins(root: str) -> str:
    """The HASH on shard 0 that maps each absent agent to the stand-in that reads its mailbox.

    Each value is `<stand-in> <who> <since_ms>`, where `who` appointed the stand-in.
    """
    return f"{root}stand-ins"


def agent_totals(root: str) -> str:
    """The capped HASH on shard 0 that maps each agent to `<succeeded> <failed> <worked_ms>`."""
    return f"{root}agent-totals"


def track_records(root: str) -> str:
    """The HASH on shard 0 that records each agent's latest runs of each task name.

    It maps `<agent> <task>` to `<ms> <outcomes>`. `outcomes` has one letter for each run, either
    `STATE.SUCCEEDED` or `STATE.FAILED`.
    """
    return f"{root}track-records"


def task_summaries(root: str) -> str:
    """The HASH on shard 0 that holds the last success and failure for each agent and task name."""
    return f"{root}task-summaries"


def forgotten_outcomes(root: str) -> str:
    """The ZSET on shard 0 of the last 10,000 task outcomes erased from the agents' shared memory.

    Each member is `<task id> <version>`.
    """
    return f"{root}task-summaries:forgotten"


def claim_idle(root: str, worker: str) -> str:
    """The STRING that lists the queues and task names for which a worker is idle.

    Other workers read this key before leaving a task to that worker. The key expires after 30
    seconds. See lua/agents/lib/claim_preference.lua.
    """
    return f"{root}claim-idle:{worker}"


def external_claimants(root: str) -> str:
    """The ZSET of the last 200 outside agents that asked for tasks. It expires after a day."""
    return f"{root}external-claimants"


def agents(root: str) -> str:
    """The HASH on shard 0 that maps agent names to records. See lua/agents/lib/agents.lua."""
    return f"{root}agents"


def external_agents(root: str) -> str:
    """The HASH on shard 0 with each outside agent's load, and when its online status expires."""
    return f"{root}external-agents"


def agent_last_read(root: str, name: str) -> str:
    """The expiring STRING with the messages that an MCP client acknowledges with its next call."""
    return f"{root}agent-last-read:{name}"


def agent_owner(root: str, name: str) -> str:
    """The STRING that says which client has reserved an agent name. See agents/reserve_name."""
    return f"{root}agent-owner:{name}"
