"""`WatchedRun`: the run of a handler to which the checks assign what they see."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, cast

from coordq.base.handler_state import inherit_variables, inherited_variables
from coordq.testing.rehearsal.model import Finding, FindingKind
from coordq.work.handlers.context import Context
from coordq.work.handlers.handler import Handler
from coordq.work.journal.model import STEP
from coordq.work.replay.effects.call_stack import CallStack, Place, definition_of, shown_path
from coordq.work.replay.order.dry_replay import DryReplay
from coordq.work.replay.steps.steps import StepCall
from coordq.work.tasks.calls.claim import Claim

# ruff: noqa: SLF001 - the checks read the internals of a context only through this module

watched_run: Final[ContextVar[WatchedRun | None]] = ContextVar("coordq_watched_run", default=None)
inherited_variables.append(watched_run)
_CALL_ID: Final = re.compile(r"\[[^]]*]| \d+$")
"""Matches what an integration adds to the name of a tool or node, to make its key unique."""


@dataclass(eq=False)
class WatchedRun:
    """One run of a handler, from its start until it returns, raises or waits."""

    ctx: Context[Any]
    send: Callable[[str, Finding], None]
    """Passes a task's ID and a finding to the process that drives the rehearsal."""
    is_over: bool = False

    @property
    def handler(self) -> Handler:
        assert self.ctx._handler is not None
        return self.ctx._handler

    @property
    def enclosing_id(self) -> str:
        """The ID of the innermost step or section around the caller, or "" outside of them."""
        enclosing = self.ctx._enclosing
        return enclosing.id if enclosing else ""

    @property
    def dry_replay(self) -> DryReplay:
        """The state of the replay. Only the runs of the second process have one."""
        return cast("DryReplay", cast("Claim", self.ctx._claim).dry_replay)

    def has_replayed(self, step_id: str) -> bool:
        """Returns whether this run has got past a step or section that an earlier run stored."""
        run = self.ctx._run
        entry = run.journal.outcomes.get(f"{STEP} {step_id}") if run else None
        return bool(run and entry and entry.number <= run.cancellation.replayed_until)

    def is_in_workspace(self, path: str) -> bool:
        """Returns whether an absolute path is inside the task's open workspace."""
        workspace = self.ctx._run.workspace if self.ctx._run else None
        return workspace is not None and f"{path}/".startswith(f"{workspace.path}/")

    def place_of(self, stack: CallStack) -> Place:
        """Returns the line to report for a call. A library's own thread has no such line."""
        return stack.places[0] if stack.places else definition_of(self.handler.original)

    def report(
        self, kind: FindingKind, place: Place, message: str, *, is_fault: bool = True
    ) -> None:
        """Reports a finding, unless its line accepts it."""
        if not place.is_accepted:
            finding = Finding(kind, shown_path(place.path), place.line, message, is_fault)
            self.send(self.ctx.task_id, finding)


def current_run() -> WatchedRun | None:
    """Returns the unfinished run that the caller belongs to."""
    inherit_variables()
    run = watched_run.get()
    return None if run is None or run.is_over else run


def is_inside(inner_id: str, outer_id: str) -> bool:
    """Returns whether a step or section is `outer_id`, or is nested in it. "" is the handler."""
    return not outer_id or f"{inner_id}/".startswith(f"{outer_id}/")


def describe_step(step: StepCall) -> str:
    """Returns a name such as "the step 'search'", without the path and IDs that adapters add."""
    name = _CALL_ID.sub("", step.key).rpartition("/")[2]
    return f"the node {name!r}" if step.options.is_record else f"the step {name!r}"
