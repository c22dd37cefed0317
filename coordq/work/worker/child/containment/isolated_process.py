"""Runs one task in a separate process, for `isolation="process"`.

This is for code that leaks, crashes, holds the GIL or must be stoppable at any moment. This module
is the worker's side, and `isolated_main.py` runs in the new process.

Forking the multithreaded worker is unsafe, so the process is forked from a *template* that has only
imported coordq. With `--preload`, the template has also imported the application. The new
process loads the application, runs the task with its dependencies and middleware, and sends the
outcome over a socket. Messages are length-prefixed JSON, never pickle. The process shares the
worker's stdout and stderr.

The process has its own process group. The worker kills that group when the task ends or is stopped,
so no subprocess stays behind. If the worker dies, the process sees the socket close and kills the
group itself.

If the task is stopped permanently and its handler takes a context, the handler is notified before
the kill, so that it can run its clean-up steps.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final

from coordq.base import metrics, tracing
from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.base.handler_state import report_wait
from coordq.base.subprocesses import kill_session
from coordq.errors import InvalidInput
from coordq.work.handlers.drain import Drain
from coordq.work.process import logs
from coordq.work.process.main_process import kill_group
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.options.spec import write_spec
from coordq.work.tasks.progress import read_progress
from coordq.work.worker.child.containment import forks
from coordq.work.worker.child.containment.working_directory import working_directory
from coordq.work.worker.child.running.outcomes import Crashed
from coordq.work.worker.preload.forked_process import ISOLATED, ForkedProcess
from coordq.work.worker.preload.library_template import LibraryTemplates, TemplateFailed

if TYPE_CHECKING:
    from coordq.work.replay.context_protocols import ReporterProtocol
    from coordq.work.worker.child.running.execution import Execution
    from coordq.work.worker.ipc import ChildEvent

FRAME_MAX: Final = 256 * 1024 * 1024
EXIT_S: Final = 2.0
"""How long the process may take to exit after it has sent the outcome."""
REACT_S: Final = 3.0
"""How long a stopped process has to exit or to begin its clean-up steps."""
LENGTH: Final = struct.Struct(">I")
_log: Final = logging.getLogger("coordq.worker")


class _TerminatedAtStart(Exception):
    """SIGTERM killed the process before it had set its signal handler or started the task."""


@dataclass(frozen=True, slots=True)
class Isolation:
    """The worker settings that are needed to start the process of an isolated task.

    `url`, `namespace`, `shards` and `consensus` say where `ctx.client` connects to.

    Attributes:
        targets: The files or modules from which the worker loaded its agents.
        cwd: The folder in which the process runs, even if a handler has changed the worker's.
        template: With `--preload`, the socket for requesting a fork of the preloaded process.
        library_templates: Where processes are forked if `template` is missing or has died.
        tell_parent: Sends an event to the worker's parent process; see `ipc.py`.
    """

    targets: Sequence[str] = ()
    url: str | None = None
    namespace: str | None = None
    shards: int = 1
    consensus: str | None = None
    cwd: str = field(default_factory=os.getcwd)
    template: socket.socket | None = None
    library_templates: LibraryTemplates = field(default_factory=LibraryTemplates)
    tell_parent: Callable[[ChildEvent], None] = field(default=lambda _: None)


def frame(message: list[Any]) -> bytes:
    """Returns a message as bytes: its length, then JSON."""
    body = json.dumps(message, ensure_ascii=False).encode(errors="replace")
    return LENGTH.pack(len(body)) + body


@dataclass(eq=False, repr=False)
class IsolatedRun:
    """The worker's side of a run in an isolated process."""

    run: Execution
    isolation: Isolation
    reporter: ReporterProtocol
    draining: Drain

    async def execute(self, *, remaining_s: float | None, result_max: int) -> TaskOutcome | None:
        """Runs the task in a new process. Returns its outcome, or None for a lost claim.

        Cancelling this call kills the process and its whole group.

        Raises:
            Crashed: If the process has ended without an outcome.
            InvalidInput: With the code invalid-agent, if the process could not load the task.
        """
        job = _job(self.run, self.isolation, remaining_s, result_max)
        while True:
            with contextlib.suppress(_TerminatedAtStart):
                return await self._run_process(job)

    async def _run_process(self, job: dict[str, Any]) -> TaskOutcome | None:
        ours, theirs = socket.socketpair()
        forks.close_in_forks(ours)
        try:
            process = await _fork(theirs, self.isolation)
        except BaseException:
            ours.close()
            raise
        finally:
            theirs.close()
        writer: asyncio.StreamWriter | None = None
        try:
            self.isolation.tell_parent({"event": "isolated", "pid": process.pid})
            reader, writer = await asyncio.open_connection(sock=ours)
            writer.write(frame(["job", job]))
            listening = BackgroundTasks.start_awaited(self._listen(reader, process))
            announcing = BackgroundTasks.start_awaited(_announce_drain(self.draining, writer))
            listening.add_done_callback(lambda _: announcing.cancel())
            outcome = await _await_outcome(self.run, listening, writer)
            if outcome is not None:
                # Mark the outcome as final, so that the run cannot time out while the worker waits
                # for the process to exit.
                self.run.make_final()
            if outcome is not None and self.run.reason is None:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), EXIT_S)
            return outcome
        finally:
            try:
                # Kill the session first, because a command in another session can be found only
                # while its parent runs.
                await kill_session(process.pid)
            finally:
                if writer is not None:
                    writer.close()
                kill_group(process.pid)
                self.isolation.tell_parent({"event": "isolated-ended", "pid": process.pid})
            await process.wait()

    async def _listen(  # noqa: C901, PLR0912 - one case for each message
        self, reader: asyncio.StreamReader, process: ForkedProcess
    ) -> TaskOutcome | None:
        """Handles the isolated process's messages until it sends the outcome."""
        has_started = False
        while (message := await _receive(reader, process.pid)) is not None:
            match message:
                case ["started"]:
                    has_started = True
                case ["journal-read"]:
                    self.run.has_read_journal = True
                case ["progress", fields]:
                    progress = read_progress(fields)
                    if progress is not None:
                        self.reporter.progress(self.run.claim, progress)
                case ["log", line]:
                    self.reporter.log(self.run.claim, line)
                case ["wait", change, queue]:
                    report_wait(change, queue)
                case ["extends-timeout", seconds]:
                    self.run.extend_timeout(seconds)
                case ["exclusive-step", change]:
                    self.run.exclusive_steps += change
                case ["metrics", changes]:
                    metrics.add_changes(changes)
                case ["imported", seconds]:
                    self.isolation.tell_parent({"event": "imported", "seconds": seconds})
                case ["unloadable", text]:
                    raise InvalidInput(text, code="invalid-agent")
                case ["cleans-up"] if self.run.cancellation is not None:
                    self.run.cancellation.start_clock()
                case ["lost"]:
                    return None
                case ["outcome", fields]:
                    return TaskOutcome(**fields | {"body": fields["body"].encode()})
        exit_code = await process.wait()
        if exit_code == -signal.SIGTERM and not has_started:
            raise _TerminatedAtStart
        raise Crashed(exit_code)


async def _fork(sock: socket.socket, isolation: Isolation) -> ForkedProcess:
    """Returns a new process that has inherited `sock`."""
    if isolation.template is not None:
        with contextlib.suppress(OSError):
            fork = ForkedProcess(isolation.template, ISOLATED, [sock.fileno()])
            if await fork.wait_for_start():
                return fork
    try:
        return await isolation.library_templates.fork(sock)
    except TemplateFailed as failure:
        raise Crashed(*failure.args) from None


async def _announce_drain(draining: Drain, writer: asyncio.StreamWriter) -> None:
    for event in (draining, draining.has_deadline):
        await event.wait()
        if not writer.is_closing():
            times = draining.hand_over_at, draining.ends_at, draining.timeout_s
            writer.write(frame(["drain", list(map(str, times))]))  # JSON has no infinity.


async def _await_outcome(
    run: Execution, listening: asyncio.Future[TaskOutcome | None], writer: asyncio.StreamWriter
) -> TaskOutcome | None:
    """Waits for the process's outcome. If the run is stopped, allows time for clean-up steps."""
    try:
        await asyncio.wait([listening])
    except asyncio.CancelledError:
        if not run.may_clean_up or not run.handler.signature.shape.wants_context:
            raise
        writer.write(frame(["stop", run.reason]))
        with run.no_repeated_cancellation():
            await asyncio.wait([listening], timeout=REACT_S)
            if left_s := run.clean_up_left_s():
                await asyncio.wait([listening], timeout=left_s + EXIT_S)
        if not listening.done() or listening.exception():
            raise
    finally:
        if not listening.done():
            await cancel_and_wait(listening)
    return listening.result()


def _job(
    run: Execution, isolation: Isolation, remaining_s: float | None, result_max: int
) -> dict[str, Any]:
    """Returns all that `isolated_main.py` needs to run the claim, as JSON values."""
    claim = run.claim
    assert isinstance(claim, Claim)  # A listener cannot be isolated.
    left_ms = 0 if remaining_s is None else max(1, round(remaining_s * 1000))
    headers = {**claim.spec.headers, **tracing.current_context()}
    claim_fields = {
        "id": claim.id,
        "fence": claim.fence,
        "version": claim.version,
        "attempt": claim.attempt,
        "crashes": claim.crashes,
        "spec": write_spec(replace(claim.spec, timeout_ms=left_ms, headers=headers)),
        "args": claim.args.decode(),
        "key": claim.key,
        "saved_state": claim.saved_state.to_json() if claim.saved_state else None,
        "stop_reason": claim.stop_reason,
        "is_held": claim.is_held,
        "holds_permits": claim.holds_permits,
    }
    return {
        "claim": claim_fields,
        "has_journal": claim.has_journal,
        "result_max": result_max,
        "agent": run.handler.agent.name,
        "targets": list(isolation.targets),
        "import_cwd": working_directory.at_import or isolation.cwd,
        "cwd": isolation.cwd,
        "path": [str(entry) for entry in sys.path],
        "url": isolation.url,
        "namespace": isolation.namespace,
        "shards": isolation.shards,
        "consensus": isolation.consensus,
        "logs": logs.configured,
    }


async def _receive(reader: asyncio.StreamReader, pid: int) -> Any:
    """Returns the next message; None when the process has closed the socket, or was killed."""
    try:
        (size,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
        if size <= FRAME_MAX:
            with contextlib.suppress(ValueError):
                return json.loads(await reader.readexactly(size))
    except asyncio.IncompleteReadError, ConnectionError:
        return None
    _log.error("killing the isolated process %d: its message is garbled or too large", pid)
    kill_group(pid)
    return None
