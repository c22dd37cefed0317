"""The state of one call of `run_agent`, and the keys of its steps.

A step key is the run's name, followed by the path of the nodes. For a run named `clerk`:

- `clerk/think` is the record of the node `think`. A repeated key gets a number: `clerk/think 2`.
- `clerk/search[2]` is the third of the nodes that `Send` has started.
- `clerk/think/model[<hash>]` is a model call in a node. The hash covers the request.
- `clerk/tools/refund[call_7]` is a tool call of a ToolNode. A tool that a node calls itself has a
  hash of its input in place of the call's ID.
- `clerk/write/editor[<hash>]/think` is a node of the graph `editor`, which the node `write` calls.

The journals of existing tasks contain these keys, so the format must not change.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from langchain_core.messages import BaseMessage

from coordq.base import handler_state
from coordq.base.durations import Duration
from coordq.integrations.agent_core import agent_steps
from coordq.integrations.agent_core.agent_steps import ModelOptions, numbered_key, unsupported
from coordq.integrations.agent_core.bridge import as_async
from coordq.integrations.agent_core.step_summaries import with_summary
from coordq.work.handlers.context import Context
from coordq.work.journal.model import STEP, Entry
from coordq.work.journal.summary import RECORD, StepSummary
from coordq.work.replay.current import find_task_context, is_on_handler_loop
from coordq.work.replay.identity import FrameworkCall, framework_call
from coordq.work.replay.run import DurableRun
from coordq.work.replay.sections import PARALLEL
from coordq.work.replay.spawn_calls import value_digest
from coordq.work.replay.steps.steps import set_temporarily
from coordq.work.tasks.model import step_name

if TYPE_CHECKING:
    from coordq.integrations.langchain.recording import Recording

_HASH_LENGTH: Final = 10
_caller: Final[ContextVar[GraphCaller | None]] = ContextVar("coordq_graph_caller", default=None)
handler_state.inherited_variables.append(_caller)


@dataclass(eq=False)
class GraphRun:
    """One call of `run_agent` or `arun_agent`, with all its subgraphs and sub-agents."""

    ctx: Context[Any]
    durable_run: DurableRun
    approval_timeout: Duration | None
    thread_id: object
    handling: BaseException | None = field(default_factory=sys.exception)
    """The error that the application was handling when it started the run."""
    fatal_error: Exception | None = None
    """An error that ends the run, even if a node or middleware has caught it."""
    last_model_id: str = ""
    answers: dict[str, Any] = field(default_factory=dict)
    """The answers to the interrupts so far, by `InterruptCall.id`."""
    open_tool_calls: set[str] = field(default_factory=set)
    """The IDs of the tool calls that were emitted, but whose results were not emitted yet."""
    unstored_writes: list[object] = field(default_factory=list)
    """What the nodes without a record have written. A replay may compute other values."""
    lock: threading.RLock = field(default_factory=threading.RLock)
    _warnings: set[str] = field(default_factory=set)

    def as_framework_call(self, *, is_model: bool = False) -> Any:
        """Returns a context manager for a step or wait that is made from inside LangChain."""
        # A replay may omit a model call, since an unfinished node may now send another prompt.
        call = FrameworkCall(self.handling, is_optional=is_model, can_be_repeated=is_model)
        return set_temporarily(framework_call, call)

    def warn_once(self, warning: str) -> None:
        """Adds a warning to the task's log, unless this run has already done so."""
        if warning not in self._warnings:
            self._warnings.add(warning)
            agent_steps.warn(self.ctx, warning)


@dataclass(eq=False)
class GraphCaller:
    """A running graph, node, tool or step, from which models, tools and nodes are called."""

    run: GraphRun
    options: ModelOptions
    outer: GraphCaller | None = None
    prefix: str = ""
    """The start of the keys of a graph's nodes."""
    graph: object = None
    """The graph that this caller stands for, such as a subgraph that is itself a node."""
    node: str = ""
    """The name of the innermost node."""
    is_delegated: bool = False
    """Whether this is, or is inside, a tool or a graph that a node's function has called."""
    is_in_tool: bool = False
    """Whether the innermost step around the caller is a tool call."""
    pending_tool: str = ""
    """The tool whose step has begun in a ToolNode, and which therefore needs no second step."""
    writes: deque[tuple[str, Any]] | None = None
    """The list in which LangGraph collects the state updates of the innermost node."""
    recording: Recording | None = None
    """Set for a node or a tool."""
    results: dict[str, Any] = field(default_factory=dict)
    """The stored results of the caller's models, tools and nodes, by key."""
    failed_tools: dict[str, str] = field(default_factory=dict)
    """Maps the ID of each failed tool call to the key of its first step."""
    emitting: list[asyncio.Future[None]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._step = self.run.durable_run.steps.current
        self._inside_steps: dict[object, GraphCaller] = {}
        self._counts: Counter[str] = Counter()
        self._reused: set[str] = set()
        self._running_count = 0
        self._has_overlap = False

    def inner(self, **fields: Any) -> GraphCaller:
        """Returns the caller for something that this caller starts."""
        names = "options", "node", "is_delegated", "is_in_tool", "writes"
        inherited = {name: getattr(self, name) for name in names}
        return GraphCaller(self.run, outer=self, **inherited | fields)

    def self_and_outer_callers(self) -> Iterator[GraphCaller]:
        """Yields this caller and those around it."""
        yield self
        if self.outer is not None:
            yield from self.outer.self_and_outer_callers()

    def for_current_step(self) -> GraphCaller:
        """Returns this caller, or an inner one if the application has started a step since."""
        step = self.run.durable_run.steps.current
        if step is self._step:
            return self
        # A replay skips a finished step, so the calls inside must not use up the outer numbers.
        return self._inside_steps.setdefault(step, self.inner(is_in_tool=False))

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Assigns the calls inside the block to this caller."""
        with set_temporarily(_caller, self), set_temporarily(framework_call, None):
            yield

    def start_again(self) -> None:
        """Gives the calls of a restarted node the same keys as in its first execution."""
        self._counts.clear()
        self._reused.clear()

    async def step(self, key: str, run_step: Callable[[], Any]) -> Any:
        """Returns the result of a step, even if a restarted node asks for it a second time."""
        if key not in self.results:
            self.results[key] = await run_step()
        return self.results[key]

    # -- Building step keys ------------------------------------------------------------------------

    def numbered(self, label: str) -> str:
        """Returns the key for the next call with this label."""
        with self.run.lock:
            self._counts[label] += 1
            return numbered_key(self.prefix + label, self._counts[label])

    @asynccontextmanager
    async def new_key(
        self, ctx: Any, name: str, content: object, may_reuse: Callable[[Entry], bool] | None = None
    ) -> AsyncIterator[str]:
        """Yields the key for a call that is identified by its content. Make the call in the block.

        Equal calls get a number. A replay may number them in another order, which is safe because
        they are interchangeable.

        Args:
            ctx: The awaitable context.
            name: The start of the key.
            content: What the call's result depends on.
            may_reuse: Whether a stored call may stand for this call although its content differs.
        """
        stored = self.stored_calls
        with self.run.lock:
            content_hash = value_digest(without_message_ids(content))[:_HASH_LENGTH]
            key = self.numbered(f"{name[:80]}[{content_hash}]")
            is_new = key not in stored
            self._has_overlap |= PARALLEL in stored
            stores_overlap = is_new and self._running_count > 0 and not self._has_overlap
            self._has_overlap |= stores_overlap
            # Beside parallel calls, an unused result may belong to a call that has yet to come.
            if is_new and stored and may_reuse and not self._has_overlap:
                key = self._next_unused(stored, name, may_reuse) or key
            elif key in self._reused:
                raise unsupported(
                    f"A replay that makes the call {key!r} in another order than before",
                    "Choose the order in an earlier node",
                )
            self._running_count += 1
        try:
            if stores_overlap:
                await store_record(ctx, PARALLEL)
            yield key
        finally:
            with self.run.lock:
                self._running_count -= 1

    @asynccontextmanager
    async def sub_run(self, ctx: Any, name: str, content: object) -> AsyncIterator[GraphCaller]:
        """Yields the caller for a graph that this node or tool starts with the input `content`."""
        name = name.replace("/", " ").replace("#", " ")
        # As in LangGraph, a graph continues where it has stopped, even if its input has changed.
        async with self.new_key(ctx, name, content, may_reuse=lambda _: True) as key:
            is_delegated = self.is_delegated or self.writes is not None
            yield self.inner(prefix=f"{key}/", is_delegated=is_delegated)

    def _next_unused(
        self, stored: dict[str, Entry], name: str, may_reuse: Callable[[Entry], bool]
    ) -> str | None:
        used = {numbered_key(one, n + 1) for one, uses in self._counts.items() for n in range(uses)}
        for key, entry in stored.items():
            is_unused = key not in used and key not in self._reused
            if is_unused and key.startswith(f"{name[:80]}[") and may_reuse(entry):
                self._reused.add(key)
                self.run.warn_once(
                    f"the input of a call in {step_name(entry.id)!r} differs from that of an "
                    "earlier attempt, whose results the task still uses. That is harmless if only "
                    "the time differs. Otherwise compute the input in an earlier node"
                )
                return key
        return None

    @cached_property
    def stored_calls(self) -> dict[str, Entry]:
        """The first journal entry of each call that earlier runs have made from here."""
        durable_run = self.run.durable_run
        outer = durable_run.enclosing
        calls: dict[str, Entry] = {}
        for entry in durable_run.sections.entries_inside(outer.id) if outer else ():
            path = entry.id.removeprefix(f"{outer.id}/") if outer and entry.kind == STEP else ""
            calls.setdefault(path.partition("#")[0].partition("/")[0] or entry.call, entry)
        return calls


def current_caller(*, is_blocking: bool = False) -> GraphCaller | None:
    """Returns the part of a durable run from which a call is made, or None outside such runs."""
    handler_state.inherit_variables()
    caller = _caller.get()
    if caller is None or agent_steps.in_model_call.get():
        return None
    ctx = caller.run.ctx
    # Code that has inherited the variable may run another task, as it can in a test.
    if find_task_context() is not ctx:
        return None
    if is_blocking and is_on_handler_loop(ctx):
        # On the worker's event loop, a sync call could not wait for its step.
        advice = "Await ainvoke there, or define the task with `def` and call asyncio.run"
        if caller.options.limits or agent_steps.has_budget(ctx):
            raise unsupported("With a budget or limits, a call of invoke in async code", advice)
        caller.run.warn_once(
            "async code calls invoke of a model, tool or graph. That blocks the worker, and the "
            f"call is repeated if its node has not finished. {advice}"
        )
        return None
    return caller.for_current_step()


async def store_record(
    ctx: Any,
    key: str,
    record: object = None,
    *,
    with_files: bool = False,
    summary: StepSummary = RECORD,
) -> Any:
    """Stores a value as a step that needs no budget. A replay gets the earlier value instead.

    With `with_files`, the step also stores the changes to the task's workspace.
    """
    step = ctx.step._with(max_attempts=1, is_record=True, changes_files=with_files)  # noqa: SLF001 - internal API
    return await with_summary(step, summary)(key, as_async(lambda: record))


def without_message_ids(value: Any) -> Any:
    """Returns a value without its messages' IDs and metadata, which may differ in a replay."""
    if isinstance(value, BaseMessage):
        return value.type, value.content, getattr(value, "tool_calls", None)
    if isinstance(value, Mapping):
        return {key: without_message_ids(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return list(map(without_message_ids, value))
    return value


def settings_of(config: Any) -> dict[str, Any]:
    """Returns the application's entries in `configurable`, without LangGraph's entries."""
    entries = config.get("configurable", {}).items()
    return {key: value for key, value in entries if not key.startswith(("_", "checkpoint_"))}
