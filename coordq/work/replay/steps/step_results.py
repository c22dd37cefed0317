"""Turns the result of a step into JSON, and back into the type that its function declares."""

from __future__ import annotations

import inspect
import operator
import typing
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from functools import lru_cache, partial, reduce
from types import UnionType
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID, uuid4

from pydantic_core import SchemaValidator

from coordq.base import clock
from coordq.base.json_fields import read_json
from coordq.base.signatures import return_hint
from coordq.errors import InvalidInput
from coordq.work.values import type_codec, value_details

if TYPE_CHECKING:
    from coordq.work.replay.steps.steps import StepCall

type ReturnType = type_codec.ResultCodec | SchemaValidator | None
_RETURN_TYPES: Final[dict[object, type]] = {uuid4: UUID, **clock.STANDARD_READERS}
"""The return types of unannotated standard functions that are commonly used as steps."""


class ResultMismatch(BaseException):
    """A stored result does not match the step's current return type.

    This is a BaseException so that it cannot be confused with a step's stored error.
    """


def dump_result(step: StepCall, value: Any) -> bytes:
    """Returns the result of a step as JSON, and sets `step.result_details`.

    Raises InvalidInput (result-not-json).
    """
    if inspect.iscoroutine(value):
        value.close()
        raise _not_json(step, "it is a coroutine. A sync handler takes only sync functions")
    codec = _as_codec(step.return_type)
    if inspect.isasyncgen(value) or (inspect.isgenerator(value) and not codec):
        raise _not_json(
            step, "it is a generator. Stream with ctx.emit, and return the whole result"
        )
    try:
        if codec and codec.dump_checked:
            body, checked = codec.dump_checked(value)
            codec.load(read_json(body))
            step.result_details = value_details.describe({value_details.RESULT: checked})
        else:
            type_codec.check_json(value, exact=True)
            body = type_codec.dump_plain(value)
        type_codec.check_result(body)
    except (TypeError, ValueError, RecursionError) as error:
        if unvalidated := _dump_unvalidated(step, value):
            step.has_unvalidated_result = True
            return unvalidated
        advice = (
            "Annotate the step's function with exactly the type that it returns, or call a "
            'function of your own that returns plain JSON, such as result.model_dump(mode="json")'
        )
        raise _not_json(step, f"{type_codec.first_line(error)}. {advice}") from error
    return body


def _dump_unvalidated(step: StepCall, value: Any) -> bytes | None:
    """Serializes a pydantic model that fails its own validation.

    LLM provider SDKs return such models, because they do not validate responses. Returns None
    unless loading the JSON gives an equal model.
    """
    codec = _as_codec(step.return_type)
    if codec is None or type(value) is not codec.model:
        return None
    # This is a second attempt to serialize the model. If it fails too, return None, so that the
    # caller reports the first error.
    with suppress(Exception, ResultMismatch):
        text: str = value.model_dump_json(by_alias=True, exclude_unset=True, warnings=False)
        body = text.encode()
        type_codec.check_result(body)
        if load_result(step, body) == value:
            return body
    return None


def load_result(step: StepCall, body: bytes, details: str = "", *, check: bool = False) -> Any:
    """Deserializes a step's result. The first run uses this too, so all runs get equal values.

    Args:
        step: The call.
        body: The stored JSON.
        details: What the JSON leaves out. See `value_details`.
        check: Whether to raise ResultMismatch if the value does not match the return type. Even
            without `check`, it is raised if the value cannot be converted at all.
    """
    return_type = step.return_type
    value = read_json(body)
    if isinstance(return_type, SchemaValidator):
        if check and not return_type.isinstance_python(value, strict=True):
            raise ResultMismatch
        return value
    try:
        result = return_type.load(value) if return_type else value
    except ValueError as error:
        if not check and return_type and return_type.model and isinstance(value, dict):
            return return_type.model.model_construct(**value)
        raise ResultMismatch from error
    return value_details.restore_one(value_details.RESULT, result, details)


def is_untyped(step: StepCall, body: bytes) -> bool:
    """Returns whether a step's new result does not match its function's return annotation.

    A replay normally checks each stored result, to detect that a deploy has changed the return
    type. A result that never matched would raise a false alarm, so replays skip the check for it.
    """
    return_type = step.return_type
    if not isinstance(return_type, SchemaValidator):
        return step.has_unvalidated_result
    return not return_type.isinstance_python(read_json(body), strict=True)


def _not_json(step: StepCall, why: str) -> InvalidInput:
    message = f"The result of step {step.key!r} cannot be stored and read back: {why}."
    return InvalidInput(message, code="result-not-json", key=step.key)


def codec_of(fn: Any) -> type_codec.ResultCodec | None:
    """Returns the codec for a function's return type, or None for plain JSON or unusable types."""
    return _as_codec(return_type_of(fn))


def _as_codec(return_type: ReturnType) -> type_codec.ResultCodec | None:
    return None if isinstance(return_type, SchemaValidator) else return_type


def return_type_of(fn: Any) -> ReturnType:
    """Returns the object that converts or validates a function's results.

    That is a validator if the return type is plain JSON, and a codec for other types. Returns None
    if the return annotation is missing or cannot be used.
    """
    while isinstance(fn, partial):
        fn = fn.func
    try:
        fn = inspect.unwrap(fn)
        fn = fn if inspect.isroutine(fn) else inspect.unwrap(type(fn).__call__)
        if fn in _RETURN_TYPES:
            return _compile(_RETURN_TYPES[fn], __name__)
        hint = return_hint(fn)
        return None if hint is inspect.Signature.empty else _compile(hint, fn.__module__)
    except Exception:  # noqa: BLE001 - plain values need no type, and others are refused
        return None


@lru_cache(maxsize=1024)
def _compile(hint: Any, module: str) -> ReturnType:
    """Builds the codec or validator for a step's return hint.

    Only the return hint is resolved, because the function's parameter hints may name types that are
    unavailable at run time.
    """
    holder = type("Step", (), {"__annotations__": {"result": hint}, "__module__": module})
    hint = typing.get_type_hints(holder, include_extras=True)["result"]
    if typing.get_origin(hint) in {Awaitable, Coroutine}:
        hint = typing.get_args(hint)[-1]
    # LLM SDKs declare results such as `Message | Stream`. Keep only the types that can be stored.
    if typing.get_origin(hint) in {typing.Union, UnionType}:
        hint = reduce(operator.or_, filter(type_codec.is_usable, typing.get_args(hint)))
    schema = type_codec.simple_schema(hint)
    return SchemaValidator(schema) if schema else type_codec.compile_result("step", hint)
