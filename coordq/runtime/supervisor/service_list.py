"""The list of the leader's services."""

from __future__ import annotations

from coordq import features
from coordq.runtime.process_gossip import ProcessGossip
from coordq.runtime.supervisor.auditor import Auditor
from coordq.runtime.supervisor.janitor import Janitor
from coordq.runtime.supervisor.leader_service import LeaderService
from coordq.runtime.supervisor.metrics_aggregator import MetricsAggregator
from coordq.runtime.supervisor.promoter import Promoter
from coordq.runtime.supervisor.reclaimer import Reclaimer
from coordq.runtime.supervisor.scheduler import Scheduler
from coordq.runtime.supervisor.settings import SupervisorSettings
from coordq.runtime.supervisor.settings_copier import SettingsCopier
from coordq.runtime.supervisor.stuck_flow_detector import StuckFlowDetector
from coordq.runtime.supervisor.worker_monitor import WorkerMonitor


def services(
    settings: SupervisorSettings, *, gossip: ProcessGossip | None = None
) -> list[LeaderService]:
    """The services of one supervisor, in the order in which they start."""
    return [
        WorkerMonitor(settings, gossip=gossip),
        Reclaimer(),
        Promoter(),
        Scheduler(),
        Janitor(settings),
        Auditor(every_s=settings.audit_every_s),
        MetricsAggregator(),
        StuckFlowDetector(settings),
        *(service() for service in features.leader_services()),
        *([SettingsCopier()] if settings.consensus else []),
    ]
