"""The table of features: what each one adds to the client, to workers and to the leader.

A folder may import only the folders before it. Where it has to call a later one, it looks the name
up here, and the module is imported at that moment. So a process loads only the features that it
uses, and `work` and `fleet` run without the folders `coordination` and `integrations`.
"""

from __future__ import annotations

import logging  # noqa: F401 - for the order of fork hooks, see below
import os
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

_OPTIONAL_FOLDERS: Final = ("coordq.coordination", "coordq.integrations")

# A fork waits for this lock: its child would hang on a module that another thread was importing.
# Hooks run in reverse order, so it is taken before that of `logging`, which an import may need.
loading: Final = threading.RLock()
os.register_at_fork(
    before=loading.acquire, after_in_parent=loading.release, after_in_child=loading.release
)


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
    """Classes and functions that earlier folders load by name, when they need them."""


FEATURES: Final = {
    "limits": Feature(client={"limits": "coordq.work.limits.api:AsyncLimitsAPI"}),
    "tasks": Feature(
        client={
            "tasks": "coordq.work.tasks.api:AsyncTasksAPI",
            "queues": "coordq.work.tasks.queues.api:AsyncQueuesAPI",
            "dead_letters": "coordq.work.tasks.dead_letters.api:AsyncDeadLettersAPI",
            "tenants": "coordq.work.tasks.tenants.api:AsyncTenantsAPI",
        },
        on_close={"tasks": "close"},
        parts={
            "has_blob_store": "coordq.work.tasks.blobs.stores:has_store",
            "open_blob_store": "coordq.work.tasks.blobs.stores:open_store",
        },
    ),
    "schedules": Feature(client={"schedules": "coordq.work.schedules.api:AsyncSchedulesAPI"}),
    "flows": Feature(
        client={"flows": "coordq.work.flows.api:AsyncFlowsAPI"},
        on_close={"flows": "close"},
        parts={
            "get_flow_view": "coordq.work.flows.lookup:get_flow_view",
            "enqueue_after": "coordq.work.flows.dependencies:enqueue_after",
            "store_result": "coordq.work.flows.large_results:store_result",
            "answer_approval": "coordq.work.flows.approvals:answer",
        },
    ),
    "claims": Feature(
        parts={
            "claim_task": "coordq.work.claims.api:claim_task",
            "resume_claim": "coordq.work.claims.api:resume_claim",
        }
    ),
    "explain": Feature(parts={"explain_task": "coordq.work.explain.api:explain_task"}),
    "worker": Feature(client={"workers": "coordq.work.worker.api:AsyncWorkersAPI"}),
    "supervisor": Feature(
        client={"fleet": "coordq.fleet.supervisor.api:AsyncFleetAPI"},
        parts={"has_scheduler": "coordq.fleet.supervisor.api:has_scheduler"},
    ),
    "breakers": Feature(
        client={"breakers": "coordq.fleet.breakers.api:AsyncBreakersAPI"},
        on_close={"breakers": "flush"},
        parts={"breaker_reporter": "coordq.fleet.breakers.services:BreakerReporter"},
    ),
    "agents": Feature(
        client={"agents": "coordq.fleet.agents.api:AsyncAgentsAPI"},
        leader_services=("coordq.fleet.agents.services:AgentMonitor",),
        parts={
            "ping_agents": "coordq.fleet.agents.selection:ping_agents",
            "agent_registrar": "coordq.fleet.agents.registrar:AgentRegistrar",
        },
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
        leader_services=("coordq.fleet.bus.services:BusJanitor",),
        parts={
            "cycle_detector": "coordq.fleet.bus.cycle_detector:CycleDetector",
            "message_consumer": "coordq.fleet.bus.listeners.message_consumer:MessageConsumer",
            "listener_heartbeat": "coordq.fleet.bus.listeners.heartbeat:ListenerHeartbeat",
        },
    ),
    "consensus": Feature(
        client={"consensus": "coordq.coordination.consensus.api:AsyncConsensusAPI"},
        on_close={"consensus": "close"},
        parts={
            "store_election": "coordq.coordination.consensus.store_election:StoreElection",
            "fleet_store": "coordq.coordination.consensus.fleet_store:FleetStore",
            "parse_store_url": "coordq.coordination.consensus.store_url:parse_store_url",
            "majority_guard": "coordq.coordination.consensus.majority_guard:MajorityGuard",
        },
    ),
    "gossip": Feature(
        client={"gossip": "coordq.coordination.gossip.api:AsyncGossipAPI"},
        on_close={"gossip": "close"},
        parts={"process_member": "coordq.coordination.gossip.services:ProcessMember"},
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
        leader_services=(
            "coordq.coordination.memory.services:MemoryJanitor",
            "coordq.coordination.memory.services:WorkRecorder",
        ),
    ),
    "plans": Feature(
        client={"plans": "coordq.coordination.plans.api:AsyncPlansAPI"},
        on_close={"plans": "close"},
        leader_services=("coordq.coordination.plans.services:PlanSnapshotter",),
        parts={
            "read_plan_entry": "coordq.coordination.plans.memory_entry:read_plan_entry",
            "prune_plan_entries": "coordq.coordination.plans.memory_entry:prune_plan_entries",
        },
    ),
    "rq": Feature(
        parts={
            "check_rq_settings": "coordq.integrations.rq.requirements:check_settings",
            "explain_task_or_job": "coordq.integrations.rq.views.explain:explain_task_or_job",
        },
    ),
    "django": Feature(
        parts={
            "set_up_django": "coordq.integrations.django.discovery:set_up",
            "django_agents": "coordq.integrations.django.discovery:discover_agents",
            "call_with_django": "coordq.integrations.django.database:call_in_thread",
            "close_django_connections": "coordq.integrations.django.database:close_connections",
            "refuse_isolation_in_tests": (
                "coordq.integrations.django.database:refuse_isolation_in_tests"
            ),
            "run_with_django": "coordq.integrations.django.database:with_own_thread",
            "command_line": "coordq.interfaces.cli.root:cli",
        }
    ),
    "opentelemetry": Feature(parts={"start_tracing": "coordq.integrations.opentelemetry:start"}),
    "metrics": Feature(
        parts={
            "metrics_exporter": "coordq.interfaces.metrics.exporter:MetricsExporter",
            "render_metrics": "coordq.interfaces.metrics.collector:render",
        }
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


def _is_present(path: str) -> bool:
    """Whether the folder of an object exists. Only the optional folders may be missing."""
    folder = ".".join(path.split(".")[:2])
    return folder not in _OPTIONAL_FOLDERS or find_spec(folder) is not None


def is_installed(name: str) -> bool:
    """Whether the code of a feature exists."""
    feature = FEATURES[name]
    return all(map(_is_present, (*feature.client.values(), *feature.parts.values())))


def load(path: str) -> Any:
    """Imports the object that is named as "module:attribute"."""
    module, _, attribute = path.partition(":")
    with loading:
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


def load_operation_async(name: str) -> Any:
    """Imports one of the `parts` for the async client. In a sync twin this is `load_operation`."""
    return load(PARTS[name])


def load_operation(name: str) -> Any:
    """Imports the generated sync twin of one of the `parts`."""
    return load_api(PARTS[name])


def leader_services() -> list[Any]:
    """Imports the classes of the services that features add to the leader."""
    paths = (path for feature in FEATURES.values() for path in feature.leader_services)
    return [load(path) for path in paths if _is_present(path)]


def builtin_tasks() -> list[Any]:
    """Imports the classes of the tasks that features add to every worker."""
    paths = (path for feature in FEATURES.values() for path in feature.builtin_tasks)
    return [load(path) for path in paths if _is_present(path)]
