"""Rejects numbers that pydantic would read as another date or time than the sender meant.

pydantic takes each number for seconds, even in a string. So `20310301` would be a day in 1970, and
`930` a quarter past midnight.

A model's validator cannot be changed from outside. The check therefore validates the arguments a
second time, with a copy of the schema, and keeps only its own errors.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from coordq.base.durations import looks_like_date

_EXAMPLES: Final = {"date": "2031-03-01", "datetime": "2031-03-01T09:30", "time": "09:30"}
_ERROR_TYPE: Final = "number_as_date"


def reject_numeric_dates(
    validate: Callable[[Any], Any], schema: dict[str, Any], method: str = "validate_json"
) -> Callable[[Any], Any]:
    """Returns `validate` with the check added, or unchanged if the schema has no dates or times.

    Args:
        schema: The result of `portable_schema`.
        method: The method of a pydantic validator that takes the same input as `validate`.
    """
    from pydantic_core import PydanticCustomError, SchemaValidator, ValidationError

    with_checks = _add_checks(schema)
    if with_checks == schema:
        return validate
    check = getattr(SchemaValidator(with_checks), method)

    def checked(value: Any) -> Any:
        try:
            check(value, by_name=True)
        except ValidationError as error:
            own: list[Any] = [
                {
                    "type": PydanticCustomError(_ERROR_TYPE, one["msg"]),
                    # pydantic names the members of a union in a location.
                    "loc": tuple(part for part in one["loc"] if "function-" not in str(part)),
                    "input": one["input"],
                }
                for one in error.errors()
                if one["type"] == _ERROR_TYPE
            ]
            if own:
                raise ValidationError.from_exception_data(error.title, own) from None
        return validate(value)

    return checked


def _add_checks(part: Any) -> Any:
    if isinstance(part, list):
        return [_add_checks(item) for item in part]
    if not isinstance(part, dict):
        return part
    kind = part.get("type")
    if not isinstance(kind, str) or kind not in _EXAMPLES:
        return {key: _add_checks(item) for key, item in part.items()}
    function = {"type": "no-info", "function": partial(_check, kind)}
    reference = {"ref": part["ref"]} if "ref" in part else {}
    return {"type": "function-plain", "function": function, **reference}


def _check(kind: str, value: Any) -> Any:
    from pydantic_core import PydanticCustomError

    number = 0.0
    with suppress(TypeError, ValueError, OverflowError):
        number = float(value)
    if number and (kind == "time" or looks_like_date(number)):
        message = f"Input should be a {kind} such as {_EXAMPLES[kind]}"
        raise PydanticCustomError(_ERROR_TYPE, message)
    return value
