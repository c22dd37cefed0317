"""coordq: a Redis-backed work queue and coordination plane for fleets of agents.

The names below are all that an application imports; each is loaded when it is first used. Its tests
also use `coordq.testing`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from coordq.blocking_waits import allow_blocking_waits as allow_blocking_waits
    from coordq.bus.consumer_group import ConsumerGroup as ConsumerGroup
    from coordq.bus.message import Message as Message
    from coordq.bus.session import SentTurn as SentTurn
    from coordq.bus.session_view import Turn as Turn
    from coordq.causal_clock import CausalContext as CausalContext
    from coordq.causal_clock import CausalRelation as CausalRelation
    from coordq.client.async_api._sync.delivery import Delivery as Delivery
    from coordq.client.async_api._sync.flows import FlowHandle as FlowHandle
    from coordq.client.async_api._sync.sessions import Session as Session
    from coordq.client.async_api._sync.tasks import TaskHandle as TaskHandle
    from coordq.client.async_api.coordination._sync.consensus import (
        ConsensusGroup as ConsensusGroup,
    )
    from coordq.client.async_api.coordination._sync.consensus import (
        connect_consensus as connect_consensus,
    )
    from coordq.client.async_api.coordination._sync.consensus_log import (
        ConsensusLog as ConsensusLog,
    )
    from coordq.client.async_api.coordination._sync.gossip import connect_gossip as connect_gossip
    from coordq.client.async_api.coordination._sync.leader_term import LeaderTerm as LeaderTerm
    from coordq.client.async_api.coordination.consensus import (
        AsyncConsensusGroup as AsyncConsensusGroup,
    )
    from coordq.client.async_api.coordination.consensus import (
        connect_consensus_async as connect_consensus_async,
    )
    from coordq.client.async_api.coordination.consensus_log import (
        AsyncConsensusLog as AsyncConsensusLog,
    )
    from coordq.client.async_api.coordination.gossip import (
        connect_gossip_async as connect_gossip_async,
    )
    from coordq.client.async_api.coordination.leader_term import AsyncLeaderTerm as AsyncLeaderTerm
    from coordq.client.async_api.delivery import AsyncDelivery as AsyncDelivery
    from coordq.client.async_api.flows import AsyncFlowHandle as AsyncFlowHandle
    from coordq.client.async_api.sessions import AsyncSession as AsyncSession
    from coordq.client.async_api.state._sync.claimed_task import ClaimedTask as ClaimedTask
    from coordq.client.async_api.state._sync.plan import Plan as Plan
    from coordq.client.async_api.state.claimed_task import AsyncClaimedTask as AsyncClaimedTask
    from coordq.client.async_api.state.plan import AsyncPlan as AsyncPlan
    from coordq.client.async_api.tasks import AsyncTaskHandle as AsyncTaskHandle
    from coordq.client.async_client import AsyncClient as AsyncClient
    from coordq.client.async_client import connect_async as connect_async
    from coordq.client.client import Client as Client
    from coordq.client.client import connect as connect
    from coordq.client.memory.at_work.assignment import Assignment as Assignment
    from coordq.client.operations.publish import PublishResult as PublishResult
    from coordq.client.pairs.async_subscription import AsyncSubscription as AsyncSubscription
    from coordq.client.pairs.sync_subscription import Subscription as Subscription
    from coordq.consensus.byzantine.certificate import Certificate as Certificate
    from coordq.consensus.byzantine.evidence import Evidence as Evidence
    from coordq.consensus.byzantine.judge_list import JudgeList as JudgeList
    from coordq.consensus.election import LeaderInfo as LeaderInfo
    from coordq.consensus.log import LogEntry as LogEntry
    from coordq.consensus.registry import RegistryEntry as RegistryEntry
    from coordq.engine.gossip.values import GossipEvent as GossipEvent
    from coordq.engine.gossip.values import GossipMember as GossipMember
    from coordq.errors import CoordqError as CoordqError
    from coordq.fleet.agents.track_record import TrackRecord as TrackRecord
    from coordq.fleet.consensus_advice import ConsensusAdvice as ConsensusAdvice
    from coordq.fleet.consensus_advice import advise_consensus as advise_consensus
    from coordq.fleet.semantic.cache import RouteCacheOptions as RouteCacheOptions
    from coordq.fleet.semantic.decision import RouteDecision as RouteDecision
    from coordq.fleet.semantic.router import SemanticRouter as SemanticRouter
    from coordq.fleet.topology.topology import Topology as Topology
    from coordq.ids import new_id as new_id
    from coordq.state.memory.entry import AddedEntry as AddedEntry
    from coordq.state.memory.entry import MemoryEntry as MemoryEntry
    from coordq.state.memory.entry import MemoryStats as MemoryStats
    from coordq.state.memory.records import ConsensusRecord as ConsensusRecord
    from coordq.state.memory.records import ExpertVote as ExpertVote
    from coordq.state.memory.retention import TierExplanation as TierExplanation
    from coordq.state.memory.rule import MemoryRule as MemoryRule
    from coordq.state.plans.calls import PlanInfo as PlanInfo
    from coordq.state.plans.plan_item import PlanItem as PlanItem
    from coordq.state.plans.plan_progress import PlanMilestone as PlanMilestone
    from coordq.state.plans.plan_progress import PlanProgress as PlanProgress
    from coordq.state.plans.plan_view import PlanView as PlanView
    from coordq.state.plans.records import PlanChange as PlanChange
    from coordq.state.plans.records import PlanConflict as PlanConflict
    from coordq.state.plans.shared_values import SharedCounter as SharedCounter
    from coordq.state.plans.shared_values import SharedMap as SharedMap
    from coordq.state.plans.shared_values import SharedRegister as SharedRegister
    from coordq.state.plans.shared_values import SharedSet as SharedSet
    from coordq.state.plans.shared_values import SharedText as SharedText
    from coordq.work.flow.flow import Flow as Flow
    from coordq.work.flow.step import Step as Step
    from coordq.work.flow.synthesis import AgentAnswer as AgentAnswer
    from coordq.work.flow.synthesis import synthesize as synthesize
    from coordq.work.handlers.agent import Agent as Agent
    from coordq.work.handlers.backoff import Backoff as Backoff
    from coordq.work.handlers.batch import Batch as Batch
    from coordq.work.handlers.context import Context as Context
    from coordq.work.handlers.control_exceptions import RateLimited as RateLimited
    from coordq.work.handlers.control_exceptions import Reject as Reject
    from coordq.work.handlers.control_exceptions import Retry as Retry
    from coordq.work.handlers.control_exceptions import Snooze as Snooze
    from coordq.work.handlers.control_exceptions import Suspended as Suspended
    from coordq.work.handlers.injection import INJECTED as INJECTED
    from coordq.work.handlers.injection import Depends as Depends
    from coordq.work.handlers.middleware import Middleware as Middleware
    from coordq.work.options import TaskOptions as TaskOptions
    from coordq.work.task import Task as Task
    from coordq.work.task import TaskState as TaskState
    from coordq.work.verdicts.quorum import Quorum as Quorum
    from coordq.work.verdicts.verdict import Verdict as Verdict

__version__ = "0.1.0"

_MODULE_OF = {
    "ConsensusAdvice": "coordq.fleet.consensus_advice",
    "Agent": "coordq.work.handlers.agent",
    "AgentAnswer": "coordq.work.flow.synthesis",
    "AsyncClaimedTask": "coordq.client.async_api.state.claimed_task",
    "AsyncClient": "coordq.client.async_client",
    "AsyncDelivery": "coordq.client.async_api.delivery",
    "AsyncFlowHandle": "coordq.client.async_api.flows",
    "AsyncPlan": "coordq.client.async_api.state.plan",
    "AsyncSession": "coordq.client.async_api.sessions",
    "AsyncSubscription": "coordq.client.pairs.async_subscription",
    "AsyncTaskHandle": "coordq.client.async_api.tasks",
    "Backoff": "coordq.work.handlers.backoff",
    "Batch": "coordq.work.handlers.batch",
    "RouteCacheOptions": "coordq.fleet.semantic.cache",
    "CausalContext": "coordq.causal_clock",
    "CausalRelation": "coordq.causal_clock",
    "Certificate": "coordq.consensus.byzantine.certificate",
    "ClaimedTask": "coordq.client.async_api.state._sync.claimed_task",
    "Client": "coordq.client.client",
    "Context": "coordq.work.handlers.context",
    "CoordqError": "coordq.errors",
    "RouteDecision": "coordq.fleet.semantic.decision",
    "Delivery": "coordq.client.async_api._sync.delivery",
    "Depends": "coordq.work.handlers.injection",
    "Evidence": "coordq.consensus.byzantine.evidence",
    "Flow": "coordq.work.flow.flow",
    "FlowHandle": "coordq.client.async_api._sync.flows",
    "ConsumerGroup": "coordq.bus.consumer_group",
    "GossipEvent": "coordq.engine.gossip.values",
    "GossipMember": "coordq.engine.gossip.values",
    "INJECTED": "coordq.work.handlers.injection",
    "JudgeList": "coordq.consensus.byzantine.judge_list",
    "Message": "coordq.bus.message",
    "Middleware": "coordq.work.handlers.middleware",
    "TaskOptions": "coordq.work.options",
    "Plan": "coordq.client.async_api.state._sync.plan",
    "PlanChange": "coordq.state.plans.records",
    "PlanConflict": "coordq.state.plans.records",
    "PlanInfo": "coordq.state.plans.calls",
    "PlanItem": "coordq.state.plans.plan_item",
    "PlanMilestone": "coordq.state.plans.plan_progress",
    "PlanProgress": "coordq.state.plans.plan_progress",
    "PlanView": "coordq.state.plans.plan_view",
    "PublishResult": "coordq.client.operations.publish",
    "Quorum": "coordq.work.verdicts.quorum",
    "SharedCounter": "coordq.state.plans.shared_values",
    "SharedMap": "coordq.state.plans.shared_values",
    "SharedRegister": "coordq.state.plans.shared_values",
    "SharedSet": "coordq.state.plans.shared_values",
    "SharedText": "coordq.state.plans.shared_values",
    "Verdict": "coordq.work.verdicts.verdict",
    "RateLimited": "coordq.work.handlers.control_exceptions",
    "Reject": "coordq.work.handlers.control_exceptions",
    "Retry": "coordq.work.handlers.control_exceptions",
    "SemanticRouter": "coordq.fleet.semantic.router",
    "SentTurn": "coordq.bus.session",
    "Session": "coordq.client.async_api._sync.sessions",
    "Snooze": "coordq.work.handlers.control_exceptions",
    "TaskState": "coordq.work.task",
    "Step": "coordq.work.flow.step",
    "Subscription": "coordq.client.pairs.sync_subscription",
    "Suspended": "coordq.work.handlers.control_exceptions",
    "Task": "coordq.work.task",
    "TaskHandle": "coordq.client.async_api._sync.tasks",
    "Topology": "coordq.fleet.topology.topology",
    "Turn": "coordq.bus.session_view",
    "advise_consensus": "coordq.fleet.consensus_advice",
    "allow_blocking_waits": "coordq.blocking_waits",
    "connect": "coordq.client.client",
    "connect_async": "coordq.client.async_client",
    "AsyncConsensusGroup": "coordq.client.async_api.coordination.consensus",
    "AsyncConsensusLog": "coordq.client.async_api.coordination.consensus_log",
    "AsyncLeaderTerm": "coordq.client.async_api.coordination.leader_term",
    "ConsensusGroup": "coordq.client.async_api.coordination._sync.consensus",
    "ConsensusLog": "coordq.client.async_api.coordination._sync.consensus_log",
    "AddedEntry": "coordq.state.memory.entry",
    "Assignment": "coordq.client.memory.at_work.assignment",
    "MemoryRule": "coordq.state.memory.rule",
    "TrackRecord": "coordq.fleet.agents.track_record",
    "MemoryEntry": "coordq.state.memory.entry",
    "TierExplanation": "coordq.state.memory.retention",
    "MemoryStats": "coordq.state.memory.entry",
    "ConsensusRecord": "coordq.state.memory.records",
    "ExpertVote": "coordq.state.memory.records",
    "LeaderInfo": "coordq.consensus.election",
    "LeaderTerm": "coordq.client.async_api.coordination._sync.leader_term",
    "LogEntry": "coordq.consensus.log",
    "RegistryEntry": "coordq.consensus.registry",
    "connect_consensus": "coordq.client.async_api.coordination._sync.consensus",
    "connect_consensus_async": "coordq.client.async_api.coordination.consensus",
    "connect_gossip": "coordq.client.async_api.coordination._sync.gossip",
    "connect_gossip_async": "coordq.client.async_api.coordination.gossip",
    "new_id": "coordq.ids",
    "synthesize": "coordq.work.flow.synthesis",
}
__all__ = [*_MODULE_OF, "__version__"]  # noqa: PLE0604 - the table is the list


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'coordq' has no attribute {name!r}")
    value = getattr(import_module(_MODULE_OF[name]), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)
