"""The state of an InlineRunner, and the hooks that clients call through `base/inline.py`."""

from __future__ import annotations

import atexit
import os
import secrets
import shutil
import sys
import tempfile
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

from coordq._sync.client import Client
from coordq.base import handler_state, inline, settings
from coordq.client import AsyncClient
from coordq.connection import connect
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.embedded.data_dir import temporary_url
from coordq.engine.engine_base import EngineBase
from coordq.engine.redis_url import RedisURL, parse
from coordq.errors import CoordqError, Refused
from coordq.testing.inline_threads import InlinePool, run_in_this_thread, run_on_this_loop
from coordq.testing.inline_timers import Timers
from coordq.testing.inline_worker import InlineWorker, KnownAgents, WorkerActivity
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.default_client import configured_options
from coordq.work.handlers.handler import Handler
from coordq.work.tasks.enqueue_hooks import OutgoingTask
from coordq.work.tasks.results.completion import CompletionKind
from coordq.work.worker.child.startup.catalog_publisher import CatalogPublisher

if TYPE_CHECKING:
    from coordq.testing.inline_runner import InlineRunner

_active: Final[list[InlineHooks]] = []
"""The stack of entered runners. Only the innermost runner is in effect."""
_environment: Final = ExitStack()
"""Restores the environment variables that the innermost runner has overridden."""


@cache
def _private_url() -> str:
    """Returns the address of the embedded server that all runners of this process share."""
    folder = tempfile.mkdtemp(prefix="coordq-test-")
    owner = os.getpid()

    @atexit.register
    def remove_folder() -> None:
        if os.getpid() == owner:  # a fork inherits this hook
            shutil.rmtree(folder, ignore_errors=True)

    return temporary_url(folder)


@cache
def _keep_server_running() -> None:
    """Keeps a client open until exit, so the embedded Redis does not stop between tests."""
    atexit.register(connect(_private_url()).close)


def _real_urls() -> set[str]:
    """Returns the addresses of the application's real Redis, which tests must not reach."""
    urls = [None, configured_options.get("url")]  # None stands for COORDQ_URL
    django_conf = sys.modules.get("django.conf")
    if django_conf is not None and django_conf.settings.configured:
        urls.append(getattr(django_conf.settings, "COORDQ", {}).get("URL"))
    real_urls = set()
    for url in urls:
        with suppress(CoordqError):  # Skip invalid URLs, which no client can use.
            real_urls.add(parse(url).url)
    return real_urls


def _use_last_runner() -> None:
    _environment.close()
    inline.runner = _active[-1] if _active else None
    if _active:
        private = {"URL": _private_url(), "NAMESPACE": _active[-1].namespace}
        unset = dict.fromkeys(settings.OTHER_SERVERS)
        _environment.enter_context(settings.overridden(private | unset))


def _start_over_in_fork() -> None:
    """Gives the processes of a parallel test run their own namespaces."""
    if _active and not inline.is_running_tasks.get():
        _active[-1].start_over()
        _use_last_runner()


os.register_at_fork(after_in_child=_start_over_in_fork)


def lift_unset_limits(client: Client) -> None:
    """Lets the tasks of a private namespace run without the limits that the test has not set."""
    client.engine.execute(0, "SADD", keys.lifted_limits(keys.root(client.namespace, 0)), "*")


class InlineHooks:
    """Does the work of one InlineRunner. It connects only when a test needs Redis."""

    def __init__(self, runner: InlineRunner, agents: Sequence[Agent]) -> None:
        self._runner = runner
        self._given_agents = agents
        self._real_urls: set[str] = set()
        self.start_over()

    def start_over(self) -> None:
        """Switches to a new, empty namespace and resets all state."""
        self.namespace = f"test-{secrets.token_hex(6)}"
        self._agents = KnownAgents(self._given_agents)
        self._timers = Timers()
        self._activity = WorkerActivity()
        self._clients: tuple[Client, AsyncClient] | None = None
        self._lock = threading.Lock()

    def activate(self) -> None:
        """Redirects this process's clients to the runner's private Redis."""
        self.start_over()
        outer_urls = _active[-1]._real_urls if _active else set()  # noqa: SLF001 - of this class
        self._real_urls = (outer_urls | _real_urls()) - {parse(_private_url()).url}
        if "django.db" in sys.modules:
            from coordq.integrations.django.transactions import watch_atomic_blocks

            watch_atomic_blocks()
        _active.append(self)
        _use_last_runner()
        if self._given_agents:
            try:
                run_in_this_thread(self._publish_agents)
            except BaseException:
                self.deactivate()
                raise

    async def _publish_agents(self, _pool: InlinePool) -> None:
        await CatalogPublisher(self.async_client.engine, "inline", self._given_agents).store()

    def deactivate(self) -> None:
        """Undoes `activate`."""
        _active.remove(self)
        _use_last_runner()
        if self._clients is not None:
            self._clients[0].close()

    @property
    def client(self) -> Client:
        """The sync client for the runner's private namespace."""
        return self._connect()[0]

    @property
    def async_client(self) -> AsyncClient:
        """The async client for the runner's namespace. Connections close with their event loops."""
        return self._connect()[1]

    def _connect(self) -> tuple[Client, AsyncClient]:
        with self._lock:
            if self not in _active:
                raise Refused("An InlineRunner works only inside its `with` block.")
            if self._clients is None:
                _keep_server_running()
                client = connect(_private_url(), namespace=self.namespace)
                lift_unset_limits(client)
                engine = AsyncEngine(client.engine.address, redis_timeout_s=10, name="coordq")
                engine.shards = client.engine.shards
                self._clients = client, AsyncClient(engine)
            return self._clients

    # -- Hooks that clients call -------------------------------------------------------------------

    def check_address(self, address: RedisURL) -> None:
        """Raises Refused if a client uses the application's real Redis instead of the test's."""
        if address.url in self._real_urls:
            raise Refused(
                f"A test with an InlineRunner may not use the Redis at {address.shown}. This "
                "client was connected before the test began, or with that address. Use "
                "task.delay(...) and coordq.get_client(), which the runner redirects.",
                code="real-redis-in-test",
            )

    def note_agent(self, agent: Agent) -> None:
        """Registers the agent of a task function that the test uses."""
        self._agents.add(agent)

    def note_call(self, handler: Handler, task: OutgoingTask) -> None:
        """Registers a task's agent just before the task is enqueued.

        Also adjusts the timers and the task's start time, in case the test has moved Python's
        clock.
        """
        self.note_agent(handler.agent)
        self._timers.follow_frozen_time(self.client.engine)
        self._timers.translate_start_time(task.options)

    def after_enqueue(self, engine: EngineBase) -> None:
        """Runs the new tasks, if the runner is eager."""
        if self._runs_at_once(engine):
            run_in_this_thread(self.run_tasks)

    async def after_enqueue_async(self, engine: EngineBase) -> None:
        """Runs the new tasks on the caller's event loop, if the runner is eager."""
        if self._runs_at_once(engine):
            await run_on_this_loop(self.run_tasks)

    def runs_new_tasks_next(self, engine: EngineBase) -> bool:
        """Returns whether the runner will run newly enqueued tasks without being asked.

        If so, an enqueue must not wait for room in a full queue. The runner empties the queue only
        after the enqueue has returned.
        """
        is_ours = engine.namespace == self.namespace
        return is_ours and (self._runner.eager or inline.is_running_tasks.get())

    def _runs_at_once(self, engine: EngineBase) -> bool:
        # Return False if a running task is enqueuing the new task. The inline worker that is
        # already running will pick up the new task, so no nested worker is needed.
        is_ours = engine.namespace == self.namespace
        return is_ours and self._runner.eager and not inline.is_running_tasks.get()

    def before_wait(
        self, engine: EngineBase, kind: CompletionKind[Any], subject: str, timeout: float | None
    ) -> None:
        """Runs tasks until the awaited task or flow has ended.

        Raises WaitTimeout if that task or flow can never end.
        """
        if self._runs_for_wait(engine):
            run_in_this_thread(partial(self._run_until_ended, kind, subject, timeout))

    async def before_wait_async(
        self, engine: EngineBase, kind: CompletionKind[Any], subject: str, timeout: float | None
    ) -> None:
        """The async version of `before_wait`."""
        if self._runs_for_wait(engine):
            await run_on_this_loop(partial(self._run_until_ended, kind, subject, timeout))

    def between_reads(self, engine: EngineBase, subject: str) -> None:
        """Runs the ready tasks, or else skips the next delay.

        This is called between reads while the test streams a task or flow, so that new output
        appears.
        """
        if self._runs_for_wait(engine):
            run_in_this_thread(partial(self._advance, subject))

    async def between_reads_async(self, engine: EngineBase, subject: str) -> None:
        """The async version of `between_reads`."""
        if self._runs_for_wait(engine):
            await run_on_this_loop(partial(self._advance, subject))

    def _runs_for_wait(self, engine: EngineBase) -> bool:
        # Return False if the wait comes from inside a task. A real worker rejects such a blocking
        # wait, so the test must get the same error, and not run other tasks to end the wait.
        may_wait = handler_state.task_namespace.get() != self.namespace
        return engine.namespace == self.namespace and may_wait

    # -- Running tasks inline ----------------------------------------------------------------------

    async def run_tasks(self, pool: InlinePool, *, skip_delays: bool = False) -> None:
        """Runs tasks until none is ready, and then raises the first failed task's exception."""
        async with self._worker(pool) as worker:
            await worker.run_all(skip_delays=skip_delays or self._runner.skip_delays)

    async def _run_until_ended(
        self, kind: CompletionKind[Any], subject: str, timeout: float | None, pool: InlinePool
    ) -> None:
        async with self._worker(pool, awaited=subject) as worker:
            await worker.run_until_ended(kind, subject, timeout)

    async def _advance(self, subject: str, pool: InlinePool) -> None:
        async with self._worker(pool, awaited=subject) as worker:
            await worker.advance()

    @asynccontextmanager
    async def _worker(self, pool: InlinePool, *, awaited: str = "") -> AsyncIterator[InlineWorker]:
        """Yields a worker. Afterwards, raises the first task error if `raise_errors` is set."""
        self._timers.follow_frozen_time(self.client.engine)
        async with InlineWorker(
            self.client, self.async_client, self._agents, self._timers, pool, self._activity
        ) as worker:
            yield worker
        if self._runner.raise_errors:
            worker.raise_first_error(awaited=awaited)
