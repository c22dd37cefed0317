"""Finds the effects outside steps that a crash would repeat.

A crash can also repeat a step that has not finished. So an effect is only a fault if something
follows it: a step, a wait, a retry or another effect. An effect in a section, such as a node of a
graph, is safe as soon as that section has finished.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NoReturn

from coordq.base.handler_state import current_step
from coordq.testing.rehearsal.files import FileCheck
from coordq.testing.rehearsal.model import OUTSIDE_A_STEP, FindingKind
from coordq.testing.rehearsal.run import WatchedRun, current_run, describe_step, is_inside
from coordq.work.replay.effects.call_stack import CallStack, Place, shown_path
from coordq.work.replay.steps.steps import StepCall

_READING_COMMAND: Final = re.compile(
    r"\s*(\S*/)?(\S+ (--version|--help|-V)\s*$"
    r"|git (-C \S+ )?(rev-parse|describe|status|log|diff|show|ls-files|config --get|remote -v)\b"
    r"|(cat|cd|date|echo|grep|head|hostname|ls|pwd|rg|sleep|tail|true|uname|wc|which|whoami)\b)"
)
_SET_UP_COMMAND: Final = re.compile(
    r"\s*(\S*/)?(git (-C \S+ )?(clone|init|checkout|fetch|config|add|commit|reset)"
    r"|(npm|pip|uv) (ci|install|pip|sync|venv)|\S+ -m (pip|venv)|cp|mkdir|tar|unzip)\b"
)
"""Matches the commands that change only their folder. Each run has a new workspace for them."""
_COMMAND_SEPARATOR: Final = re.compile(r"&&|[;|\n]+")
_QUOTED: Final = re.compile(r"""'[^']*'|"(?:[^"`$]|\$(?!\())*\"""")
"""Matches a quoted argument of a shell command, unless the argument contains another command."""
_VARIABLES: Final = re.compile(r"^\s*(\w+=\S*\s+)*")
"""Matches the environment variables at the start of a shell command."""
_PACKAGES_WITH_HELPERS: Final = ("ctypes", "joblib", "mcp", "platform", "playwright", "uuid")
"""The packages that start programs only to read from them, or to use them as servers."""
_WATCHED_SOCKET_USERS: Final = (
    *("aiohttp", "http", "httpcore", "httpcore2", "httplib2", "smtplib", "urllib3"),
    *("asyncpg", "pymysql"),
)
"""The packages whose use of sockets is already explained by a function in `watch_clients`."""


@dataclass(frozen=True)
class _Effect:
    """A call outside steps, which has not been followed by anything yet."""

    kind: FindingKind
    action: str
    place: Place
    section_id: str


class EffectCheck:
    """Collects the effects of each run.

    Args:
        stop: Ends the rehearsal at once, for the reason that it is given.
        before_effect: Called just before each effect. The replay uses it to prevent the effect.
    """

    def __init__(
        self,
        files: FileCheck,
        stop: Callable[[str], NoReturn],
        before_effect: Callable[[WatchedRun, Place, str], None] | None = None,
    ) -> None:
        self._files = files
        self._stop = stop
        self._writing_steps: dict[tuple[str, str], StepCall] = {}
        """The latest attempt of each step that has had an effect, by the task's and its own ID."""
        self._before_effect = before_effect
        self._pending: dict[WatchedRun, list[_Effect]] = {}

    # -- What the clients and the audit hook report ------------------------------------------------

    def record_write(self, action: str, *, may_share_transaction: bool = False) -> None:
        """Records a call that changes something elsewhere, such as "posts to slack.com"."""
        self._prevent_paid_retry()
        run, stack = caller_outside_steps()
        # An MCP client posts to open its session. `record_unknown_call` gets the calls of tools.
        if run and stack and not stack.library.startswith("mcp."):
            self._add(run, stack, "effect", action, may_share_transaction=may_share_transaction)

    def _prevent_paid_retry(self) -> None:
        """Stops at the retry of a step that has failed after an effect, as after a model call."""
        run, step = current_run(), current_step.get()
        if run is None or step is None or (stack := CallStack()).is_harmless:
            return
        if step.summary and step.summary.kind == "model":
            return  # An adapter retries a model call only if the provider has not answered.
        earlier = self._writing_steps.get((run.ctx.task_id, step.id), step)
        self._writing_steps[run.ctx.task_id, step.id] = step
        if earlier is not step and earlier.is_abandoned:
            problem = f"its retry would repeat the call at {run.place_of(stack)}"
            self._stop(f"An attempt of {describe_step(step)} has failed, and {problem}.")

    def record_sqlite_write(self, path: str, action: str) -> None:
        """Records a change of an SQLite file. `action` is "" if the change is safe to repeat."""
        self._files.record_write(path)
        if action:
            self._record_file_effect(path, action, may_share_transaction=True)

    def record_append(self, path: str) -> None:
        """Records that a file is opened for appending."""
        action = f"appends to {shown_path(path)}"
        self._record_file_effect(path, action, may_share_transaction=False)

    def _record_file_effect(self, path: str, action: str, *, may_share_transaction: bool) -> None:
        run, stack = caller_outside_steps()
        if not run or not stack or self._files.is_safe_to_extend(run, path):
            return
        if stack.library and action.endswith("INSERT"):  # The row may be the user's data.
            self._add(run, stack, "connection", f"{action} through {stack.library}")
        elif stack.library:
            message = f"{stack.library} {action} outside a step, probably for its own housekeeping."
            run.report("other", run.place_of(stack), message, is_fault=False)
        else:
            self._add(run, stack, "effect", action, may_share_transaction=may_share_transaction)

    def record_command(self, command: str, folder: str, *, is_shell: bool) -> None:
        """Records that a program or a shell command is started in a folder."""
        run, stack = caller_outside_steps()
        if not run or not stack or stack.has_package(*_PACKAGES_WITH_HELPERS):
            return
        is_in_workspace = any(map(run.is_in_workspace, [folder, *command.split()]))
        if is_shell:
            command = _QUOTED.sub("''", command)
        for part in _COMMAND_SEPARATOR.split(command) if is_shell else [command]:
            is_redirected = is_shell and re.search(r"(?<!2)>", part)
            only_reads = _READING_COMMAND.match(part) and not is_redirected
            is_set_up = is_in_workspace and _SET_UP_COMMAND.match(part)
            if part.strip() and not only_reads and not is_set_up:
                # Name only the program, because its arguments may be secret.
                program = _VARIABLES.sub("", part).partition(" ")[0].rpartition("/")[2]
                self._add(run, stack, "effect", f"runs the command {program!r}")
                return

    def record_sent_data(self, peer: object) -> None:
        """Records that data is sent through a socket. A pair of sockets has no `peer`."""
        if peer:
            address = f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else peer
            self.record_unknown_call(f"sends data to {address}", unless_in=_WATCHED_SOCKET_USERS)

    def record_unknown_call(self, action: str, *, unless_in: tuple[str, ...] = ()) -> None:
        """Records a call that may have an effect, unless one of these packages makes it."""
        run, stack = caller_outside_steps()
        # An event loop also sends for its clients, for example to complete a TLS handshake.
        if run and stack and (stack.places or stack.library) and not stack.has_package(*unless_in):
            self._add(run, stack, "connection", action)

    def _add(
        self,
        run: WatchedRun,
        stack: CallStack,
        kind: FindingKind,
        action: str,
        *,
        may_share_transaction: bool = False,
    ) -> None:
        place = run.place_of(stack)
        action = stack.describe(action)
        if kind == "effect" and self._before_effect:
            self._before_effect(run, place, action)
        section_id = run.enclosing_id
        # A crash rolls back the earlier statements of a transaction, so they are not repeated.
        if kind == "effect" and not may_share_transaction and not section_id:
            self.record_later_call(run, "")
        effect = _Effect(kind, action, place, section_id)
        self._pending.setdefault(run, []).append(effect)

    # -- What follows an effect --------------------------------------------------------------------

    def record_later_call(self, run: WatchedRun, call_id: str) -> None:
        """Reports the effects that a crash in this step or effect would have repeated."""
        for effect in self._take(run, lambda effect: is_inside(call_id, effect.section_id)):
            _report(run, effect, is_repeated=True)

    def record_finished_section(self, run: WatchedRun, section_id: str) -> None:
        """Forgets the effects of a section that a replay skips from now on."""
        self._take(run, lambda effect: is_inside(effect.section_id, section_id))

    def record_end(self, run: WatchedRun, *, will_run_again: bool) -> None:
        """Reports the remaining effects of a run."""
        for effect in self._take(run, lambda _: True):
            _report(run, effect, is_repeated=will_run_again)

    def _take(self, run: WatchedRun, matches: Callable[[_Effect], bool]) -> list[_Effect]:
        pending = self._pending.get(run, [])
        taken = list(filter(matches, pending.copy()))
        for effect in taken:
            pending.remove(effect)
        return taken


def advice_for(action: str) -> str:
    """Returns the advice for an effect outside steps."""
    if action.startswith("appends"):
        return "Move the call into ctx.step or a tool, and the file into ctx.workspace()."
    return "Move the call into ctx.step or a tool."


def _report(run: WatchedRun, effect: _Effect, *, is_repeated: bool) -> None:
    is_fault = is_repeated and effect.kind == "effect"
    if effect.kind == "connection":
        problem = "coordq cannot tell whether that is safe to repeat. If not, move it into a step."
    elif is_repeated:
        problem = f"A crash repeats it. {advice_for(effect.action)}"
    else:
        problem = "No step follows, so only a crash at the very end would repeat it."
    message = f"{effect.action}{OUTSIDE_A_STEP}. {problem}"
    run.report(effect.kind, effect.place, message, is_fault=is_fault)


def caller_outside_steps() -> tuple[WatchedRun, CallStack] | tuple[None, None]:
    """Returns the run and the stack of the caller, if a replay would make the same call."""
    run = current_run()
    if run is None or current_step.get() is not None:
        return None, None
    stack = CallStack()
    return (None, None) if stack.is_harmless or stack.is_in_library_thread else (run, stack)
