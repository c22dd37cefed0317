"""coordq: a Redis-backed work queue and coordination plane for fleets of agents.

The names below are what an application imports; each is loaded when it is first used. The errors
are in `coordq.errors`, and the helpers for tests in `coordq.testing`.

The manual is in the folder `docs` of this package, and begins with `index.md`. `coordq --help`
prints its full path. In a checkout, that folder is beside the package.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from coordq._sync.client import Client as Client
    from coordq.base.durations import Duration as Duration
    from coordq.base.handler_state import allow_blocking_waits as allow_blocking_waits
    from coordq.base.ids import id_to_uuid as id_to_uuid
    from coordq.base.ids import new_id as new_id
    from coordq.base.ids import new_uuid as new_uuid
    from coordq.base.ids import uuid_to_id as uuid_to_id
    from coordq.client import AsyncClient as AsyncClient
    from coordq.connection import connect as connect
    from coordq.connection import connect_async as connect_async
    from coordq.coordination.advice.advice import ConsensusAdvice as ConsensusAdvice
    from coordq.coordination.advice.advice import advise_consensus as advise_consensus
    from coordq.coordination.consensus._sync.api import ConsensusGroup as ConsensusGroup
    from coordq.coordination.consensus._sync.api import LeaderTerm as LeaderTerm
    from coordq.coordination.consensus._sync.api import connect_consensus as connect_consensus
    from coordq.coordination.consensus.api import AsyncConsensusGroup as AsyncConsensusGroup
    from coordq.coordination.consensus.api import AsyncLeaderTerm as AsyncLeaderTerm
    from coordq.coordination.consensus.api import connect_consensus_async as connect_consensus_async
    from coordq.coordination.consensus.election import LeaderInfo as LeaderInfo
    from coordq.coordination.consensus.log._sync.api import ConsensusLog as ConsensusLog
    from coordq.coordination.consensus.log.api import AsyncConsensusLog as AsyncConsensusLog
    from coordq.coordination.consensus.log.model import LogEntry as LogEntry
    from coordq.coordination.consensus.registry import RegistryEntry as RegistryEntry
    from coordq.coordination.gossip._sync.api import connect_gossip as connect_gossip
    from coordq.coordination.gossip.api import connect_gossip_async as connect_gossip_async
    from coordq.coordination.gossip.model import GossipEvent as GossipEvent
    from coordq.coordination.gossip.model import GossipMember as GossipMember
    from coordq.coordination.memory.model import AddedEntry as AddedEntry
    from coordq.coordination.memory.model import MemoryEntry as MemoryEntry
    from coordq.coordination.memory.model import MemoryPage as MemoryPage
    from coordq.coordination.memory.model import MemoryStats as MemoryStats
    from coordq.coordination.memory.records import ConsensusRecord as ConsensusRecord
    from coordq.coordination.memory.records import ExpertVote as ExpertVote
    from coordq.coordination.memory.work_history.model import Assignment as Assignment
    from coordq.coordination.memory.work_history.model import MemoryRule as MemoryRule
    from coordq.coordination.plans._sync.plan import Plan as Plan
    from coordq.coordination.plans._sync.plan_copy import PlanCopy as PlanCopy
    from coordq.coordination.plans.calls import PlanInfo as PlanInfo
    from coordq.coordination.plans.items import PlanItem as PlanItem
    from coordq.coordination.plans.milestones import PlanMilestone as PlanMilestone
    from coordq.coordination.plans.model import PlanChange as PlanChange
    from coordq.coordination.plans.model import PlanConflict as PlanConflict
    from coordq.coordination.plans.model import PlanEvent as PlanEvent
    from coordq.coordination.plans.model import PlanEvents as PlanEvents
    from coordq.coordination.plans.plan import AsyncPlan as AsyncPlan
    from coordq.coordination.plans.plan_copy import AsyncPlanCopy as AsyncPlanCopy
    from coordq.coordination.plans.plan_view import PlanView as PlanView
    from coordq.coordination.plans.progress import PlanProgress as PlanProgress
    from coordq.coordination.plans.shared_values import SharedCounter as SharedCounter
    from coordq.coordination.plans.shared_values import SharedMap as SharedMap
    from coordq.coordination.plans.shared_values import SharedRegister as SharedRegister
    from coordq.coordination.plans.shared_values import SharedSet as SharedSet
    from coordq.coordination.plans.shared_values import SharedText as SharedText
    from coordq.coordination.verdicts.model import Quorum as Quorum
    from coordq.coordination.verdicts.model import Verdict as Verdict
    from coordq.coordination.verdicts.protocol.certificate import Certificate as Certificate
    from coordq.coordination.verdicts.protocol.evidence import Evidence as Evidence
    from coordq.coordination.verdicts.protocol.judge_list import JudgeList as JudgeList
    from coordq.errors import CoordqError as CoordqError
    from coordq.fleet.agents.track_record import TrackRecord as TrackRecord
    from coordq.fleet.bus._sync.delivery import Delivery as Delivery
    from coordq.fleet.bus.calls.consumer_group import ConsumerGroup as ConsumerGroup
    from coordq.fleet.bus.causal.clock import CausalContext as CausalContext
    from coordq.fleet.bus.causal.clock import CausalRelation as CausalRelation
    from coordq.fleet.bus.delivery import AsyncDelivery as AsyncDelivery
    from coordq.fleet.bus.model import Message as Message
    from coordq.fleet.bus.publishing import PublishResult as PublishResult
    from coordq.fleet.bus.sessions._sync.api import Session as Session
    from coordq.fleet.bus.sessions.api import AsyncSession as AsyncSession
    from coordq.fleet.bus.sessions.calls import SentTurn as SentTurn
    from coordq.fleet.bus.sessions.model import Turn as Turn
    from coordq.fleet.bus.subscriptions.async_subscription import (
        AsyncSubscription as AsyncSubscription,
    )
    from coordq.fleet.bus.subscriptions.sync_subscription import Subscription as Subscription
    from coordq.fleet.routing.cache import RouteCacheOptions as RouteCacheOptions
    from coordq.fleet.routing.model import RouteDecision as RouteDecision
    from coordq.fleet.routing.router import SemanticRouter as SemanticRouter
    from coordq.fleet.topology.model import Topology as Topology
    from coordq.interfaces.cli.work.run_worker import run_worker as run_worker
    from coordq.interfaces.metrics.collector import MetricsCollector as MetricsCollector
    from coordq.work._sync.api import TaskHandle as TaskHandle
    from coordq.work.api import AsyncTaskHandle as AsyncTaskHandle
    from coordq.work.claims._sync.api import ClaimedTask as ClaimedTask
    from coordq.work.claims.api import AsyncClaimedTask as AsyncClaimedTask
    from coordq.work.flows._sync.api import FlowHandle as FlowHandle
    from coordq.work.flows.api import AsyncFlowHandle as AsyncFlowHandle
    from coordq.work.flows.flow import Flow as Flow
    from coordq.work.flows.node import Node as Node
    from coordq.work.flows.synthesis import AgentAnswer as AgentAnswer
    from coordq.work.flows.synthesis import synthesize as synthesize
    from coordq.work.handlers.agent import Agent as Agent
    from coordq.work.handlers.batch import Batch as Batch
    from coordq.work.handlers.context import Context as Context
    from coordq.work.handlers.context import SyncContext as SyncContext
    from coordq.work.handlers.default_client import configure as configure
    from coordq.work.handlers.default_client import get_async_client as get_async_client
    from coordq.work.handlers.default_client import get_client as get_client
    from coordq.work.handlers.injection import INJECTED as INJECTED
    from coordq.work.handlers.injection import Depends as Depends
    from coordq.work.handlers.middleware import AttemptError as AttemptError
    from coordq.work.handlers.middleware import Middleware as Middleware
    from coordq.work.handlers.task_function import AsyncTypedHandle as AsyncTypedHandle
    from coordq.work.handlers.task_function import TaskFunction as TaskFunction
    from coordq.work.handlers.task_function import TypedHandle as TypedHandle
    from coordq.work.jobs._sync.api import Job as Job
    from coordq.work.jobs.api import AsyncJob as AsyncJob
    from coordq.work.jobs.cost import Bill as Bill
    from coordq.work.jobs.cost import CostGroup as CostGroup
    from coordq.work.jobs.erase.model import EraseReport as EraseReport
    from coordq.work.jobs.model import JobStatus as JobStatus
    from coordq.work.journal.model import StepRecord as StepRecord
    from coordq.work.journal.output.model import OutputItem as OutputItem
    from coordq.work.journal.resume.model import ResumePreview as ResumePreview
    from coordq.work.journal.resume.model import ResumeRecord as ResumeRecord
    from coordq.work.journal.rewind.model import RewindPreview as RewindPreview
    from coordq.work.journal.summary import StepSummary as StepSummary
    from coordq.work.process.logs import TaskLogFilter as TaskLogFilter
    from coordq.work.process.logs import task_log_fields as task_log_fields
    from coordq.work.replay.current import current_context as current_context
    from coordq.work.replay.steps.step_caller import StepCaller as StepCaller
    from coordq.work.replay.waits.waits import Approval as Approval
    from coordq.work.replay.waits.waits import Winner as Winner
    from coordq.work.tasks.calls.approvals_and_signals import ApprovalRequest as ApprovalRequest
    from coordq.work.tasks.calls.budgets import Budget as Budget
    from coordq.work.tasks.catalog.model import TaskDefinition as TaskDefinition
    from coordq.work.tasks.control_exceptions import RateLimited as RateLimited
    from coordq.work.tasks.control_exceptions import Reject as Reject
    from coordq.work.tasks.control_exceptions import Retry as Retry
    from coordq.work.tasks.control_exceptions import Snooze as Snooze
    from coordq.work.tasks.control_exceptions import Suspended as Suspended
    from coordq.work.tasks.enqueue_hooks import OutgoingTask as OutgoingTask
    from coordq.work.tasks.model import Task as Task
    from coordq.work.tasks.model import TaskState as TaskState
    from coordq.work.tasks.options.backoff import Backoff as Backoff
    from coordq.work.tasks.options.typed import TaskDefaultsDict as TaskDefaultsDict
    from coordq.work.tasks.options.typed import TaskOptionsDict as TaskOptionsDict

__version__ = "0.6.0"

_MODULE_OF = {
    "AddedEntry": "coordq.coordination.memory.model",
    "Agent": "coordq.work.handlers.agent",
    "AgentAnswer": "coordq.work.flows.synthesis",
    "Approval": "coordq.work.replay.waits.waits",
    "ApprovalRequest": "coordq.work.tasks.calls.approvals_and_signals",
    "Assignment": "coordq.coordination.memory.work_history.model",
    "AsyncClaimedTask": "coordq.work.claims.api",
    "AsyncClient": "coordq.client",
    "AsyncConsensusGroup": "coordq.coordination.consensus.api",
    "AsyncConsensusLog": "coordq.coordination.consensus.log.api",
    "AsyncDelivery": "coordq.fleet.bus.delivery",
    "AsyncFlowHandle": "coordq.work.flows.api",
    "AsyncLeaderTerm": "coordq.coordination.consensus.api",
    "AsyncPlan": "coordq.coordination.plans.plan",
    "AsyncSession": "coordq.fleet.bus.sessions.api",
    "AsyncSubscription": "coordq.fleet.bus.subscriptions.async_subscription",
    "AsyncJob": "coordq.work.jobs.api",
    "AsyncTaskHandle": "coordq.work.api",
    "AsyncTypedHandle": "coordq.work.handlers.task_function",
    "AttemptError": "coordq.work.handlers.middleware",
    "Backoff": "coordq.work.tasks.options.backoff",
    "Batch": "coordq.work.handlers.batch",
    "Bill": "coordq.work.jobs.cost",
    "Budget": "coordq.work.tasks.calls.budgets",
    "CausalContext": "coordq.fleet.bus.causal.clock",
    "CausalRelation": "coordq.fleet.bus.causal.clock",
    "Certificate": "coordq.coordination.verdicts.protocol.certificate",
    "ClaimedTask": "coordq.work.claims._sync.api",
    "Client": "coordq._sync.client",
    "ConsensusAdvice": "coordq.coordination.advice.advice",
    "ConsensusGroup": "coordq.coordination.consensus._sync.api",
    "ConsensusLog": "coordq.coordination.consensus.log._sync.api",
    "ConsensusRecord": "coordq.coordination.memory.records",
    "ConsumerGroup": "coordq.fleet.bus.calls.consumer_group",
    "Context": "coordq.work.handlers.context",
    "CoordqError": "coordq.errors",
    "CostGroup": "coordq.work.jobs.cost",
    "Delivery": "coordq.fleet.bus._sync.delivery",
    "Depends": "coordq.work.handlers.injection",
    "Duration": "coordq.base.durations",
    "Evidence": "coordq.coordination.verdicts.protocol.evidence",
    "ExpertVote": "coordq.coordination.memory.records",
    "Flow": "coordq.work.flows.flow",
    "FlowHandle": "coordq.work.flows._sync.api",
    "EraseReport": "coordq.work.jobs.erase.model",
    "Job": "coordq.work.jobs._sync.api",
    "JobStatus": "coordq.work.jobs.model",
    "GossipEvent": "coordq.coordination.gossip.model",
    "GossipMember": "coordq.coordination.gossip.model",
    "INJECTED": "coordq.work.handlers.injection",
    "JudgeList": "coordq.coordination.verdicts.protocol.judge_list",
    "LeaderInfo": "coordq.coordination.consensus.election",
    "LeaderTerm": "coordq.coordination.consensus._sync.api",
    "LogEntry": "coordq.coordination.consensus.log.model",
    "MemoryEntry": "coordq.coordination.memory.model",
    "MemoryPage": "coordq.coordination.memory.model",
    "MemoryRule": "coordq.coordination.memory.work_history.model",
    "MemoryStats": "coordq.coordination.memory.model",
    "Message": "coordq.fleet.bus.model",
    "MetricsCollector": "coordq.interfaces.metrics.collector",
    "Middleware": "coordq.work.handlers.middleware",
    "Node": "coordq.work.flows.node",
    "OutgoingTask": "coordq.work.tasks.enqueue_hooks",
    "OutputItem": "coordq.work.journal.output.model",
    "Plan": "coordq.coordination.plans._sync.plan",
    "PlanChange": "coordq.coordination.plans.model",
    "PlanConflict": "coordq.coordination.plans.model",
    "PlanEvent": "coordq.coordination.plans.model",
    "PlanEvents": "coordq.coordination.plans.model",
    "PlanInfo": "coordq.coordination.plans.calls",
    "PlanItem": "coordq.coordination.plans.items",
    "PlanMilestone": "coordq.coordination.plans.milestones",
    "PlanProgress": "coordq.coordination.plans.progress",
    "PlanCopy": "coordq.coordination.plans._sync.plan_copy",
    "AsyncPlanCopy": "coordq.coordination.plans.plan_copy",
    "PlanView": "coordq.coordination.plans.plan_view",
    "PublishResult": "coordq.fleet.bus.publishing",
    "Quorum": "coordq.coordination.verdicts.model",
    "RateLimited": "coordq.work.tasks.control_exceptions",
    "RegistryEntry": "coordq.coordination.consensus.registry",
    "Reject": "coordq.work.tasks.control_exceptions",
    "Retry": "coordq.work.tasks.control_exceptions",
    "RouteCacheOptions": "coordq.fleet.routing.cache",
    "RouteDecision": "coordq.fleet.routing.model",
    "SemanticRouter": "coordq.fleet.routing.router",
    "SentTurn": "coordq.fleet.bus.sessions.calls",
    "Session": "coordq.fleet.bus.sessions._sync.api",
    "SharedCounter": "coordq.coordination.plans.shared_values",
    "SharedMap": "coordq.coordination.plans.shared_values",
    "SharedRegister": "coordq.coordination.plans.shared_values",
    "SharedSet": "coordq.coordination.plans.shared_values",
    "SharedText": "coordq.coordination.plans.shared_values",
    "Snooze": "coordq.work.tasks.control_exceptions",
    "StepCaller": "coordq.work.replay.steps.step_caller",
    "ResumePreview": "coordq.work.journal.resume.model",
    "ResumeRecord": "coordq.work.journal.resume.model",
    "RewindPreview": "coordq.work.journal.rewind.model",
    "StepRecord": "coordq.work.journal.model",
    "StepSummary": "coordq.work.journal.summary",
    "SyncContext": "coordq.work.handlers.context",
    "Subscription": "coordq.fleet.bus.subscriptions.sync_subscription",
    "Suspended": "coordq.work.tasks.control_exceptions",
    "Task": "coordq.work.tasks.model",
    "TaskFunction": "coordq.work.handlers.task_function",
    "TaskHandle": "coordq.work._sync.api",
    "TaskLogFilter": "coordq.work.process.logs",
    "TaskDefinition": "coordq.work.tasks.catalog.model",
    "TaskDefaultsDict": "coordq.work.tasks.options.typed",
    "TaskOptionsDict": "coordq.work.tasks.options.typed",
    "TaskState": "coordq.work.tasks.model",
    "Topology": "coordq.fleet.topology.model",
    "TrackRecord": "coordq.fleet.agents.track_record",
    "Turn": "coordq.fleet.bus.sessions.model",
    "TypedHandle": "coordq.work.handlers.task_function",
    "Verdict": "coordq.coordination.verdicts.model",
    "Winner": "coordq.work.replay.waits.waits",
    "advise_consensus": "coordq.coordination.advice.advice",
    "allow_blocking_waits": "coordq.base.handler_state",
    "configure": "coordq.work.handlers.default_client",
    "connect": "coordq.connection",
    "connect_async": "coordq.connection",
    "connect_consensus": "coordq.coordination.consensus._sync.api",
    "connect_consensus_async": "coordq.coordination.consensus.api",
    "connect_gossip": "coordq.coordination.gossip._sync.api",
    "connect_gossip_async": "coordq.coordination.gossip.api",
    "current_context": "coordq.work.replay.current",
    "get_async_client": "coordq.work.handlers.default_client",
    "get_client": "coordq.work.handlers.default_client",
    "id_to_uuid": "coordq.base.ids",
    "new_id": "coordq.base.ids",
    "new_uuid": "coordq.base.ids",
    "run_worker": "coordq.interfaces.cli.work.run_worker",
    "uuid_to_id": "coordq.base.ids",
    "synthesize": "coordq.work.flows.synthesis",
    "task_log_fields": "coordq.work.process.logs",
}
__all__ = [*_MODULE_OF, "__version__"]  # noqa: PLE0604 - the table is the list


def __getattr__(name: str) -> Any:
    if name == "errors":  # Lets applications use `coordq.errors` without importing it.
        return import_module("coordq.errors")
    if name not in _MODULE_OF:
        is_error = name[:1].isupper() and hasattr(import_module("coordq.errors"), name)
        hint = f". Use `from coordq.errors import {name}`" if is_error else ""
        raise AttributeError(f"module 'coordq' has no attribute {name!r}{hint}")
    value = getattr(import_module(_MODULE_OF[name]), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    # Hide the lazily imported names from freezegun. It replaces `datetime` and then reads every
    # name in `dir()`, which would import most of coordq with the fake `datetime`.
    caller = sys._getframe(1).f_globals.get("__name__", "")  # noqa: SLF001 - a documented function
    return sorted(globals() if caller.startswith("freezegun.") else __all__)
