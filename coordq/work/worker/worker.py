"""A worker's parent process: starts children, sends heartbeats, passes on commands, shuts down.

It loads none of the user's code, so nothing that a handler does can delay a heartbeat.
"""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import os
import signal
import socket
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import coordq
from coordq.base import clock, features, metrics
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.durations import format_duration
from coordq.base.settings import export as export_setting
from coordq.base.settings import get as get_setting
from coordq.base.settings import set_given_url
from coordq.base.wording import closest, pluralize
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.engine.durability import skip_replica_wait
from coordq.engine.redis_url import DEFAULT_NAMESPACE
from coordq.engine.tick import open_tick_engine
from coordq.errors import BlobStoreUnavailable, CoordqError, SchemaMismatch
from coordq.work.journal.workspaces.services import sweep_workspaces
from coordq.work.process import logs, redis_monitor, script_log
from coordq.work.process.gossip import GossipStatus, process_gossip
from coordq.work.process.main_process import run_main
from coordq.work.process.outbox_relay import OutboxRelay, flush_outboxes
from coordq.work.process.process_group import suspend_together
from coordq.work.process.redis_outages import last_call
from coordq.work.process.shutdown import Shutdown, ShutdownStage
from coordq.work.process.spawner_link import SpawnerLink
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.blobs.stores import has_store, open_store
from coordq.work.tasks.calls.code_versions import add_deploy
from coordq.work.tasks.events.model import add_event
from coordq.work.tasks.options.builtin_names import RESERVED
from coordq.work.tasks.queues.worker_info import WorkerInfo
from coordq.work.worker import (
    agent_counters,
    cleanup,
    open_files,
    plan_cleanup,
    reload,
    remote_commands,
)
from coordq.work.worker.burst import Burst
from coordq.work.worker.child.reporting.time_accounting import trimmed
from coordq.work.worker.child_pool import ChildPool, SpawnChild
from coordq.work.worker.child_process import ChildPhase, ChildProcess
from coordq.work.worker.heartbeat import Heartbeat
from coordq.work.worker.held_tasks import HeldTasks
from coordq.work.worker.ipc import BrokenEvent, ChildEvent, ReadyEvent
from coordq.work.worker.preload.import_cost import ImportCost
from coordq.work.worker.preload.templates import TemplateProcesses
from coordq.work.worker.recycling import rss_mb
from coordq.work.worker.remote_commands import reply_to_command
from coordq.work.worker.schedule_registrar import LoadedCode, ScheduleRegistrar
from coordq.work.worker.schedule_watcher import ScheduleWatcher
from coordq.work.worker.settings import WorkerSettings, unique_name
from coordq.work.worker.shared_claim_table import ClaimPhase
from coordq.work.worker.stall_detector import StallDetector
from coordq.work.worker.totals_reporter import TotalsReporter

if TYPE_CHECKING:
    from coordq.fleet.agents.registrar import AgentRegistrar
    from coordq.fleet.bus.listeners.heartbeat import ListenerHeartbeat
    from coordq.work.process.health_server import HealthServer

REDIS_TIMEOUT_S: Final = 1.0
"""How long the engine keeps retrying a failed Redis call of the parent process.

The time is short because the parent's own loops repeat their calls anyway, with fresher data.
"""
LAST_CALLS_S: Final = 3.0
"""How long an exiting worker waits for the claims of dead children to be released."""
SWEEP_S: Final = 5.0
"""How often unused large values are deleted from the blob store."""
CHANGED_FILES_SHOWN: Final = 3
TYPO_SIMILARITY: Final = 0.8
CUT_OFF_BEATS: Final = 2
"""How many heartbeats may go unanswered before a worker gossips that it cannot reach Redis."""

_log = logging.getLogger("coordq.worker")


class Worker:
    """The parent process of a worker, which manages the children and the background loops."""

    _fires_schedules = True

    def __init__(
        self, settings: WorkerSettings, *, name: str, spawn: SpawnChild = ChildProcess.spawn
    ) -> None:
        self._templates = TemplateProcesses(
            on_death=self._on_template_death, on_failure=self._on_failure
        )
        self._spawn = self._templates.spawn if settings.preload else spawn
        self._import_cost = ImportCost(expected=settings.processes)
        self._settings = settings
        self._name = name
        self._gossip = process_gossip(settings, name=name, kind="worker")
        self._host = socket.gethostname()
        self._started_ms = clock.now_ms()
        self._ended = asyncio.Event()
        self._loops = BackgroundTasks(self._on_failure)
        self._failed = False
        self._background = BackgroundTasks()
        self._shutdown = Shutdown(
            drain_timeout_s=settings.drain_timeout_s,
            on_stage=self._enter_stage,
            describe_work=self._describe_work,
        )
        self._is_surplus = False
        self._has_url_conflict = False
        self.next_settings: WorkerSettings | None = None
        """The settings to restart with, if the application sets another Redis or namespace."""
        self._burst = Burst(done=self._end_burst)
        self._health: HealthServer | None = None
        self._children_cpu_s = 0.0
        self._example = ""
        self._release = ""
        self._code_since_ms = 0
        """When the worker joined the fleet or last reloaded its code, by Redis's clock."""
        self._held_tasks: HeldTasks | None = None
        self._held_loop: asyncio.Task[None] | None = None
        self._files: reload.Snapshot = {}
        self._engine: AsyncEngine
        self._child_pool: ChildPool
        self._heartbeat: Heartbeat
        self._listeners: ListenerHeartbeat | None = None
        self._registrar: AgentRegistrar
        self._totals: TotalsReporter
        self._schedules: ScheduleRegistrar

    async def run(self) -> int:
        """Works until told to stop, or until a burst is done. Returns the exit code."""
        settings = self._settings
        name = f"coordq:{self._name}"
        connect = partial(open_tick_engine, settings.url, namespace=settings.namespace, name=name)
        if settings.health_port is not None:
            from coordq.work.process.health_server import HealthServer

            self._health = HealthServer()
            await self._health.start(settings.health_host, settings.health_port, log=_log)
            self._engine = await self._health.connect(connect)
        else:
            self._engine = await connect()
        async with self._engine, self._gossip.running(self._engine):
            return await self._run()

    async def _run(self) -> int:
        settings = self._settings
        address = self._engine.address
        if has_store(address):
            open_store(address)  # Fail at startup if the blob store setting is invalid.
        self._child_pool = ChildPool(
            # Pass the resolved Redis address. A child could resolve a different address, because
            # the application may change its environment or working directory.
            replace(settings, url=address.with_shards, namespace=address.namespace),
            worker=self._name,
            engine=self._engine,
            on_message=self._on_message,
            on_change=self._on_change,
            spawn=self._spawn,
            on_failure=self._on_failure,
        )
        self._heartbeat = Heartbeat(
            self._engine,
            worker=self._name,
            settings=settings,
            child_pool=self._child_pool,
            info=self._info,
        )
        with features.loading:
            from coordq.fleet.agents.registrar import AgentRegistrar
        self._registrar = AgentRegistrar(
            self._engine, worker=self._name, incarnation=lambda: self._heartbeat.incarnation
        )
        self._schedules = ScheduleRegistrar(
            self._engine, worker=self._name, program=settings.program
        )
        self._totals = TotalsReporter(self._engine, lambda: self._child_pool.totals().by_agent)
        # Register the worker while the engine still has its long retry timeout, which is shortened
        # below. A freshly started Redis may need that time to load its data.
        await self._heartbeat.join()
        self._code_since_ms = clock.redis_now_ms()
        self._engine.limit_only_retries(REDIS_TIMEOUT_S)
        self._watch_signals()
        if settings.reload:
            self._files = await asyncio.to_thread(reload.snapshot, settings.targets)
        if settings.burst and self._fires_schedules:
            # Fire the due schedules only once. A `--burst` worker exits when it runs out of work,
            # which a frequent schedule could prevent.
            await ScheduleWatcher(self._engine, self._name).fire_once()
        await self._child_pool.start()
        if self._health is not None:
            self._health.attach(self._health_status, self._engine, "worker")
        self._start_loops()
        await self._ended.wait()
        return await self._close()

    def _watch_signals(self) -> None:
        self._shutdown.watch_signals()
        suspend_together(lambda: [child.pid for child in self._child_pool.children])
        fds = self._settings.spawner_fds
        SpawnerLink(fds, on_exit=self._on_spawner_exit, on_surplus=self._set_surplus).watch()
        faulthandler.register(signal.SIGUSR2, all_threads=True)
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, self._child_pool.dump)

    def _start_loops(self) -> None:
        settings = self._settings
        for shard in range(self._engine.shards):
            self._loops.start(self._heartbeat.run(shard))
            if self._engine.shards > 1:
                self._loops.start(OutboxRelay(self._engine, shard).run())
            self._loops.start(
                remote_commands.listen(self._engine, shard, worker=self._name, handle=self._handle)
            )
        self._engine.loss_detector.clock.on_new_time = self._on_new_time
        redis_monitor.start(self._engine, self._loops, name=self._name)
        self._loops.keep_running(partial(script_log.run, self._engine))
        store_url = settings.consensus or get_setting("CONSENSUS")
        if store_url:
            with features.loading:
                from coordq.coordination.consensus.majority_guard import MajorityGuard
            guard = MajorityGuard(self._engine, store_url, name=self._name)
            self._loops.start(guard.run())
        if has_store(self._engine.address):
            self._loops.keep_running(self._sweep_blobs)
        self._loops.keep_running(sweep_workspaces)
        self._loops.keep_running(partial(cleanup.run, self._engine))
        self._loops.keep_running(partial(plan_cleanup.run, self._engine))
        self._gossip.publish(self._gossip_status)
        self._loops.start(self._registrar.run())
        self._loops.start(self._schedules.run())
        if self._fires_schedules and not settings.burst:
            watcher = ScheduleWatcher(self._engine, self._name)
            for shard in range(self._engine.shards):
                self._loops.keep_running(partial(watcher.run, shard))
        self._loops.start(self._totals.run(settings.beat_s))
        detector = StallDetector(
            settings,
            child_pool=self._child_pool,
            on_stall=self._record_stall,
            silent_s=self._heartbeat.silent_s,
        )
        self._loops.start(detector.run())
        if settings.reload:
            self._loops.start(reload.watch(settings.targets, self._files, self._on_reload))
        children = pluralize(settings.processes, "child process")
        _log.info("started: pid %d, %s, Redis %s", os.getpid(), children, self._engine.address)

    def _on_new_time(self, offset_ms: int) -> None:
        # Redis's clock has jumped, so renew the lease with the new time.
        self._heartbeat.beat_now()
        for child in self._child_pool.children:
            child.send({"do": "clock", "offset_ms": offset_ms})

    async def _sweep_blobs(self) -> None:
        """Periodically deletes the blobs of tasks that no longer exist."""
        while True:
            for shard in range(self._engine.shards):
                try:
                    while await blobs.sweep(self._engine, shard):
                        pass
                except BlobStoreUnavailable as error:
                    _log.warning("cannot delete unused blobs, will retry: %s", error)
                except CoordqError as error:  # No warning: the heartbeat reports Redis outages.
                    _log.debug("cannot delete unused blobs, will retry: %s", error)
            await asyncio.sleep(SWEEP_S)

    def _on_failure(self, error: BaseException) -> None:
        """Stops the worker when one of its loops fails, rather than continuing without it."""
        is_expected = isinstance(error, SchemaMismatch)
        _log.critical("the parent failed: %s", error, exc_info=None if is_expected else error)
        self._failed = True
        self._shutdown.advance(ShutdownStage.STOPPING, "the parent failed")

    async def _close(self) -> int:
        """Makes the worker's last calls to Redis, and returns the exit code."""
        is_cut_off = self._heartbeat.silent_s() > self._settings.beat_s + LAST_CALLS_S
        await self._child_pool.wait_until_released(REDIS_TIMEOUT_S if is_cut_off else LAST_CALLS_S)
        await self._loops.close()
        await last_call(flush_outboxes(self._engine), "cannot flush the outboxes", log=_log)
        if not is_cut_off:
            with skip_replica_wait():  # Statistics are not worth waiting for replicas.
                await last_call(self._totals.flush(), "cannot save the agent totals", log=_log)
                await last_call(script_log.flush(self._engine), "cannot read script log", log=_log)
        if self._health is not None:
            await self._health.close()
        await self._schedules.flush()
        await self._registrar.unregister()
        if self._listeners is not None:
            await self._listeners.leave()
        await self._heartbeat.leave()
        await redis_monitor.add_last_marks(self._engine)
        await self._templates.close()
        never_started = self._child_pool.failure and not self._child_pool.ever_served
        was_killed = self._shutdown.stage is ShutdownStage.KILLED
        code = 1 if never_started or was_killed or self._failed else 0
        if was_killed:
            self.next_settings = None
        totals = self._child_pool.totals()
        if self.next_settings is None:
            _log.info("ended: %d succeeded, %d with errors", totals.succeeded, totals.failed)
        return code

    # -- Handling the worker's life cycle events ---------------------------------------------------

    def _enter_stage(self, stage: ShutdownStage) -> None:
        match stage:
            case ShutdownStage.DRAINING:
                self._child_pool.drain()
                self._heartbeat.beat_now()
            case ShutdownStage.STOPPING:
                self._child_pool.stop()
            case ShutdownStage.KILLED:
                self._child_pool.kill()
        self._on_change()

    def _describe_work(self) -> str:
        """Returns what the children are running, such as "2 tasks and 1 message"."""
        # Count the rows of the claim tables, because the children's `running` counters can lag
        # behind.
        claims = [claim for child in self._child_pool.children for claim in child.claims()]
        amounts = {
            "task": sum(claim.phase is ClaimPhase.RUNNING for claim in claims),
            "message": self._child_pool.messages_running(),
        }
        return " and ".join(pluralize(amount, kind) for kind, amount in amounts.items() if amount)

    def _end_burst(self) -> None:
        """Shuts down an idle `--burst` worker, unless more work is about to appear.

        The worker stays up while there are held tasks that it has not tried yet. A newly started
        worker also waits for a dead worker's tasks to be requeued. If no other worker is alive,
        Redis does not requeue those tasks until this worker has run for one lease period.
        """
        settings = self._settings
        if self._held_tasks is not None and self._held_tasks.is_behind:
            # Keep running until the held tasks have been tried. `_claim_held` will restart the
            # check for idle children.
            return
        is_new = clock.now_ms() - self._started_ms < 3 * settings.lease_ms
        if is_new and self._heartbeat.has_expired_leases:
            self._heartbeat.beat_now()
            loop = asyncio.get_running_loop()
            loop.call_later(settings.beat_s, self._burst.restart, self._child_pool.children)
        else:
            self._shutdown.advance(ShutdownStage.DRAINING, "nothing left to do")

    def _on_spawner_exit(self) -> None:
        self._shutdown.advance(ShutdownStage.DRAINING, "the spawner that started it has died")

    def _set_surplus(self, is_surplus: bool) -> None:  # noqa: FBT001 - a callback
        """Stops claiming if the spawner no longer needs this worker, or resumes if it does again.

        A surplus worker exits once its tasks have finished. Unlike in a shutdown, the tasks have no
        deadline.
        """
        if is_surplus == self._is_surplus or self._shutdown.stage is not ShutdownStage.RUNNING:
            return
        self._is_surplus = is_surplus
        if is_surplus:
            _log.info("no longer needed: exiting once the running tasks have finished")
            self._child_pool.finish()
        else:
            _log.info("needed again")
            self._child_pool.resume()
        self._heartbeat.beat_now()
        self._on_change()

    def _on_change(self) -> None:
        """Decides whether the worker ends, after a child's exit or a new stage of the shutdown."""
        pool = self._child_pool
        if self._is_surplus and not pool.children:
            self._shutdown.advance(ShutdownStage.DRAINING, "no longer needed")
        if self._shutdown.stage is ShutdownStage.RUNNING and not pool.ever_served and pool.failure:
            if self.next_settings is not None:
                if not pool.children:
                    reason = "switching to the Redis and namespace that the application sets"
                    self._shutdown.advance(ShutdownStage.STOPPING, reason)
            # Stop the worker, because its children cannot start. With --reload it normally keeps
            # running instead, because the next edit may fix the code.
            elif not self._settings.reload or self._has_url_conflict:
                self._shutdown.advance(ShutdownStage.STOPPING, pool.failure)
        elif self._shutdown.stage is not ShutdownStage.RUNNING and not pool.children:
            self._ended.set()
        elif self._settings.burst:
            self._burst.restart(pool.children)

    def _on_broken(self, child: ChildProcess, message: BrokenEvent) -> None:
        """Handles a child that cannot load the application."""
        self._templates.retire_template_of(child)  # the next import may succeed
        address = message.get("address")
        self._has_url_conflict = address is not None
        if address is None or not self._may_change(address):
            _log.error("child %d: %s", child.index, message["message"])
            return
        self.next_settings = replace(self._settings, **address)
        for name, value in message["settings"].items():
            if name not in ("URL", "NAMESPACE"):
                export_setting(name, value)
            elif value == address.get("url"):  # It is from a .env file, for example.
                set_given_url(value)

    def _may_change(self, address: dict[str, str]) -> bool:
        """Returns whether the worker may switch to the Redis URL or namespace in `address`.

        It may do so only during startup, and only for values that the user has not set explicitly.
        """
        settings = self._settings
        # Do not switch to another Redis address once any child has been ready. Never switch in a
        # worker that a spawner started, because the spawner would keep looking for it at the old
        # address.
        if self._child_pool.ever_served or settings.spawner_fds:
            return False
        has_own_namespace = self._engine.namespace != DEFAULT_NAMESPACE
        was_given = {
            "url": settings.url or get_setting("URL"),
            "namespace": settings.namespace or get_setting("NAMESPACE") or has_own_namespace,
        }
        return not any(was_given[name] for name in address)

    def _on_message(self, child: ChildProcess, message: ChildEvent) -> None:
        match message["event"]:
            case "ready":
                self._on_ready(child, message)
            case "metrics":
                metrics.add_changes(message["changes"])
                child.memory_mb = message["memory_mb"]
                self._children_cpu_s += message["cpu_s"]
            case "pong":
                names = [agent.name for agent in child.agents]
                self._reply(message["id"], {"child": child.index, "agents": names})
            case "broken":
                self._on_broken(child, message)
            case "imported" if not self._settings.reload and not self._settings.preload:
                self._import_cost.add(message["seconds"])
            case "shutdown":
                self._shutdown.advance(ShutdownStage.DRAINING, "requested through RQ")
            case "idle":
                children = self._child_pool.children
                self._burst.on_idle(child, message["round"], message["started"], children)

    def _on_ready(self, child: ChildProcess, ready: ReadyEvent) -> None:
        """Publishes the agents, listeners and schedules that a child has loaded."""
        self._log_agents(child)
        if child.index == 0:
            _warn_of_typos(child.queues, ready.get("named_queues", []))
        self._watch_listeners(child, ready)
        self._report_release(child)
        if ready["example"] not in ("", self._example):
            self._example = ready["example"]
            _log.info("Try: %s", self._example)
        agents_with_profiles = zip(ready["agents"], ready["profiles"], strict=True)
        self._registrar.update(agent | profile for agent, profile in agents_with_profiles)
        self._schedules.update(LoadedCode(ready["schedules"], ready["modules"]))
        self._heartbeat.beat_now()
        if self._settings.burst:
            self._burst.restart(self._child_pool.children)

    def _report_release(self, child: ChildProcess) -> None:
        """Records a deploy and retries held tasks, if a child's release is new to this worker.

        A restarted child with an unchanged release records no deploy. If it did, a restart on an
        outdated worker would make the old release look like the latest deploy.
        """
        if child.release and child.release != self._release:
            self._release = child.release
            agents = [agent.name for agent in child.agents]
            self._run_in_background(add_deploy(child.release, agents))
            # Start a loop that wakes held tasks, in case the child's code matches their journals.
            if self._held_loop is not None:
                self._held_loop.cancel()
            info = WorkerInfo(
                worker=self._name, queues=child.queues, agents=child.agents, release=child.release
            )
            self._held_tasks = HeldTasks(
                self._engine,
                info,
                started_ms=self._code_since_ms,
                pause_s=2 * self._settings.beat_s,
                on_offers=self._claim_held,
            )
            self._held_loop = self._loops.keep_running(self._held_tasks.run)

    def _claim_held(self) -> None:
        """Tells the children to claim the held tasks that have been offered to this worker.

        Unlike other tasks, these do not wake an idle child through Redis.
        """
        if self._settings.burst:
            self._burst.restart(self._child_pool.children)
            return
        for child in self._child_pool.serving:
            child.send({"do": "claim"})

    def _watch_listeners(self, child: ChildProcess, ready: ReadyEvent) -> None:
        """Starts the heartbeats for the consumer groups of a child's listeners, if it has any."""
        shards = range(self._engine.shards)
        if self._listeners is None:
            if not ready["groups"]:
                return
            with features.loading:
                from coordq.fleet.bus.listeners.heartbeat import ListenerHeartbeat
            self._listeners = ListenerHeartbeat(
                self._engine,
                worker=self._name,
                child_pool=self._child_pool,
                may_restart=self._settings.may_restart,
            )
            for shard in shards:
                self._loops.start(self._listeners.renew(shard))
        self._listeners.add_child(child, ready)
        if not ready["groups"]:
            return
        for shard in shards:
            self._loops.start(self._listeners.extend(child, shard, ready["visibilities_s"]))

    def _log_agents(self, child: ChildProcess) -> None:
        tasks = [task for agent in child.agents for task in agent.tasks]
        tasks = [task for task in tasks if not task.startswith(RESERVED)]
        names = ", ".join(agent.name for agent in child.agents)
        agents = f"{names} ({pluralize(len(tasks), 'task')})"
        queues = ", ".join(child.queues)
        weights = [weight for _, weight in self._settings.queues]
        if len(weights) > 1 and not any(weights):
            in_turns = ",".join(f"{queue}:1" for queue in child.queues)
            queues += f", in strict order (with --queues {in_turns} they take turns)"
        _log.info("%s serves: %s from %s", child.label, agents, queues)

    def _handle(self, message: dict[str, Any]) -> None:
        """Carries out a command that came through Redis."""
        match message.get("do"):
            case "cancel":
                self._cancel(str(message.get("member")), str(message.get("reason", "cancelled")))
            case "drain":
                self._shutdown.advance(ShutdownStage.DRAINING, "requested through Redis")
            case "stop":
                self._shutdown.advance(ShutdownStage.STOPPING, "requested through Redis")
            case "dump":
                self._child_pool.dump()
            case "ping":
                # Tell the sender which children will reply.
                ping_id = str(message.get("id"))
                serving = self._child_pool.serving
                for child in serving:
                    child.send({"do": "ping", "id": ping_id})
                self._reply(ping_id, {"children": [child.index for child in serving]})

    def _cancel(self, member: str, reason: str) -> None:
        for child in self._child_pool.children:
            for claim in child.claims():
                if claim.member == member:
                    child.cancel(claim, reason)

    async def _on_reload(self, changed: list[str]) -> None:
        shown = ", ".join(map(os.path.basename, changed[:CHANGED_FILES_SHOWN]))
        others = " and others" if len(changed) > CHANGED_FILES_SHOWN else ""
        _log.info("reload: %s%s changed", shown, others)
        # Clear the release name, so that the reloaded code counts as a new release, which makes the
        # worker retry held tasks. With `--release`, the name itself would not change.
        self._release = ""
        self._code_since_ms = clock.redis_now_ms()
        self._templates.retire()
        await self._child_pool.replace_all()

    async def _on_template_death(self) -> None:
        """Replaces the children after the `--preload` process that forked them has died.

        The children relied on that process to fork their isolated tasks. Without it, each such task
        would have to import the application again.
        """
        for child in list(self._child_pool.children):
            if child.phase is ChildPhase.SERVING:
                child.send({"do": "drain", "share_slots": True})
                await self._child_pool.replace(child)

    def _reply(self, ping_id: str, facts: dict[str, Any]) -> None:
        self._run_in_background(reply_to_command(ping_id, {"worker": self._name, **facts}))

    def _record_stall(self, child: ChildProcess, age_s: float) -> None:
        detail = f"child {child.index} pid {child.pid} for {format_duration(age_s * 1000)}"
        self._run_in_background(add_event(0, self._name, "worker-stalled", detail))

    def _run_in_background(self, call: Call[Any]) -> None:
        self._background.start(self._child_pool.call_until_answered(call))

    # -- Reporting the worker's status -------------------------------------------------------------

    @property
    def _is_running(self) -> bool:
        return self._shutdown.stage is ShutdownStage.RUNNING and not self._is_surplus

    def _state(self) -> str:
        if not self._is_running:
            return "draining"
        if any(child.stalled for child in self._child_pool.children):
            return "stalled"
        return "running"

    def _info(self) -> WorkerInfo:
        """Returns the worker's entry in the registry.

        Heartbeats resend the entry whenever it changes, so it should stay constant in an idle
        worker.
        """
        totals = self._child_pool.totals()
        settings = self._settings
        loaded = [child for child in self._child_pool.children if child.agents]
        # Describe the newest child, because older children may still run the code from before a
        # reload.
        newest = loaded[-1] if loaded else None
        return WorkerInfo(
            worker=self._name,
            host=self._host,
            pid=os.getpid(),
            state=self._state(),
            zone=settings.zone,
            incarnation=self._heartbeat.incarnation,
            lost=self._heartbeat.lost,
            beat_ms=settings.beat_ms,
            lease_ms=settings.lease_ms,
            drain_ms=round(settings.drain_timeout_s * 1000),
            labels=settings.labels,
            version=coordq.__version__,
            started_ms=self._started_ms,
            gossip=self._gossip.info.get("gossip"),
            health=self._health.address if self._health else None,
            concurrency=settings.concurrency,
            slots=settings.slots,
            processes=settings.processes,
            queues=newest.queues if newest else [name for name, _ in settings.queues],
            agents=newest.agents if newest else [],
            code_version=newest.code_version if newest else "",
            release=newest.release if newest else "",
            running=self._child_pool.running(),
            succeeded=totals.succeeded,
            failed=totals.failed,
            messages_running=self._child_pool.messages_running(),
            messages_ended=totals.messages_ended,
            held_ms=totals.held_ms,
            worked_ms=totals.worked_ms,
            waits=trimmed(totals.waits),
            runs=trimmed(totals.runs),
            parent_memory_bytes=round(rss_mb() * 2**20),
            by_agent=agent_counters.to_counts(totals.by_agent),
            children=[child.status() for child in self._child_pool.children],
        )

    def _gossip_status(self) -> GossipStatus:
        settings = self._settings
        pool = self._child_pool
        agents = [agent for child in pool.children for agent in child.agents]
        return GossipStatus(
            cut_off=self._heartbeat.silent_s() > CUT_OFF_BEATS * settings.beat_s,
            load=pool.running() / settings.slots,
            capabilities=[name for agent in agents for name in agent.capabilities],
        )

    def _health_status(self) -> dict[str, Any]:
        """Returns the answer to health checks."""
        silent_s = self._heartbeat.silent_s()
        children = self._child_pool.children
        alive = [child for child in children if child.alive]
        is_serving = bool(self._child_pool.serving)
        is_stalled = any(child.stalled for child in children)
        is_running = self._is_running
        # Missing children do not make the worker unhealthy while Redis is unreachable, because they
        # cannot be replaced until Redis is back.
        waits_for_redis = silent_s > 2 * self._settings.beat_s
        is_complete = len(alive) >= self._settings.processes or not is_running or waits_for_redis
        is_healthy = is_complete and not is_stalled
        has_lease = silent_s <= self._settings.lease_s
        times = os.times()
        memory_mb = rss_mb() + sum(child.memory_mb for child in children)
        return {
            "healthy": is_healthy,
            "ready": is_healthy and is_running and is_serving and has_lease,
            "worker": self._name,
            "state": self._state(),
            "redis_silent_s": round(silent_s, 3),
            "slots": self._settings.slots,
            "running": self._child_pool.running(),
            "worked_s": self._child_pool.totals().worked_ms / 1000,
            "cpu_s": round(times.user + times.system + self._children_cpu_s, 3),
            "memory_bytes": round(memory_mb * 2**20),
            "children": [child.status().to_json() for child in children],
        }


def _warn_of_typos(served: list[str], named: list[str]) -> None:
    """Warns if a served queue looks like a misspelling of a declared queue that is not served.

    Producers may use any queue, so a queue that no task declares is not suspicious by itself.
    """
    for queue in sorted(set(served) - set(named)):
        if similar := closest(queue, set(named) - set(served), cutoff=TYPO_SIMILARITY):
            _log.warning("no task names the queue %r; did you mean %r?", queue, similar)


def run_until_stopped(settings: WorkerSettings) -> int:
    """Runs a worker until it is told to stop.

    Call it from the main thread, since it handles the signals TERM, INT, QUIT and USR1.

    Returns:
        The exit code: 0 after an orderly end, 1 if the targets cannot be loaded, the parent has
            failed, or the children had to be killed.

    Raises:
        InvalidInput: If a setting is invalid.
        CoordqError: If it cannot connect to Redis.
    """
    settings.check()
    if settings.rq is not None:
        with features.loading:
            from coordq.integrations.rq.requirements import check_settings
        check_settings(settings)
    name = unique_name(settings.name, default="worker")
    logs.configure(name, form=settings.log_format, level=settings.log_level, everything=False)
    open_files.raise_limit(settings.concurrency)
    while True:
        worker = Worker(settings, name=name)
        code = run_main(worker.run())
        if worker.next_settings is None:
            return code
        settings = worker.next_settings
