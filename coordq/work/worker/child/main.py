"""A worker's child process, which claims tasks, runs their handlers and reports the outcomes.

The child is started as `python -m <this module> <name> <socket fd> <claim table fd>`. With
`--preload`, it is instead forked from a process that has already imported the application. `ipc.py`
lists the messages between parent and child.

The child shows that it is alive by regularly writing the time, a *tick*, into the shared claim
table. If the parent dies, the child is an *orphan*, and releases its claims and exits. If Redis
stops answering the parent's heartbeats, the child stops claiming after half a lease. Its handlers
continue until Redis says that their claims are gone. Only the runs that were promised to run alone
are stopped before the lease ends (`containment/exclusive_runs.py`).

A child that needs replacing *retires*: it drains while the parent starts its *successor*.

`parts.py` creates the parts of a child, and `drain.py` ends its work.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
import sys
from collections.abc import Callable
from typing import Final

from coordq.base import clock, features, handler_state
from coordq.base.background_tasks import BackgroundTasks, call_in_own_thread
from coordq.base.settings import current_values as current_settings
from coordq.base.wording import pluralize
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.data_loss import adopt_redis_time
from coordq.engine.redis_url import parse
from coordq.errors import CoordqError, is_error
from coordq.work.handlers import default_client
from coordq.work.process import exit_deadline
from coordq.work.process.main_process import main_runner
from coordq.work.process.outbox_relay import flush_outboxes
from coordq.work.worker import ipc
from coordq.work.worker.child.backend.redis_waits import WaitingAsyncEngine
from coordq.work.worker.child.claiming.task_consumer import COULD_NOT_CLAIM
from coordq.work.worker.child.containment import forks
from coordq.work.worker.child.containment.event_loop import run_until_done
from coordq.work.worker.child.containment.exclusive_runs import ExclusiveRuns
from coordq.work.worker.child.containment.process_exit import exit_now, force_exit_later
from coordq.work.worker.child.containment.stuck_runs import StuckRuns
from coordq.work.worker.child.drain import ChildDrain
from coordq.work.worker.child.parts import ChildParts
from coordq.work.worker.child.startup.application import LoadedApplication, load_agents
from coordq.work.worker.child.startup.catalog_publisher import RENEW_S
from coordq.work.worker.child.startup.name_conflicts import register_names
from coordq.work.worker.child_start import ChildStart, start_child
from coordq.work.worker.ipc import IPCConnection
from coordq.work.worker.shared_claim_table import CounterField

TERM_EXIT_S: Final = 10.0
"""After SIGTERM, a child forces its own exit this long after the drain timeout has passed."""
POLL_S: Final = 0.05
DJANGO_OUTBOX_S: Final = 10.0
"""How often a child looks for tasks that were left in Django's outbox."""
MEMORY_CHECK_TICKS: Final = 4
"""The number of calls of `_tick` between two checks of the child's memory use."""

_log = logging.getLogger("coordq.worker")


class ChildMain:
    """Runs one child of a worker, and follows its parent's commands. Needs a running event loop.

    Args:
        template: See `run_child`.
        has_own_process: False if the child is a thread in the process of a test. It then handles
            no signals, never ends the process, and leaves Django's outbox alone, since the test may
            forbid or count database queries.
    """

    def __init__(
        self,
        start: ChildStart,
        application: LoadedApplication,
        *,
        template: socket.socket | None = None,
        has_own_process: bool = True,
    ) -> None:
        self._settings = start.settings
        self._application = application
        self._template = template
        self._has_own_process = has_own_process
        self._parent: IPCConnection[ipc.ChildEvent, ipc.ParentCommand] = IPCConnection(start.socket)
        self._closing = asyncio.Event()
        """Set when the child should stop claiming, and let its handlers finish."""
        self._stopping = asyncio.Event()
        """Set when the child should cancel its handlers."""
        self._has_read_outbox = asyncio.Event()
        """Set once the child has looked into Django's outbox, or if the application has none."""
        self._shares_slots = False
        """Whether this child's replacement may use only the slots that this child has vacated.

        Set when the child drains because of `max_tasks`, `max_rss_mb` or a stuck run, or because
        the spawner no longer needs the worker.
        """
        self._reservation: ipc.ReserveCommand | None = None
        """The parent's last "reserve" message, with the slots that older children still occupy."""
        self._is_serving = False
        self._ticks = 0
        self._background = BackgroundTasks(self._on_failure)
        self._failed = False
        parts = self._parts = ChildParts(start, application, self._parent, self._background)
        recycle = self._recycle if has_own_process else None
        self._stuck_runs = StuckRuns(parts, self._background, self._stopping, recycle)
        self._exclusive_runs = ExclusiveRuns(parts)
        self._drain = ChildDrain(parts, has_own_process=has_own_process)

    async def run(self) -> int:
        """Runs tasks until told to stop; returns the exit code."""
        parts = self._parts
        self._background.start(self._listen())
        if self._has_own_process:
            self._watch_signals()
        engine = await self._connect()
        if engine is None:
            self._parent.send({"event": "bye"})
            await self._parent.flush()
            return 0
        parts.engine = engine
        handler_state.task_namespace.set(engine.namespace)
        try:
            schedules = self._application.schedules()
            await self._register_names()
            await parts.set_up(self._template, on_start=self._on_start, on_failure=self._on_failure)
        except Exception as error:  # noqa: BLE001 - raised by a hook or type hint of the user's
            if not isinstance(error, CoordqError):
                _log.error("the application could not be started", exc_info=error)
            self._parent.send(_broken_message(error))
            await self._parent.flush()
            return 1
        parts.redis_waits.loop_needed_in_s = self._exclusive_runs.next_stop_in_s
        parts.executor.may_have_lost = self._exclusive_runs.may_have_lost
        self._background.start(self._keep_names_registered())
        self._background.keep_running(self._send_django_outbox)
        self._tick()
        self._parent.send(parts.ready_message(schedules))
        if not self._closing.is_set():
            self._is_serving = True
            self._reserve_slots()
            for consumer in parts.consumers:
                await consumer.start()
            if parts.messages:
                await parts.messages.start()
            await self._closing.wait()
            await self._drain.run(self._stopping, shares_slots=self._shares_slots)
        return await self._close()

    async def _connect(self) -> AsyncEngine | None:
        """Waits for Redis without a timeout. Returns None if the child is told to end first."""
        parts = self._parts
        address = parse(self._settings.url, namespace=self._settings.namespace)
        engine = WaitingAsyncEngine(address, parts.redis_waits, name=f"coordq:{parts.name}")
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

    async def _register_names(self) -> None:
        """Registers this worker's task names in Redis.

        Raises InvalidInput (name-conflict) if a live worker uses one of them for a different
        function.
        """
        parts = self._parts
        try:
            await register_names(parts.engine, parts.worker_name, self._application.manifest)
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

    async def _send_django_outbox(self) -> None:
        if not self._has_own_process or "coordq.integrations.django.models" not in sys.modules:
            self._has_read_outbox.set()
            return
        with features.loading:
            from coordq.integrations.django.outbox import is_enabled, send_late_tasks
        while not self._closing.is_set():
            try:
                await call_in_own_thread(send_late_tasks, self._parts.engine.namespace)
            finally:
                self._has_read_outbox.set()
            if not is_enabled():  # Any rows were from before the setting changed.
                return
            await asyncio.sleep(DJANGO_OUTBOX_S)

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
                self._parts.executor.draining.set_deadline(self._settings.drain_timeout_s)
            self._parts.executor.draining.set()

    async def _listen(self) -> None:
        """Handles the parent's messages, and stops the child when the parent is gone."""
        async for message in self._parent.messages("do"):
            self._handle(message)
        if not self._stopping.is_set():
            _log.warning("the parent process has died: releasing all claims")
            self._parts.executor.shutdown_cause = "the main process of its worker had died"
        self._drain.is_orphan = True
        self._stopping.set()
        self._closing.set()

    def _handle(self, message: ipc.ParentCommand) -> None:  # noqa: C901, PLR0912 - one case for each command
        match message["do"]:
            case "cancel":
                active = self._parts.slots.active.get(message["member"])
                if active is not None:
                    self._parts.runner.cancel(active, message["reason"])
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
                self._stuck_runs.interrupt_neighbours(message["reason"])
            case "ping":
                self._parent.send({"event": "pong", "id": message["id"]})
            case "clock":
                adopt_redis_time(message["offset_ms"])
            case "dump":
                self._parts.executor.log_stacks()
            case "claim":
                for consumer in self._parts.consumers:
                    consumer.request_claim()
            case "revoked":
                self._parts.runner.start_prefetched()
            case "check":
                self._background.start(self._report_idle(message["round"]))
            case "turn":
                self._background.start(self._parts.suspects.take_turn(message))
            case "reserve":
                self._reservation = message
                self._reserve_slots()

    def _reserve_slots(self) -> None:
        """Leaves one slot unused for each busy slot in the children that this child replaces."""
        parts = self._parts
        if self._reservation is None or not self._is_serving:
            return
        parts.slots.held_by_predecessors = self._reservation["tasks"]
        parts.slots.update_waiters()
        for consumer in parts.consumers:
            # Send a claim call to learn when the next delayed task is due. The child that this one
            # replaces may have just scheduled a retry, and Redis does not announce that.
            consumer.request_claim()
        if parts.messages:
            parts.messages.set_held_by_predecessors(self._reservation["listeners"])

    async def _report_idle(self, round_number: int) -> None:
        """Tells the parent once this child has no tasks and none are ready. Used with `--burst`."""
        parts = self._parts
        await self._has_read_outbox.wait()
        while True:
            await parts.slots.wait_until_empty()
            try:
                # First deliver the pending updates between shards, because they may make tasks
                # ready.
                relayed = await flush_outboxes(parts.engine)
            except CoordqError:
                relayed = COULD_NOT_CLAIM
            tasks_seen = [await consumer.probe() for consumer in parts.consumers]
            work_seen = [relayed, *tasks_seen]
            if COULD_NOT_CLAIM in work_seen:
                await asyncio.sleep(POLL_S)
            elif not any(work_seen) and not parts.slots.busy:
                break
        self._parent.send({"event": "idle", "round": round_number, "started": parts.runner.started})

    def _on_failure(self, error: BaseException) -> None:
        """Stops the child after a background task has failed. The parent starts a new one."""
        _log.critical("a background task failed, so the child is exiting", exc_info=error)
        self._failed = True
        self._stopping.set()
        self._closing.set()

    def _on_start(self) -> None:
        runner = self._parts.runner
        runner.write_counters()
        if self._parts.recycling.reached(runner.tasks_started):
            self._recycle(f"it has started {pluralize(runner.tasks_started, 'task')}")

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
            self._stuck_runs.report_slots()

    def _retire(self, reason: str) -> None:
        """Asks the parent to start a replacement for this child, and begins to drain."""
        if not self._closing.is_set():
            self._parent.send({"event": "retiring", "reason": reason})
            self._closing.set()

    # -- Periodic checks in the child process ------------------------------------------------------

    def _tick(self) -> None:
        """Tells the parent that the event loop is responsive, and runs periodic checks."""
        parts = self._parts
        asyncio.get_running_loop().call_later(self._settings.tick_s, self._tick)
        parts.claim_table.put(CounterField.TICK, int(clock.monotonic() * 1e9))
        parts.runner.write_times()
        parts.runner.write_counters()
        if parts.metrics:
            parts.metrics.report()
        self._ticks += 1
        parts.redis_waits.extend_timeouts()
        for consumer in parts.consumers:
            self._exclusive_runs.stop_if_silent(consumer.shard)
        if parts.messages:
            parts.messages.write_counters()
            parts.messages.stop_ordered_if_expired()
            parts.messages.return_stale_prefetch()
        if self._ticks % MEMORY_CHECK_TICKS == 0 and (reason := parts.recycling.memory_excess()):
            self._recycle(reason)
        # Check for stuck runs, unless the process is already exiting and has left its outcomes for
        # the parent to commit.
        if not parts.runner.withholds_outcomes:
            self._stuck_runs.check(shares_slots=self._shares_slots)

    # -- Shutting down the child process -----------------------------------------------------------

    async def disconnect(self) -> None:
        """Closes the connections, for a child whose process does not exit."""
        self._parent.close()
        if hasattr(self._parts, "engine"):
            await self._parts.engine.close()

    async def _close(self) -> int:
        """Sends the last counters, closes the parts of the child, and returns the exit code."""
        parts = self._parts
        self._background.cancel()
        await parts.stop_reporting()
        self._parent.send({"event": "bye"})
        await self._parent.flush()
        if parts.running_keys() and self._has_own_process:
            # Handlers that did not stop would keep the process alive.
            exit_now(int(self._failed))
        await parts.close()
        if self._drain.is_orphan:
            await self._drain.kill_subprocesses()
        return int(self._failed)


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

    async def run() -> int:
        return await ChildMain(start, application, template=template).run()

    with main_runner(_loop_factory()) as runner:
        code = 1
        try:
            code = run_until_done(runner.get_loop(), run(), threads=settings.pool_size)
        finally:
            force_exit_later(code)
        return code


if __name__ == "__main__":
    sys.exit(main(sys.argv))
