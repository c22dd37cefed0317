"""Serializes plain data, dataclasses and Pydantic models so that their types are restored.

JSON values are stored unchanged. Any other value becomes a JSON object with the key "$".
LangGraph's serializer is not used, because it is unsafe: it imports and calls any class named in
the stored data.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections import Counter, defaultdict, deque
from contextlib import suppress
from typing import Any, Final

from pydantic import AnyUrl, BaseModel

from coordq.base.masking import is_secret_name, mask_fields
from coordq.errors import InvalidInput
from coordq.work.replay.errors.stored_exceptions import loaded_class, pack_value, unpack_value

_FACTORIES: Final = {kind.__name__: kind for kind in (dict, float, int, list, set, str)}
"""The `default_factory` functions that a stored `defaultdict` can be restored with, by name."""
_LOGIN_NAME: Final = re.compile(r"(^|[-_])(auth|jwt|bearer)($|[-_])", re.IGNORECASE)
_LOGIN: Final = re.compile(r"(Bearer|Basic) \S{8,}")
_KEY_NAME: Final = re.compile(r"(^|[-_])key$", re.IGNORECASE)
_KEY: Final = re.compile(r"[\w+/=-]{16,}")


class TypedValues:
    """Converts a step's values to JSON and back, preserving their types.

    Args:
        source: The model or tool that returned the values, for error messages.
    """

    def __init__(self, source: str) -> None:
        self._source = source

    def dump(self, value: Any) -> Any:
        """Returns a value as JSON. Raises InvalidInput (`result-not-json`)."""
        kind = type(value)
        if value is None or kind in (str, int, bool) or (kind is float and math.isfinite(value)):
            return value
        if isinstance(value, list):
            return [self.dump(item) for item in value]
        if kind is Counter:
            return {"$": "counter", "value": self.dump(list(value.items()))}
        if kind is defaultdict and value.default_factory in _FACTORIES.values():
            parts = [value.default_factory.__name__, dict(value)]
            return {"$": "defaultdict", "value": self.dump(parts)}
        if isinstance(value, dict) and all(type(key) is str and key != "$" for key in value):
            return {key: self.dump(item) for key, item in value.items()}
        tag, content = self._describe(value)
        return {"$": tag, "value": content}

    def _describe(self, value: Any) -> tuple[str, Any]:  # noqa: PLR0911 - one for each type
        name = f"{type(value).__module__}:{type(value).__qualname__}"
        if (fields := _fields_of(value)) is not None:
            given = sorted(value.model_fields_set) if isinstance(value, BaseModel) else []
            return "object", self.dump([name, fields, given])
        if isinstance(value, deque):
            return "deque", self.dump([list(value), value.maxlen])
        if isinstance(value, float):  # JSON has no infinity.
            return "float", str(value)
        if isinstance(value, AnyUrl):
            return "url", [name, str(value)]
        if isinstance(value, tuple):
            return "tuple", self.dump(list(value))
        if isinstance(value, dict):
            return "pairs", self.dump(list(value.items()))
        try:
            return "packed", pack_value(value, 0)
        except TypeError, AttributeError:
            raise self._not_json(name, "Use JSON, pydantic models and dataclasses") from None

    def load(self, stored: Any) -> Any:
        """Returns the value that `dump` has stored. Raises InvalidInput (`result-not-json`)."""
        if isinstance(stored, list):
            return [self.load(item) for item in stored]
        if not isinstance(stored, dict):
            return stored
        if "$" not in stored:
            return {key: self.load(item) for key, item in stored.items()}
        return self._rebuild(stored["$"], self.load(stored["value"]))

    def _rebuild(self, tag: str, parts: list[Any]) -> Any:  # noqa: PLR0911 - one for each type
        match tag:
            case "tuple":
                return tuple(parts)
            case "pairs" | "counter":
                return dict(parts) if tag == "pairs" else Counter(dict(parts))
            case "defaultdict":
                factory, items = parts
                return defaultdict(_FACTORIES[factory], items)
            case "float":
                return float(str(parts))
            case "deque":
                return deque(*parts)
            case "url":
                name, url = parts
                return (loaded_class(name, AnyUrl) or AnyUrl)(url)
            case "object":
                return self._rebuild_object(*parts)
        return unpack_value(*parts)

    def _rebuild_object(self, name: str, fields: dict[str, Any], given: list[str]) -> Any:
        kind = loaded_class(name, object)
        if kind is not None and issubclass(kind, BaseModel):
            return kind.model_construct(set(given), **fields)
        if kind is not None and issubclass(kind, tuple) and hasattr(kind, "_fields"):
            return tuple.__new__(kind, map(fields.get, kind._fields))
        if not isinstance(kind, type) or not dataclasses.is_dataclass(kind):
            raise self._not_json(name, "Keep that class, and import it when the worker starts")
        value = object.__new__(kind)
        defaults = {field.name: field.default for field in dataclasses.fields(kind)}
        for attribute, content in (defaults | fields).items():
            with suppress(AttributeError):  # A deploy has removed this slot.
                object.__setattr__(value, attribute, content)
        return value

    def _not_json(self, name: str, advice: str) -> InvalidInput:
        message = (
            f"The result of {self._source} has a {name}, which cannot be stored and read back."
        )
        return InvalidInput(f"{message} {advice}.", code="result-not-json")


def looks_secret(name: object, value: object) -> bool:
    """Returns whether a value under this name may be a secret. It does not look into containers.

    This is stricter than the masks for display, since it decides about values that are stored
    without anybody asking for it.
    """
    if value is None or isinstance(value, bool):
        return False
    if is_secret_name(name) or _LOGIN_NAME.search(str(name)):
        return True
    if not isinstance(value, str):
        return False
    if str(name).endswith("pwd") and "/" not in value:  # It is not the working directory.
        return True
    is_key = _KEY_NAME.search(str(name)) and _KEY.fullmatch(value)
    # Source code and prose are full of words such as `token=`, so only a single line counts.
    return bool(is_key or _LOGIN.fullmatch(value)) or (
        "\n" not in value and mask_fields(value) != value
    )


def excluded_fields(value: object) -> set[str]:
    """Returns the fields that a pydantic model keeps out of its JSON, such as an API key."""
    fields = type(value).model_fields if isinstance(value, BaseModel) else {}
    return {name for name, field in fields.items() if field.exclude}


def _fields_of(value: Any) -> dict[str, Any] | None:
    """Returns the fields of a pydantic model, a dataclass or a named tuple."""
    if isinstance(value, BaseModel):
        return dict(value)
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return dict(value._asdict())
    return None
