"""The process of a task with `isolation="process"`.

It receives one *job*, which is a claim with the worker's settings, runs it with an `Executor` of
its own, and sends back the outcome. `isolated_process.py` is the worker's side.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock, handler_state, metrics, settings, tracing
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.process_table import in_session, signal_each
from coordq.base.terminal import traceback_lines, write_lines
from coordq.engine.redis_url import parse
from coordq.errors import CoordqError, invalid_agent
from coordq.work.handlers import default_client
from coordq.work.handlers.drain import Drain
from coordq.work.journal.api import get_journal
from coordq.work.journal.saved_state import SavedState
from coordq.work.process import exit_deadline, logs, process_group
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.options.spec import read_spec
from coordq.work.worker.child.backend.context_clients import ContextClients
from coordq.work.worker.child.backend.redis_waits import CHECK_S, RedisWaits
from coordq.work.worker.child.containment import forks
from coordq.work.worker.child.containment.event_loop import run_until_done
from coordq.work.worker.child.containment.isolated_process import LENGTH, frame
from coordq.work.worker.child.containment.process_exit import (
    exit_now,
    flush_output,
    run_exit_handlers,
)
from coordq.work.worker.child.containment.thread_pool import ThreadPool
from coordq.work.worker.child.containment.working_directory import working_directory
from coordq.work.worker.child.running.executor import Executor
from coordq.work.worker.child.startup.loader import load
from coordq.work.worker.preload.fork_server import ForkServer, blocking_socket
from coordq.work.worker.preload.warm_up import load_lazy_modules, load_pydantic

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.handler import Handler
    from coordq.work.tasks.progress import Progress

THREADS: Final = 4
INTERRUPT_AFTER_S: Final = 0.5
"""How long a sync handler has to notice a stop, before CancelledError is raised in it."""
POLL_S: Final = 0.01
_NEEDED_AT_EXIT: Final = frozenset({"sys", "builtins", "__main__"})


class _ParentPipe:
    """Sends messages, such as progress and log lines, to the worker. Any thread may use it."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self.on_stop: Callable[[str], object] | None = None
        """Called with the reason when the worker stops the run. None until the run begins."""
        self.draining = Drain()
        """Set when the worker drains.

        An asyncio.Event is not thread-safe, but any thread may set this one, because nothing awaits
        it.
        """

    def send(self, *message: Any) -> None:
        if os.getpid() != self._pid:
            return  # A process that the handler has forked cannot use the socket.
        with self._lock:
            self._sock.sendall(frame(list(message)))

    def progress(self, _: Any, progress: Progress, /) -> None:
        self.send("progress", progress.to_json())

    def log(self, _: Any, line: str, /) -> None:
        self.send("log", line)


def _read_message(sock: socket.socket) -> Any:
    """Returns the worker's next message as [kind, content]. Raises OSError at end-of-file."""
    (size,) = LENGTH.unpack(_read_exactly(sock, LENGTH.size))
    return json.loads(_read_exactly(sock, size))


def _read_exactly(sock: socket.socket, size: int) -> bytearray:
    # Avoid `sock.makefile`, which would keep the socket open in forks.
    received = bytearray()
    while len(received) < size:
        part = sock.recv(size - len(received))
        if not part:
            raise ConnectionError("the worker has closed the socket")
        received += part
    return received


def _die_with_worker(sock: socket.socket, pipe: _ParentPipe) -> None:
    """Handles the worker's messages, and kills this process tree when the socket closes.

    A stop message that arrives before the run has begun also kills the process.
    """
    with contextlib.suppress(OSError, ValueError, RuntimeError):
        while True:
            kind, content = _read_message(sock)
            if kind == "drain":
                drain = pipe.draining
                drain.hand_over_at, drain.ends_at, drain.timeout_s = map(float, content)
                drain.set()
            elif content is None or pipe.on_stop is None:
                break
            else:
                pipe.on_stop(content)
    try:
        others = {process.group for process in in_session(os.getpid())} - {os.getpid()}
        signal_each((-group for group in others), signal.SIGKILL)
    finally:
        os.killpg(0, signal.SIGKILL)


async def _stop(executor: Executor, claim: Claim, pipe: _ParentPipe, reason: str) -> None:
    """Stops the run, and asks the worker for more time if the handler begins to clean up."""
    executor.cancel(claim.key, reason)
    interrupt_at = clock.monotonic() + INTERRUPT_AFTER_S
    needs_interrupt = not executor.handlers[claim.name].is_async
    while executor.is_running(claim.key):
        if executor.is_cleaning_up(claim.key):
            pipe.send("cleans-up")
            return
        if needs_interrupt and clock.monotonic() >= interrupt_at:
            needs_interrupt = False
            # Raise CancelledError in the handler by sending a signal, which interrupts even a
            # blocking call such as a sleep or a read.
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)
        await asyncio.sleep(POLL_S)


def _raise_cancelled(*_: object) -> None:
    if handler_state.current_claims.get():  # Do not raise if the handler has already ended.
        raise asyncio.CancelledError


async def _run(
    job: dict[str, Any], pipe: _ParentPipe, handler: Handler, threads: ThreadPool
) -> TaskOutcome | None:
    claim = _claim(job)
    handler_state.served_namespaces.add(job["namespace"])
    handler_state.wait_observer.set(lambda _, change, queue: pipe.send("wait", change, queue))
    # Parse the URL before the handler can change the environment or the working directory.
    address = parse(job["url"], namespace=job["namespace"])
    waits = RedisWaits()
    clients = ContextClients(address, job["shards"], job["consensus"], waits)
    default_client.worker_clients.set(clients.get)
    executor = Executor(
        {handler.name: handler},
        reporter=pipe,
        provider=clients.get,
        threads=threads,
        result_max=job["result_max"],
        engine=lambda: clients.get(True).engine,
    )
    waits.executor = executor
    # Use a thread, since `delay` may block the event loop while the worker's timer runs on.
    BackgroundTasks.start_thread(_extend_timeouts, waits)
    # This process does not see the worker's heartbeats, so it asks Redis before each step.
    executor.may_have_lost = lambda _: True
    executor.on_exclusive_step = lambda change: pipe.send("exclusive-step", change)
    executor.draining = pipe.draining
    executor.threads.waits_only_for_clean_up = True
    executor.timeouts.on_extended = lambda seconds: pipe.send("extends-timeout", seconds)
    executor.on_journal_read = lambda: pipe.send("journal-read")
    if job["has_journal"]:
        claim.journal = await get_journal(clients.get(True).engine, claim.id)
    await executor.boot()
    loop = asyncio.get_running_loop()
    pipe.on_stop = lambda reason: asyncio.run_coroutine_threadsafe(
        _stop(executor, claim, pipe, reason), loop
    )
    outcome = await executor.run(claim)
    clients.stop_waiting()
    await executor.close()
    await clients.close()
    if changes := metrics.changes({}):
        pipe.send("metrics", changes)
    return outcome


def _extend_timeouts(waits: RedisWaits) -> None:
    while not waits.loop.is_closed():
        waits.extend_timeouts()
        time.sleep(CHECK_S)


def _claim(job: dict[str, Any]) -> Claim:
    fields = dict(job["claim"])
    fields["spec"] = read_spec(fields["spec"].encode())
    fields["args"] = fields["args"].encode()
    fields["saved_state"] = SavedState(**fields["saved_state"]) if fields["saved_state"] else None
    return Claim(**fields)


def _import_agents(job: dict[str, Any], pipe: _ParentPipe) -> list[Agent]:
    """Imports the agents from the same directory as the worker did. Raises InvalidInput."""
    _change_directory(job["import_cwd"])
    began = clock.monotonic()
    agents = load(job["targets"])
    pipe.send("imported", clock.monotonic() - began)
    return agents


def _find_handler(job: dict[str, Any], loaded: Sequence[Agent]) -> Handler:
    """Returns the task's handler with isolation turned off, since this is the isolated process.

    Raises InvalidInput.
    """
    name = _claim(job).name
    # If only one agent has the task, use that agent even if its name does not match. An agent's
    # name may include the PID, which differs between the worker and this process.
    agents = [agent for agent in loaded if name in agent.handlers]
    for agent in agents:
        if agent.name == job["agent"] or len(agents) == 1:
            handler = agent.handlers[name]
            handler.isolation = "none"
            return handler
    raise invalid_agent(f"a fresh process found no task {name!r} in {', '.join(job['targets'])}.")


def _run_and_report(
    job: dict[str, Any], pipe: _ParentPipe, handler: Handler, threads: ThreadPool
) -> None:
    """Runs the job and sends its outcome.

    The outcome is sent before the loop is closed, because closing waits for any asyncio tasks that
    the handler has left running.
    """
    with contextlib.closing(threads), asyncio.Runner() as runner:
        try:
            outcome = run_until_done(runner.get_loop(), _run(job, pipe, handler, threads))
        except CoordqError as error:
            pipe.send("unloadable", str(error))
        except BaseException as error:  # noqa: BLE001 - a crash, in whichever thread this runs
            write_lines(traceback_lines(error), sys.stderr)
            exit_now(1)
        else:
            flush_output()
            if outcome is None:
                pipe.send("lost")
            else:
                pipe.send("outcome", asdict(outcome) | {"body": outcome.body.decode()})
            # Flush traces after sending the outcome, so that an unreachable trace collector cannot
            # delay the outcome.
            if tracing.tracer is not None:
                tracing.tracer.flush()


def _change_directory(folder: str) -> None:
    with contextlib.suppress(OSError):  # A deploy may have removed the directory.
        os.chdir(folder)


def main() -> None:
    """Serves as the template of `library_template.py`. Each fork runs one task."""
    exit_deadline.set_alarm_on_parent_exit()
    load_lazy_modules()
    if "pydantic" in sys.argv[3:]:
        load_pydantic()
    shared: dict[str, Any] = {
        name: sys.modules[name] for name in sys.modules.keys() - _NEEDED_AT_EXIT
    }
    shared[""] = shared  # A frozen cycle is never collected, so this keeps the modules alive.
    gc.freeze()  # A collection in a fork would make the kernel copy the shared memory.
    request = ForkServer(socket.socket(fileno=int(sys.argv[1]))).serve()
    if request is not None:
        request.begin()
        run_job(blocking_socket(request.descriptors[0]))
        run_exit_handlers()
        # Python's exit frees all of `sys.modules`, which would copy the shared memory too. Leave it
        # only the application's modules. `os._exit` would skip those, and lose C's buffered output.
        for name in shared:
            sys.modules.pop(name, None)


def run_job(sock: socket.socket, preloaded: Sequence[Agent] = ()) -> None:
    """Reads a claim and the worker's settings from the socket, and runs the claimed task.

    With `--preload`, `preloaded` contains the agents, which are already imported.
    """
    process_group.kill_group_at_exit()
    forks.close_in_forks(sock)
    # Ignore SIGTERM, which Heroku and systemd send to all of a worker's processes. The worker
    # decides when this process stops.
    signal.signal(signal.SIGTERM, lambda *_: None)
    forks.install((signal.SIGTERM,))
    try:
        _kind, job = _read_message(sock)
        sock.sendall(frame(["started"]))
    except ConnectionError:  # the attempt was stopped while this process started
        return
    if preloaded:
        logs.rename(job["logs"]["who"])
    elif job["logs"]:
        logs.configure(**job["logs"], everything=True)
    pipe = _ParentPipe(sock)
    BackgroundTasks.start_thread(_die_with_worker, sock, pipe)
    default_client.worker_options.update(
        url=job["url"], namespace=job["namespace"], consensus=job["consensus"]
    )
    settings.unset("TENANT")  # The import is no part of a task.
    sys.path[:] = job["path"]
    try:
        handler = _find_handler(job, preloaded or _import_agents(job, pipe))
    except CoordqError as error:
        pipe.send("unloadable", str(error))
        return
    default_client.export_worker_address()
    working_directory.at_import = job["import_cwd"]
    _change_directory(job["cwd"])
    if handler.is_async:
        _run_and_report(job, pipe, handler, ThreadPool(THREADS))
        return
    # A sync handler gets the main thread, which signal handlers and some libraries need.
    signal.signal(signal.SIGURG, _raise_cancelled)
    threads = ThreadPool(1)
    work = threads.adopt_thread()
    loop_thread = BackgroundTasks.start_thread(_run_and_report, job, pipe, handler, threads)
    work()
    loop_thread.join()


if __name__ == "__main__":
    main()
