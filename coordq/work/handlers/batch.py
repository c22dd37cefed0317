"""Batches: one call of a handler for many tasks.

    @agent.task(batch=Batch(size=100, delay=0.5))
    async def embed(text: list[str]) -> list[list[float]]: ...

    embed.enqueue(client, "hello")

Each task keeps its own arguments, result, attempts and claim; only the call is shared. So each
parameter of the handler is a list with one entry per task, all in the same order. A producer still
passes single values and gets a single result. The call belongs to no single task, so
ctx.checkpoint, ctx.spawn and waits raise Refused (no-durable-context).
"""

from __future__ import annotations

import types
import typing
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.durations import Duration, as_seconds
from coordq.base.number_validation import is_number, is_whole
from coordq.errors import InvalidOption, invalid_agent

SIZE_MAX: Final = 4096
DELAY_MAX_S: Final = 60.0
BYTES_MAX: Final = 256 * 1024 * 1024
_LISTS: Final = (list, typing.get_origin(Sequence[int]))
_UNIONS: Final = (typing.Union, types.UnionType)


@dataclass(frozen=True, slots=True)
class Batch:
    """Settings for handling several tasks in one call of a handler. Raises InvalidOption.

    Each process collects its own batches from the tasks that it holds, so fewer processes with a
    higher `--concurrency` produce larger batches. A worker warns at startup if its concurrency is
    lower than `size`.

    Each task has its own attempts and result. To fail one task, return an exception in its place.
    `ctx.progress` and `ctx.log` report for all tasks of the call, and what you pass to `ctx.spend`
    is divided equally among them. `ctx.tasks` has the context of each task, in the order of the
    arguments.

    A batch handler cannot use steps, checkpoints, child tasks, waits or `isolation="process"`.
    """

    size: int = 100
    """The maximum number of tasks in one call. The worker process's concurrency also limits it."""
    delay: Duration = 0.5
    """Seconds that the first task waits for more.

    With 0, only tasks claimed together are batched. That adds no latency when there is little work,
    and still forms batches when a backlog builds up.
    """
    bytes: int = 1024 * 1024
    """The maximum size of a batch's JSON arguments. A single task may exceed it."""

    def __post_init__(self) -> None:
        _check("size", self.size, 1, SIZE_MAX)
        _check("delay", self.delay_s, 0, DELAY_MAX_S)
        _check("bytes", self.bytes, 1, BYTES_MAX)

    @property
    def delay_s(self) -> float:
        """The delay in seconds."""
        seconds: float = as_seconds(self.delay)
        return seconds


def _check(option: str, value: object, minimum: int, maximum: float) -> None:
    is_valid = is_number if option == "delay" else is_whole
    if not is_valid(value, minimum, maximum):
        kind = "number" if option == "delay" else "whole number"
        raise InvalidOption(
            f"Batch({option}={value!r}): use a {kind} from {minimum} to {maximum:,}.", option=option
        )


def check_batch(task: str, batch: object, isolation: str) -> Batch | None:
    """Checks a handler's batch. Raises InvalidInput (invalid-agent)."""
    if not isinstance(batch, Batch | None):
        problem = f"batch={batch!r:.80} is not a Batch(size=..., delay=..., bytes=...)"
    elif batch is not None and isolation != "none":
        problem = "a batch cannot run with isolation='process': its tasks are stopped one by one"
    else:
        return batch
    raise invalid_agent(f"task {task!r}: {problem}.", task=task)


def entry_hint(task: str, parameter: str, hint: Any, *, required: bool) -> Any:
    """Returns the item type of a batch handler's list parameter.

    Raises InvalidInput (invalid-agent) if the parameter is not a list, or has a default.
    """
    is_untyped = hint is Any or hint is list
    if not is_untyped and typing.get_origin(hint) not in _LISTS:
        shown = getattr(hint, "__name__", hint)
        problem = f"takes one entry for each task of a batch: annotate it as list[...], not {shown}"
    elif not required:
        problem = "has a default, which would apply to the whole batch"
    else:
        (item_hint,) = (Any,) if is_untyped else typing.get_args(hint)
        return item_hint
    raise invalid_agent(f"task {task!r}: {parameter!r} {problem}.", task=task, parameter=parameter)


def result_entry_hint(hint: Any) -> Any:
    """Returns the type of one task's result, given the return type of a batch handler."""
    if typing.get_origin(hint) in _UNIONS:
        parts = [part for part in typing.get_args(hint) if part is not type(None)]
        return result_entry_hint(parts[0]) if len(parts) == 1 else Any
    if typing.get_origin(hint) not in _LISTS:
        return Any if hint is list else hint
    # An entry may be an exception, which fails its task and is no result.
    hint = typing.get_args(hint)[0]
    if typing.get_origin(hint) not in _UNIONS:
        return hint
    parts = [part for part in typing.get_args(hint) if not _is_error(part)]
    return typing.Union[tuple(parts)] if parts else Any  # noqa: UP007 - its parts are computed


def _is_error(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, BaseException)


def collect_arguments(entries: Sequence[Mapping[str, Any]]) -> dict[str, list[Any]]:
    """Combines the arguments of a batch's tasks into one list per parameter."""
    return {name: [entry[name] for entry in entries] for name in entries[0]}
