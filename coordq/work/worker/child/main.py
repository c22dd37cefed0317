"""A worker's child process, which claims tasks, runs their handlers and reports the outcomes.

The child is started as `python -m <this module> <name> <socket fd> <claim table fd>`. With
`--preload`, it is instead forked from a process that has already imported the application. `ipc.py`
lists the messages between parent and child.

The child shows that it is alive by regularly writing the time, a *tick*, into the shared claim
table. If the parent dies, the child is an *orphan*, and releases its claims and exits. If Redis
stops answering the parent's heartbeats, the child stops claiming after half a lease. Its handlers
continue until Redis says that their claims are gone. Only the runs that were promised to run alone
are stopped before the lease ends.

A child that needs replacing *retires*: it drains while the parent starts its *successor*.

A cancelled run whose thread keeps running is *stuck* (see `run_threads.py`). The child then exits
in four stages:

1. The child retires. Its successor gets the slots that are not in use.
2. The child waits for its other handlers, the stuck run's *neighbours*, to finish. It interrupts
   them after an hour, or if one of them waits for the stuck run. It also does so if too many of the
   worker's children are in this stage.
3. CancelledError is raised in the remaining threads, so that their `finally` blocks run.
4. The process exits, and the parent stores the outcomes of the remaining runs.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import random
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from coordq.base import clock, features, handler_state
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.durations import format_duration
from coordq.base.ids import shard_of
from coordq.base.settings import current_values as current_settings
from coordq.base.subprocesses import kill_left_by
from coordq.base.wording import pluralize
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import SMALL_PAGE, chunks
from coordq.engine.data_loss import adopt_redis_time
from coordq.engine.durability import skip_replica_wait
from coordq.engine.redis_url import parse
from coordq.engine.schema import read_time
from coordq.errors import CoordqError, invalid_agent, is_error
from coordq.work.handlers import default_client
from coordq.work.handlers.agent import Agent
from coordq.work.process import exit_deadline
from coordq.work.process.main_process import main_runner
from coordq.work.process.outbox_relay import flush_outboxes
from coordq.work.process.redis_outages import last_call
from coordq.work.tasks.blobs.model import VALUE_MAX
from coordq.work.tasks.blobs.stores import has_store
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.tasks.calls.finish import finish
from coordq.work.tasks.calls.heartbeat import release
from coordq.work.tasks.values.payload import PAYLOAD_MAX
from coordq.work.worker import ipc
from coordq.work.worker.agent_counters import AgentCounterTable
from coordq.work.worker.child.backend.context_clients import ContextClients
from coordq.work.worker.child.backend.redis_waits import RedisWaits, WaitingAsyncEngine
from coordq.work.worker.child.claiming.claim_filter import (
    AgentCapabilities,
    ClaimFilter,
    served_queues,
)
from coordq.work.worker.child.claiming.late_options import LateOptions
from coordq.work.worker.child.claiming.rerouter import Rerouter
from coordq.work.worker.child.claiming.slots import ActiveClaim, Slots
from coordq.work.worker.child.claiming.task_consumer import (
    COULD_NOT_CLAIM,
    LAST_CLAIM_S,
    TaskConsumer,
    TaskConsumerContext,
)
from coordq.work.worker.child.containment import forks
from coordq.work.worker.child.containment.event_loop import run_until_done
from coordq.work.worker.child.containment.isolated_process import Isolation
from coordq.work.worker.child.containment.process_exit import exit_now, force_exit_later
from coordq.work.worker.child.containment.working_directory import working_directory
from coordq.work.worker.child.reporting.progress_reporter import ProgressReporter
from coordq.work.worker.child.reporting.task_log import TaskLog
from coordq.work.worker.child.reporting.time_accounting import TimeAccounting
from coordq.work.worker.child.running.executor import Executor
from coordq.work.worker.child.running.stop_reasons import LOST, SHUTDOWN
from coordq.work.worker.child.running.task_runner import TaskRunner
from coordq.work.worker.child.startup.agent_summary import (
    describe_agents,
    task_modules,
    task_queues,
)
from coordq.work.worker.child.startup.application import LoadedApplication
from coordq.work.worker.child.startup.builtin_tasks import builtin
from coordq.work.worker.child.startup.catalog_publisher import RENEW_S, CatalogPublisher
from coordq.work.worker.child.startup.declaration_checks import warn_of_ineffective_declarations
from coordq.work.worker.child.startup.loader import load
from coordq.work.worker.child.startup.name_conflicts import register_names
from coordq.work.worker.child_metrics import ChildMetrics
from coordq.work.worker.child_start import ChildStart, start_child
from coordq.work.worker.example_command import example_command
from coordq.work.worker.ipc import IPCConnection
from coordq.work.worker.recycling import RecyclingLimits
from coordq.work.worker.settings import WorkerSettings, claimant_names
from coordq.work.worker.shared_claim_table import ClaimPhase, CounterField

if TYPE_CHECKING:
    from coordq.fleet.breakers.services import BreakerReporter
    from coordq.fleet.bus.listeners.message_consumer import MessageConsumer, MessageExecutorProtocol

ORPHAN_S: Final = 0.7
"""How long a child whose parent has died waits for its cancelled handlers."""
STOP_S: Final = 5.0
"""How long a child that is told to stop waits for its cancelled handlers."""
TERM_EXIT_S: Final = 10.0
"""After SIGTERM, a child forces its own exit this long after the drain timeout has passed."""
FINALLY_S: Final = 2.0
"""How long to wait for interrupted threads to run their `finally` blocks."""
LAST_COMMIT_S: Final = 0.5
"""How long a child that stops waits for Redis to store the outcomes of its last runs."""
END_HOOKS_S: Final = 15.0
"""How long to wait for a run's clean-up after giving up on its unresponsive thread.

The clean-up closes the run's dependencies and calls its hooks.
"""
INTERRUPTED_EXIT_S: Final = 30.0
"""How long after interrupting its threads a child is forced to exit.

The limit is needed because interrupting a thread can deadlock the process.
"""
POLL_S: Final = 0.05
NEIGHBOURS_MAX_S: Final = 3600.0
"""How long a child with a stuck run waits for its other handlers to finish before it stops.

They might never finish, because the stuck run may hold a lock that they need.
"""
WAITS_CHECK_S: Final = 1.5
"""How often a child checks whether its other handlers are waiting for a stuck run.

Handlers report their waits to Redis once per second, so this must be longer than a second.
"""
MEMORY_CHECK_TICKS: Final = 4
"""The number of calls of `_tick` between two checks of the child's memory use."""

_log = logging.getLogger("coordq.worker")


class ChildMain:
    """Sets up, runs and shuts down one child process of a worker."""

    _ends_for_stuck_runs = True

    def __init__(
        self, start: ChildStart, application: LoadedApplication, template: socket.socket | None
    ) -> None:
        self._settings = start.settings
        self._name = start.name
        self._worker_name, _, _child = start.name.rpartition("/")
        self._claim_table = start.claim_table
        self._agents = application.agents
        self._application = application
        self._template = template
        self._release = application.release
        self._queues = application.queues
        self._queue_names = [name for name, _ in self._queues]
        self._recycling = RecyclingLimits(start.settings.max_tasks, start.settings.max_rss_mb)
        self._closing = asyncio.Event()
        """Set when the child should stop claiming, and let its handlers finish."""
        self._stopping = asyncio.Event()
        """Set when the child should cancel its handlers."""
        self._is_orphan = False
        self._shares_slots = False
        """Whether this child's replacement may use only the slots that this child has vacated.

        Set when the child drains because of `max_tasks`, `max_rss_mb` or a stuck run, or because
        the spawner no longer needs the worker.
        """
        self._neighbour_watch: asyncio.Task[None] | None = None
        """The asyncio task of `_watch_neighbours`, which starts when a run first gets stuck."""
        self._first_stuck_s = 0.0
        self._slots_report: ipc.SlotsEvent | None = None
        """The last message that told the parent how many slots are occupied."""
        self._reservation: ipc.ReserveCommand | None = None
        """The parent's last "reserve" message, with the slots that older children still occupy."""
        self._is_serving = False
        self._ticks = 0
        self._consumers: list[TaskConsumer] = []
        self._messages: MessageConsumer | None = None
        """The consumer of bus messages, or None if no agent has a listener."""
        self._breakers: BreakerReporter | None = None
        """Reports outcomes to circuit breakers. None if no agent has a breaker."""
        self._background = BackgroundTasks(self._on_failure)
        self._failed = False
        self._metrics: ChildMetrics | None = None
        """Sends metrics to the parent. None if the worker has no health port."""

    async def run(self, sock: socket.socket) -> int:
        """Runs tasks until told to stop; returns the exit code."""
        self._parent: IPCConnection[ipc.ChildEvent, ipc.ParentCommand] = IPCConnection(sock)
        if self._settings.health_port is not None:
            self._metrics = ChildMetrics(self._parent.send)
        self._redis_waits = RedisWaits()
        self._background.start(self._listen())
        self._watch_signals()
        engine = await self._connect()
        if engine is None:
            self._parent.send({"event": "bye"})
            await self._parent.flush()
            return 0
        self._engine = engine
        handler_state.task_namespace.set(engine.namespace)
        try:
            self._schedules = _declared_schedules(self._agents)
            await self._register_names()
            await self._set_up(self._engine)
        except Exception as error:  # noqa: BLE001 - raised by a hook or type hint of the user's
            if not isinstance(error, CoordqError):
                _log.error("the application could not be started", exc_info=error)
            self._parent.send(_broken_message(error))
            await self._parent.flush()
            return 1
        self._background.start(self._keep_names_registered())
        self._tick()
        self._parent.send(self._ready_message())
        if not self._closing.is_set():
            self._is_serving = True
            self._reserve_slots()
            for consumer in self._consumers:
                await consumer.start()
            if self._messages:
                await self._messages.start()
            await self._closing.wait()
            await self._drain()
        return await self._close()

    async def _connect(self) -> AsyncEngine | None:
        """Waits for Redis without a timeout. Returns None if the child is told to end first."""
        address = parse(self._settings.url, namespace=self._settings.namespace)
        engine = WaitingAsyncEngine(address, self._redis_waits, name=f"coordq:{self._name}")
        try:
            async with asyncio.timeout(None) as limit:

                async def give_up() -> None:
                    await self._closing.wait()
                    limit.reschedule(0)

                watching = self._background.start(give_up())
                try:
                    return await engine.start()
                finally:
                    watching.cancel()
        except TimeoutError:
            return None

    async def _set_up(self, engine: AsyncEngine) -> None:
        """Creates the parts of the child, and calls the application's boot hooks."""
        settings = self._settings
        times = TimeAccounting()
        self._slots = Slots(self._claim_table, settings.concurrency, times=times)
        handler_state.report_waits_to(self._slots.count_wait)
        self._reporter = ProgressReporter(engine, asyncio.get_running_loop())
        self._clients = ContextClients(
            engine.address, engine.shards, settings.consensus, self._redis_waits, fallback=engine
        )
        default_client.worker_clients.set(self._clients.get)
        agents = [*self._agents, *self._application.notice_agents, builtin()]
        self._executor = Executor(
            agents,
            reporter=self._reporter,
            provider=self._clients.get,
            threads=settings.pool_size,
            result_max=VALUE_MAX if has_store(engine.address) else PAYLOAD_MAX,
            isolation=Isolation(
                settings.targets,
                settings.url,
                engine.namespace,
                engine.shards,
                settings.consensus,
                template=self._template,
                tell_parent=self._parent.send,
            ),
            engine=lambda: engine,
            slots=settings.concurrency,
        )
        self._redis_waits.executor = self._executor
        self._redis_waits.loop_needed_in_s = self._exclusive_runs_stop_in_s
        self._executor.may_have_lost = lambda claim: self._is_silent(shard_of(claim.id))
        self._executor.threads.watch_loop()
        await self._executor.boot()
        # Remember the directory in which tasks run. Skip this if the worker runs in a thread of a
        # test process, in which case `at_import` is not set.
        if working_directory.at_import:
            working_directory.after_boot = str(Path.cwd())
        handlers = self._executor.handlers
        if self._metrics:
            self._metrics.announce(dict.fromkeys(one.name for one in handlers.values()))
        if any(agent.breaker for agent in self._agents):
            with features.loading:
                from coordq.fleet.breakers.services import BreakerReporter
            self._breakers = BreakerReporter(self._executor, handlers, engine)
        executor = self._breakers or self._executor
        batches = {key: handler.batch for key, handler in handlers.items() if handler.batch}
        keys_by_agent = [(agent.name, handlers.keys_of(agent)) for agent in self._agents]
        self._runner = TaskRunner(
            self._slots,
            self._claim_table,
            executor=executor,
            reporter=self._reporter,
            engine=engine,
            timeouts_ms={key: handler.timeout_ms for key, handler in handlers.items()},
            delays_s={key: batch.delay_s for key, batch in batches.items()},
            handler_key=handlers.key_of if handlers.shared else None,
            times=times,
            on_failure=self._on_failure,
            processes=settings.processes,
            max_cached_runs=settings.max_cached_runs,
            agent_counters=AgentCounterTable(keys_by_agent),
        )
        self._executor.cache = self._runner.cache
        self._background.keep_running(self._runner.cache.maintain)
        shared = TaskConsumerContext(
            engine=engine,
            claim_table=self._claim_table,
            slots=self._slots,
            runner=self._runner,
            limits=self._recycling,
            claimant=self._name,
            release=self._release,
            task_log=TaskLog(self._release) if settings.log_tasks else None,
            lease_ms=settings.lease_ms,
            chunk=min(SMALL_PAGE, math.ceil(settings.concurrency / 4)),
            children=settings.processes,
            has_batches=bool(batches),
            options_applied=self._add_late_options().applied,
            on_start=self._on_start,
            on_failure=self._on_failure,
        )
        await self._add_listeners(executor)
        self._add_consumers(agents, shared)
        await self._add_rerouter()
        await self._publish_tasks()

    async def _register_names(self) -> None:
        """Registers this worker's task names in Redis.

        Raises InvalidInput (name-conflict) if a live worker uses one of them for a different
        function.
        """
        try:
            await register_names(self._engine, self._worker_name, self._application.manifest)
        except CoordqError as error:
            if is_error(error, "name-conflict"):
                raise
            _log.warning("cannot compare the task names with those of other workers: %s", error)

    async def _keep_names_registered(self) -> None:
        """Renews the registration of task names periodically. A name conflict stops the child."""
        while True:
            await asyncio.sleep(RENEW_S)
            # Do not register the names if this child is draining. After a reload, it would
            # overwrite the newer task names that its replacement has registered.
            if not self._closing.is_set():
                await self._register_names()

    async def _publish_tasks(self) -> None:
        versions = self._application.catalog
        publisher = CatalogPublisher(
            self._engine, self._worker_name, self._agents, self._queue_names, versions=versions
        )
        await publisher.publish()
        self._background.keep_running(publisher.renew)

    def _add_late_options(self) -> LateOptions:
        late_options = LateOptions(self._engine, self._application.declarations)
        if late_options.names:
            self._executor.late_options = late_options
        for shard in range(self._engine.shards):
            self._background.keep_running(partial(late_options.maintain, shard))
        return late_options

    async def _add_rerouter(self) -> None:
        rerouter = Rerouter(self._engine, self._application.code_version)
        self._executor.rerouter = rerouter
        # Register this code version in Redis, so that other workers know about it while this worker
        # restarts. If they cannot parse a task's arguments, they then leave the task for this
        # version instead of failing it. Skip this with --reload, where a restart loads different
        # code.
        if self._settings.may_restart and not self._settings.reload:
            agents = describe_agents(self._agents)
            await rerouter.register(self._queue_names, agents)
            self._background.keep_running(partial(rerouter.renew, self._queue_names, agents))

    async def _add_listeners(self, executor: MessageExecutorProtocol) -> None:
        listeners = [listener for agent in self._agents for listener in agent.listeners.values()]
        if not listeners:
            return
        with features.loading:
            from coordq.fleet.bus.listeners.message_consumer import MessageConsumer
        worker_name, _, _child_number = self._name.rpartition(".")
        self._messages = MessageConsumer(
            self._engine,
            listeners,
            executor=executor,
            name=worker_name,
            slots=self._settings.concurrency,
            claim_table=self._claim_table,
            suspect_turns=self._runner.suspect_turns,
        )
        self._executor.reroute_message = self._messages.reroute
        await self._messages.subscribe()

    def _add_consumers(self, agents: list[Agent], shared: TaskConsumerContext) -> None:
        capabilities = [
            AgentCapabilities(frozenset(agent.handlers), agent.role, agent.capabilities, agent.name)
            for agent in agents
        ]
        version = self._application.code_version
        rng = random.Random()
        for shard in range(self._engine.shards):
            claim_filter = ClaimFilter(capabilities, self._queues, rng=rng, code_version=version)
            self._consumers.append(TaskConsumer(shard, context=shared, claim_filter=claim_filter))

    def _ready_message(self) -> ipc.ReadyEvent:
        profiles = [agent.metadata.to_json() for agent in self._agents]
        queues = self._queue_names
        groups = self._messages.groups if self._messages else None
        example = ""
        if self._settings.reload:
            example = example_command(self._agents, queues, program=self._settings.program)
        return {
            "event": "ready",
            "agents": describe_agents(self._agents),
            "profiles": profiles,
            "queues": queues,
            "named_queues": [name for name, _ in served_queues((), task_queues(self._agents))],
            "code_version": self._application.code_version,
            "release": self._release,
            "schedules": self._schedules,
            "retry_rules": self._application.retry_rules,
            "modules": task_modules(self._agents),
            "groups": groups.versions if groups else [],
            "visibilities_s": [group.visibility_s for group in groups.settings] if groups else [],
            "example": example,
        }

    # -- Handling signals and messages from the parent process -------------------------------------

    def _watch_signals(self) -> None:
        loop = asyncio.get_running_loop()
        # Ignore SIGINT, which a service manager may send to all of the worker's processes. The
        # parent decides how to react.
        loop.add_signal_handler(signal.SIGINT, lambda: None)
        loop.add_signal_handler(signal.SIGTERM, self._on_term)
        exit_deadline.set_on_signal(signal.SIGTERM, self._settings.drain_timeout_s + TERM_EXIT_S)

    def _on_term(self) -> None:
        self._announce_drain(has_deadline=True)
        self._retire("it was asked to end")
        asyncio.get_running_loop().call_later(self._settings.drain_timeout_s, self._stopping.set)

    def _announce_drain(self, *, has_deadline: bool) -> None:
        # Tell the handlers that the worker is draining. A child that is still starting up has no
        # handlers to tell, and will now never run any.
        if self._is_serving:
            if has_deadline:
                self._executor.draining.set_deadline(self._settings.drain_timeout_s)
            self._executor.draining.set()

    async def _listen(self) -> None:
        """Handles the parent's messages, and stops the child when the parent is gone."""
        async for message in self._parent.messages("do"):
            self._handle(message)
        if not self._stopping.is_set():
            _log.warning("the parent process has died: releasing all claims")
        self._is_orphan = True
        self._stopping.set()
        self._closing.set()

    def _handle(self, message: ipc.ParentCommand) -> None:  # noqa: C901, PLR0912 - one case for each command
        match message["do"]:
            case "cancel":
                active = self._slots.active.get(message["member"])
                if active is not None:
                    self._runner.cancel(active, message["reason"])
            case "drain":
                is_whole_worker: bool = message.get("whole_worker", False)
                shares_slots: bool = message.get("share_slots", False)
                if is_whole_worker:
                    self._announce_drain(has_deadline=message.get("has_deadline", False))
                if shares_slots:
                    self._share_slots()
                self._closing.set()
            case "stop":
                self._stopping.set()
                self._closing.set()
            case "end-stuck":
                self._stop_for_stuck_run(message["reason"])
            case "ping":
                self._parent.send({"event": "pong", "id": message["id"]})
            case "clock":
                adopt_redis_time(message["offset_ms"])
            case "dump":
                self._executor.log_stacks()
            case "claim":
                for consumer in self._consumers:
                    consumer.request_claim()
            case "check":
                self._background.start(self._report_idle(message["round"]))
            case "reserve":
                self._reservation = message
                self._reserve_slots()

    def _reserve_slots(self) -> None:
        """Leaves one slot unused for each busy slot in the children that this child replaces."""
        if self._reservation is None or not self._is_serving:
            return
        self._slots.held_by_predecessors = self._reservation["tasks"]
        self._slots.update_waiters()
        for consumer in self._consumers:
            # Send a claim call to learn when the next delayed task is due. The child that this one
            # replaces may have just scheduled a retry, and Redis does not announce that.
            consumer.request_claim()
        if self._messages:
            self._messages.set_held_by_predecessors(self._reservation["listeners"])

    async def _report_idle(self, round_number: int) -> None:
        """Tells the parent once this child has no tasks and none are ready. Used with `--burst`."""
        while True:
            await self._slots.wait_until_empty()
            try:
                # First deliver the pending updates between shards, because they may make tasks
                # ready.
                relayed = await flush_outboxes(self._engine)
            except CoordqError:
                relayed = COULD_NOT_CLAIM
            tasks_seen = [await consumer.probe() for consumer in self._consumers]
            work_seen = [relayed, *tasks_seen]
            if COULD_NOT_CLAIM in work_seen:
                await asyncio.sleep(POLL_S)
            elif not any(work_seen) and not self._slots.busy:
                break
        self._parent.send({"event": "idle", "round": round_number, "started": self._runner.started})

    def _on_failure(self, error: BaseException) -> None:
        """Stops the child after a background task has failed. The parent starts a new one."""
        _log.critical("a background task failed, so the child is exiting", exc_info=error)
        self._failed = True
        self._stopping.set()
        self._closing.set()

    def _on_start(self) -> None:
        self._runner.write_counters()
        if self._recycling.reached(self._runner.tasks_started):
            self._recycle(f"it has started {pluralize(self._runner.tasks_started, 'task')}")

    def _recycle(self, reason: str) -> None:
        """Drains the child without a deadline.

        Its replacement gets the slots as they become free.
        """
        self._share_slots()
        self._retire(reason)

    def _share_slots(self) -> None:
        """Makes this child's replacement use only the slots that this child no longer occupies."""
        self._shares_slots = True
        if self._is_serving and not self._closing.is_set():
            # Tell the parent now which slots are occupied, so that it knows before it starts this
            # child's replacement.
            self._report_slots(self._executor.threads.stuck_keys())

    def _retire(self, reason: str) -> None:
        """Asks the parent to start a replacement for this child, and begins to drain."""
        if not self._closing.is_set():
            self._parent.send({"event": "retiring", "reason": reason})
            self._closing.set()

    # -- Periodic checks in the child process ------------------------------------------------------

    def _tick(self) -> None:
        """Tells the parent that the event loop is responsive, and runs periodic checks."""
        asyncio.get_running_loop().call_later(self._settings.tick_s, self._tick)
        self._claim_table.put(CounterField.TICK, int(clock.monotonic() * 1e9))
        self._runner.write_times()
        self._runner.write_counters()
        if self._metrics:
            self._metrics.report()
        self._ticks += 1
        self._redis_waits.extend_timeouts()
        for consumer in self._consumers:
            self._stop_exclusive_runs(consumer.shard)
        if self._messages:
            self._messages.write_counters()
            self._messages.stop_ordered_if_expired()
            self._messages.return_stale_prefetch()
        if self._ticks % MEMORY_CHECK_TICKS == 0 and (reason := self._recycling.memory_excess()):
            self._recycle(reason)
        # Check for stuck runs, unless the process is already exiting and has left its outcomes for
        # the parent to commit.
        if not self._runner.withholds_outcomes:
            self._check_stuck_runs()

    def _check_stuck_runs(self) -> None:
        """Handles runs that cannot be stopped, by having this child replaced.

        The child stops claiming, and exits once its other handlers have ended.
        """
        stuck = self._executor.threads.stuck_keys()
        self._report_slots(stuck)
        if not stuck or not self._ends_for_stuck_runs or self._stopping.is_set():
            return
        self._recycle("a handler is stuck")
        if self._neighbour_watch is None:
            self._neighbour_watch = self._background.keep_running(self._watch_neighbours)
            self._first_stuck_s = clock.monotonic()
        blocked = self._executor.threads.blocked_keys()

        def is_held_up(active: ActiveClaim) -> bool:
            # Also count a task that has not started yet as blocked. It may be a suspect that
            # waits for a run with an unstoppable thread to end.
            has_not_begun = active.waiting and not active.took_s
            return has_not_begun or active.claim.key in blocked - stuck

        # Release the tasks that the stuck run may be blocking, so that this child's replacement can
        # run them.
        self._runner.cancel_all(SHUTDOWN, where=is_held_up)
        if self._running_keys() <= blocked:
            self._stopping.set()
        elif clock.monotonic() - self._first_stuck_s > NEIGHBOURS_MAX_S:
            self._stop_for_stuck_run("the other handlers had not ended an hour later")

    def _stuck_and_neighbours(self) -> tuple[list[ClaimLike], list[ClaimLike]]:
        """Returns two lists: the claims of stuck runs, and the claims of all other runs."""
        stuck = self._executor.threads.stuck_keys()
        others = self._running_keys() - stuck
        claims = self._executor.claims()
        stuck_claims = [claim for claim in claims if claim.key in stuck]
        neighbours = [claim for claim in claims if claim.key in others]
        return stuck_claims, neighbours

    async def _watch_neighbours(self) -> None:
        """Stops the child if one of its healthy handlers is waiting for a stuck run.

        The stuck run never ends, so that handler would wait forever.
        """
        was_blocked = False
        while not self._stopping.is_set():
            since_ms = read_time(await self._engine.execute(0, "TIME"))
            await asyncio.sleep(WAITS_CHECK_S)
            is_blocked = await self._is_neighbour_blocked(since_ms)
            # Stop only if two checks in a row agree. A single check can be wrong, because it does
            # not read a consistent snapshot.
            if is_blocked and was_blocked:
                self._stop_for_stuck_run("another handler of the process waited for it")
            was_blocked = is_blocked

    async def _is_neighbour_blocked(self, since_ms: int) -> bool:
        from coordq.work.explain.stuck_waits import StuckWaitReader

        stuck, neighbours = self._stuck_and_neighbours()
        if not stuck:
            return False
        # Detect an indirect deadlock. A task that cannot be stopped keeps its permits. Other tasks
        # in its queue may need those permits, so the queue may never drain. A handler that is
        # waiting to enqueue into that full queue would then wait forever.
        stuck_tasks = [claim for claim in stuck if isinstance(claim, Claim)]
        limited = {claim.queue for claim in stuck_tasks if claim.holds_permits}
        if any(limited.intersection(self._slots.waits_of(claim.key)) for claim in neighbours):
            return True
        return await StuckWaitReader(self._engine, since_ms, stuck).is_any_blocked(neighbours)

    def _stop_for_stuck_run(self, why: str) -> None:
        """Interrupts the other handlers because a run is stuck, and records why in their events."""
        stuck, _ = self._stuck_and_neighbours()
        if stuck and not self._stopping.is_set():
            cause = f"{stuck[0].id} ({stuck[0].name}) was stuck in the same process, and {why}"
            _log.warning("the other handlers are interrupted: %s", cause)
            self._executor.shutdown_cause = cause
            self._stopping.set()

    def _report_slots(self, stuck: set[str]) -> None:
        """Tells the parent which tasks are stuck, and how many slots this child occupies.

        The child's replacement must leave that many slots unused.
        """
        if not stuck and not self._shares_slots and self._slots_report is None:
            return
        report: ipc.SlotsEvent = {
            "event": "slots",
            "stuck": [held.claim.id for key, held in self._slots.active.items() if key in stuck],
            "tasks": self._slots.in_use,
            "listeners": self._messages.slots_in_use() if self._messages else {},
        }
        if stuck and self._ends_for_stuck_runs:
            _, neighbours = self._stuck_and_neighbours()
            report["neighbours"] = {claim.id: claim.name for claim in neighbours}
            report["stuck_messages"] = len(stuck) - len(report["stuck"])
            report["has_waits"] = any(
                self._slots.waits_of(claim.key) if isinstance(claim, Claim) else claim.waits
                for claim in neighbours
            )
        if report != self._slots_report:
            self._slots_report = report
            self._parent.send(report)

    def _running_keys(self) -> set[str]:
        """Returns the keys of the tasks and messages that have no outcome yet."""
        keys = {key for key, active in self._slots.active.items() if not active.ended}
        if self._messages:
            keys.update(self._messages.running_keys)
        return keys

    def _is_silent(self, shard: int) -> bool:
        """Returns whether the worker's lease on a shard is about to end, or may have ended."""
        return self._claim_table.unconfirmed_s(shard) > self._settings.safe_silence_s

    def _exclusive_claims(self) -> Iterator[ActiveClaim]:
        """Yields the running claims that were promised to run alone."""
        for active in list(self._slots.active.values()):
            is_running = not active.ended and active.reason != LOST
            claim = active.claim
            if is_running and (claim.is_exclusive or self._executor.has_exclusive_step(claim)):
                yield active

    def _exclusive_runs_stop_in_s(self) -> float:
        shards = {shard_of(active.claim.id) for active in self._exclusive_claims()}
        silent_s = max(map(self._claim_table.unconfirmed_s, shards), default=-math.inf)
        return self._settings.safe_silence_s - silent_s

    def _stop_exclusive_runs(self, shard: int) -> None:
        """Stops the runs that were promised to run alone, before another worker may take over."""
        if not self._is_silent(shard):
            return
        for active in self._exclusive_claims():
            if shard_of(active.claim.id) == shard:
                _log.warning(
                    "task %s (%s) is stopped: it must run alone, and no heartbeat was answered "
                    "for %s",
                    active.claim.id,
                    active.claim.name,
                    format_duration(self._claim_table.unconfirmed_s(shard) * 1000),
                )
                self._runner.cancel(active, LOST)

    # -- Shutting down the child process -----------------------------------------------------------

    async def _drain(self) -> None:
        """Stops claiming, lets handlers finish or cancels them, and releases remaining claims."""
        for consumer in self._consumers:
            consumer.drain()
        self._runner.cache.drain()
        if self._messages:
            self._messages.drain()
        # Release the claimed tasks that have not started, unless this child is handing its slots
        # over to a replacement, as it does at `max_tasks`. With `max_tasks=1`, each new child could
        # otherwise claim the same task, reach its limit and release the task again.
        if not self._shares_slots:
            self._runner.cancel_all(SHUTDOWN, where=lambda active: active.waiting)
        emptied: asyncio.Future[bool] = BackgroundTasks.start_awaited(self._wait_until_empty())
        stopping: asyncio.Future[bool] = BackgroundTasks.start_awaited(self._stopping.wait())
        await asyncio.wait({emptied, stopping}, return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        if not emptied.done():
            await self._stop_handlers(emptied)
        if not emptied.done() or not emptied.result():
            emptied.cancel()
            await self._give_up_claims()

    async def _stop_handlers(self, emptied: asyncio.Future[bool]) -> None:
        """Cancels all handlers, and interrupts the threads that keep running."""
        self._runner.cancel_all(SHUTDOWN)
        if self._messages:
            self._messages.cancel_all(SHUTDOWN)

        def has_nothing_to_wait_for() -> bool:
            stuck = self._executor.threads.stuck_keys()
            return emptied.done() or (bool(stuck) and self._running_keys() <= stuck)

        await _wait_until(has_nothing_to_wait_for, ORPHAN_S if self._is_orphan else STOP_S)
        await self._end_threads()
        if not self._runner.withholds_outcomes:
            await asyncio.wait({emptied}, timeout=LAST_COMMIT_S)

    async def _end_threads(self) -> None:
        """Interrupts handler threads that are still running, and gives their runs time to end."""
        threads = self._executor.threads
        if not threads.interrupt():
            return
        exit_deadline.set_after(INTERRUPTED_EXIT_S)
        # Kill the subprocesses, to unblock any thread that is waiting for one.
        await self._kill_subprocesses()
        if await _wait_until(lambda: not self._running_keys(), FINALLY_S):
            return
        if self._is_orphan:
            threads.stop_waiting()
            return
        # Some handler threads could not be stopped. Keep their tasks claimed until this process has
        # exited, so that no other worker runs them at the same time.
        self._runner.withholds_outcomes = True
        if self._messages:
            self._messages.withhold_settlements()
        stuck = threads.stuck_keys()
        threads.stop_waiting()
        await _wait_until(lambda: stuck.isdisjoint(self._running_keys()), END_HOOKS_S)

    async def _give_up_claims(self) -> None:
        """Hands the remaining claims to the parent, which ends them once this process exits."""
        calls = self._messages.withheld_calls() if self._messages else []
        given_up = {key: await self._executor.give_up(key) for key in list(self._slots.active)}
        for key, active in self._slots.active.items():
            # Mark the claim as not running, so that the parent does not blame its task for this
            # exit.
            self._slots.set_phase(active, ClaimPhase.WAITING)
            outcome = active.outcome or given_up.get(key)
            if outcome:
                calls.append(finish(shard_of(active.claim.id), [outcome], release=self._release))
        for call in calls:
            self._parent.send({"event": "call-after-exit", "call": ipc.dump_call(call)})
        if self._is_orphan:
            await self._kill_subprocesses()
        # Normally the parent releases the child's claims after the child exits. The child must
        # release them itself in two cases:
        # - The parent has died.
        # - The child knows of no claims, so the parent will release nothing. Redis may still have
        #   granted a claim whose reply was lost.
        if self._is_orphan or not self._slots.active:
            await self._release_rest()

    async def _wait_until_empty(self) -> bool:
        """Waits until the child holds no claims.

        Returns False if Redis may have granted a claim whose reply never arrived.
        """
        closed = [await consumer.wait_until_drained() for consumer in self._consumers]
        closed.append(await self._wait_for_slots())
        await self._runner.cache.wait_until_empty()
        if self._messages:
            await self._messages.wait_until_empty()
        return all(closed)

    async def _wait_for_slots(self) -> bool:
        """Waits until all slots are free, and returns True.

        Slots may stay reserved for a claim call that Redis never answers. If only such slots remain
        for `LAST_CLAIM_S`, this gives up and returns False.
        """
        while True:
            held_claims = bool(self._slots.active)
            try:
                async with asyncio.timeout(LAST_CLAIM_S):
                    await self._slots.wait_until_empty()
            except TimeoutError:
                if not held_claims and not self._slots.active:
                    return False
            else:
                return True

    async def _release_rest(self) -> None:
        """Releases the remaining claims, including any whose reply from Redis was lost."""
        members = list(self._slots.active)
        claimants = claimant_names(self._name)

        async def release_all() -> None:
            for shard in range(self._engine.shards):
                on_shard = [member for member in members if shard_of(member) == shard]
                # Call `release` at least once, even with an empty list. Redis may have granted
                # claims whose reply never arrived, and those must be released too.
                for page in list(chunks(on_shard, SMALL_PAGE)) or [[]]:
                    await self._engine.run(release(shard, page, claimants=claimants))

        with skip_replica_wait():  # A missing replica would use up the time for the last call.
            await last_call(release_all(), f"{len(members)} claims could not be released", log=_log)

    async def _close(self) -> int:
        """Sends the last counters, closes the parts of the child, and returns the exit code."""
        self._background.cancel()
        for consumer in self._consumers:
            await consumer.close()
        if self._messages:
            await self._messages.close()
        self._runner.write_times()
        self._runner.write_counters()
        if self._breakers:
            await self._breakers.close()
        if self._metrics:
            self._metrics.report()
        self._parent.send({"event": "bye"})
        await self._parent.flush()
        if self._running_keys():
            self._exit_process()
        self._clients.stop_waiting()
        await self._executor.close()
        await self._clients.close()
        await self._engine.close()
        if self._is_orphan:
            await self._kill_subprocesses()
        return self._exit_code

    @property
    def _exit_code(self) -> int:
        return 1 if self._failed else 0

    async def _kill_subprocesses(self) -> None:
        await kill_left_by(os.getpid())

    def _exit_process(self) -> None:
        """Exits at once: handlers that did not stop would keep the process alive."""
        exit_now(self._exit_code)


async def _wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Polls a condition for up to `timeout_s`, and returns whether it became true."""
    deadline = clock.monotonic() + timeout_s
    while not condition() and clock.monotonic() < deadline:  # noqa: ASYNC110 - only at the exit
        await asyncio.sleep(POLL_S)
    return condition()


def _declared_schedules(agents: list[Agent]) -> dict[str, str]:
    if not any(agent.schedules for agent in agents):
        return {}
    from coordq.work.schedules.declared import declared_schedules

    return declared_schedules(agents)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop


def main(argv: list[str]) -> int:
    """Reads the settings, loads the targets and runs the child. Returns the exit code."""
    start = start_child(argv)
    if start is None:
        return 0
    contain_forks(start.socket)
    began = clock.monotonic()
    try:
        agents = load_agents(start.settings)
    except CoordqError as error:
        report_load_error(start.socket, error)
        # Force the exit if necessary. The failed import may have started threads that would keep
        # the process alive.
        force_exit_later(1)
        return 1
    ipc.send(start.socket, {"event": "imported", "seconds": clock.monotonic() - began})
    return run_child(start, LoadedApplication(agents, start.settings))


def report_load_error(sock: socket.socket, error: CoordqError) -> None:
    """Tells the parent why the application cannot be imported."""
    ipc.send(sock, _broken_message(error))


def _broken_message(error: Exception) -> ipc.BrokenEvent:
    text = error.message if isinstance(error, CoordqError) else f"{type(error).__name__}: {error}"
    message: ipc.BrokenEvent = {"event": "broken", "message": text}
    if default_client.conflicting_options:
        # The application configures a different Redis address than the worker uses. Send the
        # application's settings to the parent, which may restart with them.
        message["address"] = default_client.conflicting_options
        message["settings"] = current_settings()
    return message


def contain_forks(sock: socket.socket) -> None:
    """Prevents the application's forks from inheriting the child's socket and signal handlers."""
    forks.close_in_forks(sock)
    forks.install((signal.SIGINT, signal.SIGTERM, signal.SIGUSR2))


def run_child(
    start: ChildStart, application: LoadedApplication, *, template: socket.socket | None = None
) -> int:
    """Runs the child and returns its exit code.

    With `--preload`, `template` is a socket to the process that has preloaded the application. The
    child asks that process for a fork to run each task with `isolation="process"`.
    """
    settings = start.settings
    handler_state.served_namespaces.add(parse(settings.url, namespace=settings.namespace).namespace)
    child = ChildMain(start, application, template)
    with main_runner(_loop_factory()) as runner:
        code = 1
        try:
            work = child.run(start.socket)
            code = run_until_done(runner.get_loop(), work, threads=settings.pool_size)
        finally:
            force_exit_later(code)
        return code


def load_agents(settings: WorkerSettings) -> list[Agent]:
    """Imports the application. Raises InvalidInput if this worker cannot run it."""
    if settings.reload:
        # Do not cache bytecode with `--reload`. Python detects changes by file size and
        # modification time in whole seconds, so it could run stale code after two quick saves.
        sys.dont_write_bytecode = True
    default_client.worker_options.update(
        url=settings.url, namespace=settings.namespace, consensus=settings.consensus
    )
    working_directory.at_import = str(Path.cwd())
    try:
        agents = load(settings.targets)
    # Check for gevent and eventlet even if the import failed. Their monkey patching often causes an
    # obscure import error, and this check gives a clearer one.
    finally:
        _reject_green_threads()
    default_client.export_worker_address()
    warn_of_ineffective_declarations(agents, concurrency=settings.concurrency)
    return agents


def _reject_green_threads() -> None:
    """Raises InvalidInput if gevent or eventlet has patched threading.

    A worker needs real threads, because its event loop would never switch to a greenlet.
    """
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    is_patched_by_gevent = gevent and gevent.is_module_patched("threading")
    is_patched_by_eventlet = eventlet and eventlet.is_monkey_patched("thread")
    if is_patched_by_gevent or is_patched_by_eventlet:
        call = "gevent's monkey.patch_all()" if is_patched_by_gevent else "eventlet.monkey_patch()"
        raise invalid_agent(
            f"The application calls {call} when it is imported, but a worker needs real threads. "
            "Move that call to a module that only your web server imports, such as wsgi.py. To run "
            "many tasks at once, raise --concurrency."
        )


if __name__ == "__main__":
    sys.exit(main(sys.argv))
