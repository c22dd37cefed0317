"""The child process that runs RQ jobs, one at a time. RQ sees each child as one worker.

The parent process and its messages (`worker/ipc.py`) are the same as for ordinary tasks. The main
thread runs RQ's work loop. A second thread handles the parent's messages and monitors the job, and
a third thread runs the scheduler.

A *horse* is the process that RQ forks for one job. In *burst* mode the worker exits when no job is
left. To detect that, the parent repeatedly asks all children whether they are idle. Each such poll
is a numbered *round*.
"""

from __future__ import annotations

import gc
import logging
import os
import re
import select
import signal
import sys
import threading
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Final

from rq import Queue
from rq.command import parse_payload
from rq.exceptions import InvalidJobOperation
from rq.job import Job
from rq.worker import DequeueStrategy, WorkerStatus

from coordq.base import clock, metrics
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.masking import mask_keywords
from coordq.base.settings import rq_url
from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import CoordqError
from coordq.integrations.rq.calls import TASK_NAME
from coordq.integrations.rq.connection import (
    ForkReadyPool,
    Pipeline,
    RedisError,
    check_rq_keys,
    check_same_database,
    open_rq_redis,
)
from coordq.integrations.rq.worker import application, databases, frameworks, horse
from coordq.integrations.rq.worker.claiming_worker import ClaimingWorker, JobRun, KillReason
from coordq.integrations.rq.worker.job_claims import (
    AGENT_NAME,
    CommitRefused,
    JobClaims,
    task_queue_of,
)
from coordq.integrations.rq.worker.job_scheduler import JobScheduler
from coordq.work.handlers import default_client
from coordq.work.tasks.queues.worker_info import AgentInfo
from coordq.work.worker import ipc
from coordq.work.worker.child.containment.process_exit import exit_now, force_exit_later
from coordq.work.worker.child_metrics import ChildMetrics
from coordq.work.worker.child_start import ChildStart, start_child
from coordq.work.worker.recycling import RecyclingLimits
from coordq.work.worker.shared_claim_table import CounterField

RQ_REPLY_TIMEOUT_S: Final = 415.0
"""The socket timeout, which is the same as in `rq worker`.

It is long because jobs may run blocking Redis commands.
"""
SCHEDULER_INTERVAL_S: Final = 0.5
REDIS_TIMEOUT_S: Final = 3.0
"""How long the main thread waits for Redis before it checks whether it should stop."""
_KILL_TEXTS: Final = {
    "lost": "its claim is lost, or it must run alone and no heartbeat is answered",
    "cancelled": "its task is cancelled",
    "shutdown": "the worker shuts down",
    "timeout": "it is blocked past its timeout",
}

_log = logging.getLogger("coordq.worker")


class ChildWorker(ClaimingWorker):
    """Adapts RQ's worker to running as a child process of a coordq worker."""

    child: RQChildMain
    _heartbeat_due = 0.0

    def _install_signal_handlers(self) -> None:
        signal.signal(signal.SIGTERM, lambda *_: self.child.on_term())

    def handle_payload(self, message: Any) -> None:
        """Handles an RQ command.

        `shutdown` goes to the parent process, to stop the whole worker.
        """
        try:
            if parse_payload(message)["command"] == "shutdown":
                self.child.send({"event": "shutdown"})
            else:
                super().handle_payload(message)
        except Exception as error:  # noqa: BLE001 - or no later command would be read
            _log.warning("a command for RQ's worker is ignored: %r", error)

    def heartbeat(self, timeout: int | None = None, pipeline: Pipeline | None = None) -> None:
        """Sends a heartbeat. The heartbeats after each job are throttled to one per second."""
        if timeout is None and pipeline is None:
            if clock.monotonic() < self._heartbeat_due:
                return
            self._heartbeat_due = clock.monotonic() + 1
        super().heartbeat(timeout, pipeline)

    def set_state(self, state: str, pipeline: Pipeline | None = None) -> None:
        """Sets the worker's state in RQ.

        The state "idle" is not written between jobs, but only after a claim attempt has found no
        job.
        """
        if state != WorkerStatus.IDLE or self.job_run is None:
            super().set_state(state, pipeline)

    def fork_work_horse(self, job: Job, queue: Queue) -> None:
        """Forks the job's process, after opening a Redis connection for it to inherit."""
        if isinstance(pool := self.connection.connection_pool, ForkReadyPool):
            pool.before_fork()
        super().fork_work_horse(job, queue)

    def perform_job(self, *args: Any, **kwargs: Any) -> bool:
        """Runs a job and its callbacks, in the context of the Flask application if there is one."""
        path = self.child.flask_path
        with frameworks.flask_context(path) if path else nullcontext():
            return super().perform_job(*args, **kwargs)

    def _using_spare(self) -> AbstractContextManager[None]:
        """Returns a context manager in which a job's process uses its inherited connection.

        That connection is only for RQ's bookkeeping. Jobs and callbacks open their own.
        """
        pool = self.connection.connection_pool
        if self.is_horse and isinstance(pool, ForkReadyPool):
            return pool.using_spare()
        return nullcontext()

    def prepare_job_execution(self, *args: Any, **kwargs: Any) -> None:
        with self._using_spare():
            super().prepare_job_execution(*args, **kwargs)

    def handle_execution_ended(self, job: Job, queue: Queue, heartbeat_ttl: int) -> None:
        with self._using_spare():
            super().handle_execution_ended(job, queue, heartbeat_ttl)

    def handle_job_success(self, *args: Any, **kwargs: Any) -> None:
        with self._using_spare():
            super().handle_job_success(*args, **kwargs)

    def unsubscribe(self) -> None:
        """Does nothing, because RQ's version may wait a minute for its PubSub thread.

        That thread ends anyway when the process exits.
        """

    def on_idle(self) -> None:
        self.child.on_idle()

    def log_start(self, job: Job, queue: Queue) -> None:
        _log.info("%s: %s (%s)", queue.name, mask_keywords(job.description or ""), job.id)

    def execute_job(self, job: Job, queue: Queue) -> None:
        """Runs a job and logs its success.

        The log line is written by the worker, not by the job's forked process. Logging there would
        be slower, because it touches memory pages that then have to be copied.
        """
        began = clock.monotonic()
        succeeded = self.claims.succeeded
        super().execute_job(job, queue)
        took_s = clock.monotonic() - began
        has_succeeded = self.claims.succeeded > succeeded
        metrics.record_run(TASK_NAME, "succeeded" if has_succeeded else "failed", took_s)
        if has_succeeded:
            _log.info("%s: Job OK (%s) in %.3f s", queue.name, job.id, took_s)
        self.child.on_job_end()

    @property
    def is_draining(self) -> bool:
        """Whether the worker has stopped taking new jobs."""
        return self._stop_requested

    def drain(self) -> None:
        """Stops the worker after the current job. Any thread may call this."""
        self._stop_requested = True
        self.claims.wake()


class RQChildMain:
    """Sets up and runs a child process for RQ jobs. Raises CoordqError or RedisError."""

    def __init__(self, start: ChildStart, engine: Engine) -> None:
        settings = start.settings
        rq = start.settings.rq
        assert rq is not None
        self._start = start
        self._settings = settings
        self._rq = rq
        self.flask_path = rq.flask
        self._claims = JobClaims(
            engine,
            start.claim_table,
            name=start.name,
            lease_ms=settings.lease_ms,
            attempts=rq.attempts,
            release_name=settings.release,
        )
        connection = open_rq_redis(engine, reply_timeout_s=RQ_REPLY_TIMEOUT_S)
        check_rq_keys(connection, engine.namespace)
        # Replace special characters in the worker name. RQ dashboards put the name in URLs, and
        # their routes often reject dots and slashes.
        name = re.sub(r"[^A-Za-z0-9_-]", "-", start.name)
        other_url = rq_url()
        # For Django and Flask projects, find_redis.py has already checked the database.
        if other_url and not (rq.django or rq.flask):
            check_same_database(connection, other_url, shown=engine.address.shown)
        self._worker = application.build_worker(ChildWorker, rq, connection, name=name)
        self._worker.claims = self._claims
        self._worker.child = self
        self._pid = os.getpid()
        self._sqlalchemy_pools = databases.find_sqlalchemy_pools()
        os.register_at_fork(before=self._before_fork)
        self._worker.get_redis_server_version()
        # Log these warnings only in the worker's first child process, whose name ends with "/0.0".
        if start.name.endswith("/0.0"):
            application.warn_of_unknown_queues(self._worker, engine.address.shown)
            frameworks.warn_of_own_rqworker()
        self._scheduler = JobScheduler(
            application.queues_on(self._worker, open_rq_redis(engine)),
            name=name,
            lease_s=settings.lease_s,
            on_lead=self._claims.renew_started,
        )
        self._recycling = RecyclingLimits(settings.max_tasks, settings.max_rss_mb)
        self._ended = threading.Event()
        self._stop_at = float("inf")
        """The monotonic time at which a shutdown interrupts the running job."""
        self._last_cancel: tuple[str, str] = ("", "")
        """The parent process's most recent cancellation, as (claim key, reason)."""
        self._asked_round = 0
        """The number of the parent process's latest "are you idle?" request, in burst mode."""
        self._checked_round = 0
        """The number of the parent process's latest "are you idle?" request.

        It is recorded just before each claim attempt. If the attempt finds no job, this process
        answers that request with "idle".
        """
        self._answered_round = 0

    def run(self) -> int:
        """Runs jobs until told to stop. Returns the exit code."""
        # In burst mode, the worker exits once the queues are empty. So enqueue all due jobs first.
        while self._scheduler.run_once() and self._settings.burst:
            pass
        self.send(self._ready_message())
        BackgroundTasks.start_thread(self._follow_parent)
        scheduling = BackgroundTasks.start_thread(self._schedule)
        # Exclude existing objects from garbage collection. A collection in a job's forked process
        # would write to them, and so force copies of the shared memory pages.
        gc.freeze()
        strategy = DequeueStrategy.ROUND_ROBIN if self._rq.fair else DequeueStrategy.DEFAULT
        level = self._settings.log_level.replace("info", "warning")  # ChildWorker logs jobs itself.
        # A log level that the application has set takes precedence.
        if chosen := logging.getLogger("rq.worker").level:
            level = logging.getLevelName(chosen)
        try:
            self._worker.work(logging_level=level, dequeue_strategy=strategy)
        except RedisError as error:
            _log.warning("RQ's record of this worker cannot be written: %s", error)
        self._ended.set()
        scheduling.join(1.0)
        self._claims.write_counters()
        if not self._worker.is_draining:
            return 1
        self.send({"event": "bye"})
        return 0

    def send(self, message: ipc.ChildEvent) -> None:
        """Sends a message to the parent process."""
        ipc.send(self._start.socket, message)

    def _ready_message(self) -> ipc.ReadyEvent:
        agent = AgentInfo(AGENT_NAME, tasks=[TASK_NAME])
        return {
            "event": "ready",
            "agents": [agent.to_json()],
            "profiles": [{}],
            "release": self._claims.release_name,
            "queues": [task_queue_of(queue) for queue in self._worker.queues],
            "schedules": {},
            "modules": {},
            "groups": [],
            "example": "",
        }

    def _schedule(self) -> None:
        """Enqueues scheduled jobs until the process ends. It runs in a thread of its own."""
        pause_s = SCHEDULER_INTERVAL_S
        while not self._ended.wait(pause_s):
            try:
                pause_s = 0 if self._scheduler.run_once() else SCHEDULER_INTERVAL_S
            except Exception:  # noqa: BLE001 - raised by a job class of the user's
                _log.exception("scheduled jobs could not be enqueued")
                pause_s = self._settings.beat_s
        self._scheduler.resign()

    # -- Methods that run in the main thread -------------------------------------------------------

    def on_idle(self) -> None:
        """Tells the parent process that this process is idle, if the parent has asked.

        To be sure that the answer is current, this process first makes one more attempt to claim a
        job. It answers only if that attempt finds nothing.
        """
        if self._checked_round != self._answered_round:
            self._answered_round = self._checked_round
            started = self._claims.started
            self.send({"event": "idle", "round": self._checked_round, "started": started})
        if self._asked_round != self._checked_round:
            self._checked_round = self._asked_round
            self._claims.wake()

    def _before_fork(self) -> None:
        """Closes database connections before a fork, unless a running job may be using them."""
        run = self._worker.job_run
        if os.getpid() == self._pid and not (run and run.in_worker):
            databases.close_connections(self._sqlalchemy_pools)

    def on_job_end(self) -> None:
        """Requests a new child process if this one ran too many jobs or uses too much memory."""
        if self._recycling.reached(self._claims.started):
            self._retire(f"it has started {self._claims.started} jobs")
        elif reason := self._recycling.memory_excess():
            self._retire(reason)

    def on_term(self) -> None:
        """Handles a SIGTERM sent to this child process by exiting after the current job."""
        self._stop_at = min(self._stop_at, clock.monotonic() + self._settings.drain_timeout_s)
        self._retire("it was asked to end")

    def _retire(self, reason: str) -> None:
        """Asks the parent process for a replacement, and exits after the current job."""
        if not self._worker.is_draining:
            self.send({"event": "retiring", "reason": reason})
            self._worker.drain()

    # -- Methods that run in the thread that listens to the parent process -------------------------

    def _follow_parent(self) -> None:
        """Handles messages from the parent process, reports counters, and monitors the job."""
        poll = select.poll()
        poll.register(self._start.socket, select.POLLIN)
        child_metrics = ChildMetrics(self.send)
        if self._settings.health_port is not None:
            child_metrics.announce([TASK_NAME])
        while not self._ended.is_set():
            if poll.poll(self._settings.tick_s * 1000):
                try:
                    message = ipc.receive(self._start.socket)
                except OSError:
                    message = None
                if message is None:
                    _log.warning("the parent process has died: returning the job to its queue")
                    poll.unregister(self._start.socket)
                self._handle(message or {"do": "stop"})
            self._start.claim_table.put(CounterField.TICK, int(clock.monotonic() * 1e9))
            self._claims.write_counters()
            if self._settings.health_port is not None:
                child_metrics.report()
            self._watch_job()

    def _handle(self, message: ipc.ParentCommand) -> None:
        match message["do"]:
            case "cancel":
                self._last_cancel = (message["member"], message["reason"])
            case "drain":
                self._worker.drain()
            case "stop":
                self._stop_at = 0.0
                self._worker.drain()
            case "ping":
                self.send({"event": "pong", "id": message["id"]})
            case "check":
                self._asked_round = message["round"]
                self._claims.wake()

    def _watch_job(self) -> None:
        """Kills the running job if `_reason_to_kill` finds a reason.

        The kill is repeated on every call, because a new process may have been forked for the job.
        """
        run = self._worker.job_run
        if run is None:
            return
        reason = self._reason_to_kill(run)
        if not reason:
            return
        if not run.kill_reason:
            _log.warning("job %s is killed: %s", run.job.id, _KILL_TEXTS[reason])
        run.kill(reason)
        # The job was not forked, so the only way to stop it is to end this process.
        if run.in_worker:
            if reason == "shutdown":
                with suppress(CommitRefused, CoordqError, InvalidJobOperation, RedisError):
                    self._worker.return_to_rq(run)
                    self._claims.finish()
            exit_now(1)

    def _reason_to_kill(self, run: JobRun) -> KillReason:
        """Returns the reason to kill the running job now, or "" if it may continue."""
        now = clock.monotonic()
        cancelled_key, reason = self._last_cancel
        if cancelled_key == run.claim.key:
            return "lost" if reason == "lost" else "cancelled"
        is_silent = self._start.claim_table.unconfirmed_s(0) > self._settings.safe_silence_s
        if is_silent and run.claim.is_exclusive:
            return "lost"
        if now >= self._stop_at:
            return "shutdown"
        return "timeout" if 0 < horse.deadline() < now else ""


def main(argv: list[str]) -> int:
    """Runs the child process and returns its exit code."""
    start = start_child(argv)
    if start is None:
        return 0
    settings = start.settings
    for handler in logging.getLogger().handlers:  # Never fork while another thread is logging.
        os.register_at_fork(before=handler.acquire, after_in_parent=handler.release)
    # Configure the client for jobs that call `delay`. Django projects use their own settings.
    if settings.rq is not None and not settings.rq.django:
        default_client.worker_options.update(
            url=settings.url, namespace=settings.namespace, consensus=settings.consensus
        )
    try:
        connection_name = f"coordq:{start.name}"
        engine = open_engine(settings.url, namespace=settings.namespace, name=connection_name)
        engine.limit_only_retries(REDIS_TIMEOUT_S)
        child = RQChildMain(start, engine)
        default_client.export_worker_address()
    except CoordqError as error:
        ipc.send(start.socket, {"event": "broken", "code": error.code, "message": error.message})
        code = 1
    except RedisError as error:
        _log.error("RQ's worker cannot start: %s", error)
        code = 1
    else:
        code = child.run()
    force_exit_later(code)
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv))
