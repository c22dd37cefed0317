"""Runs the calls of functions with `@durable_tool`, and of MCP tools, as steps."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cached_property, partial, wraps
from types import MethodType
from typing import Any, Final, overload

from pydantic_core import to_jsonable_python

from coordq.base.handler_state import current_message, owner_of_caller, served_namespaces
from coordq.errors import InvalidInput
from coordq.integrations.agent_core import agent_steps
from coordq.integrations.agent_core.agent_steps import ModelOptions, ToolDecision
from coordq.integrations.agent_core.bridge import as_async, awaitable_context, call_blocking
from coordq.integrations.agent_core.step_summaries import note_result, tool_summary, with_summary
from coordq.integrations.agent_core.stored_values import TypedValues
from coordq.integrations.agent_core.tool_objects import PATCHES, ToolState
from coordq.integrations.any_agent.block import Block, current_block
from coordq.integrations.any_agent.step_keys import ToolInputs, is_begun_by_0_5, step_keys
from coordq.work.journal.summary import RECORD, StepSummary
from coordq.work.journal.timeline import START
from coordq.work.replay.current import find_context, find_task_context
from coordq.work.replay.errors.stored_exceptions import ATTACHMENT
from coordq.work.replay.identity import framework_call
from coordq.work.replay.steps.step_caller import StepCaller
from coordq.work.replay.steps.step_options import StepOptions
from coordq.work.replay.steps.steps import set_temporarily
from coordq.work.tasks.options.backoff import Backoff

_CONTEXT_CLASS: Final = re.compile(r"^Context$|(Run|Tool|Invocation)Context|ContextWrapper")
_TOOL_METHODS: Final = ("__call__", "_arun", "_run", "exec", "execute", "forward", "run")
"""The methods through which frameworks call a tool that is an object."""


@overload
def durable_tool[F: Callable[..., Any]](
    function: F, /, *, approval: bool = False, name: str = "", **options: Any
) -> F: ...
@overload
def durable_tool[F: Callable[..., Any]](
    *, approval: bool = False, name: str = "", **options: Any
) -> Callable[[F], F]: ...
def durable_tool(
    function: Any = None, /, *, approval: bool = False, name: str = "", **options: Any
) -> Any:
    """Makes each call of a tool a step, so that a replay gets its result instead of calling it.

    Put the decorator below the framework's own, or on a method of your tool class. If the framework
    takes functions, wrap a ready-made one: `tools=[durable_tool(toolkit.search)]`. Otherwise write
    a durable tool that calls it. Some frameworks add tools by themselves, for example to store
    memories. Turn those off if they must not run twice. Outside a task, the function is simply
    called, without an approval.

    The result must consist of JSON values, pydantic models, dataclasses and common types such as
    `datetime`. Only the fields of an object are stored, not its private attributes. The step is
    named like `refund[…]`. An extra step, `start refund[…]`, lets a replay know of a call that a
    crash has interrupted.

    **Approvals.** The reviewer sees only the arguments that can be converted to JSON. An approval
    with the value `{"args": {"order": 8}}` changes those arguments, if the call has them and they
    are plain JSON. Any other value goes to the model as a request for a change. If your own code
    calls the function and ignores its result, use `ctx.wait_approval` instead, which raises after a
    rejection.

    **Clean-up.** coordq cannot tell your `except` blocks from the framework's. Inside
    `durable_models`, a tool is therefore a clean-up step only if it has `cleanup=True`, or if a
    cancellation is being handled. For the same reason, timeouts around a tool do not apply to its
    approval.

    **Equal calls.** A call is identified by those of its arguments that can be converted to JSON,
    and equal calls only by their order. If parallel agents send equal requests, or call a tool with
    equal arguments for different customers, run each agent in a step or a child task. Do the same
    for the rounds of a loop with checkpoints. A tool inside a step cannot wait for an approval.

    **State that a replay restores.** This and the following paragraphs also apply to the tools of
    all adapters. A tool's changes are stored with its step, and a replay repeats them in the order
    in which the tools ended. That covers an adapter's `deps` or context, and what the tool reaches
    through `self`, its closure, a default value or a callback. This decorator also covers an
    argument that is an object of an ordinary class, but not a framework's context. A replay skips a
    `ctx.step` around the agent as a whole, so its changes to the context are lost. Likewise, it
    skips a sub-agent that a tool runs, and restores only the objects that the outer tool reaches.

    Public attributes and keys are compared before and after each tool, at any depth of dicts,
    lists, tuples, sets, dataclasses, pydantic models and your own classes. Only the differences are
    stored. Values keep their types, including a `Counter` and a `defaultdict` of a built-in type.
    Other subclasses of `dict` or `list` come back as plain ones, and a new dataclass or model with
    its fields only. An object that was changed in place is restored in place, so references to it
    remain valid. Items that move within a list, as after `pop(0)`, are restored as copies.

    Changes inside other objects of libraries are lost. So are changes to attributes, and to keys of
    the context itself, whose names begin with an underscore. Use such a name for a cache, and for
    large constant data, since the comparison takes time on the event loop.

    **State that fails the task.** A tool fails the task with `no-durable-context` if it puts a
    value into the context that cannot be stored, such as a client, a data frame, a `SecretStr` or a
    field with `exclude=True`. Create such an object before the run, since what the handler has put
    there is never stored, or store something like its path. A tool that is marked as non-durable
    may store anything, and while it runs, parallel tools only log a warning for such values. But
    the task fails if plain data changes while it runs in parallel with an ordinary tool, since a
    replay could make the change twice.

    The task also fails if a tool changes a context that an earlier run has used, or an object that
    a running tool of another task can reach. coordq does not notice that tasks use the same plain
    `dict` one after the other. So begin the name of a shared field with an underscore. Otherwise,
    what other code writes there during a tool is stored with the tool's step, where operators can
    read it.

    **State that holds a replay.** If a tool puts one of these values into its own object, its
    closure or an ordinary object in the context, the run continues. But a replay is held with
    `state-lost` when it reaches that tool, and the message names the field:

    - A client, or an instance of an ordinary class. Use dataclasses for records.
    - In the tool's own object or closure, a secret: a field with a name such as `token`, `auth` or
      `password`, a long value under a name such as `openai_key`, a URL with a password or a token,
      or a dataclass with private fields.
    - More than 1 MiB for one call, or new items in a private list, such as `self._seen` or
      `self._cart.items`.

    A replay is also held if its object lacks the place for a stored change, or if it runs in
    another process after a tool has left a subprocess running. For a client or a token that is
    created on first use, begin the attribute's name with an underscore. For anything else that may
    be lost, put `cache` in the name. `coordq resume ID` lets one task continue without the value.

    **Variables that outlive the task.** The tasks of a process share a module's variables, and the
    objects that a module or a worker's resource refers to. Their clients, locks, counters, lists
    and dicts are neither stored nor checked. Nor is a variable with `cache` in its name, with the
    name of a secret, or that is only filled on first use.

    But a string, path or ID counts as the run's state if a tool assigns it in its own object, its
    module, or a module, class or module's object that it uses directly. A number is an ID if it
    replaces `None`, or if its name ends in `_id`. A replay restores such a value, and if two tasks
    of a process set it at the same time, both fail with `no-durable-context`. A replay in another
    process is held if the module's variable begins with an underscore, or if a tool has added to a
    list of its shared object or closure. With `isolation="process"`, everything in the process
    belongs to the task, and a replay also restores the public lists, dicts and numbers of those
    modules and objects.

    **Tools that fail or run in parallel.** If a tool fails and the agent continues, its changes are
    stored with its error. A retry gets the context without the changes of the failed attempt.
    However, a tool that ends also stores what parallel tools have changed until then. If one of
    those is later retried or interrupted, it makes its changes a second time, and the logs of the
    worker and the task get a warning that names the field. So let a tool change the context last,
    after the calls that can be slow or fail. What the handler changes in a running tool's context,
    attributes or closure counts as that tool's change, so wait until the tools have ended.

    Args:
        function: A function or a method, sync or async.
        approval: Whether each call waits until a person approves it. After a rejection, the tool
            returns a message for the model instead of running. Defaults to False.
        name: The name of the tool in step keys and approvals. By default, it is the function's
            name. For a method such as `forward` or `_run`, it is the `name` of its object,
            or else the name of its class.
        **options: The options of `ctx.step.options`. `max_attempts` defaults to 1, because most
            frameworks pass a tool's error to the model.

    Raises:
        InvalidInput: `function` is not a function, or is a generator.
        InvalidOption: An option is not valid.
    """
    options = {"max_attempts": 1, **options}
    # Only `options` is called, to reject a wrong option when the module is imported.
    StepCaller(as_async, StepOptions(1, Backoff())).options(**options)
    if function is None:
        return partial(durable_tool, approval=approval, name=name, **options)
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if is_generator or not inspect.isroutine(function):
        raise InvalidInput(
            f"durable_tool takes a function that returns its result, and not {function!r:.80}. Put "
            "it below the framework's decorator, or wrap the method that a ready-made tool runs."
        )

    @wraps(function)
    def call_in_step(*args: Any, **kwargs: Any) -> Any:
        return call_blocking(tool.call, args, kwargs)

    @wraps(function)
    async def await_in_step(*args: Any, **kwargs: Any) -> Any:
        return await tool.call(args, kwargs)

    wrapper = await_in_step if inspect.iscoroutinefunction(function) else call_in_step
    tool = _Tool(function, wrapper, name, approval, options)
    return wrapper


@dataclass(frozen=True)
class _Tool:
    """A function with `@durable_tool`."""

    function: Callable[..., Any]
    wrapper: Callable[..., Any]
    """The decorated function. A factory of tools may have changed its `__name__`."""
    name: str
    needs_approval: bool
    options: dict[str, Any]

    @cached_property
    def _signature(self) -> inspect.Signature:
        return inspect.signature(self.function)

    async def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        is_blocking = not inspect.iscoroutinefunction(self.function)
        function = as_async(self.function) if is_blocking else self.function
        block = current_block() or self._block_for_one_call()
        if block is None:
            return await function(*args, **kwargs)
        positional = self._signature.bind_partial(*args)
        arguments = positional.arguments | kwargs
        inputs = self._inputs(arguments)
        name = self._name_of(arguments, block)
        # A failed attempt may have consumed a file or a generator, which only a replay recreates.
        has_stream = any(isinstance(one, Iterator) for one in inputs.objects)
        with block.as_framework_call(can_be_repeated=not has_stream):
            ctx = awaitable_context(block.ctx, is_blocking=is_blocking)
            key = _next_key(block, name, inputs)
            if self.needs_approval:
                decision = await _wait_for_approval(block, ctx, key, name, inputs)
                if decision.denial is not None:
                    return decision.denial
                for edited, value in (decision.args or {}).items():
                    (kwargs if edited in kwargs else positional.arguments)[edited] = value
            call = partial(function, *positional.args, **kwargs)
            used = positional.arguments | kwargs  # A reviewer may have edited the arguments.
            summary = tool_summary(name, {one: used[one] for one in inputs.data})
            state = ToolState(None, f"the tool {name!r}", "", self._code(arguments, inputs))
            return await _run_tool_step(ctx, key, call, self.options, summary, state=state)

    def _block_for_one_call(self) -> Block | None:
        """Returns a block for a call in a task that has opened none, and None outside tasks."""
        if ctx := find_task_context():
            return Block(ctx, ModelOptions(limits=(), emit=False, cost=None, events=False))
        has_lost_its_task = owner_of_caller() is not None and find_context() is None
        is_in_worker = served_namespaces or current_message()
        if has_lost_its_task or (self.needs_approval and is_in_worker):
            raise agent_steps.unsupported(
                f"Calling {self.wrapper.__name__!r} in a worker, but outside a running task,",
                "Call it in a task, or in a thread pool that the task waits for",
            )
        return None

    def _inputs(self, arguments: dict[str, Any]) -> ToolInputs:
        data = {}
        objects = [self.function]
        contexts = []
        for name, value in arguments.items():
            # A framework's context may convert to JSON, but holds IDs that differ in each run.
            if _CONTEXT_CLASS.search(type(value).__name__):
                contexts.append(value)
            elif name != "self" and _is_data(value):
                data[name] = value
            else:
                objects.append(value)
        owner = self._owner(arguments)
        owner_name = getattr(owner, "name", "")
        origin = type(owner).__name__, owner_name if isinstance(owner_name, str) else ""
        return ToolInputs(data, origin, tuple(objects), tuple(contexts))

    def _name_of(self, arguments: dict[str, Any], block: Block) -> str:
        name, owner = self.wrapper.__name__, self._owner(arguments)
        if self.name or name not in _TOOL_METHODS or owner is None:
            return self.name or name
        if is_begun_by_0_5(block.ctx):  # Its stored keys have no names of classes.
            return name if name == "exec" else str(getattr(owner, "name", name))
        return str(getattr(owner, "name", type(owner).__name__))

    def _code(self, arguments: dict[str, Any], inputs: ToolInputs) -> list[object]:
        """Returns the tool, bound to its object and to the arguments that are not data."""
        function = self.function
        given = set(map(id, inputs.objects))
        objects = {name: one for name, one in arguments.items() if id(one) in given}
        # A method may have another name for its first parameter.
        first = "self" if "self" in arguments else next(iter(self._signature.parameters), "")
        method = getattr(type(arguments.get(first)), function.__name__, None)
        if arguments.get(first) is not None and (first == "self" or method is self.wrapper):
            function = MethodType(function, arguments[first])
            objects.pop(first, None)
        return [partial(function, **objects)]

    def _owner(self, arguments: dict[str, Any]) -> object:
        """Returns the object whose method the tool is, or None."""
        return arguments.get("self", getattr(self.function, "__self__", None))


def _is_data(value: object) -> bool:
    if isinstance(value, Iterator):
        return False  # Converting it would consume it.
    with suppress(Exception):
        to_jsonable_python(value, bytes_mode="base64")
        return True
    return False


def _next_key(block: Block, name: str, inputs: ToolInputs) -> str:
    block.repeats.note_durable_call(name)
    key, depends_on_order = step_keys(block.ctx).start_tool(name, inputs)
    if depends_on_order:
        block.warn_once(
            f"calls of {name} differ only in objects that are not JSON, so a replay tells them "
            "apart by their order. Keep that order the same, or add an argument such as an ID"
        )
    return key


async def _wait_for_approval(
    block: Block, ctx: Any, key: str, name: str, inputs: ToolInputs
) -> ToolDecision:
    """Waits for a person's decision about a tool call."""
    data = inputs.data
    proposed = to_jsonable_python(data, bytes_mode="base64")
    if (outer := ctx._step) is not None:  # noqa: SLF001 - internal API
        raise agent_steps.unsupported(
            f"An approval of the tool {name!r} inside the step {outer.key!r}",
            "A step cannot wait. Run that agent outside steps and outside other durable tools",
        )
    decision = await agent_steps.ask_approval(
        ctx, key, tool=name, args=proposed, timeout=block.approval_timeout, emits=False
    )
    edits = decision.args or {}
    # Only the framework could convert JSON into another type, so leave such edits to the model.
    if any(edited not in data or data[edited] != proposed[edited] for edited in edits):
        return ToolDecision(denial=agent_steps.ask_for_change(edits))
    return decision


async def _run_tool_step(
    ctx: Any,
    key: str,
    call: Callable[[], Awaitable[Any]],
    options: dict[str, Any],
    summary: StepSummary,
    *,
    state: ToolState | None = None,
) -> Any:
    """Returns the stored result of a tool call, or runs the call as a step."""
    values = TypedValues(f"the tool call {key!r}")

    async def attempt() -> Any:
        with set_temporarily(framework_call, None):  # The tool's own steps are the application's.
            result = await call()
        _note_result(result)
        return values.dump(result)

    async def wrapped_attempt() -> dict[str, Any]:
        # `TypedValues` reads this as the result itself, whatever is added to it.
        return {"$": "packed", "value": ["json", await attempt()]}

    async def attempt_with_state(state: ToolState) -> Any:
        wrapped = await state.record(wrapped_attempt)
        _, result = wrapped["value"]
        has_same_key = isinstance(result, dict) and PATCHES in result
        return wrapped if PATCHES in wrapped or has_same_key else result

    # Record the start, or a replay that takes another path would overlook an interrupted effect.
    record_start = ctx.step._with(cleanup=bool(options.get("cleanup")), changes_files=False)  # noqa: SLF001 - internal API
    await with_summary(record_start, RECORD)(START + key, _nothing)
    step_keys(ctx).check_no_tool_is_skipped(START + key, ctx._step)  # noqa: SLF001 - internal API
    step = with_summary(ctx.step, summary).options(**options)
    if state is None:
        return values.load(await step(key, attempt))
    return values.load(await state.restore(ctx, step(key, attempt_with_state, state)))


def _note_result(result: Any) -> None:
    if type(result).__name__ != "CallToolResult":
        note_result(result)
        return
    # An MCP server returns its errors. Version 2 of the SDK has renamed the field that says so.
    is_error = result.is_error if hasattr(result, "is_error") else result.isError
    texts = [getattr(part, "text", f"<{part.type}>") for part in result.content]
    note_result("\n".join(texts), is_error=is_error)


async def _nothing() -> None:
    pass


# -- MCP tools -------------------------------------------------------------------------------------


def patch_mcp(module: Any) -> None:
    """Makes `ClientSession.call_tool` of the official MCP SDK a step inside blocks."""
    call_tool = module.ClientSession.call_tool

    @wraps(call_tool)
    async def call_in_step(
        session: Any, name: str, arguments: Any = None, *args: Any, **options: Any
    ) -> Any:
        call = partial(call_tool, session, name, arguments, *args, **options)
        block = current_block()
        if block is None or any(fnmatchcase(name, one) for one in block.exclude_mcp_tools):
            return await call()
        # In a step without an agent, the step itself is the tool, and has its own retries.
        if block.ctx._step and not step_keys(block.ctx).requests:  # noqa: SLF001 - internal API
            return await call()
        with block.as_framework_call():
            ctx = awaitable_context(block.ctx, is_blocking=False)
            # Older releases of the SDK do not keep the server's name.
            server = getattr(getattr(session, "server_info", None), "name", "")
            key = _next_key(block, name, ToolInputs(arguments or {}, (server,), (session,)))
            return await _run_mcp_call(ctx, key, call, tool_summary(name, arguments or {}))

    module.ClientSession.call_tool = call_in_step


async def _run_mcp_call(
    ctx: Any, key: str, call: Callable[[], Awaitable[Any]], summary: StepSummary
) -> Any:
    """Like `_run_tool_step`, but keeps the pydantic model that the SDK's errors have."""
    values = TypedValues(f"the tool call {key!r}")

    async def attempt() -> Any:
        try:
            return await call()
        except Exception as error:
            if hasattr(error, "error"):
                vars(error)[ATTACHMENT] = values.dump(error.error)
            raise

    try:
        return await _run_tool_step(ctx, key, attempt, {"max_attempts": 1}, summary)
    except Exception as error:
        if ATTACHMENT in vars(error):
            vars(error)["error"] = values.load(vars(error)[ATTACHMENT])
        raise
