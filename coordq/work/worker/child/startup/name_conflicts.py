"""Stops a worker from starting if its task or schedule names conflict with a live worker's.

Each worker stores a *manifest* of its names in Redis, and compares it with the other manifests.
`loader.distinct_agents` applies a stricter rule to the agents within one worker.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, Self

from coordq.base.content_hash import short_hash
from coordq.base.json_fields import read_json
from coordq.base.module_paths import module_path
from coordq.base.untrusted_data import READ_ERRORS, check_shape
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.durability import skip_replica_wait
from coordq.errors import InvalidInput
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.catalog_entry import module_of
from coordq.work.handlers.handler import Handler
from coordq.work.tasks.catalog import calls


class DeclaredName(NamedTuple):
    """The name of a task or schedule, and the function behind it."""

    kind: str
    """Either "task" or "schedule"."""
    name: str
    agent: str
    task: str
    """The task that a schedule enqueues. For a task, this equals `name`."""
    module: str
    function: str
    """The function's name and location, for the error message."""


@dataclass(frozen=True)
class Manifest:
    """The agents of one worker, and the names that they declare."""

    agents: dict[str, bool]
    """For each agent's name, whether the agent has a role or capabilities."""
    names: list[DeclaredName]

    @classmethod
    def of(cls, agents: Sequence[Agent]) -> Self:
        """Describes the agents that this process has loaded."""
        names = []
        for agent in agents:
            for name, handler in agent.handlers.items():
                names.append(_declared_name("task", name, handler))
            for name, schedule in agent.schedules.items():
                names.append(_declared_name("schedule", name, schedule.task.handler))
        return cls({agent.name: bool(agent.role or agent.capabilities) for agent in agents}, names)

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        """Reads the manifest of another worker. Raises one of READ_ERRORS if it is damaged."""
        agents, names = read_json(text)
        return cls(dict(agents), [DeclaredName(*name) for name in check_shape(names, [[str]])])

    @cached_property
    def as_json(self) -> str:
        """The form in which Redis stores the manifest."""
        return json.dumps([self.agents, self.names], separators=(",", ":"))

    def has_or_has_moved(self, declared: DeclaredName) -> bool:
        """Returns whether this worker has loaded the code that declares, or once declared, a name.

        The worker must have the agent of `declared`. It must also have the same task, or the module
        that defined the task. The second case covers a deploy that has moved the task out of that
        agent.
        """
        return declared.agent in self.agents and any(
            own.module == declared.module
            or (own.agent, own.task) == (declared.agent, declared.task)
            for own in self.names
        )


def _declared_name(kind: str, name: str, handler: Handler) -> DeclaredName:
    module = module_path(module_of(handler))
    code = handler.original.__code__
    function = f"{module}.{code.co_name} ({code.co_filename}:{code.co_firstlineno})"
    return DeclaredName(kind, name, handler.agent.name, handler.name, module, function)


async def register_names(engine: AsyncEngine, worker: str, manifest: Manifest) -> None:
    """Registers a worker's task and schedule names, unless they conflict with a live worker's.

    Raises:
        InvalidInput: A live worker uses one of the names for another function (`name-conflict`).
    """
    digest = short_hash(manifest.as_json.encode())
    others: list[Manifest] = []
    sequence = 0
    while True:
        call = calls.register_names(worker, digest, manifest.as_json, last_sequence=sequence)
        # If a failover loses the registration, the next renewal restores it.
        with skip_replica_wait():
            sequence, unchecked_digests = await engine.run(call)
        if not unchecked_digests:
            return
        others += await _read_manifests(engine, unchecked_digests)
        for own, other in _find_conflicts(manifest, others):
            raise _conflict_error(own, other)


async def _read_manifests(engine: AsyncEngine, digests: list[bytes]) -> list[Manifest]:
    key = keys.catalog_manifests(keys.root(engine.namespace, 0))
    manifests = []
    for digest in digests:
        text = await engine.execute(0, "HGET", key, digest)
        with suppress(*READ_ERRORS):  # Skip a manifest that was just deleted or is corrupt.
            manifests.append(Manifest.from_json(text or b""))
    return manifests


def _find_conflicts(
    manifest: Manifest, others: Sequence[Manifest]
) -> Iterator[tuple[DeclaredName, DeclaredName]]:
    """Yields (own, other) declarations wherever an unrelated agent uses one of our names."""
    own_by_name: dict[tuple[str, str], list[DeclaredName]] = {}
    for own in manifest.names:
        own_by_name.setdefault((own.kind, own.name), []).append(own)
    fleet = [manifest, *others]
    for other_manifest in others:
        for other in other_manifest.names:
            for own in own_by_name.get((other.kind, other.name), ()):
                have_roles = manifest.agents[own.agent] and other_manifest.agents.get(other.agent)
                if not _may_share(own, other, fleet, have_roles=bool(have_roles)):
                    yield own, other


def _may_share(
    own: DeclaredName, other: DeclaredName, fleet: Sequence[Manifest], *, have_roles: bool
) -> bool:
    """Returns whether two declarations have the same name on purpose.

    Args:
        fleet: The manifests of this worker and of all live workers.
        have_roles: Whether each of the two agents has a role or capabilities.
    """
    if own.agent == other.agent:
        return True
    # Two agents may share a task name if both have a role or capabilities. They may never share a
    # schedule name, because schedule names are unique in Redis.
    if own.kind == "task" and have_roles:
        return True
    return any(one.has_or_has_moved(own) and one.has_or_has_moved(other) for one in fleet)


def _conflict_error(own: DeclaredName, other: DeclaredName) -> InvalidInput:
    if own.kind == "task":
        advice = (
            f'Rename one task with @agent.task(name="{own.agent}.{own.name}"), or give each '
            "service its own namespace. If either function may run any call, give each agent a "
            "role or capabilities."
        )
    else:
        advice = f'Rename one schedule with schedule={{"name": "{own.agent}.{own.name}", ...}}.'
    return InvalidInput(
        f"The {own.kind} name {own.name!r} is used for two functions: {own.function} of agent "
        f"{own.agent!r} in this worker, and {other.function} of agent {other.agent!r} in a running "
        f"worker. {advice} To rename an agent during a rolling deploy, keep "
        f"Agent({other.agent!r}) in the module of its tasks for one release. To move a task to "
        "another module or worker, declare it on both agents in one worker for one release. Or "
        "stop the old workers first.",
        code="name-conflict",
        name=own.name,
        agents=[own.agent, other.agent],
    )
