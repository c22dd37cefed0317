"""Creates the parts of a worker's child process, connects them, and closes them."""

from __future__ import annotations

import asyncio
import math
import random
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from coordq.base import features, handler_state
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import SMALL_PAGE
from coordq.work.handlers import default_client
from coordq.work.handlers.agent import Agent
from coordq.work.tasks.blobs.stores import has_store
from coordq.work.values.blob_reference import VALUE_MAX
from coordq.work.values.payload import PAYLOAD_MAX
from coordq.work.worker import ipc
from coordq.work.worker.agent_counters import AgentCounterTable
from coordq.work.worker.child.backend.context_clients import ContextClients
from coordq.work.worker.child.backend.redis_waits import RedisWaits
from coordq.work.worker.child.claiming.claim_filter import (
    AgentCapabilities,
    ClaimFilter,
    served_queues,
)
from coordq.work.worker.child.claiming.late_options import LateOptions
from coordq.work.worker.child.claiming.prefetch import Prefetch
from coordq.work.worker.child.claiming.rerouter import Rerouter
from coordq.work.worker.child.claiming.slots import Slots
from coordq.work.worker.child.claiming.task_consumer import TaskConsumer, TaskConsumerContext
from coordq.work.worker.child.containment.isolated_process import Isolation
from coordq.work.worker.child.containment.working_directory import working_directory
from coordq.work.worker.child.reporting.progress_reporter import ProgressReporter
from coordq.work.worker.child.reporting.task_log import TaskLog
from coordq.work.worker.child.reporting.time_accounting import TimeAccounting
from coordq.work.worker.child.running.executor import Executor
from coordq.work.worker.child.running.suspects import Suspects
from coordq.work.worker.child.running.task_runner import HANDLER_NAME, TaskRunner
from coordq.work.worker.child.startup.agent_summary import (
    describe_agents,
    task_modules,
    task_queues,
)
from coordq.work.worker.child.startup.application import LoadedApplication
from coordq.work.worker.child.startup.builtin_tasks import builtin
from coordq.work.worker.child.startup.catalog_publisher import CatalogPublisher
from coordq.work.worker.child_metrics import ChildMetrics
from coordq.work.worker.child_start import ChildStart
from coordq.work.worker.ipc import IPCConnection
from coordq.work.worker.recycling import RecyclingLimits

if TYPE_CHECKING:
    from coordq.fleet.breakers.services import BreakerReporter
    from coordq.fleet.bus.listeners.message_consumer import MessageConsumer, MessageExecutorProtocol


class ChildParts:
    """The parts of one child. Those that need Redis exist only after `set_up`."""

    engine: AsyncEngine
    """The child sets it once it has connected."""

    def __init__(
        self,
        start: ChildStart,
        application: LoadedApplication,
        parent: IPCConnection[ipc.ChildEvent, ipc.ParentCommand],
        background: BackgroundTasks,
    ) -> None:
        settings = self.settings = start.settings
        self.name = start.name
        self.worker_name, _, _child = start.name.rpartition("/")
        self.claim_table = start.claim_table
        self.parent = parent
        self.release = application.release
        self.recycling = RecyclingLimits(settings.max_tasks, settings.max_rss_mb)
        self.suspects = Suspects(parent.send)
        self.redis_waits = RedisWaits()
        self.metrics = None if settings.health_port is None else ChildMetrics(parent.send)
        self.consumers: list[TaskConsumer] = []
        self.messages: MessageConsumer | None = None
        """The consumer of bus messages, or None if no agent has a listener."""
        self.breakers: BreakerReporter | None = None
        """Reports outcomes to circuit breakers. None if no agent has a breaker."""
        self._application = application
        self._agents = application.agents
        self._queue_names = [name for name, _ in application.queues]
        self._background = background

    async def set_up(
        self,
        template: socket.socket | None,
        *,
        on_start: Callable[[], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """Creates the parts of the child, and calls the application's boot hooks."""
        engine = self.engine
        settings = self.settings
        times = TimeAccounting()
        self.slots = Slots(self.claim_table, settings.concurrency, times=times)
        handler_state.report_waits_to(self.slots.count_wait)
        reporter = ProgressReporter(engine, asyncio.get_running_loop())
        self.clients = ContextClients(
            engine.address, engine.shards, settings.consensus, self.redis_waits, fallback=engine
        )
        default_client.worker_clients.set(self.clients.get)
        agents = [*self._agents, *self._application.notice_agents, builtin()]
        self.executor = Executor(
            agents,
            reporter=reporter,
            provider=self.clients.get,
            threads=settings.pool_size,
            result_max=VALUE_MAX if has_store(engine.address) else PAYLOAD_MAX,
            isolation=Isolation(
                settings.targets,
                settings.url,
                engine.namespace,
                engine.shards,
                settings.consensus,
                template=template,
                tell_parent=self.parent.send,
            ),
            engine=lambda: engine,
            slots=settings.concurrency,
        )
        self.redis_waits.executor = self.executor
        self.executor.threads.watch_loop()
        await self.executor.boot()
        # Remember the directory in which tasks run. Skip this if the worker runs in a thread of a
        # test process, in which case `at_import` is not set.
        if working_directory.at_import:
            working_directory.after_boot = str(Path.cwd())
        handlers = self.executor.handlers
        if self.metrics:
            self.metrics.announce(dict.fromkeys(one.name for one in handlers.values()))
        if any(agent.breaker for agent in self._agents):
            with features.loading:
                from coordq.fleet.breakers.services import BreakerReporter
            self.breakers = BreakerReporter(self.executor, handlers, engine)
        executor = self.breakers or self.executor
        batches = {key: handler.batch for key, handler in handlers.items() if handler.batch}
        keys_by_agent = [(agent.name, handlers.keys_of(agent)) for agent in self._agents]
        self.runner = TaskRunner(
            self.slots,
            self.claim_table,
            executor=executor,
            reporter=reporter,
            engine=engine,
            timeouts_ms={key: handler.timeout_ms for key, handler in handlers.items()},
            delays_s={key: batch.delay_s for key, batch in batches.items()},
            handler_key=handlers.key_of if handlers.shared else HANDLER_NAME,
            times=times,
            on_failure=on_failure,
            suspects=self.suspects,
            prefetch=Prefetch(self.slots, self.claim_table, self.parent.send),
            max_cached_runs=settings.max_cached_runs,
            agent_counters=AgentCounterTable(keys_by_agent),
        )
        self.executor.cache = self.runner.cache
        self._background.keep_running(self.runner.cache.maintain)
        late_options = LateOptions(self.engine, self._application.declarations)
        if late_options.names:
            self.executor.late_options = late_options
        for shard in range(self.engine.shards):
            self._background.keep_running(partial(late_options.maintain, shard))
        shared = TaskConsumerContext(
            engine=engine,
            claim_table=self.claim_table,
            slots=self.slots,
            runner=self.runner,
            limits=self.recycling,
            claimant=self.name,
            release=self.release,
            task_log=TaskLog(self.release) if settings.log_tasks else None,
            lease_ms=settings.lease_ms,
            chunk=min(SMALL_PAGE, math.ceil(settings.concurrency / 4)),
            children=settings.processes,
            has_batches=bool(batches),
            options_applied=late_options.applied,
            on_start=on_start,
            on_failure=on_failure,
        )
        await self._add_listeners(executor)
        self._add_consumers(agents, shared)
        await self._add_rerouter()
        versions = self._application.catalog
        publisher = CatalogPublisher(
            self.engine, self.worker_name, self._agents, self._queue_names, versions=versions
        )
        await publisher.publish()
        self._background.keep_running(publisher.renew)

    async def _add_rerouter(self) -> None:
        rerouter = Rerouter(self.engine, self._application.code_version)
        self.executor.rerouter = rerouter
        # Register this code version in Redis, so that other workers know about it while this worker
        # restarts. If they cannot parse a task's arguments, they then leave the task for this
        # version instead of failing it. Skip this with --reload, where a restart loads different
        # code.
        if self.settings.may_restart and not self.settings.reload:
            agents = describe_agents(self._agents)
            await rerouter.register(self._queue_names, agents)
            self._background.keep_running(partial(rerouter.renew, self._queue_names, agents))

    async def _add_listeners(self, executor: MessageExecutorProtocol) -> None:
        listeners = [listener for agent in self._agents for listener in agent.listeners.values()]
        if not listeners:
            return
        with features.loading:
            from coordq.fleet.bus.listeners.message_consumer import MessageConsumer
        worker_name, _, _child_number = self.name.rpartition(".")
        self.messages = MessageConsumer(
            self.engine,
            listeners,
            executor=executor,
            name=worker_name,
            slots=self.settings.concurrency,
            claim_table=self.claim_table,
            suspects=self.suspects,
        )
        self.executor.reroute_message = self.messages.reroute
        await self.messages.subscribe()

    def _add_consumers(self, agents: list[Agent], shared: TaskConsumerContext) -> None:
        capabilities = [
            AgentCapabilities(frozenset(agent.handlers), agent.role, agent.capabilities, agent.name)
            for agent in agents
        ]
        version = self._application.code_version
        rng = random.Random()
        for shard in range(self.engine.shards):
            claim_filter = ClaimFilter(
                capabilities, self._application.queues, rng=rng, code_version=version
            )
            self.consumers.append(TaskConsumer(shard, context=shared, claim_filter=claim_filter))

    def ready_message(self, schedules: dict[str, str]) -> ipc.ReadyEvent:
        """Returns the message that tells the parent what this child serves."""
        profiles = [agent.metadata.to_json() for agent in self._agents]
        queues = self._queue_names
        groups = self.messages.groups if self.messages else None
        example = ""
        if self.settings.reload:
            with features.loading:
                from coordq.work.worker.example_command import example_command
            example = example_command(self._agents, queues, program=self.settings.program)
        return {
            "event": "ready",
            "agents": describe_agents(self._agents),
            "profiles": profiles,
            "queues": queues,
            "named_queues": [name for name, _ in served_queues((), task_queues(self._agents))],
            "code_version": self._application.code_version,
            "release": self.release,
            "schedules": schedules,
            "retry_rules": self._application.retry_rules,
            "modules": task_modules(self._agents),
            "groups": groups.versions if groups else [],
            "visibilities_s": [group.visibility_s for group in groups.settings] if groups else [],
            "example": example,
        }

    def running_keys(self) -> set[str]:
        """Returns the keys of the tasks and messages that have no outcome yet."""
        keys = {key for key, active in self.slots.active.items() if not active.ended}
        if self.messages:
            keys.update(self.messages.running_keys)
        return keys

    async def stop_reporting(self) -> None:
        """Closes the consumers, and reports the last counters."""
        for consumer in self.consumers:
            await consumer.close()
        if self.messages:
            await self.messages.close()
        self.runner.write_times()
        self.runner.write_counters()
        if self.breakers:
            await self.breakers.close()
        if self.metrics:
            self.metrics.report()

    async def close(self) -> None:
        """Calls the application's shutdown hooks, and closes the connections to Redis."""
        self.clients.stop_waiting()
        await self.executor.close()
        await self.clients.close()
        await self.engine.close()
