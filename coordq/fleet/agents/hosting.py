"""Which workers host which agents, from the infos that workers send with their heartbeats."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from coordq.base.json_fields import parse_object
from coordq.fleet.agents.model import AgentProfile
from coordq.work.worker import agent_stats


@dataclass(slots=True)
class AgentHosting:
    """The workers of an agent, and sums over them."""

    profile_info: Mapping[str, Any]
    workers: list[str] = field(default_factory=list)
    zones: set[str] = field(default_factory=set)
    slots: int = 0
    busy: int = 0
    running: int = 0
    succeeded: int = 0
    failed: int = 0
    worked_ms: int = 0


def read_hosting(infos: Iterable[bytes]) -> dict[str, AgentHosting]:
    """The hosting of all agents; infos that cannot be read are left out."""
    live: dict[str, AgentHosting] = {}
    for info in map(parse_object, infos):
        counts = agent_stats.counts(info)
        accepts_work, worker = info.get("state") != "draining", str(info.get("worker"))
        slots, busy = (
            agent_stats.whole_or_zero(info.get("slots")),
            agent_stats.whole_or_zero(info.get("running")),
        )
        zone = info.get("zone") or info.get("host")
        for name, profile in agent_stats.agent_infos(info).items():
            one = live.get(name)
            if one is None:
                one = live[name] = AgentHosting(profile)
            if (amounts := counts.get(name)) is not None:
                one.running += amounts["running"]
                one.succeeded += amounts["succeeded"]
                one.failed += amounts["failed"]
                one.worked_ms += amounts["worked_ms"]
            if accepts_work:
                one.workers.append(worker)
                one.slots += slots
                one.busy += busy
                if isinstance(zone, str):
                    one.zones.add(zone)
    return live


def unregistered_profile(profile_info: Mapping[str, Any]) -> AgentProfile:
    """The profile of an agent that its worker has not registered yet, from the worker's info."""
    role = profile_info.get("role")
    return AgentProfile(
        role=role if isinstance(role, str) else "",
        capabilities=_texts(profile_info.get("capabilities")),
        tasks=_texts(profile_info.get("tasks")),
    )


def _texts(given: Any) -> frozenset[str]:
    return frozenset(
        one for one in (given if isinstance(given, list) else ()) if isinstance(one, str)
    )
