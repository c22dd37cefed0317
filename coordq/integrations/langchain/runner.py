"""Runs a LangGraph agent to completion, turning each interrupt into a coordq approval request."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, Literal

from langchain.agents.structured_output import StructuredOutputError
from langchain_core.exceptions import OutputParserException
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.pregel import Pregel
from langgraph.store.base import Op, PutOp, Result
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command

from coordq.base.durations import Duration
from coordq.base.wording import warn_once
from coordq.integrations import agent_steps
from coordq.integrations.agent_events import emit_approval
from coordq.integrations.agent_steps import short_key, unsupported
from coordq.integrations.bridge import call_blocking
from coordq.integrations.langchain import graph_run
from coordq.integrations.langchain.graph_run import GraphRun, active_run, run_name
from coordq.integrations.langchain.middleware import add_steps_to_tool_nodes
from coordq.integrations.langchain.models import emit_results
from coordq.integrations.langchain.saved_thread import SavedThread
from coordq.integrations.langchain.tools import messages_of
from coordq.work.handlers.replay.steps.steps import set_temporarily

_log: Final = logging.getLogger("coordq.worker")
_IN_MEMORY_WARNING: Final = (
    "an InMemorySaver keeps a chat in one process only, so other workers and restarted ones have "
    "forgotten it. Use a checkpointer with a database, such as AsyncPostgresSaver"
)


async def arun_agent(
    agent: Pregel[Any, Any, Any, Any],
    state: Any,
    config: RunnableConfig | None = None,
    *,
    context: Any = None,
    version: Literal["v1", "v2"] = "v1",
    run_id: str | None = None,
    approval_timeout: Duration | None = None,
) -> Any:
    """Runs an agent durably. Replaces `agent.ainvoke`, and falls back to it outside a task.

    Args:
        agent: An agent with `CoordqMiddleware`, or a compiled graph.
        state: The agent's input, such as `{"messages": [...]}`.
        config: As for `ainvoke`. If the agent has a checkpointer, the saved conversation is read
            when the run starts, and written when the run ends.
        context: As for `ainvoke`.
        version: With "v2", the result is a `GraphOutput`, whose `value` is the state.
        run_id: Tells parallel runs of agents with the same name apart. It must be the same in
            every attempt of the task.
        approval_timeout: How long each approval may take, in seconds. None means no limit. For a
            sub-agent, the outermost call's timeout applies.

    Returns:
        The agent's final state, such as `{"messages": [...], "structured_response": ...}`.

    Raises:
        Refused: The agent uses something that a replay would repeat, such as a model
            call outside steps (`no-durable-context`).
        InvalidInput: Parallel runs have no `run_id`, or share one (`ambiguous-key`).
        BudgetExceeded: A budget of the task is used up.
        ApprovalRejected: The question of your own `interrupt()` was rejected.
        WaitExpired: An approval has not come in time.
    """
    runner = _AgentRunner(context, version, run_id, approval_timeout, blocking=False)
    return await runner.run(agent, state, config)


def run_agent(
    agent: Pregel[Any, Any, Any, Any],
    state: Any,
    config: RunnableConfig | None = None,
    *,
    context: Any = None,
    version: Literal["v1", "v2"] = "v1",
    run_id: str | None = None,
    approval_timeout: Duration | None = None,
) -> Any:
    """Runs an agent durably in a sync handler, in place of `agent.invoke`. See `arun_agent`."""
    runner = _AgentRunner(context, version, run_id, approval_timeout, blocking=True)
    return call_blocking(runner.run, agent, state, config)


@dataclass(frozen=True)
class _AgentRunner:
    context: Any
    version: str
    run_id: str | None
    approval_timeout: Duration | None
    blocking: bool

    async def run(self, agent: Any, state: Any, config: Any) -> Any:
        ctx = graph_run.task_context(blocking=self.blocking)
        if ctx is None:
            agent_steps.warn_if_in_listener(agent.name)
            return await self._invoke(agent, state, config, version=self.version)
        _check(agent)
        add_steps_to_tool_nodes(agent)
        if type(agent.store) is InMemoryStore:
            agent = agent.copy({"store": _GuardedStore(agent.store)})
        name = agent.name if self.run_id is None else f"{agent.name}[{self.run_id}]"
        outer = active_run.get()
        if outer is not None and outer.ctx.task_id == ctx.task_id:
            # This agent was started inside another graph, so LangGraph runs it as a subgraph.
            # Invoke it directly, and leave its interrupts to the outer graph.
            with set_temporarily(run_name, f"{run_name.get()}/{name}"):
                return await self._invoke(agent, state, config, version=self.version)
        return await self._run_outermost(ctx, name, agent, state, config)

    async def _run_outermost(self, ctx: Any, name: str, agent: Any, state: Any, config: Any) -> Any:
        keeps_thread = agent.checkpointer and (_has_thread(config) or _has_thread(agent.config))
        name = agent_steps.name_run(ctx, name, example=graph_run.RUN_ID_EXAMPLE, run_id=self.run_id)
        own_config: Any = {"configurable": (agent.config or {}).get("configurable", {})}
        config = merge_configs({"configurable": {"thread_id": ctx.task_id}}, own_config, config)
        run = GraphRun(ctx, agent, config["configurable"]["thread_id"])
        if "checkpoint_id" in config["configurable"]:
            raise unsupported("A checkpoint_id", "A run continues the latest state of its thread")
        saved = SavedThread(agent, config, self.blocking)
        # Run with a temporary checkpointer. With the user's checkpointer, each replay would append
        # the same messages to the LangGraph thread again.
        agent = agent.copy({"checkpointer": InMemorySaver(serde=_InProcessSerializer())})
        in_memory = SavedThread(agent, config, self.blocking)
        read_key = short_key(f"{name}/read thread")
        if keeps_thread:
            if type(saved.graph.checkpointer) is InMemorySaver:
                warn_once(_log, _IN_MEMORY_WARNING)
            base = await ctx.step(read_key, saved.read)
            await in_memory.write(base)
        config = merge_configs(config, {"callbacks": [run]})
        with set_temporarily(active_run, run), set_temporarily(run_name, name):
            while True:
                with run.explaining_repeated_steps():
                    output = await self._invoke(
                        agent, state, config, durability="exit", version="v2"
                    )
                if run.fatal_error is not None:
                    raise run.fatal_error
                if not output.interrupts:
                    break
                state = Command(resume=await self._answer_all(run, output.interrupts))
                run.prepare_resume()
            await emit_results(ctx, messages_of(output.value))
        if keeps_thread:
            write_key = short_key(f"{name}/write thread")
            await ctx.step(write_key, saved.copy_from, in_memory, base["id"], read_key)
        return output if self.version == "v2" else output.value

    async def _invoke(self, agent: Any, state: Any, config: Any, **options: Any) -> Any:
        try:
            if self.blocking:
                return agent.invoke(state, config, context=self.context, **options)
            return await agent.ainvoke(state, config, context=self.context, **options)
        except (OutputParserException, StructuredOutputError) as error:
            if run := active_run.get():
                agent_steps.blame_response(run.ctx, error, run.last_model_key)
            raise

    async def _answer_all(self, run: GraphRun, interrupts: Any) -> dict[str, Any]:
        keys = run.interrupt_keys
        questions = {interrupt.id: interrupt.value for interrupt in interrupts}
        answers = {}
        # Handle the interrupts in the order of their step keys. That order is the same in a replay,
        # even if parallel nodes finish in a different order.
        for interrupt_id in sorted(questions, key=keys.__getitem__):
            key = short_key(keys[interrupt_id])
            answers[interrupt_id] = await self._answer(run.ctx, key, questions[interrupt_id])
        return answers

    async def _answer(self, ctx: Any, key: str, question: Any) -> Any:
        match question:  # HumanInTheLoopMiddleware asks for approval in one of these two formats.
            case {"action_requests": calls, "review_configs": _}:
                agent = key.rpartition("/")[0]
                decisions = [
                    await self._decide(ctx, f"{agent}/{one['name']}", one) for one in calls
                ]
                return {"decisions": decisions}
            case {"type": "tool_approval", "name": _, "args": _}:
                return await self._decide(ctx, key, question)
        if graph_run.current_run().emits_events:
            await emit_approval(ctx, key, None)
        approval = await ctx.wait_approval(key, proposal=question, timeout=self.approval_timeout)
        return True if approval.value is None else approval.value

    async def _decide(self, ctx: Any, key: str, call: Any) -> dict[str, Any]:
        decision = await agent_steps.ask_approval(
            ctx,
            key,
            tool=call["name"],
            args=call["args"],
            timeout=self.approval_timeout,
            emits=graph_run.current_run().emits_events,
        )
        if native := _native_decision(decision.value):
            return native
        if decision.denial is not None:
            return {"type": "reject", "message": decision.denial}
        if decision.args is not None:
            return {"type": "edit", "edited_action": {"name": call["name"], "args": decision.args}}
        return {"type": "approve"}


def _native_decision(value: object) -> dict[Any, Any] | None:
    """Returns the decision if an approval's value is in LangChain's resume format, or None."""
    match value:
        case {"decisions": [only]}:
            return _native_decision(only)
        case {"type": "approve" | "edit" | "reject" | "respond" as kind, **details}:
            return {"type": kind, **details}
    return None


def _has_thread(config: Any) -> bool:
    return bool(config) and "thread_id" in {*config, *(config.get("configurable") or ())}


def _check(agent: Any) -> None:
    if not isinstance(agent, Pregel):
        raise unsupported(type(agent).__name__, "Pass what create_agent or compile has returned")
    if agent.interrupt_before_nodes or agent.interrupt_after_nodes:
        raise unsupported("interrupt_before or interrupt_after", "Use HumanInTheLoopMiddleware")
    if agent.cache is not None:
        raise unsupported("A cache of nodes", "A replay would skip their steps, so leave it out")


class _GuardedStore(InMemoryStore):
    """An InMemoryStore proxy that rejects writes inside steps.

    A replay skips finished steps, so their writes would be missing from a new in-memory store.
    """

    def __init__(self, store: InMemoryStore) -> None:
        super().__init__()
        self._store = store

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        return self._store.batch(_check_writes(list(ops)))

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        return await self._store.abatch(_check_writes(list(ops)))


def _check_writes(ops: list[Op]) -> list[Op]:
    run = active_run.get()
    if run is not None and run.step is not None and any(isinstance(op, PutOp) for op in ops):
        raise unsupported(
            f"Writing to an InMemoryStore in the step {run.step.key!r}",
            "A replay would skip the write. Use a store with a database, such as PostgresStore",
        )
    return ops


class _InProcessSerializer:
    """A checkpoint serializer that keeps objects in memory instead of encoding them.

    The checkpoints never leave this process, so the graph's state may contain any Python object.
    """

    def __init__(self) -> None:
        self._objects: dict[int, Any] = {}

    def dumps_typed(self, obj: Any) -> tuple[str, bytes]:
        kept = _snapshot(obj)
        self._objects[id(kept)] = kept
        return "kept", b"%d" % id(kept)

    def loads_typed(self, data: tuple[str, bytes]) -> Any:
        return _snapshot(self._objects[int(data[1])])


def _snapshot(value: Any) -> Any:
    """Returns a value with its containers copied, because LangGraph changes them in place."""
    if type(value) is dict:
        return {key: _snapshot(item) for key, item in value.items()}
    if type(value) in (list, set, tuple):
        return type(value)(map(_snapshot, value))
    return value
