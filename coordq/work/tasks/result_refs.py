"""Parses "inputs": task parameters that are filled in with the results of other tasks.

A flow stores a node's inputs in front of its arguments. They map parameter names to references:

    { "$from":{"page":"<id>","parts":["<id>","<id>/summary"],"why":"<id>!"},"depth":2}

Inputs are recognized by the space after the first brace, which the compact JSON of a user's values
never has. An argument named `$from` is therefore ordinary data, even in a node that has inputs.

Each input is a reference or a list of references. `<id>` is a task ID:

    <id>        The task's result.
    <id>?       The task's result, or null if the task has not succeeded.
    <id>!       The task's error, with reason, type and message. It is null if the task did not
                fail.
    <id>=       The task's outcome, as either {"ok": <result>} or {"error": <error>}.
    <id>*       The results of a map. The result of task <id> is a list of task IDs, and each ID is
                replaced by that task's result, or by null if it has none. Without IDs, this is [].
    <id>*=      Like `*`, but with each task's outcome. If task <id> itself did not succeed, the
                list contains only that task's outcome.
    <ref>/a/0   A path into the referenced value. In a key, `~1` stands for "/", `~2` for "|" and
                `~0` for "~". With `?` or `=`, a path that does not exist gives null.
    <ref>|<ref> The first alternative that is not null. Each is read as if it had a `?`.

If a task is a dead letter and has a fallback task, all references except `!` use the fallback.

This module only parses references and fills in values. `resolve_inputs.py` fetches the results.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from pydantic_core import to_json

from coordq.base.ids import is_id
from coordq.base.json_fields import read_json
from coordq.engine.codes import LENGTH
from coordq.errors import InvalidArguments

FROM: Final = "$from"
INPUTS_PREFIX: Final = b'{ "$from":'
_DECODER: Final = json.JSONDecoder()


class Mark:
    """The suffixes of a result reference, such as `?` in `<id>?`. See the module docstring."""

    RESULT: Final = ""
    ERROR: Final = "!"
    OPTIONAL: Final = "?"
    SETTLED: Final = "="
    EACH: Final = "*"
    EACH_SETTLED: Final = "*="


MARKS: Final = (Mark.RESULT, Mark.OPTIONAL, Mark.ERROR, Mark.SETTLED, Mark.EACH, Mark.EACH_SETTLED)
LIST_MARKS: Final = (Mark.EACH, Mark.EACH_SETTLED)


@dataclass(frozen=True, slots=True)
class Ref:
    """A reference to a result."""

    id: str
    mark: str = Mark.RESULT
    path: tuple[str, ...] = ()

    def __str__(self) -> str:
        path = "".join(f"/{_escape(segment)}" for segment in self.path)
        return f"{self.id}{self.mark}{path}"


def _escape(segment: str) -> str:
    return segment.replace("~", "~0").replace("/", "~1").replace("|", "~2")


def _unescape(segment: str) -> str:
    return segment.replace("~2", "|").replace("~1", "/").replace("~0", "~")


@dataclass(frozen=True, slots=True)
class ParentOutcome:
    """The outcome of a task, as seen by the tasks that depend on it."""

    state: str
    """The state of the task."""
    result: Any = None
    error: dict[str, Any] | None = None
    since_ms: int = field(default=0, compare=False)
    """When the task entered its state, in milliseconds since 1970, or 0 if unknown."""


def attach_inputs(args: bytes, inputs: Mapping[str, Any]) -> bytes:
    """Adds a flow node's references to other tasks' results to its encoded arguments.

    Args:
        args: A compact JSON object.
    """
    if not inputs:
        return args
    separator = b"" if args == b"{}" else b","
    return INPUTS_PREFIX + to_json(inputs) + separator + args[1:]


def split_inputs(stored: bytes) -> tuple[dict[str, Any], dict[str, Any]]:
    """Splits stored arguments into plain values and references to other tasks' results.

    Raises one of READ_ERRORS.
    """
    if not stored.startswith(INPUTS_PREFIX):
        return read_json(stored), {}
    text = stored.decode()
    inputs, end = _DECODER.raw_decode(text, len(INPUTS_PREFIX))
    if not isinstance(inputs, dict):
        raise InvalidArguments(f"{FROM} is {type(inputs).__name__}, not a mapping of parameters.")
    args = read_json("{" + text[end:].removeprefix(","))
    return args, inputs


def read(text: object) -> tuple[Ref, ...]:
    """Parses a reference, or alternatives separated by `|`. Raises InvalidArguments."""
    return tuple(map(_read_ref, text.split("|") if isinstance(text, str) else (text,)))


def _read_ref(text: object) -> Ref:
    if isinstance(text, str):
        head, *path = text.split("/")
        task_id = head[: LENGTH.ID]
        mark = head[LENGTH.ID :]
        if is_id(task_id) and mark in MARKS:
            return Ref(task_id, mark, tuple(map(_unescape, path)))
    raise InvalidArguments(
        f"{text!r:.60} is not an input: write the id of a task, optionally with a path."
    )


def refs_in(inputs: Mapping[str, Any]) -> Iterator[Ref]:
    """Yields each reference to another task's result in `inputs`. Raises InvalidArguments."""
    for value in inputs.values():
        for reference in value if isinstance(value, list) else (value,):
            yield from read(reference)


def ids_in(inputs: Mapping[str, Any]) -> list[str]:
    """Returns the distinct IDs of the tasks whose results `inputs` uses.

    Raises InvalidArguments.
    """
    return list(dict.fromkeys(ref.id for ref in refs_in(inputs)))


def listed_ids(inputs: Mapping[str, Any], outcomes: Mapping[str, ParentOutcome]) -> list[str]:
    """Returns the distinct IDs of the tasks created by the map nodes that `inputs` refers to."""
    maps = [ref for ref in refs_in(inputs) if ref.mark in LIST_MARKS and ref.id in outcomes]
    ids = (task_id for ref in maps for task_id in _task_ids(ref, outcomes[ref.id]))
    return list(dict.fromkeys(ids))


def fill(
    args: Mapping[str, Any], inputs: Mapping[str, Any], outcomes: Mapping[str, ParentOutcome]
) -> dict[str, Any]:
    """Returns `args` plus `inputs`, with each reference to a task replaced by its result.

    Args:
        outcomes: The outcomes of the tasks in `ids_in` and `listed_ids`, or of their fallbacks. A
            task without an outcome counts as not ended.

    Raises:
        InvalidArguments: A result, or a part of it, does not exist and may not be null.
    """
    filled = dict(args)
    for name, value in inputs.items():
        if isinstance(value, list):
            filled[name] = [_resolve(name, read(reference), outcomes) for reference in value]
        else:
            filled[name] = _resolve(name, read(value), outcomes)
    return filled


def _resolve(name: str, refs: tuple[Ref, ...], outcomes: Mapping[str, ParentOutcome]) -> Any:
    if len(refs) == 1:
        return _value(name, refs[0], outcomes)
    optional = (Ref(ref.id, ref.mark or Mark.OPTIONAL, ref.path) for ref in refs)
    values = (_value(name, ref, outcomes) for ref in optional)
    return next((value for value in values if value is not None), None)


_UNKNOWN: Final = ParentOutcome("unknown")


def _value(name: str, ref: Ref, outcomes: Mapping[str, ParentOutcome]) -> Any:
    outcome = outcomes.get(ref.id, _UNKNOWN)
    if ref.mark == Mark.ERROR:
        return _part(name, ref, outcome.error) if outcome.error is not None else None
    if ref.mark == Mark.EACH:
        ended = [outcomes.get(task_id, _UNKNOWN) for task_id in _task_ids(ref, outcome)]
        return [_part(name, ref, item.result) if _succeeded(item) else None for item in ended]
    if ref.mark == Mark.SETTLED:
        return _part(name, ref, _outcome(outcome))
    if ref.mark == Mark.EACH_SETTLED:
        ids = _task_ids(ref, outcome)
        of_each = [outcomes.get(task_id, _UNKNOWN) for task_id in ids]
        # If the map node itself did not succeed, return its own outcome instead of the outcomes of
        # its tasks.
        every = of_each if _succeeded(outcome) else [outcome]
        return [_part(name, ref, _outcome(item)) for item in every]
    if not _succeeded(outcome):
        if ref.mark == Mark.OPTIONAL:
            return None
        raise InvalidArguments(
            f"argument {name!r}: task {ref.id} is {outcome.state} and has no result.",
            parameter=name,
            id=ref.id,
        )
    return _part(name, ref, outcome.result)


def _succeeded(outcome: ParentOutcome) -> bool:
    return outcome.state == "succeeded"


def _outcome(outcome: ParentOutcome) -> dict[str, Any]:
    if _succeeded(outcome):
        return {"ok": outcome.result}
    return {"error": outcome.error or {"reason": outcome.state}}


def _task_ids(ref: Ref, outcome: ParentOutcome) -> list[str]:
    ids = outcome.result
    if not _succeeded(outcome):
        return []
    if isinstance(ids, list) and all(isinstance(item, str) and is_id(item) for item in ids):
        return ids
    raise InvalidArguments(f"the result of task {ref.id} is not a list of tasks.", id=ref.id)


def _part(name: str, ref: Ref, value: Any) -> Any:
    for depth, segment in enumerate(ref.path, 1):
        if isinstance(value, Mapping) and segment in value:
            value = value[segment]
        elif isinstance(value, list) and segment.isdecimal() and int(segment) < len(value):
            value = value[int(segment)]
        elif ref.mark in (Mark.OPTIONAL, Mark.SETTLED, Mark.EACH_SETTLED):
            return None
        else:
            raise InvalidArguments(
                f"argument {name!r}: the result of task {ref.id} has nothing at "
                f"{'/'.join(ref.path[:depth])!r}.",
                parameter=name,
                id=ref.id,
            )
    return value
