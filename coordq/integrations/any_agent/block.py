"""The state of one `with durable_models()` block, and what it tells the user about a replay."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import ref

from coordq.base import handler_state
from coordq.base.durations import Duration
from coordq.errors import Refused, WaitExpired
from coordq.integrations.agent_core import agent_steps
from coordq.integrations.agent_core.agent_steps import ModelOptions
from coordq.integrations.agent_core.bridge import note_end_of_agent
from coordq.integrations.any_agent.step_keys import AGENT_KEY, step_keys
from coordq.work.handlers.context import Context
from coordq.work.handlers.run_control import stop_reason
from coordq.work.replay.current import find_task_context, may_serve_other_tenant
from coordq.work.replay.errors.final_errors import causes, mark_final, unrepairable_cause
from coordq.work.replay.identity import FrameworkCall, framework_call
from coordq.work.replay.steps.steps import set_temporarily
from coordq.work.tasks.control_exceptions import JournalMismatch

active_block: Final[ContextVar[ref[Block] | None]] = ContextVar("coordq_block", default=None)
"""The reference is weak, because idle threads and connections keep copies of this variable."""
handler_state.inherited_variables.append(active_block)

_HANDLER_VARIABLES: Final[tuple[ContextVar[Any], ...]] = (
    handler_state.blocking_call_hook,
    handler_state.current_claims,
    handler_state.wait_observer,
)
"""The variables through which a waiting step lends its task's slot. Threads may lack them."""


def may_be_in_block() -> bool:
    """Returns False if the caller is certainly outside blocks. Never raises."""
    handler_state.inherit_variables()
    return active_block.get() is not None


def current_block() -> Block | None:
    """Returns the open block in which the caller runs.

    Raises:
        Refused: The caller is in a plain thread that may serve another tenant (`unknown-tenant`).
    """
    handler_state.inherit_variables()
    reference = active_block.get()
    block = reference() if reference else None
    if block is None or not block.is_open:
        return None
    if may_serve_other_tenant():
        block.fatal_error = Refused(
            "An agent calls a model or a durable tool in a threading.Thread. This worker serves "
            "tenants, and the thread might work for another one. Use a ThreadPoolExecutor.",
            code="unknown-tenant",
        )
        raise block.fatal_error
    # Code that has inherited the variable may run another task, as it can in a test.
    return block if find_task_context() is block.ctx else None


@dataclass(eq=False)
class Block:
    """One `with durable_models()` block. Create it in the code that enters the block."""

    ctx: Context[Any]
    options: ModelOptions
    approval_timeout: Duration | None = None
    exclude_mcp_tools: tuple[str, ...] = ()
    is_open: bool = True
    """Whether the threads and asyncio tasks that the block has started still belong to it."""
    has_seen_request: bool = False
    fatal_error: Exception | None = None
    """An error such as BudgetExceeded, which the handler must get even if a framework hides it."""
    request_error: Exception | None = None
    """The error of the latest request, if that request has used up its attempts."""
    failed_request: object = None
    """The httpx request that has caused `request_error`."""
    connection_error: Exception | None = None
    """The latest error of a request that has used up its attempts without any response."""
    _warnings: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        self._handling = sys.exception()
        self._step = self.ctx._step  # noqa: SLF001 - internal API
        variables = copy_context()
        self._variables = {one: variables[one] for one in _HANDLER_VARIABLES if one in variables}
        self.repeats = RepeatedTools(self.ctx)

    def inherit_from(self, outer: Block) -> None:
        """Adds the options of the enclosing block, so that an inner block never lifts a limit."""
        outer.has_seen_request = True  # This block warns if it sees none.
        self.options = self.options.inside(outer.options)
        self.approval_timeout = self.approval_timeout or outer.approval_timeout
        self.exclude_mcp_tools += outer.exclude_mcp_tools

    @contextmanager
    def as_framework_call(
        self, *, is_optional: bool = False, can_be_repeated: bool = True
    ) -> Iterator[None]:
        """Marks the steps and waits inside as calls that are made for a framework."""
        # Code that handles a cancellation is cleaning up, whoever has written it.
        is_cancelled = isinstance(sys.exception(), asyncio.CancelledError)
        handling = sys.exception() if is_cancelled else self._handling
        call = FrameworkCall(handling, is_optional, can_be_repeated)
        present = copy_context()
        missing = {one: value for one, value in self._variables.items() if one not in present}
        with ExitStack() as stack:
            for variable, value in {**missing, framework_call: call}.items():
                stack.enter_context(set_temporarily(variable, value))
            try:
                yield
            except Exception as error:
                if unrepairable_cause(error) or isinstance(error, WaitExpired):
                    self.fatal_error = self.fatal_error or error
                raise

    def warn_once(self, warning: str) -> None:
        """Adds a warning to the task's log, unless this block has already done so."""
        if warning not in self._warnings:
            self._warnings.add(warning)
            agent_steps.warn(self.ctx, warning)

    def warn_of_unstored_call(self, path: str, cure: str) -> None:
        """Warns of a model call that is not a step, unless a tool or another step is around it."""
        if self.ctx._step is self._step:  # noqa: SLF001 - internal API
            self.has_seen_request = True
            self.warn_once(
                f"the answer to POST {path} is not stored, so a replay pays again. {cure}"
            )

    def end(self, error: BaseException | None) -> None:
        """Closes the block. `error` is the exception that leaves it, if any."""
        note_end_of_agent()
        # After an error or a suspension, the agent may still be running in a thread. Its next call
        # has to reach the run, which stops it, instead of going out as an ordinary request.
        self.is_open = error is not None
        if self.is_open and (run := self.ctx._run):  # noqa: SLF001 - internal API
            run.kept_alive.append(self)
        self.repeats.report(has_agent_finished=error is None)
        ended_by = stop_reason(self.ctx)
        if isinstance(ended_by, JournalMismatch):
            self._explain_divergence(ended_by)
        if not isinstance(error, Exception | None):
            return
        if ended_by is not None and self.ctx._step is None:  # noqa: SLF001 - internal API
            raise ended_by from None  # The framework has swallowed or wrapped it.
        if self.fatal_error is not None and self.fatal_error is not error:
            raise self.fatal_error
        if error is None:
            self._warn_if_not_answered()
        elif self._comes_from_failed_request(error):
            mark_final(error)  # A retry of the task would only replay the request's error.

    def _comes_from_failed_request(self, error: Exception) -> bool:
        failure = self.request_error
        # An SDK turns the request's error into one of its own, which has the response.
        related = (cause is failure or hasattr(cause, "response") for cause in causes(error))
        return failure is not None and any(related)

    def _warn_if_not_answered(self) -> None:
        if self.request_error is not None:
            self.warn_once(f"the agent has ended after a failed request: {self.request_error}")
        elif not self.has_seen_request:
            self.warn_once(
                "durable_models saw no request to a model, so nothing was stored or counted. "
                "Finish the agent's run inside the block, use a client that is based on httpx, and "
                "turn off its cache. The guide 'Run any agent durably' lists the settings"
            )

    def _explain_divergence(self, mismatch: JournalMismatch) -> None:
        """Replaces the message of a held task, which advises a rollback, if the agent diverged."""
        if not AGENT_KEY.search(mismatch.new_call):
            return
        problem = mismatch.facts["problem"]
        finished = ", ".join(step_keys(self.ctx).unread_tools())
        suspects = ", ".join(self.repeats.names())
        which_tool = f" ({suspects})" if suspects else ""
        which_steps = f": {finished}" if finished else ""
        mismatch.error = Refused(
            f"{problem}. The agent's conversation differs from the earlier run. Most likely a tool "
            f"without @durable_tool{which_tool} has returned another result, or "
            "a message depends on the time, a random value, the framework's own memory or the "
            "order in which threads end. To prevent this in new tasks, add the decorator, compute "
            "the value in ctx.step, or turn off that memory. If a "
            f"deploy has changed the messages, roll it back. `coordq resume {self.ctx.task_id}` "
            "lets the task continue, and asks the model again from here. The agent may then repeat "
            "the later steps with other arguments, although they have already run"
            f"{which_steps}.",
            code="journal-mismatch",
        )


class RepeatedTools:
    """Finds the tools that a replay runs again, because they are not steps."""

    def __init__(self, ctx: Context[Any]) -> None:
        self._ctx = ctx
        self._has_replayed = False
        self._is_reported = False
        self._requested: set[str] = set()
        """The tools that the latest replayed answer calls. They may not have run yet."""
        self._called: set[str] = set()
        self._durable: set[str] = set()

    def note_replayed_answer(self, tools: list[str]) -> None:
        """Records that the framework gets a stored answer, which calls these tools."""
        self._has_replayed = True
        self._requested.update(tools)

    def note_request(self) -> None:
        """Records that the framework asks the model, and so has run the last answer's tools."""
        self._called |= self._requested
        self._requested = set()

    def note_durable_call(self, name: str) -> None:
        """Records that a tool has been called as a step."""
        requested = self._requested.copy()
        # A framework may add a prefix to the name, or give the tool a completely different name.
        similar = {tool for tool in requested if _normalized(tool).endswith(_normalized(name))}
        self._durable |= {name, *(requested if len(requested) == 1 else similar)}

    def names(self) -> list[str]:
        """Returns the names of the tools that have run again."""
        return sorted(self._called - self._durable)

    def report(self, *, has_agent_finished: bool) -> None:
        """Logs the repeated tools, once the replay is over."""
        if not self._has_replayed or self._is_reported:
            return
        self._is_reported = True
        if has_agent_finished:
            self.note_request()
        if names := ", ".join(self.names()):
            advice = "Add @durable_tool to those that have effects, or whose results may change"
            agent_steps.warn(self._ctx, f"the replay ran these tools again: {names}. {advice}")
        elif not self._called and not self._requested:
            # Agents that write their calls as code or text leave no names in the answers.
            self._ctx.log(
                "this run is a replay, in which any tools without @durable_tool run again"
            )


def _normalized(name: str) -> str:
    return re.sub(r"[\W_]", "", name.lower())
