"""The table of features: what each one adds to the client, to workers and to the leader.

The table names classes as strings, so that a process imports only the features that it uses.

Code that needs a single function of another feature uses a local import instead, inside
`with features.loading`. If such an import breaks the layering that import-linter enforces, it is
listed as an exception in pyproject.toml.
"""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401 - registers fork hooks too
import logging  # noqa: F401 - for the order of fork hooks, see below
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any, Final

from coordq.base.process_local import ProcessLock

# Held during lazy imports. `os.fork` waits for this lock, because the child would hang on a module
# that another thread was importing. It is also held while an event loop starts a process.
#
# An import may need the lock of `logging`, so a fork must acquire our lock first to avoid a
# deadlock. It does, because our hook is registered later and these hooks run in reverse order.
loading: Final = ProcessLock(reentrant=True)
os.register_at_fork(
    before=lambda: loading.get().acquire(),
    after_in_parent=lambda: loading.get().release(),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Feature:
    """The APIs, services and tasks of one feature. Objects are named as "module:attribute"."""

    client: Mapping[str, str] = field(default_factory=dict)
    """Maps client attributes to their async API classes, which are instantiated on first use."""
    on_close: Mapping[str, str] = field(default_factory=dict)
    """Maps client attributes to the method to call on them when the client is closed."""
    leader_services: tuple[str, ...] = ()
    """Subclasses of `LeaderService`, which run in the elected supervisor."""
    builtin_tasks: tuple[str, ...] = ()
    """Subclasses of `BuiltinTasks`, whose tasks every worker can run."""
    result_readers: Mapping[str, str] = field(default_factory=dict)
    """Maps the name of a built-in task to the client API that reads its results.

    The value is the name of a client attribute that has a method `get(task_id)`.
    """
    erasers: tuple[str, ...] = ()
    """Subclasses of `AsyncEraser`, which delete what the feature stores for a job or tenant."""


FEATURES: Final = {
    "limits": Feature(client={"limits": "coordq.work.limits.api:AsyncLimitsAPI"}),
    "tasks": Feature(
        client={
            "tasks": "coordq.work.api:AsyncTasksAPI",
            "catalog": "coordq.work.tasks.catalog.api:AsyncCatalogAPI",
            "history": "coordq.work.tasks.history.api:AsyncHistoryAPI",
            "queues": "coordq.work.tasks.queues.api:AsyncQueuesAPI",
            "dead_letters": "coordq.work.tasks.dead_letters.api:AsyncDeadLettersAPI",
            "tenants": "coordq.work.tasks.tenants.api:AsyncTenantsAPI",
        },
        on_close={"tasks": "close"},
        erasers=(
            "coordq.work.jobs.erase.tasks:AsyncTaskEraser",
            "coordq.work.jobs.erase.jobs:AsyncJobEraser",
            "coordq.work.jobs.erase.traces:AsyncTraceEraser",
            "coordq.work.jobs.erase.tenant:AsyncTenantEraser",
        ),
    ),
    "jobs": Feature(client={"jobs": "coordq.work.jobs.api:AsyncJobsAPI"}),
    "schedules": Feature(client={"schedules": "coordq.work.schedules.api:AsyncSchedulesAPI"}),
    "flows": Feature(
        client={"flows": "coordq.work.flows.api:AsyncFlowsAPI"},
        on_close={"flows": "close"},
    ),
    "worker": Feature(client={"workers": "coordq.work.worker.api:AsyncWorkersAPI"}),
    "supervisor": Feature(
        client={"fleet": "coordq.fleet.supervisor.api:AsyncFleetAPI"},
    ),
    "breakers": Feature(
        client={"breakers": "coordq.fleet.breakers.api:AsyncBreakersAPI"},
        on_close={"breakers": "flush"},
    ),
    "agents": Feature(
        client={"agents": "coordq.fleet.agents.api:AsyncAgentsAPI"},
        leader_services=("coordq.fleet.agents.services:AgentMonitor",),
    ),
    "topology": Feature(
        client={"topology": "coordq.fleet.topology.api:AsyncTopologyAPI"},
        leader_services=("coordq.fleet.topology.services:TopologyReconciler",),
    ),
    "routing": Feature(client={"routing": "coordq.fleet.routing.api:AsyncRoutingAPI"}),
    "bus": Feature(
        client={
            "bus": "coordq.fleet.bus.api:AsyncBusAPI",
            "sessions": "coordq.fleet.bus.sessions.api:AsyncSessionsAPI",
        },
        on_close={"bus": "close"},
        erasers=("coordq.fleet.bus.erase:AsyncBusEraser",),
        leader_services=("coordq.fleet.bus.services:BusJanitor",),
    ),
    "consensus": Feature(
        client={"consensus": "coordq.coordination.consensus.api:AsyncConsensusAPI"},
        on_close={"consensus": "close"},
    ),
    "gossip": Feature(
        client={"gossip": "coordq.coordination.gossip.api:AsyncGossipAPI"},
        on_close={"gossip": "close"},
    ),
    "verdicts": Feature(
        client={
            "judges": "coordq.coordination.verdicts.judges.api:AsyncJudgesAPI",
            "verdicts": "coordq.coordination.verdicts.api:AsyncVerdictsAPI",
        },
        builtin_tasks=("coordq.coordination.verdicts.services:VerdictTask",),
        result_readers={"coordq.verdict": "verdicts"},
    ),
    "memory": Feature(
        client={"memory": "coordq.coordination.memory.api:AsyncMemoryAPI"},
        on_close={"memory": "close"},
        erasers=("coordq.coordination.memory.erase:AsyncEntryEraser",),
        leader_services=(
            "coordq.coordination.memory.services:MemoryJanitor",
            "coordq.coordination.memory.services:WorkRecorder",
        ),
    ),
    "plans": Feature(
        client={"plans": "coordq.coordination.plans.api:AsyncPlansAPI"},
        on_close={"plans": "close"},
        erasers=("coordq.coordination.plans.erase:AsyncPlanEraser",),
        leader_services=("coordq.coordination.plans.services:PlanSnapshotter",),
        builtin_tasks=("coordq.coordination.plans.builtin_task:PlanTask",),
    ),
}
CLIENT_ATTRIBUTES: Final = {
    name: path for feature in FEATURES.values() for name, path in feature.client.items()
}
ON_CLOSE: Final = [pair for feature in FEATURES.values() for pair in feature.on_close.items()][::-1]
"""The (client attribute, method name) pairs to call when a client closes.

They are in the reverse order of FEATURES, since a feature may use earlier features while it closes.
"""
RESULT_READERS: Final = {
    task: name for feature in FEATURES.values() for task, name in feature.result_readers.items()
}


def load(path: str) -> Any:
    """Imports the object that is named as "module:attribute"."""
    module, _, attribute = path.partition(":")
    with loading:
        return getattr(import_module(module), attribute)


def load_api_async(path: str) -> Any:
    """Imports an object for the async client. Generated sync code calls `load_api` instead."""
    return load(path)


def load_api(path: str) -> Any:
    """Imports the sync version of the async object at `path`, from the generated `_sync` code."""
    package, _, rest = path.rpartition(".")
    return load(f"{package}._sync.{rest.replace(':Async', ':')}")


def leader_services() -> list[Any]:
    """Imports and returns the classes of all services that run in the leading supervisor."""
    return [load(path) for feature in FEATURES.values() for path in feature.leader_services]


def builtin_tasks() -> list[Any]:
    """Imports the classes of the tasks that features add to every worker."""
    return [load(path) for feature in FEATURES.values() for path in feature.builtin_tasks]
