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
    `interrupt` is an approval. A plain chain such as `prompt | model` counts as one node. In a
    plain listener only budgets and limits apply, and outside handlers this only calls
    `agent.ainvoke`. Token estimates, provider errors and answers that are cut off are treated as
    `durable_models` describes, and a tool's changes to objects as `durable_tool` describes.

    **Approvals.** Nodes, tools, subgraphs and sub-agents can all ask. Parallel nodes and tools
    finish before the task is suspended, and each question gets its own approval. The proposal of
    `HumanInTheLoopMiddleware` looks like `{"tool": "refund", "args": {"order": 7}}`. Its approval
    takes `value={"args": ...}`, or LangChain's own form with the one decision for that call:
    `value={"decisions": [{"type": "approve"}]}`. Any other value goes to the model, and the tool
    does not run. An answer that `allowed_decisions` does not permit fails the task.

    **Models.** The retries of the provider's client are turned off, unless the model has
    `max_retries`. `ModelFallbackMiddleware` takes over after the last attempt, and not for a rate
    limit that names a time. A tool call that was cut off raises `ValueError`. If your server ends
    its streams with neither a finish reason nor the usage, give the model
    `require_finish_signal=False`. `True` adds that check for providers other than OpenAI,
    Anthropic, Gemini and Bedrock.

    **Tools.** Commands and artifacts may contain JSON, messages, pydantic models, dataclasses,
    dates and the like. Any other object fails the task with `result-not-json`. A tool may return a
    `Command` for a handoff. A replay restores a tool's changes to `runtime.context`, to lists and
    dicts in the state or in `configurable`, and to an `InMemoryStore`. It restores the tool's own
    object and closure even if it skips the calling node, but is held if that node can reach several
    objects of the tool's class. MCP tools are steps like all others, so a replay lacks what the
    server kept for the old session.

    **Middleware and sub-agents.** Hooks run in the agent's nodes, and so do not run again once
    their node has finished. Their own calls of chat models, such as those of
    `SummarizationMiddleware`, are steps and are counted. So are the calls of sub-agents, including
    those of a deep agent, whose files in the state are restored too. After a sub-agent's approval,
    the calling tool starts again, and the sub-agent continues where it stopped. To add a limit for
    a sub-agent that uses another provider, start it with its own `arun_agent`.

    **Nodes.** A node may wait and spawn tasks through `coordq.current_context()`, whose
    `idempotency_key` is different for each run of a node. A `RetryPolicy` works as usual: each try
    asks the model again, and a node that is a subgraph starts over. Once a person has answered, a
    further try keeps the model's earlier answers. `batch`, `abatch` and `asyncio.gather` need no
    changes. `invoke` in an `async def` node of an async task cannot be a step. It logs a warning,
    and with a budget or `limits` it fails the task.

    **Changed inputs.** A restarted node's call is recognized by its input. If the node makes its
    calls in parallel, a call with another input is always a new call. Otherwise:

    - A model is asked again. But if the node has gone on to a tool or an approval, it keeps the
      first answer, and logs a warning.
    - A subgraph's finished nodes keep their results, even if all have finished, and it logs a
      warning.
    - A tool runs with the new input after an `interrupt`. After a crash, the task is held.

    If the handler passes the graph another input in a replay, as with `{"id": uuid4()}`, the graph
    gets the values of the first attempt. Fields of over 2,000 characters are not stored, and a
    change there only logs a warning, so compute them in `ctx.step`. To start a failed task over
    with its new input, run `coordq retry ID --from 'LangGraph/<input>'`.

    **What is stored.** When a node ends, the journal gets its writes to the state, the choice of
    its conditional edges, and what it has changed in place in the state, the context and
    `configurable`. Values that the state already had are not stored again. `coordq show ID` lists
    the calls with their nodes, and `coordq retry ID --from NAME` repeats a call or a node. A node
    that writes a value that cannot be stored, or writes to an `UntrackedValue`, runs again in each
    replay. If a later node changes such an object in place, it has to return the object too, or the
    change is lost. A message that a node returns as a tuple or a dict gets another ID in each
    replay, so return a message object if you keep its ID.

    **Stores and conversations.** Writes to an `InMemoryStore` are stored with their node, and
    repeated in a worker that has not seen them. Other tasks see only the store of their own
    process, so use one with a database in production. A checkpointer gets no checkpoints from the
    middle of a run. If the thread has changed by the end of the run, the task fails with
    `Conflict`, and the error names the command that repeats it on the new state. Without a
    checkpointer, load the earlier messages in a step and append the new ones in another, with
    LangChain's `messages_from_dict` and `messages_to_dict`.

    **Streaming.** `invoke` sends a streaming request, and the text goes to the task's output.
    Inside a node, `model.stream` yields the whole answer as one chunk, while readers of the task
    still get the text as it is written. An agent that is itself a node is streamed. These are not:

    - Calls with the tag `nostream`, such as summaries. `model.with_config(tags=["nostream"])` hides
      one model.
    - Structured output, models inside tools, and agents that a tool or a node's function calls.
    - A model with a `cache`, since LangChain skips the cache for streams.
    - An answer that `PIIMiddleware(apply_to_output=True)` filters. To show it, pass the last
      message of the final state to `ctx.emit`. Its step stores the unfiltered answer, which
      operators can read.

    Middleware with the hook `after_model` or `after_agent` counts as a check, so readers get only
    the last message when the run has ended. The built-in middleware for approvals, limits and to-do
    lists does not count. Pass `emit=False` if you check the text in `wrap_model_call` or in a node
    of your own.

    **Deploys.** The names of the agent, its middleware, its nodes and its tools are part of the
    step keys, so a task in progress is held if you change them. If a tool's parameters change so
    that an approved call does not match, LangChain asks the model to correct the call, which then
    needs its own approval. A worker that shuts down hands the run over between two nodes. If a
    node's next call would probably outlast the drain timeout, it is handed over before that call,
    and its code outside model and tool calls runs again. `coordq rehearse` finds the effects there.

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
    """Runs an agent durably in a sync handler, in place of `agent.invoke`. See `arun_agent`.

    A cancel or a timeout ends a sync model call within two seconds, for which the call runs in a
    helper thread. But its connection stays open until the provider sends the next piece, or without
    streaming the whole answer. If you have set `max_retries`, the provider's SDK may even retry. To
    stop paying at once, use `arun_agent`, which a `def` task can call with `asyncio.run`. If a
    cancel arrives just between two pieces, `ChatAnthropic` leaves its stream open until the next
    garbage collection.
    """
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
