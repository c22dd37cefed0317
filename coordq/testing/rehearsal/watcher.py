"""Connects the checks to the handlers, to their steps and to Python's audit events."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NoReturn

from coordq.testing.rehearsal.call_stack import START_FOLDER, CallStack, Place
from coordq.testing.rehearsal.clients import watch_clients, wrap_all
from coordq.testing.rehearsal.effects import EffectCheck
from coordq.testing.rehearsal.files import FileCheck
from coordq.testing.rehearsal.model import Finding
from coordq.testing.rehearsal.reads import ReadCheck
from coordq.testing.rehearsal.run import WatchedRun, current_run, describe_step, watched_run
from coordq.testing.rehearsal.state import StateCheck
from coordq.work.handlers.context import Context
from coordq.work.handlers.middleware import CallNext, Middleware
from coordq.work.handlers.replay import observer
from coordq.work.handlers.replay.steps.steps import StepCall, set_temporarily
from coordq.work.handlers.run_control import stop_reason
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
        self._files = FileCheck()
        self._effects = EffectCheck(self._files, stop, before_effect)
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
        watch_clients(self._effects, self._reads)
        wrap_all("Popen", ("__init__",), self._on_new_process, subprocess)
        sys.addaudithook(self._on_audit_event)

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
        self._files.record_finished_step(run, step.id, description)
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
                self._files.record_write(_absolute(target), is_emptied=True)
            case "tempfile.mkstemp" | "tempfile.mkdtemp", [path]:
                self._files.record_temporary(_absolute(path))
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
            self._files.record_read(path)
        if flags & (os.O_WRONLY | os.O_RDWR):
            self._files.record_write(path, is_emptied=bool(flags & os.O_TRUNC))

    def _on_command(self, command: str, folder: str) -> None:
        is_shell = bool(_SHELL.match(command))
        self._effects.record_command(_SHELL.sub("", command), folder, is_shell=is_shell)
        self._files.record_command(folder)


def _is_running(process: Any) -> bool:
    try:
        # Unlike `poll`, this leaves the exit status to the application.
        return os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
    except (AttributeError, TypeError, ChildProcessError):  # It has not started, or was reaped.
        return False


def _absolute(path: Any) -> str:
    try:
        return os.path.abspath(os.fsdecode(path))  # noqa: PTH100 - it must not resolve links
    except OSError:  # The working directory has been deleted.
        return os.devnull
