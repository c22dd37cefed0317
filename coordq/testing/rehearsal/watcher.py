"""Connects the checks to the handlers, to their steps and to Python's audit events."""

from __future__ import annotations

import os
import re
import socket
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn

from coordq.base.import_hooks import when_imported
from coordq.testing.rehearsal.effects import EffectCheck
from coordq.testing.rehearsal.files import FileCheck
from coordq.testing.rehearsal.model import Finding
from coordq.testing.rehearsal.reads import ReadCheck
from coordq.testing.rehearsal.run import WatchedRun, current_run, describe_step, watched_run
from coordq.testing.rehearsal.state import StateCheck
from coordq.work.handlers.context import Context
from coordq.work.handlers.middleware import CallNext, Middleware
from coordq.work.handlers.run_control import stop_reason
from coordq.work.replay import observer
from coordq.work.replay.effects.call_stack import START_FOLDER, CallStack, Place
from coordq.work.replay.effects.clients import ClientCall, watch_clients, wrap_all
from coordq.work.replay.steps.steps import StepCall, set_temporarily
from coordq.work.tasks.control_exceptions import ContinuedAsNew

_SHELL: Final = re.compile(r"^\S*sh -l?c ")


class Watcher(Middleware):
    """Runs around each handler, and passes what happens in it to the checks.

    Args:
        send: Called with the ID of a task and a finding.
        stop: Ends the rehearsal at once, for the reason that it is given.
        before_effect: Called just before each effect outside steps.
    """

    def __init__(
        self,
        send: Callable[[str, Finding], None],
        stop: Callable[[str], NoReturn],
        before_effect: Callable[[WatchedRun, Place, str], None] | None = None,
    ) -> None:
        self._send = send
        self.files = FileCheck()
        self._effects = EffectCheck(self.files, stop, before_effect)
        self._reads = ReadCheck()
        self.state = StateCheck()
        self._runs: dict[str, WatchedRun] = {}
        self._changed_folder: dict[str, tuple[str, Place]] = {}
        """Maps each step that has called `os.chdir` to the folder before, and to the line."""
        self._processes: dict[str, list[tuple[Any, Place]]] = {}
        """The `Popen` objects that the application has created in each step, with their lines."""

    def install(self) -> None:
        """Installs the hooks, which stay for the life of the process."""
        observer.observers.append(self)
        watch_clients(self)
        watched: list[tuple[str, str, tuple[str, ...], Callable[..., None]]] = [
            ("psycopg2", "", ("connect",), self._on_psycopg2),
            ("mcp.client.session", "ClientSession", ("call_tool",), self._on_mcp_tool),
            ("socket", "socket", ("send", "sendall", "sendmsg"), self._on_sent_data),
            ("ssl", "SSLSocket", ("send",), self._on_sent_data),
            ("subprocess", "Popen", ("__init__",), self._on_new_process),
            # uvloop raises no audit event for its commands.
            ("uvloop", "Loop", ("subprocess_exec",), self._on_uvloop_command),
            ("uvloop", "Loop", ("subprocess_shell",), partial(self._on_uvloop_command, in_sh=True)),
        ]
        for module, owner, names, before in watched:
            when_imported(module, partial(wrap_all, owner, names, before))
        sys.addaudithook(self._on_audit_event)

    def is_watching(self) -> bool:
        """Returns whether the caller belongs to a run."""
        return current_run() is not None

    def on_client_call(self, call: ClientCall) -> None:
        """Passes a request, a mail or an SQL statement to the checks."""
        for resource in call.reads:
            self._reads.record_read(resource)
        if call.changes:
            self._reads.record_write(call.changes)
        if call.file and (call.changes or call.action):
            self._effects.record_sqlite_write(call.file, call.action)
        elif call.action:
            self._effects.record_write(call.action, may_share_transaction=call.is_sql)

    def _on_psycopg2(self, *_: object, **__: object) -> None:
        orms = "django", "sqlalchemy"
        self._effects.record_unknown_call("connects with psycopg2", unless_in=orms)

    def _on_mcp_tool(self, _session: object, name: str, *_: object, **__: object) -> None:
        self._effects.record_unknown_call(f"calls the MCP tool {name!r}")

    def _on_sent_data(self, connection: socket.socket, *_: object, **__: object) -> None:
        self._effects.record_sent_data(connection.getpeername())

    async def wrap_run(self, ctx: Context, call_next: CallNext) -> Any:
        run = self._runs[ctx.task_id] = WatchedRun(ctx, self._send)
        if run.handler.handles_messages:  # A listener has no steps.
            return await call_next()
        try:
            with set_temporarily(watched_run, run):
                return await call_next()
        finally:
            run.is_over = True
            has_failed = not isinstance(sys.exception(), ContinuedAsNew | None)
            self._effects.record_end(run, will_run_again=has_failed or bool(stop_reason(ctx)))
            self.state.record_end(run)
            if run.handler.declares_isolation:  # A worker would give the next task a new process.
                os.chdir(START_FOLDER)

    def on_step_stored(self, step: StepCall) -> None:
        """Tells the checks that a replay skips this step from now on."""
        run = self._runs.get(step.scope.run.claim.id)
        if run is None:
            return
        description = describe_step(step)
        self._effects.record_finished_section(run, step.id)
        if not step.options.is_record:
            self._effects.record_later_call(run, step.id)
            self._reads.record_finished_step(run, step.id)
        self.files.record_finished_step(run, step.id, description)
        self.state.record_finished_step(run, step.id, description)
        before, place = self._changed_folder.pop(step.id, ("", None))
        if place and before != str(Path.cwd()):
            message = f"changes the working directory in {description}. A replay skips that change"
            run.report("state", place, f"{message}. Change the directory outside steps.")
        for process, start in self._processes.pop(step.id, ()):
            if _is_running(process):
                message = f"leaves a process running after {description}. A replay will not have it"
                run.report("state", start, f"{message}. Start, use and stop it in one step.")

    def _on_new_process(self, process: object, *_: object, **__: object) -> None:
        run = current_run()
        if run and run.enclosing_id and not (stack := CallStack()).library:
            self._processes.setdefault(run.enclosing_id, []).append((process, run.place_of(stack)))

    def on_value_stored(self, value: object, owner: object = None, key: object = None) -> None:
        """Tells the check of the state that a replay restores this value."""
        if run := current_run():
            self.state.record_restored(run, owner, key, value)

    def _on_audit_event(self, event: str, args: tuple[Any, ...]) -> None:
        match event, args:
            case "open", [str() | bytes() | os.PathLike() as file, _, int(flags)]:
                self._on_open(_absolute(file), flags)
            case "os.rename", [_, target, *_]:
                self.files.record_write(_absolute(target), is_emptied=True)
            case "tempfile.mkstemp" | "tempfile.mkdtemp", [path]:
                self.files.record_temporary(_absolute(path))
            case "subprocess.Popen", [_, words, folder, _]:
                self._on_command(" ".join(map(os.fsdecode, words)), _absolute(folder or "."))
            case "os.system", [command]:
                self._on_command(f"sh -c {os.fsdecode(command)}", _absolute("."))
            case "os.chdir", _ if (run := current_run()) and run.enclosing_id:
                change = str(Path.cwd()), run.place_of(CallStack())
                self._changed_folder.setdefault(run.enclosing_id, change)

    def _on_open(self, path: str, flags: int) -> None:
        if flags & os.O_APPEND:
            self._effects.record_append(path)
        if not flags & os.O_TRUNC:
            self.files.record_read(path)
        if flags & (os.O_WRONLY | os.O_RDWR):
            self.files.record_write(path, is_emptied=bool(flags & os.O_TRUNC))

    def _on_uvloop_command(
        self, _loop: object, _protocol: object, *words: Any, in_sh: bool = False, **options: Any
    ) -> None:
        command = " ".join(map(os.fsdecode, ("sh", "-c", *words) if in_sh else words))
        self._on_command(command, _absolute(options.get("cwd") or "."))

    def _on_command(self, command: str, folder: str) -> None:
        is_shell = bool(_SHELL.match(command))
        self._effects.record_command(_SHELL.sub("", command), folder, is_shell=is_shell)
        self.files.record_command(folder)


def _is_running(process: Any) -> bool:
    try:
        if not hasattr(os, "waitid"):  # Not every Unix has it.
            return process.poll() is None
        # Unlike `poll`, this leaves the exit status to the application.
        return os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
    except AttributeError, TypeError, ChildProcessError:  # It has not started, or was reaped.
        return False


def _absolute(path: Any) -> str:
    try:
        return os.path.abspath(os.fsdecode(path))  # noqa: PTH100 - it must not resolve links
    except OSError:  # The working directory has been deleted.
        return os.devnull
