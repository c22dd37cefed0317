"""The table of features: what each one adds to the client, to workers and to the leader.

A folder may import only the folders before it. Where it has to call a later one, it looks the name
up here, and the module is imported at that moment. So a process loads only the features that it
uses, and `work` and `fleet` run without the folders `coordination` and `integrations`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

_OPTIONAL_FOLDERS: Final = ("coordq.coordination", "coordq.integrations")


@dataclass(frozen=True, slots=True, kw_only=True)
class Feature:
    """What one feature adds. Objects are named as "module:attribute"."""

    client: Mapping[str, str] = field(default_factory=dict)
    """Attributes of the client, with their async classes; `for_client` builds one on first use."""
    on_close: Mapping[str, str] = field(default_factory=dict)
    """For such an attribute, the method that the client calls when it is closed."""
    leader_services: tuple[str, ...] = ()
    """Subclasses of `LeaderService`, which run in the supervisor that leads."""
    builtin_tasks: tuple[str, ...] = ()
    """Subclasses of `BuiltinTasks`, whose tasks every worker can run."""
    result_readers: Mapping[str, str] = field(default_factory=dict)
    """For a built-in task, the attribute of the client whose `get(task_id)` reads its result."""
    parts: Mapping[str, str] = field(default_factory=dict)
    """Classes and functions that a process loads by name, if its settings or agents need them."""


FEATURES: Final = {
    "limits": Feature(client={"limits": "coordq.client.async_api.limits:AsyncLimitsAPI"}),
    "tasks": Feature(
        client={
            "tasks": "coordq.client.async_api.tasks:AsyncTasksAPI",
            "queues": "coordq.client.async_api.queues:AsyncQueuesAPI",
            "dead_letters": "coordq.client.async_api.dead_letters:AsyncDeadLettersAPI",
            "tenants": "coordq.client.async_api.tenants:AsyncTenantsAPI",
        },
        on_close={"tasks": "close"},
    ),
    "schedules": Feature(
        client={"schedules": "coordq.client.async_api.schedules:AsyncSchedulesAPI"}
    ),
    "flows": Feature(
        client={"flows": "coordq.client.async_api.flows:AsyncFlowsAPI"}, on_close={"flows": "close"}
    ),
    "worker": Feature(client={"workers": "coordq.client.async_api.workers:AsyncWorkersAPI"}),
    "supervisor": Feature(client={"fleet": "coordq.client.async_api.fleet:AsyncFleetAPI"}),
    "breakers": Feature(
        client={"breakers": "coordq.client.async_api.breakers:AsyncBreakersAPI"},
        on_close={"breakers": "flush"},
        parts={"breaker_reporter": "coordq.runtime.executor.breaker_reporter:BreakerReporter"},
    ),
    "agents": Feature(
        client={"agents": "coordq.client.async_api.agents:AsyncAgentsAPI"},
        leader_services=("coordq.runtime.supervisor.agent_monitor:AgentMonitor",),
        parts={"agent_registrar": "coordq.runtime.worker.agent_registrar:AgentRegistrar"},
    ),
    "topology": Feature(
        client={"topology": "coordq.client.async_api.topology:AsyncTopologyAPI"},
        leader_services=("coordq.runtime.supervisor.topology_reconciler:TopologyReconciler",),
    ),
    "routing": Feature(client={"routing": "coordq.client.async_api.routing:AsyncRoutingAPI"}),
    "bus": Feature(
        client={
            "bus": "coordq.client.async_api.bus:AsyncBusAPI",
            "sessions": "coordq.client.async_api.sessions:AsyncSessionsAPI",
        },
        on_close={"bus": "close"},
        leader_services=("coordq.runtime.supervisor.bus_janitor:BusJanitor",),
        parts={
            "message_consumer": "coordq.runtime.listeners.message_consumer:MessageConsumer",
            "listener_heartbeat": "coordq.runtime.worker.listener_heartbeat:ListenerHeartbeat",
        },
    ),
    "consensus": Feature(
        client={"consensus": "coordq.client.async_api.coordination.consensus:AsyncConsensusAPI"},
        on_close={"consensus": "close"},
        parts={
            "store_election": "coordq.runtime.supervisor.store_election:StoreElection",
            "fleet_store": "coordq.client.consensus.fleet_store:FleetStore",
            "parse_store_url": "coordq.engine.consensus.store_url:parse_store_url",
            "majority_guard": "coordq.runtime.majority_guard:MajorityGuard",
        },
    ),
    "gossip": Feature(
        client={"gossip": "coordq.client.async_api.coordination.gossip:AsyncGossipAPI"},
        on_close={"gossip": "close"},
        parts={"process_member": "coordq.fleet.gossip.process_member:ProcessMember"},
    ),
    "verdicts": Feature(
        client={
            "judges": "coordq.client.async_api.coordination.judges:AsyncJudgesAPI",
            "verdicts": "coordq.client.async_api.coordination.verdicts:AsyncVerdictsAPI",
        },
        builtin_tasks=("coordq.runtime.verdicts.builtin_task:VerdictTask",),
        result_readers={"coordq.verdict": "verdicts"},
    ),
    "memory": Feature(
        client={"memory": "coordq.client.async_api.state.memory:AsyncMemoryAPI"},
        on_close={"memory": "close"},
        leader_services=(
            "coordq.runtime.supervisor.memory_janitor:MemoryJanitor",
            "coordq.runtime.supervisor.work_recorder:WorkRecorder",
        ),
    ),
    "plans": Feature(
        client={"plans": "coordq.client.async_api.state.plans:AsyncPlansAPI"},
        on_close={"plans": "close"},
        leader_services=("coordq.runtime.supervisor.plan_snapshotter:PlanSnapshotter",),
    ),
    "rq": Feature(
        parts={
            "check_rq_settings": "coordq.runtime.rq_worker.requirements:check_settings",
            "why": "coordq.client.rq_views.explain:explain_task_or_job",
        },
    ),
}
CLIENT_ATTRIBUTES: Final = {
    name: path for feature in FEATURES.values() for name, path in feature.client.items()
}
ON_CLOSE: Final = [pair for feature in FEATURES.values() for pair in feature.on_close.items()][::-1]
"""Later features first, since they may use earlier ones while they close."""
RESULT_READERS: Final = {
    task: name for feature in FEATURES.values() for task, name in feature.result_readers.items()
}
PARTS: Final = {name: path for feature in FEATURES.values() for name, path in feature.parts.items()}


def is_present(path: str) -> bool:
    """Whether the folder of an object exists. Only the optional folders may be missing."""
    folder = ".".join(path.split(".")[:2])
    return folder not in _OPTIONAL_FOLDERS or find_spec(folder) is not None


def load(path: str) -> Any:
    """Imports the object that is named as "module:attribute"."""
    module, _, attribute = path.partition(":")
    return getattr(import_module(module), attribute)


def load_part(name: str) -> Any:
    """Imports one of the `parts` of a feature."""
    return load(PARTS[name])


def load_api_async(path: str) -> Any:
    """Imports an object for the async client. In the sync twin of a caller this is `load_api`."""
    return load(path)


def load_api(path: str) -> Any:
    """Imports the generated sync twin of an object of the async client."""
    package, _, rest = path.rpartition(".")
    return load(f"{package}._sync.{rest.replace(':Async', ':')}")


def leader_services() -> list[Any]:
    """Imports the classes of the services that features add to the leader."""
    paths = (path for feature in FEATURES.values() for path in feature.leader_services)
    return [load(path) for path in paths if is_present(path)]


def builtin_tasks() -> list[Any]:
    """Imports the classes of the tasks that features add to every worker."""
    paths = (path for feature in FEATURES.values() for path in feature.builtin_tasks)
    return [load(path) for path in paths if is_present(path)]
