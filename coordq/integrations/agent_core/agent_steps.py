"""Shared code of the agent adapters: step keys, model calls and approvals.

This module imports no agent framework. Each adapter turns off the retries of the provider's SDK,
because those retries would bypass the rate limits and hide an HTTP 429 from other workers.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import pkgutil
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from importlib import metadata
from typing import Any, Final

from pydantic import BaseModel

from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.base.content_hash import digest
from coordq.base.durations import Duration
from coordq.base.names import KEY_MAX
from coordq.base.terminal import printable
from coordq.errors import ApprovalRejected, InvalidInput
from coordq.integrations.agent_core.agent_events import emit_approval
from coordq.work.handlers.context import Context
from coordq.work.jobs.spending import MODEL_NAME_MAX
from coordq.work.journal.model import STEP
from coordq.work.limits.model import check_limits
from coordq.work.replay.current import current_context, refuse_agent
from coordq.work.replay.errors.final_errors import is_replayed, mark_final
from coordq.work.replay.steps.step_caller import StepCaller
from coordq.work.tasks.model import step_name
from coordq.work.tasks.stored_error import ORIGIN, stored_message

_log: Final = logging.getLogger("coordq.worker")
in_model_call: Final = ContextVar("coordq_in_model_call", default=False)
"""Whether the caller is inside a model call, which `durable_models` must not count again."""

BYTES_PER_TOKEN: Final = 4
FILE_TOKENS: Final = 1500
"""The token estimate for an image or other file, whose size says little about its tokens."""
ANSWER_TOKENS: Final = 500
"""The token estimate for the answer to a request that has no `max_tokens`."""
ANSWER_TOKENS_MAX: Final = 4096
"""The most tokens that a model's answer is estimated to use, even if `max_tokens` is higher.

Answers are rarely longer than this.
"""
_FILE_TYPES: Final = ("audio", "document", "file", "image", "image_url", "video")
_FILE_FIELDS: Final = frozenset({"inlineData", "inline_data", "bytesBase64Encoded", "bytes"})
"""The fields in which Gemini, Vertex AI and Bedrock send a file, which has no `type` there."""
_MAX_TOKENS_FIELDS: Final = (
    *("max_tokens", "max_completion_tokens", "max_output_tokens"),
    *("maxOutputTokens", "maxTokens"),
)
_SETTINGS_FIELDS: Final = ("generationConfig", "generation_config", "inferenceConfig")

ALTERNATIVE: Final = "Without this adapter, the agent can run inside `with durable_models():`."


def unsupported(what: str, advice: str, *, has_alternative: bool = False) -> Exception:
    """Fails the task because it uses a feature that cannot be replayed.

    Returns the error for the caller to raise. Pass `has_alternative` if `durable_models` supports
    the feature.
    """
    message = f"{what} is not supported for a durable agent. {advice}."
    return refuse_agent(f"{message} {ALTERNATIVE}" if has_alternative else message, what=what)


def require_release(package: str, lowest: str) -> None:
    """Raises ImportError if the installed framework is older than its adapter supports.

    The extra has the same bound, but an application that already has its framework often
    leaves the extra out. An older release may import well, and then behave differently.
    """
    try:
        installed = metadata.version(package)
    except metadata.PackageNotFoundError:
        return  # The adapter's own imports report that.
    if _release_numbers(installed) < _release_numbers(lowest):
        raise ImportError(
            f"This adapter needs {package} {lowest} or newer, but {installed} is installed: "
            f"pip install '{package}>={lowest}'. {ALTERNATIVE}"
        )


def _release_numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def require_private_names(package: str, *names: str) -> None:
    """Raises RuntimeError if the installed framework lacks one of these private attributes."""
    for name in names:
        path, _, attribute = name.rpartition(".")
        owner = None
        with suppress(ImportError, AttributeError):
            owner = pkgutil.resolve_name(path)
        is_field = attribute in getattr(owner, "__dataclass_fields__", ())
        if not is_field and not hasattr(owner, attribute):
            raise RuntimeError(
                f"coordq cannot use the installed release of {package}, which has no {name}. "
                f"Upgrade coordq, or go back to the release of {package} that you used before."
            )


@contextmanager
def explaining_waits(tool: str, advice: str) -> Iterator[None]:
    """Adds `advice` to the error that is raised when a tool tries to wait inside its step."""
    try:
        yield
    except InvalidInput as error:
        if error.code != "inside-step":
            raise
        message = f"{error.message} The tool {tool!r} is a step: to let it wait, {advice}."
        raise InvalidInput(message, code=error.code) from error


async def finish_sync_tool(tool: Callable[[], Any]) -> Any:
    """Calls a sync tool inside its step, and lets it finish even if a parallel tool fails.

    The framework then cancels the call, but cannot stop its thread. If the step ended without a
    result, a retry would repeat what the thread has done.
    """
    if asyncio._get_running_loop() is None:  # noqa: SLF001 - it does not raise
        return await tool()  # A sync graph waits for its threads.
    step = current_context()._step  # noqa: SLF001 - internal API
    call = BackgroundTasks.start_awaited(tool())
    while not call.done():  # LangGraph cancels twice.
        try:
            await asyncio.wait([call])
        except asyncio.CancelledError:
            if step is None or step.scope.run.is_stopped or not step.scope.has_new_failure():
                await cancel_and_wait(call)
                raise
    return await call


# -- Building step keys ----------------------------------------------------------------------------


def short_key(key: str) -> str:
    """Returns the key, shortened to a prefix and a hash if it is too long."""
    return key if len(key) <= KEY_MAX else f"{key[: KEY_MAX - 25]}~{digest(key)}"


def numbered_key(key: str, number: int) -> str:
    """Returns the step key for the nth use of a key: `key`, `key 2`, and so on."""
    return short_key(key if number == 1 else f"{key} {number}")


def is_stored(ctx: Context, key: str) -> bool:
    """Returns whether an earlier run has stored the outcome of a step with this key."""
    outer = ctx._enclosing  # noqa: SLF001 - internal API
    step_id = f"{outer.id}/{key}#1" if outer else f"{key}#1"
    return f"{STEP} {step_id}" in ctx._durable_run("step").journal.outcomes  # noqa: SLF001


def name_run(ctx: Context, name: str, *, example: str, run_id: str | None = None) -> str:
    """Returns the prefix for the step keys of an agent run: `name`, then `name#2`, and so on.

    Args:
        example: Sample code for the error message, such as `agent.run(prompt, run_id=url)`. The
            message shows it inside a loop, `for url in urls`.
        run_id: The run ID that the user passed. Only the error message uses it.

    Raises:
        InvalidInput: A replay could number the agent runs differently (`ambiguous-key`).
    """
    checkpoints, outer = ctx._load_checkpoints(), ctx._enclosing  # noqa: SLF001 - internal API
    try:
        number = checkpoints.count(f"agent {name}", "step", name, inside=outer)
    except InvalidInput:
        raise parallel_runs_error(ctx, name, example=example, run_id=run_id) from None
    return f"{name}#{number}" if number > 1 else name


def parallel_runs_error(
    ctx: Context, name: str, *, example: str, run_id: str | None = None
) -> Exception:
    """Fails the task because a replay could mix up an agent's runs. Returns the error to raise."""
    advice = (
        "Runs with equal or changing inputs need ids that are the same in every attempt, as in "
        f"`await asyncio.gather(*[{example} for url in urls])`"
    )
    if run_id is not None:
        advice = f"They share the run_id {run_id!r}. Make the ids differ, as with an index"
    mistake = InvalidInput(
        f"The agent {name!r} runs in several asyncio tasks or threads, and a later attempt could "
        f"mix up its runs. {advice}.",
        code="ambiguous-key",
    )
    return ctx._fail(mistake)  # noqa: SLF001 - internal API


# -- Options and spending of model calls -----------------------------------------------------------


@dataclasses.dataclass(kw_only=True, eq=False)
class ModelOptions:
    """The model call options that all adapters share. Raises InvalidOption for invalid limits."""

    limits: Sequence[str]
    emit: bool | None
    """Whether text is streamed. None streams it unless a guardrail has to check it first."""
    cost: Callable[[Any], float] | None
    events: bool
    tokens: Callable[[Any], float] | None = None

    def __post_init__(self) -> None:
        check_limits(self.limits)
        self.limits = tuple(self.limits)

    def inside(self, outer: ModelOptions) -> ModelOptions:
        """Returns the options for an agent inside another one. It cannot lift a limit."""
        limits = list(dict.fromkeys([*outer.limits, *self.limits]))
        cost = self.cost or outer.cost
        tokens = self.tokens or outer.tokens
        return dataclasses.replace(self, limits=limits, cost=cost, tokens=tokens)

    def spend(
        self, answer: object, tokens: int, model: object, ctx: Context[Any] | None = None
    ) -> float:
        """Charges a model's answer to the budgets, the limits and the bill.

        Each is charged `tokens`, unless the user has given a function for it. Returns the amount
        for the limits.
        """
        units = self.cost(answer) if self.cost else tokens
        # Some servers report more cached tokens than input tokens, and functions subtract them.
        counted = max(self.tokens(answer), 0) if self.tokens else tokens
        name = printable(str(model or ""))[:MODEL_NAME_MAX]
        (ctx or current_context())._spend(units, counted, name, tokens)  # noqa: SLF001 - internal API
        return counted


def has_budget(ctx: Context) -> bool:
    """Returns whether the task's spending counts against a budget."""
    return bool(ctx._claim.spec.budget_owners(ctx.task_id))  # noqa: SLF001 - internal API


def estimate_usage(model: object, request: object, answer: object) -> tuple[int, int]:
    """Returns the input and output tokens of a call for which the server has reported no usage."""
    ctx = current_context()
    if has_budget(ctx):
        _warn_of_no_usage(ctx.task_id, str(model))
    return estimate_tokens(request, max_tokens=1), round(_tokens_in(answer))


@lru_cache(maxsize=1024)  # The cache makes each task warn only once per model.
def _warn_of_no_usage(_task_id: str, model: str) -> None:
    warn(current_context(), f"the model {model!r} reports no usage, so its tokens are estimated")


def warn(ctx: Context[Any], warning: str) -> None:
    """Writes a warning to both the task's log and the worker's."""
    _log.warning("task %s: %s", ctx.task_id, printable(stored_message(warning)))
    ctx.log(f"warning: {warning}")


def max_tokens_in(settings: Mapping[str, Any]) -> int | None:
    """Returns the longest answer that a request's settings allow, under any of the usual names."""
    places = [settings, *map(settings.get, _SETTINGS_FIELDS)]
    values = [
        place.get(name)
        for place in places
        if isinstance(place, Mapping)
        for name in _MAX_TOKENS_FIELDS
    ]
    return next((value for value in values if value and isinstance(value, int)), None)


def estimate_tokens(request: object, max_tokens: int | None = None) -> int:
    """Estimates a model call's tokens from its messages, tool schemas and expected answer."""
    answer = min(max_tokens or ANSWER_TOKENS, ANSWER_TOKENS_MAX)
    return round(_tokens_in(request)) + answer


def _tokens_in(value: object) -> float:
    if _is_file(value):
        return FILE_TOKENS
    if isinstance(value, str | int | float):
        return len(str(value).encode(errors="replace")) / BYTES_PER_TOKEN
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(type(value)):
        value = getattr(value, "__dict__", None)
    if isinstance(value, Mapping):
        return sum(1 + _tokens_in(item) for item in value.values() if item is not None)
    if isinstance(value, list | tuple):
        return sum(map(_tokens_in, value))
    return 0


def _is_file(value: object) -> bool:
    if isinstance(value, Mapping):
        has_file_type = str(value.get("type")).removeprefix("input_") in _FILE_TYPES
        return has_file_type or any(map(value.get, _FILE_FIELDS))
    if isinstance(value, str):
        return value.startswith("data:") and ";base64," in value[:100]
    return isinstance(value, bytes)


async def model_step(
    step: StepCaller[Any],
    key: str,
    call: Callable[..., Awaitable[Any]],
    *args: Any,
    limits: Sequence[str] = (),
    estimate: int = 1,
) -> Any:
    """Runs the model call `call(*args)` as a step, and charges `estimate` tokens to `limits`.

    `call` should send its request through `ask_provider`, and report the actual token usage with
    `ModelOptions.spend`.
    """
    step = step._with(changes_files=False)  # noqa: SLF001 - internal API
    if not limits:
        return await step(key, call, *args)
    # A limit rejects a cost that exceeds its whole quota. But the estimate may simply be too high,
    # so lower it to that quota and try again. Each limit can cause at most one such retry.
    for _ in limits:
        try:
            return await step.options(limits=limits, cost=estimate)(key, call, *args)
        except InvalidInput as error:
            if error.code != "invalid-limit" or "quota" not in error.facts:
                raise
            estimate = error.facts["quota"]
    return await step.options(limits=limits, cost=estimate)(key, call, *args)


def blame_response(ctx: Context, error: Exception, key: str) -> None:
    """Records that the stored response of the model step `key` has caused `error`.

    A normal retry would replay the same response and fail again. So the error is marked as not
    retryable, and `coordq why` advises retrying from that step, which asks the model again.
    """
    if not key or is_replayed(error):
        # Do nothing if there was no model step, or if the error was replayed from the journal.
        return
    outer = ctx._enclosing  # noqa: SLF001 - internal API
    name = step_name(f"{outer.id}/{key}") if outer else key
    vars(mark_final(error)).setdefault(ORIGIN, {"retry_from": stored_message(name)})


# -- Approvals of tool calls -----------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class ToolDecision:
    """A reviewer's answer to a tool call.

    If neither `denial` nor `args` is set, the call runs as proposed.
    """

    denial: str | None = None
    """If set, the tool must not run, and the model gets this message instead of a result."""
    args: dict[str, Any] | None = None
    """Arguments from the reviewer, which replace the proposed arguments."""
    value: object = None
    """The value that the reviewer sent with the approval, if it was treated as a change request.

    The value may be in an agent framework's own format.
    """


async def ask_approval(
    ctx: Context, key: str, *, tool: str, args: object, timeout: Duration | None, emits: bool
) -> ToolDecision:
    """Waits for the decision about one call of a tool. Raises WaitExpired."""
    proposal = {"tool": tool, "args": args}
    if emits:
        await emit_approval(ctx, short_key(key), tool)
    try:
        approval = await ctx.wait_approval(short_key(key), proposal=proposal, timeout=timeout)
    except ApprovalRejected as error:
        # Do not pass on the error's message. It names the reviewer, and the model could reveal that
        # name to the customer.
        denial = "The call did not run. The reviewer rejected it"
        note = error.facts.get("note")
        return ToolDecision(denial=f"{denial}: {note}" if note else f"{denial}.")
    edited = approval.value
    if edited is None:
        return ToolDecision()
    if isinstance(edited, dict) and isinstance(edited.get("args"), dict):
        return ToolDecision(args=edited["args"])
    # The approval came with a value other than edited arguments. Treat that as a request for a
    # change, not as consent to the original call.
    return ToolDecision(denial=ask_for_change(edited), value=edited)


def ask_for_change(change: object) -> str:
    """Returns the message that tells the model which change the reviewer wants."""
    return f"The call did not run. The reviewer asks for this change: {change!r}"
