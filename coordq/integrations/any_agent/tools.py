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

    Put the decorator below the framework's own. The result must consist of JSON values, pydantic
    models, dataclasses and common types such as `datetime`. Outside a task, the function is simply
    called, without an approval.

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
