"""The supervisor process, which runs for election and runs the leader's services if elected."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
from typing import Any, Final

import coordq
from coordq.base import clock, features
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.tick import open_tick_engine
from coordq.errors import SchemaMismatch
from coordq.fleet.supervisor.backlog_endpoint import BacklogEndpoint
from coordq.fleet.supervisor.calls import LeaderCandidate
from coordq.fleet.supervisor.leader_election import LeaderElection
from coordq.fleet.supervisor.leader_service import LeaderService, LeadershipTerm
from coordq.fleet.supervisor.services.auditor import Auditor
from coordq.fleet.supervisor.services.due_tasks import Promoter, Reclaimer
from coordq.fleet.supervisor.services.janitor import Janitor
from coordq.fleet.supervisor.services.metrics import MetricsAggregator
from coordq.fleet.supervisor.services.scheduler import Scheduler
from coordq.fleet.supervisor.services.settings_sync import SettingsSync
from coordq.fleet.supervisor.services.stuck_flow_detector import StuckFlowDetector
from coordq.fleet.supervisor.services.worker_monitor import WorkerMonitor
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.work.process import exit_deadline, logs, redis_monitor, script_log
from coordq.work.process.gossip import GossipStatus, ProcessGossip, process_gossip
from coordq.work.process.health_server import HealthServer
from coordq.work.process.main_process import run_main
from coordq.work.process.shutdown import CLOSE_S
from coordq.work.process.spawner_link import SpawnerLink
from coordq.work.worker.settings import unique_name

REDIS_TIMEOUT_S: Final = 1.0
"""How long a failed Redis call is retried.

This is short, because a service's next round repeats the work with fresh data anyway.
"""

_log = logging.getLogger("coordq.supervisor")


class Supervisor:
    """Manages one supervisor process, from startup to shutdown."""

    def __init__(self, settings: SupervisorSettings, *, name: str) -> None:
        self._settings = settings
        self._name = name
        self._gossip = process_gossip(settings, name=name, kind="supervisor")
        self._started_ms = clock.now_ms()
        self._services = services(settings, gossip=self._gossip)
        self._stopping = asyncio.Event()
        self._tasks = BackgroundTasks(self._on_failure)
        self._failed = False
        self._election: LeaderElection

    async def run(self) -> int:
        """Runs until told to stop. Returns the exit code."""
        settings = self._settings
        health = HealthServer()
        if settings.health_port is not None:
            await health.start(settings.health_host, settings.health_port, log=_log)
        engine = await health.connect(
            lambda: open_tick_engine(
                settings.url, namespace=settings.namespace, name=f"coordq:{self._name}"
            )
        )
        engine.limit_only_retries(REDIS_TIMEOUT_S)
        async with engine, self._gossip.running(engine):
            return await self._run(engine, health)

    async def _run(self, engine: AsyncEngine, health: HealthServer) -> int:
        self._election = self._new_election(engine)
        pages = {"/backlog": BacklogEndpoint(engine).page}
        health.attach(self._health_status, engine, "supervisor", pages)
        self._watch_signals()
        self._gossip.publish(self._gossip_status)
        _log.info("started: pid %d, Redis %s", os.getpid(), engine.address)
        self._tasks.start(self._election.run())
        redis_monitor.start(engine, self._tasks, name=self._name)
        self._tasks.keep_running(lambda: script_log.run(engine))
        await self._stopping.wait()
        failed = self._failed
        await self._tasks.close()
        await self._election.resign()
        await redis_monitor.add_last_marks(engine)
        await health.close()
        _log.info("ended")
        return 1 if failed else 0

    def _new_election(self, engine: AsyncEngine) -> LeaderElection:
        url = self._settings.consensus
        if url is None:
            return LeaderElection(engine, candidate=self._candidate(), callbacks=self)
        with features.loading:
            from coordq.coordination.consensus.store_election import StoreElection
        return StoreElection(engine, url, candidate=self._candidate(), callbacks=self)

    def _on_failure(self, error: BaseException) -> None:
        """Stops the process when a background task, such as the election, fails."""
        is_expected = isinstance(error, SchemaMismatch)
        _log.critical("the supervisor failed: %s", error, exc_info=None if is_expected else error)
        self._failed = True
        self._stopping.set()

    def _candidate(self) -> LeaderCandidate:
        settings = self._settings
        host = socket.gethostname()
        info = {
            "supervisor": self._name,
            "host": host,
            "pid": os.getpid(),
            "zone": settings.zone or host,
            "version": coordq.__version__,
            "started_ms": self._started_ms,
            "lease_ms": settings.lease_ms,
            **self._gossip.info,
            "settings": settings.of_the_leader(),
        }
        return LeaderCandidate(self._name, settings.lease_ms, settings.of_the_leader(), info)

    def _watch_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_signal, number)
            exit_deadline.set_on_signal(number, CLOSE_S)
        SpawnerLink(self._settings.spawner_fds, on_exit=self._on_spawner_exit).watch()

    def _on_spawner_exit(self) -> None:
        _log.info("ending: the spawner that started it has died")
        self._stopping.set()

    def _on_signal(self, number: signal.Signals) -> None:
        if self._stopping.is_set():
            _log.warning("exiting immediately: received %s twice", number.name)
            os._exit(1)
        _log.info("ending: %s", number.name)
        self._stopping.set()

    # -- Starting and stopping the leader's services -----------------------------------------------

    async def begin(self, term: LeadershipTerm) -> None:
        """Starts the services for a new term."""
        for service in self._services:
            service.start(term)

    async def end(self, term: LeadershipTerm) -> None:
        """Stops the services, because the term is over."""
        await asyncio.gather(*(service.stop() for service in self._services))

    # -- Reporting the supervisor's status ---------------------------------------------------------

    def _gossip_status(self) -> GossipStatus:
        return GossipStatus(cut_off=self._election.is_cut_off())

    def _health_status(self) -> dict[str, Any]:
        """Returns the answer to health checks.

        A stand-by supervisor also counts as ready, because it can take over from the leader.
        """
        election = self._election
        term = election.term
        leader = election.leader
        return {
            "healthy": True,
            "ready": not election.is_cut_off(leases=3) and not election.problem,
            "supervisor": self._name,
            "state": "leader" if term is not None else "stand-by",
            "leader": leader.name if leader is not None else None,
            "epoch": leader.epoch if leader is not None else None,
            "redis_silent_s": round(election.silent_s(), 3),
            "services": {service.name: service.stats() for service in self._services},
        }


def run_supervisor(settings: SupervisorSettings) -> int:
    """Runs a supervisor until it is told to stop. Returns the process's exit code.

    Call this from the main thread, because it handles SIGTERM and SIGINT. A second signal ends the
    process at once, with exit code 1.

    Raises InvalidOption, InvalidInput (invalid-name), and connection errors such as
    RedisUnreachable.
    """
    settings.check()
    name = unique_name(settings.name, default="supervisor")
    logs.configure(
        name,
        form=settings.log_format,
        level=settings.log_level,
        everything=False,
        role="supervisor",
    )
    return run_main(Supervisor(settings, name=name).run())


def services(
    settings: SupervisorSettings, *, gossip: ProcessGossip | None = None
) -> list[LeaderService]:
    """Returns the services of one supervisor, in the order in which they start."""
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
        *([SettingsSync()] if settings.consensus else []),
    ]
