"""Tracks a run of a LangGraph graph, and gives each model or tool call a step key.

It also rejects calls that are made outside a step, because a replay would repeat them.

A step key is the run's name, followed by the path of graph nodes. For a run named `clerk`:

- `clerk/model` is the first model call. A repeated key gets a number, as in `clerk/model 2`.
- `clerk/refund[call_7]` is a call of the tool `refund`, with the tool call ID `call_7`. A tool
  from `wrap_tool` has a hash of its input in place of the ID.
- `clerk/refund[call_7]/tools` is the same call, in a ToolNode that runs several calls.
- `clerk/ask[call_8]/model` is a model call by a sub-agent, inside the tool `ask`.

The journals of existing tasks contain these keys, so the format must not change.

In this module, "namespace" is LangGraph's term for the path of a running node, such as
`tools:<id>|model:<id>`. Those IDs differ in each run, so step keys cannot use them.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NoReturn
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessage
from langchain_core.runnables import ensure_config
from langgraph.errors import GraphInterrupt
from langgraph.pregel import Pregel

from coordq.errors import InvalidInput
from coordq.integrations import agent_steps
from coordq.integrations.agent_steps import unsupported
from coordq.integrations.bridge import BlockingContext
from coordq.integrations.langchain.private_names import StateWrites
from coordq.work.handlers.context import Context
from coordq.work.handlers.current import find_async_context, find_task_context, refuse_agent
from coordq.work.handlers.replay.identity import running_task

RUN_ID_EXAMPLE: Final = 'arun_agent(agent, state, run_id=f"summary {url}")'
_NAMESPACE: Final = "langgraph_checkpoint_ns"

active_run: Final[ContextVar[GraphRun | None]] = ContextVar("coordq_graph_run", default=None)
run_name: Final = ContextVar("coordq_graph_name", default="")


def task_context(*, blocking: bool) -> Any:
    """Returns the task's context with awaitable methods, or None outside a task."""
    if not blocking:
        return find_async_context()
    ctx = find_task_context()
    if ctx is None:
        return None
    is_in_sync_step = ctx._step is not None and running_task() is None  # noqa: SLF001 - internal API
    if ctx._asynchronous and not is_in_sync_step:  # noqa: SLF001 - internal API
        run = active_run.get()
        place = repr(run.key_of(current_namespace())) if run else "its handler"
        raise refuse_agent(
            f"Task {ctx.name!r} is async, but calls an agent or a model without await in {place}, "
            "so its steps cannot be stored. Make that code async and await ainvoke or arun_agent, "
            "or define the task with `def` and call run_agent."
        )
    return BlockingContext(ctx)


def current_run() -> GraphRun:
    """Returns the active graph run. Raises Refused outside `run_agent` and `arun_agent`."""
    run = active_run.get()
    if run is None and not current_namespace():
        advice = "Call the plain model in ctx.step, and report its tokens with ctx.spend"
        raise refuse_agent(f"A model from wrap_model works only in an agent or a graph. {advice}.")
    if run is None:
        advice = "Start the agent with arun_agent or run_agent of coordq.integrations.langchain"
        raise unsupported("A direct call of invoke, ainvoke, stream or batch", advice)
    return run


def current_namespace() -> str:
    """Returns LangGraph's path of the calling node, such as `tools:<id>|model:<id>`."""
    return str(ensure_config()["metadata"].get(_NAMESPACE, ""))


def _caller() -> tuple[str, str]:
    """Returns a key that identifies the calling code: its graph node's path and `run_name`.

    `run_name` distinguishes tool calls within the same node.
    """
    return current_namespace(), run_name.get()


class GraphRun(BaseCallbackHandler):
    """One call of `run_agent` or `arun_agent`, with all its sub-agents."""

    raise_error = True
    run_inline = True

    def __init__(self, ctx: Context, graph: Any, thread_id: object) -> None:
        self.ctx = ctx
        self.last_model_key = ""
        self.fatal_error: Exception | None = None
        """An error that ends the graph run, even if middleware has caught it."""
        self.emits_events = False
        """Whether any model has the `events` option. If so, approvals are emitted too."""
        self.open_tool_calls: set[str] = set()
        """The IDs of the tool calls that were emitted, but whose results were not emitted yet."""
        self.interrupt_keys: dict[str, str] = {}
        """Maps each interrupt ID to the key of its approval."""
        self.failed_tools: dict[object, str] = {}
        """Maps each tool call to the key of its first failed step."""
        self.tool_steps: set[object] = set()
        self.state_writes = StateWrites()
        self.has_limits = False
        """Whether any model called so far in this graph run was configured with `limits`."""
        self._graph = graph
        self._thread_id = thread_id
        self._labels: dict[str, str] = {}
        self._parent_nodes: set[str] = set()
        self._namespaces: dict[UUID, str] = {}
        self._counts: Counter[object] = Counter()
        self._running: dict[object, object] = {}
        self._answers: dict[object, list[Any]] = {}
        """The results of the model and tool calls so far, keyed by the calling graph node."""
        self._answers_to_repeat: dict[object, Iterator[Any]] = {}
        self._numbering = threading.Lock()

    @property
    def step(self) -> Any:
        """The step inside which the caller runs, or None."""
        return self.ctx._step  # noqa: SLF001 - internal API

    def has_run_subgraph(self) -> bool:
        """Returns whether the calling node has started a graph, such as a sub-agent."""
        return current_namespace().rpartition("|")[2] in self._parent_nodes

    def is_delegated(self) -> bool:
        """Returns whether the calling code runs inside a tool or a manually invoked sub-agent.

        A sub-agent is invoked manually if a node's function calls it. A subgraph that is itself a
        node does not count.
        """
        *parents, node = (part.partition(":")[0] for part in current_namespace().split("|"))
        graph = self._graph
        for parent in parents:
            graph = getattr(graph.nodes.get(parent), "bound", None)
            if not isinstance(graph, Pregel):
                return True
        return node == "tools"

    # -- Graph nodes that restart after an interrupt -----------------------------------------------

    def record_answer(self, stored: Any) -> None:
        """Keeps a model's or tool's result, for reuse if an interrupt restarts the graph node."""
        if self.step is None:
            self._answers.setdefault(_caller(), []).append(stored)

    def prepare_resume(self) -> None:
        """Prepares to give interrupted graph nodes the same model and tool results as before.

        LangGraph resumes such a node from its start. If the node called the model again, it could
        get a different answer from the one that the reviewer approved.
        """
        self._answers_to_repeat = {node: iter(got.copy()) for node, got in self._answers.items()}

    @contextmanager
    def explaining_repeated_steps(self) -> Iterator[None]:
        """Adds a hint to the error for a duplicate step key, if the graph has been interrupted.

        LangGraph restarts a node after its `interrupt()`. So the likely cause is a step that comes
        before the interrupt and is called a second time.
        """
        is_resumed = bool(self.interrupt_keys)
        try:
            yield
        except InvalidInput as error:
            if is_resumed and error.code == "ambiguous-key" and error is not self.fatal_error:
                error.message = (
                    "LangGraph starts a node again after its interrupt(), so move any step that "
                    f"comes before that into an earlier node. If there is none: {error.message}"
                )
                error.args = (error.message,)
            raise

    def check_tool_can_interrupt(self, call: Mapping[str, Any], messages: Sequence[Any]) -> None:
        """Rejects a tool's interrupt if the tool may share its graph node with other tool calls.

        LangGraph resumes by restarting the whole node, which would run those other tools again.
        """
        answer = next((one for one in reversed(messages) if isinstance(one, AIMessage)), None)
        if not self._has_own_node(call) and (answer is None or len(answer.tool_calls) > 1):
            self._refuse(
                f"An interrupt in the tool {call['name']!r} beside other calls in one ToolNode, "
                "or in a node of your own,",
                "The whole node would run again. Use create_agent, or send each call to the "
                "ToolNode separately: instead of tools_condition, use an edge that returns "
                '`[Send("tools", [call]) for call in state["messages"][-1].tool_calls]`',
            )

    def repeated_answer(self) -> Any:
        """Returns the earlier result of this model or tool call, or None if there is none.

        An interrupt makes a graph node run again from its start. The node's calls then reuse their
        earlier results.
        """
        answers = self._answers_to_repeat.get(_caller())
        return next(answers, None) if answers and self.step is None else None

    # -- Building step keys ------------------------------------------------------------------------

    @contextmanager
    def new_key(self) -> Iterator[str]:
        """Yields the key for the current graph node's next step. Run that step inside the block.

        A repeated key gets a number to make it unique. `ctx.step` normally adds that number, but it
        counts only within one asyncio task, and each graph node runs in a separate asyncio task.
        """
        self._check_thread()
        key = self.key_of(current_namespace())
        # Number repeated keys separately within each enclosing step. A replay skips the calls
        # inside a finished step, so with one shared counter, later calls would get different
        # numbers than before.
        place = self.step, key
        caller = running_task() or threading.current_thread()
        if self._running.setdefault(place, caller) is not caller:
            self.fatal_error = InvalidInput(
                f"Several calls run in parallel in {key!r}, so a later attempt could mix them up. "
                f"Give each a node, a step or an id of its own, such as {RUN_ID_EXAMPLE}.",
                code="ambiguous-key",
                key=key,
            )
            raise self.ctx._fail(self.fatal_error)  # noqa: SLF001 - internal API
        self._counts[place] += 1
        try:
            yield agent_steps.numbered_key(key, self._counts[place])
        finally:
            del self._running[place]

    def _check_thread(self) -> None:
        # Detect a subgraph that was compiled with checkpointer=True. A node's path normally looks
        # like "tools:<id>|model:<id>", but in such a subgraph LangGraph omits the ":<id>" parts.
        parents = current_namespace().split("|")[:-1]
        keeps_state = any(":" not in parent and not parent.isdigit() for parent in parents)
        thread_id = ensure_config()["configurable"].get("thread_id", self._thread_id)
        if keeps_state or str(thread_id) != str(self._thread_id):
            advice = "Leave it out, since only the outermost graph can keep a thread"
            self._refuse("A sub-agent's own checkpointer or thread_id", advice)

    def name_for_tool(self, call: Mapping[str, Any]) -> str:
        """Returns the step key prefix (`run_name`) to use during a tool call.

        Normally the tool's name and call ID are appended to the current prefix. If the call has a
        graph node to itself, nothing is appended, because that node's label already contains both.
        """
        name = run_name.get()
        return name if self._has_own_node(call) else f"{name}/{call['name']}[{call['id']}]"

    def number_equal_calls(self, tool: str, call_id: str) -> str:
        """Returns the call ID, with a number appended if an identical tool call was made before.

        A replay may number parallel calls in another order. That is safe, because identical calls
        are interchangeable.
        """
        place = self.key_of(current_namespace()), tool, call_id
        with self._numbering:
            self._counts[place] += 1
            return agent_steps.numbered_key(call_id, self._counts[place])

    def _has_own_node(self, call: Mapping[str, Any]) -> bool:
        node = current_namespace().rpartition("|")[2]
        return self._labels.get(node) == f"{call['name']}[{call['id']}]"

    def key_of(self, namespace: str) -> str:
        """Returns the step key for a running graph node, before any repeat number is appended."""
        nodes = [node for node in namespace.split("|") if ":" in node]
        labels = [self._labels.get(node, node.partition(":")[0]) for node in nodes]
        return "/".join([run_name.get(), *labels])

    # -- LangChain callbacks -----------------------------------------------------------------------

    def on_chain_start(self, serialized: Any, inputs: Any, *, run_id: UUID, **facts: Any) -> None:
        """Records the start of a node, or of a runnable inside a node."""
        metadata = facts.get("metadata") or {}
        if facts.get("run_type") == "llm":  # LangChain reports some model calls as chains.
            self.on_llm_start(**facts)
        namespace = self._namespaces[run_id] = metadata.get(_NAMESPACE, "")
        *parents, node = namespace.split("|")
        if not node or node in self._labels:
            return
        self._labels[node] = _label(metadata, inputs)
        self._parent_nodes.update(parents)
        if node.startswith("ShellToolMiddleware."):
            self._refuse("ShellToolMiddleware", "Its session would be lost at each wait or retry")

    def on_chain_end(self, outputs: Any, *, run_id: UUID, **_: Any) -> None:
        self._namespaces.pop(run_id, None)

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        """Records, for each LangGraph interrupt, the step key of the node where it was raised."""
        namespace = self._namespaces.pop(run_id, "")
        if isinstance(error, GraphInterrupt):
            for interrupt in error.args[0]:
                self.interrupt_keys.setdefault(interrupt.id, self.key_of(namespace))

    def on_llm_start(self, serialized: Any = None, *_: Any, **facts: Any) -> None:
        """Rejects a model call that does not have a step of its own, in two cases.

        1. The call is outside any step, so every replay would repeat it.
        2. The call is inside a tool's step, where it would bypass a budget or limit.
        """
        metadata = facts.get("metadata") or {}
        source = metadata.get("lc_source") or metadata.get("langgraph_node")
        model = metadata.get("ls_model_name") or facts.get("name") or (serialized or {}).get("name")
        advice = (
            f"Use CoordqMiddleware.wrap_model for the model {model!r}, make CoordqMiddleware the "
            "last middleware of its agent, or call it in ctx.step"
        )
        if self.step is None:
            self._refuse(f"The model call of {source!r} outside steps", advice)
        if self.step in self.tool_steps and (self.has_limits or agent_steps.has_budget(self.ctx)):
            self._refuse(
                f"A model call in {self.step.key!r} that no budget or limit counts", advice
            )

    on_chat_model_start = on_llm_start

    def on_tool_start(self, serialized: Any, *_: Any, **facts: Any) -> None:
        """Rejects a tool call that is not inside a step, because every replay would repeat it.

        Tools that are marked as not durable are exempt.
        """
        if self.step is None and is_durable(facts.get("metadata")):
            self._refuse(
                f"The call of the tool {serialized['name']!r} outside steps",
                "Use CoordqMiddleware.wrap_tool for a tool that your own node calls, or make "
                "CoordqMiddleware the last middleware of its agent",
            )

    def _refuse(self, what: str, advice: str) -> NoReturn:
        self.fatal_error = unsupported(what, advice)
        raise self.fatal_error


def is_durable(tool_metadata: Mapping[str, Any] | None) -> bool:
    """Returns whether the calls of a tool are steps."""
    return (tool_metadata or {}).get("durable") is not False


def _label(metadata: Mapping[str, Any], inputs: Any) -> str:
    """Returns a name for a running node that is the same in each run."""
    match inputs:
        case [{"type": "tool_call", "name": tool, "id": call_id}]:
            return f"{tool}[{call_id}]"
    # Append the node's index, as in "search[2]". LangGraph's `Send` may start the same node several
    # times in parallel, and only the index tells those calls apart.
    positions = [f"[{part}]" for part in metadata["langgraph_path"] if type(part) is int]
    return "".join([metadata["langgraph_node"], *positions])
