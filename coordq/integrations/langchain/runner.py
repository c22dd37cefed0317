"""`run_agent` and `arun_agent`, which take the places of `invoke` and `ainvoke`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import uuid5

from langchain.agents.structured_output import StructuredOutputError
from langchain_core.exceptions import OutputParserException
from langchain_core.messages import AIMessage
from langchain_core.runnables import Runnable, RunnableConfig, ensure_config
from langchain_core.runnables.config import merge_configs
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.pregel import Pregel
from langgraph.types import GraphOutput

from coordq.base.durations import Duration
from coordq.base.wording import warn_once
from coordq.integrations.agent_core import agent_steps
from coordq.integrations.agent_core.agent_events import emit_text
from coordq.integrations.agent_core.agent_steps import ModelOptions, short_key, unsupported
from coordq.integrations.agent_core.bridge import (
    awaitable_context,
    call_blocking,
    note_end_of_agent,
)
from coordq.integrations.agent_core.run_names import start_run
from coordq.integrations.agent_core.step_summaries import with_summary
from coordq.integrations.langchain import hooks
from coordq.integrations.langchain.graph_run import (
    GraphCaller,
    GraphRun,
    current_caller,
    settings_of,
    without_message_ids,
)
from coordq.integrations.langchain.guardrails import final_text, has_guardrail
from coordq.integrations.langchain.in_listener import listener_runs
from coordq.integrations.langchain.models import emit_results
from coordq.integrations.langchain.nodes import NodeRun
from coordq.integrations.langchain.recording import first_input
from coordq.integrations.langchain.saved_thread import SavedThread
from coordq.work.handlers.context import Context
from coordq.work.journal.summary import RECORD, StepSummary
from coordq.work.replay.current import find_task_context, is_on_handler_loop

_log: Final = logging.getLogger("coordq.worker")
_RUN_ID_EXAMPLE: Final = 'arun_agent(agent, state, run_id=f"summary {url}")'
_IN_MEMORY_WARNING: Final = (
    "an InMemorySaver keeps a chat in one process only, so other workers and restarted ones have "
    "forgotten it. Use a checkpointer with a database, such as AsyncPostgresSaver, or leave it out "
    "if it serves only interrupt()"
)


async def arun_agent(
    agent: Runnable[Any, Any],
    state: Any,
    config: RunnableConfig | None = None,
    *,
    limits: Sequence[str] = (),
    cost: Callable[[AIMessage], float] | None = None,
    tokens: Callable[[AIMessage], float] | None = None,
    emit: bool | None = None,
    events: bool = False,
    run_id: str | None = None,
    approval_timeout: Duration | None = None,
    **keywords: Any,
) -> Any:
    """Runs a graph, an agent or a chain durably. Replaces `agent.ainvoke`.

    A finished node does not run again, each call of a model or a tool is a step, and each
    `interrupt` is an approval. Outside a task, this only calls `agent.ainvoke`.

    Args:
        agent: A compiled graph, an agent from `create_agent`, or any other runnable.
        state: The input, such as `{"messages": [...]}`.
        config: As for `ainvoke`. If the graph has a checkpointer, the saved conversation is read
            when the run starts, and written when the run ends.
        limits: Each model call waits until these limits have room for its estimated tokens.
        cost: A function that returns how much an answer costs the task's budget. By default, the
            cost is the token count.
        tokens: A function that returns how many tokens an answer takes from limits. By default,
            all its input and output tokens count.
        emit: Whether the models' text is streamed to the task's output. By default it is, but if
            middleware checks the answer, only the final answer is emitted, once it has passed.
        events: Whether tool calls, their results and approvals are streamed too, as AG-UI events.
        run_id: Tells parallel runs apart whose inputs are equal, or change from one attempt of the
            task to the next. It must be the same in every attempt.
        approval_timeout: How long each approval may take, in seconds. None means no limit. For a
            sub-agent, the outermost call's timeout applies.
        **keywords: Passed to `ainvoke`, such as a graph's `context`, `version` and `stream_mode`.

    Returns:
        What `ainvoke` returns, such as `{"messages": [...], "structured_response": ...}`.

    Raises:
        Refused: The graph uses something that cannot be replayed (`no-durable-context`).
        InvalidInput: Parallel runs with equal inputs have no `run_id` (`ambiguous-key`).
        InvalidOption: `limits` is not a list of valid names.
        BudgetExceeded: A budget of the task is used up.
        ApprovalRejected: The question of your own `interrupt()` was rejected.
        WaitExpired: An approval has not come in time.
    """
    options = ModelOptions(limits=limits, emit=emit, cost=cost, tokens=tokens, events=events)
    runner = _Runner(agent, state, config, keywords, options, run_id, approval_timeout)
    return await runner.run()


def run_agent(
    agent: Runnable[Any, Any],
    state: Any,
    config: RunnableConfig | None = None,
    *,
    limits: Sequence[str] = (),
    cost: Callable[[AIMessage], float] | None = None,
    tokens: Callable[[AIMessage], float] | None = None,
    emit: bool | None = None,
    events: bool = False,
    run_id: str | None = None,
    approval_timeout: Duration | None = None,
    **keywords: Any,
) -> Any:
    """Runs an agent durably in a sync handler, in place of `agent.invoke`. See `arun_agent`."""
    options = ModelOptions(limits=limits, emit=emit, cost=cost, tokens=tokens, events=events)
    runner = _Runner(agent, state, config, keywords, options, run_id, approval_timeout)
    return call_blocking(replace(runner, is_blocking=True).run)


@dataclass(repr=False)  # No repr, because the arguments may hold secrets.
class _Runner:
    agent: Any
    state: Any
    config: Any
    keywords: dict[str, Any]
    options: ModelOptions
    run_id: str | None
    approval_timeout: Duration | None
    is_blocking: bool = False

    async def run(self) -> Any:
        task_ctx = find_task_context()
        if task_ctx is None:
            with listener_runs.start(self.agent.get_name(), self.options) as run:
                if run is not None:
                    hooks.install()
                return await self._invoke(self.agent)
        if self.is_blocking and is_on_handler_loop(task_ctx):
            raise unsupported("run_agent in async code", "Await arun_agent")
        hooks.install()
        ctx = awaitable_context(task_ctx, is_blocking=self.is_blocking)
        name = self.agent.get_name() + ("" if self.run_id is None else f"[{self.run_id}]")
        content = without_message_ids([self.state, settings_of(self.config or {}), self.keywords])
        if outer := current_caller():
            async with outer.sub_run(ctx, name, content) as caller:
                caller.options = self.options.inside(outer.options)
                return await self._run(caller, ctx, self.agent)
        name = await start_run(ctx, name, content, example=_RUN_ID_EXAMPLE, run_id=self.run_id)
        try:
            return await self._run_outermost(task_ctx, ctx, name)
        finally:
            note_end_of_agent()

    async def _run_outermost(self, task_ctx: Context[Any], ctx: Any, name: str) -> Any:
        agent = self.agent
        configs = getattr(agent, "config", None), self.config
        settings = merge_configs(*configs).get("configurable", {})
        if "checkpoint_id" in settings:
            raise unsupported("A checkpoint_id", "A run continues the latest state of its thread")
        durable_run = task_ctx._durable_run("step")  # noqa: SLF001 - internal API
        run = GraphRun(task_ctx, durable_run, self.approval_timeout, settings.get("thread_id"))
        holds_text = self.options.emit is None and has_guardrail(agent)
        options = replace(self.options, emit=False) if holds_text else self.options
        caller = GraphCaller(run, options, prefix=f"{name}/")
        self.state = await first_input(caller, ctx, self.state)
        # LangGraph derives the IDs of the input's messages from this entry. They would be random.
        run_id = uuid5(task_ctx.uuid, f"{task_ctx.idempotency_key} {name}")
        self.config = merge_configs({"configurable": {"run_id": str(run_id)}}, self.config)
        try:
            if not isinstance(agent, Pregel):
                output = await self._run(caller, ctx, agent)
            elif agent.checkpointer and run.thread_id is not None:
                output = await self._run_on_thread(caller, ctx, {"configurable": settings})
            else:
                output = await self._run(caller, ctx, agent.copy({"checkpointer": None}))
        except (OutputParserException, StructuredOutputError) as error:
            outer = durable_run.enclosing
            key = run.last_model_id.removeprefix(f"{outer.id}/" if outer else "")
            agent_steps.blame_response(task_ctx, error, key)
            raise
        state = output.value if isinstance(output, GraphOutput) else output
        messages = state.get("messages") if isinstance(state, dict) else None
        await emit_results(run, ctx, messages if isinstance(messages, list) else ())
        if holds_text:
            await emit_text(ctx, final_text(state))
        return output

    async def _run_on_thread(self, caller: GraphCaller, ctx: Any, config: Any) -> Any:
        saver = self.agent.checkpointer
        if type(saver) is InMemorySaver:
            warn_once(_log, _IN_MEMORY_WARNING)
        # Run with a temporary checkpointer. With the user's checkpointer, each replay would append
        # the same messages to the LangGraph thread again.
        graph = self.agent.copy({"checkpointer": InMemorySaver(serde=saver.serde)})
        saved = SavedThread(self.agent, config, self.is_blocking)
        in_memory = SavedThread(graph, config, self.is_blocking)
        read_key = short_key(f"{caller.prefix}read thread")
        base = await with_summary(ctx.step, RECORD)(read_key, saved.read)
        await in_memory.write(base)
        output = await self._run(caller, ctx, graph, durability="exit")
        write_key = short_key(f"{caller.prefix}write thread")
        await ctx.step(write_key, saved.copy_from, in_memory, base["id"], read_key)
        return output

    async def _run(self, caller: GraphCaller, ctx: Any, agent: Any, **options: Any) -> Any:
        """Runs a graph, or any other runnable as if it were a single node."""

        async def execute(config: Any) -> list[Any]:
            return [await self._invoke(agent, config)]

        if isinstance(agent, Pregel):
            caller.graph = agent
            with caller.entered():
                output = await self._invoke(agent, **options)
        else:
            config = ensure_config(self.config)
            key, place = caller.numbered("chain"), f"the chain {agent.get_name()!r}"
            node = NodeRun(caller, ctx, key, place, self.state, config, execute, agent)
            node.summary = StepSummary("node", agent.get_name())
            (output,) = await node.run()
        if caller.run.fatal_error is not None:
            raise caller.run.fatal_error
        return output

    async def _invoke(self, agent: Any, config: Any = None, **options: Any) -> Any:
        options = self.keywords | options
        if isinstance(agent, Pregel) and options.get("stream_mode", "values") != "values":
            # Return what `stream` yields. `invoke` would keep only the keys of the output schema.
            options.setdefault("output_keys", agent.stream_channels_asis)
        if self.is_blocking:
            return agent.invoke(self.state, config or self.config, **options)
        return await agent.ainvoke(self.state, config or self.config, **options)
