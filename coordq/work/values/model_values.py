"""Serializes dataclass and pydantic model arguments for tasks that do not enforce type hints."""

from __future__ import annotations

import typing
from inspect import Parameter
from typing import Any, Final

from coordq.work.values.payload import is_model_class
from coordq.work.values.secret_arguments import names_in_schema
from coordq.work.values.text_values import TextConverter, has_text_type
from coordq.work.values.type_codec import NotJSONSerializable, check_json, compile_arguments

MARK: Final = "$typed"
"""The key that marks a serialized model. Unmarked dicts stay dicts, whatever the type hint."""


def has_model_type(hint: Any) -> bool:
    """Returns whether a hint includes a dataclass or pydantic model, as `list[Order]` does."""
    kind = typing.get_origin(hint) or hint
    return is_model_class(kind) or any(map(has_model_type, typing.get_args(hint)))


class ModelConverter:
    """Converts the dataclasses and pydantic models in one argument to and from JSON.

    The parameter's type hint determines the classes. Plain JSON values pass through unchanged.
    """

    def __init__(self, task: str, parameter: str, hint: Any) -> None:
        # A hint can mix models with types that are sent as strings, as in `Order | UUID`.
        # TextConverter handles the latter.
        self._texts = TextConverter(hint) if has_text_type(hint) else None
        self._parameter = parameter
        self._codec = compile_arguments(task, {parameter: hint}, (parameter,), Parameter.empty)
        self.secret_names = names_in_schema(self._codec.schema)

    def write(self, value: Any) -> Any:
        """Returns the JSON form of a value. See `ArgumentCodec.to_jsonable` for errors."""
        try:
            check_json(value, exact=True)
        except NotJSONSerializable:
            written = self._codec.to_jsonable({self._parameter: value})[self._parameter]
            if objects := _outer_objects(written):
                for one in objects:
                    one[MARK] = True
                return written
        return self._texts.write(value) if self._texts else value

    def read(self, written: Any) -> Any:
        """Reverses `write`. Raises ValidationError if the data no longer matches the class."""
        from pydantic_core import to_json

        marked = [one for one in _outer_objects(written) if MARK in one]
        if not marked:
            return self._texts.read(written) if self._texts else written
        for one in marked:
            del one[MARK]
        return self._codec.from_json(to_json({self._parameter: written}))[self._parameter]


def _outer_objects(value: Any) -> list[dict[str, Any]]:
    """Returns the outermost dicts in a JSON value, searching through nested lists."""
    if isinstance(value, list):
        return [one for item in value for one in _outer_objects(item)]
    return [value] if isinstance(value, dict) else []
