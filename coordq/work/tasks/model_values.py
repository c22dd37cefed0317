"""Dataclasses and pydantic models as arguments of a task whose hints are not checked."""

from __future__ import annotations

import dataclasses
import logging
import typing
from inspect import Parameter
from typing import Any, Final

from coordq.work.tasks.secret_arguments import names_in_schema
from coordq.work.tasks.type_codec import NotJSONSerializable, check_json, compile_arguments

_log: Final = logging.getLogger("coordq.tasks")


def has_model_type(hint: Any) -> bool:
    """Returns whether a hint names such a class, as `Order` and `list[Order] | None` do."""
    kind = typing.get_origin(hint) or hint
    is_model = dataclasses.is_dataclass(kind) or hasattr(kind, "model_validate")
    return (is_model and isinstance(kind, type)) or any(map(has_model_type, typing.get_args(hint)))


class ModelConverter:
    """Converts one parameter as if its hint were checked, but lets any JSON value pass."""

    def __init__(self, task: str, parameter: str, hint: Any) -> None:
        self._task = task
        self._parameter = parameter
        self._codec = compile_arguments(task, {parameter: hint}, (parameter,), Parameter.empty)
        self.secret_names = names_in_schema(self._codec.schema)

    def write(self, value: Any) -> Any:
        """Returns the JSON form of a value. Raises as `ArgumentCodec.to_jsonable`."""
        try:
            check_json(value, exact=True)
        except NotJSONSerializable:
            return self._codec.to_jsonable({self._parameter: value})[self._parameter]
        return value

    def read(self, written: Any) -> Any:
        """Returns the value that the hint makes of `written`, or else `written` itself."""
        from pydantic_core import ValidationError, to_json

        try:
            return self._codec.from_json(to_json({self._parameter: written}))[self._parameter]
        except ValidationError as error:
            if isinstance(written, dict | list):  # the class may have changed in a deploy
                problem = error.errors()[0]
                _log.warning(
                    "task %r gets plain JSON, since %s does not fit its hint (%s)",
                    self._task,
                    ".".join(map(str, problem["loc"])),
                    problem["type"],
                )
            return written
