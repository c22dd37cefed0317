"""A real worker in threads of the calling process."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, Self

from coordq._sync.client import Client
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.durations import Duration, as_seconds
from coordq.client import AsyncClient
from coordq.errors import InvalidOption, WaitTimeout, invalid_agent
from coordq.testing.child_thread import ChildThread
from coordq.work.handlers.agent import Agent
from coordq.work.process.shutdown import ShutdownStage
from coordq.work.tasks import arguments
from coordq.work.tasks.catalog import cache as async_cache
from coordq.work.tasks.catalog._sync import cache as sync_cache
from coordq.work.worker.child.startup.loader import distinct_agents
from coordq.work.worker.child_process import ChildProcess
from coordq.work.worker.ipc import ChildEvent
from coordq.work.worker.settings import WorkerSettings, unique_name
from coordq.work.worker.worker import Worker

LEASE_S: Final = 3600.0
"""The task lease, which is long enough to survive a pause in a debugger."""


class InProcessWorker:
    """Runs tasks, flows and listeners while a `with` or `async with` block lasts.

    It runs the code of `coordq worker`, with threads in place of the parent process and one child
    process. So handlers see what the test has patched, and `fake://` works. Async handlers run on
    an event loop of the worker, not on the test's. The worker changes neither signal handlers nor
    logging, and fires no schedules. A sync handler that ignores its timeout or a cancel cannot be
    killed. It keeps its slot until it returns, and the worker logs a warning. At the end of the
    block, its thread is left behind.

    Unlike a real worker, it replays a task after each wait, so that the test reveals code that is
    not safe to replay. Its release (the code version that it reports) is always `test`.

    It does not change the environment, so set COORDQ_URL and COORDQ_NAMESPACE if handlers
    start threads or subprocesses that connect by themselves.

    Delays take real time, unless you call `client.tasks.retry(handle.id)`. `on_end` hooks run in
    the background, so wait for their effects inside the block. The URL `fake://`, a Redis in
    memory, needs the extra `fake`.

    A task with `isolation="process"` has its own process, which sees no mocks. Any other handler
    that crashes its process ends the test run. To test that, or a handler that blocks forever,
    start `coordq worker` as a subprocess.

    The check for repeated effects misses `sqlite3` connections that were opened before the first
    replay.

    Args:
        client: The worker uses the same Redis, namespace and store, with connections of its own.
        queues: The queues to serve, in strict order of priority. If omitted, `default` and the
            queues that the tasks name take turns.
        concurrency: How many tasks run at once. Defaults to 16.
        drain_timeout: Seconds for which running tasks may continue when the block ends. Defaults to
            5.

    Raises:
        InvalidOption: An option is not valid.
        InvalidInput: An agent is not valid (`invalid-agent`).
        CoordqError: On entering, any error of `coordq.connect`.
    """

    def __init__(
        self,
        client: Client | AsyncClient,
        /,
        *agents: Agent,
        queues: Sequence[str] | None = None,
        concurrency: int = 16,
        drain_timeout: Duration = 5.0,
    ) -> None:
        _check_arguments(client, agents)
        self._agents = distinct_agents(list(agents))
        queue_names = [queues] if isinstance(queues, str) else list(queues or ())
        if queues is not None and not queue_names:
            raise InvalidOption(
                "queues= is empty: name a queue, or leave it out to serve all.", option="queues"
            )
        self._settings = WorkerSettings(
            targets=(),
            url=client.engine.address.url,
            namespace=client.namespace,
            consensus=client.consensus_url,
            # Queues without a weight (None) are served in strict order.
            queues=tuple((name, None) for name in queue_names),
            concurrency=concurrency,
            drain_timeout_s=as_seconds(drain_timeout),
            lease_s=LEASE_S,
            stall_after_s=LEASE_S,
            may_restart=False,
            max_cached_runs=0,
            # Use a fixed release (code version). The default is a hash of the code, and computing
            # that hash would read every module of the test suite.
            release="test",
        )
        self._settings.check(needs_targets=False)

    def __enter__(self) -> Self:
        self._thread = _WorkerThread(self._settings, self._agents)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._thread.stop(ShutdownStage.DRAINING)

    async def __aenter__(self) -> Self:
        return await asyncio.to_thread(self.__enter__)

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self.__exit__)


def run_burst(
    client: Client | AsyncClient,
    /,
    *agents: Agent,
    queues: Sequence[str] | None = None,
    concurrency: int = 16,
    timeout: Duration | None = 60.0,
) -> None:
    """Runs an InProcessWorker until no task is ready or running, like `coordq worker --burst`.

    It blocks, even with an async client. It does not wait for suspended tasks, or for tasks and
    retries that are scheduled for later. A handler's error is not raised here, but when the test
    asks for the task's `result`.

    It calls the `on_end` hooks of the ended tasks before it returns.

    Args:
        timeout: Seconds after which the worker is stopped. None means no limit. Defaults to 60.

    Raises:
        WaitTimeout: The timeout has passed.
        CoordqError: Any error of `InProcessWorker`.
    """
    limit = arguments.timeout("timeout", timeout)
    worker = InProcessWorker(client, *agents, queues=queues, concurrency=concurrency)
    thread = _WorkerThread(replace(worker._settings, burst=True), worker._agents)  # noqa: SLF001 - internal API
    thread.start()
    try:
        if wait([thread.ended], limit).not_done:
            raise WaitTimeout(
                f"The worker still had tasks after {limit:g} s and was stopped. Look at"
                " client.tasks.list(), or pass a longer timeout=."
            )
    finally:
        thread.stop(ShutdownStage.STOPPING)


def _check_arguments(client: object, agents: Sequence[object]) -> None:
    has_agents = agents and all(isinstance(agent, Agent) for agent in agents)
    if not (isinstance(client, Client | AsyncClient) and has_agents):
        type_names = ", ".join(type(argument).__name__ for argument in (client, *agents))
        raise InvalidOption(f"A worker takes a client and one or more agents, not ({type_names}).")


class _WorkerThread(Worker):
    """Runs the code of a worker's parent process in a thread.

    Another thread calls `start` and `stop`.
    """

    _fires_schedules = False  # a test must not depend on the time of day

    def __init__(self, settings: WorkerSettings, agents: list[Agent]) -> None:
        name = unique_name("test", default="test")
        super().__init__(settings, name=name, spawn=partial(ChildThread.start, agents))
        self._thread: threading.Thread
        self._serving: Future[asyncio.AbstractEventLoop] = Future()
        self._registered: Future[None] = Future()
        self.ended: Future[int] = Future()

    def start(self) -> None:
        """Starts the thread, and waits until the worker is ready and its agents are registered."""
        self._thread = BackgroundTasks.start_thread(self._main, name=f"coordq:{self._name}")
        either: list[Future[Any]] = [self._registered, self.ended]
        wait(either, return_when=FIRST_COMPLETED)
        if not self._serving.done():
            self.ended.result()  # raises the error of the thread, if it had one
            raise invalid_agent(f"The worker did not start: {self._child_pool.failure}")

    def stop(self, stage: ShutdownStage) -> None:
        """Advances the worker's shutdown to `stage`, and waits until its thread has ended."""
        with suppress(RuntimeError):  # The loop is closed if the worker has already exited.
            loop = self._serving.result()
            loop.call_soon_threadsafe(self._shutdown.advance, stage, "the test is over")
        self._thread.join()
        self.ended.result()

    def _main(self) -> None:
        try:
            self.ended.set_result(asyncio.run(self.run()))
        except BaseException as error:  # noqa: BLE001 - raised by `start` or `stop`
            self.ended.set_exception(error)

    def _on_message(self, child: ChildProcess, message: ChildEvent) -> None:
        super()._on_message(child, message)
        if message["event"] == "ready" and not self._serving.done():
            # Clear the catalog caches, so that the test's next enqueue sees this worker's tasks.
            async_cache.clear_caches()
            sync_cache.clear_caches()
            self._serving.set_result(asyncio.get_running_loop())
            self._loops.start(self._report_registration())

    async def _report_registration(self) -> None:
        await self._registrar.has_tried.wait()
        self._registered.set_result(None)

    def _watch_signals(self) -> None:
        """Does nothing, since the test's process keeps its own OS signal handlers."""
