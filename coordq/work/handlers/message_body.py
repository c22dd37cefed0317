"""Turns the body of a message into plain JSON values."""

from __future__ import annotations

from functools import lru_cache
from inspect import Parameter
from typing import Any

from pydantic_core import ValidationError

from coordq.errors import InvalidInput, invalid_message
from coordq.work.values.payload import FLAT, is_model_class, why_not_json
from coordq.work.values.type_codec import ArgumentCodec, check_json, compile_arguments, holds_secret


def plain_body(body: Any) -> Any:
    """Returns a body with its models and dataclasses serialized like task arguments.

    Raises:
        InvalidInput: The body would not arrive unchanged (`invalid-message`).
    """
    if type(body) in FLAT or not why_not_json("body", body):
        return body
    if why := why_not_json("body", body, allow_models=True):
        raise invalid_body(why)
    return _without_models(body)


def invalid_body(why: str) -> InvalidInput:
    """Returns the error for a body that cannot be sent."""
    return invalid_message(f"The body cannot be sent: {why}.")


def _without_models(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_models(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return [_without_models(part) for part in value]
    return _write_model(value) if is_model_class(type(value)) else value


def _write_model(model: Any) -> Any:
    kind: type = type(model)
    name = kind.__name__
    codec = _codec(kind)
    try:
        check_json(model, exact=False)
        written = codec.to_jsonable({name: model})[name]
    except ValidationError as error:
        first = error.errors()[0]
        raise invalid_body(f"{'.'.join(map(str, first['loc']))}: {first['msg']}") from error
    except ValueError as error:
        raise invalid_body(str(error)) from error
    # Reject secrets. coordq masks them in a task's arguments, but a message's body is shown
    # unmasked.
    if holds_secret(model):
        raise invalid_body(f"{name} holds a secret, which all readers would see. Send its name")
    return written


@lru_cache(maxsize=256)
def _codec(kind: type) -> ArgumentCodec:
    name = kind.__name__
    try:
        return compile_arguments("message", {name: kind}, (name,), Parameter.empty)
    except InvalidInput as error:
        raise invalid_body(f"pydantic cannot write the fields of {name}") from error
