"""Serializes a typed value to JSON, and verifies that it deserializes to the same value.

pydantic does not guarantee this. For example, it writes field names but expects aliases when
reading. It also masks secrets, drops the fields of subclasses, and runs validators a second time.
The sender therefore parses its own JSON as the receiver will, and compares the values.

Error messages mention field paths and types, but never values, which may be secret.
"""

from __future__ import annotations

import copy
import dataclasses
from collections import deque
from collections.abc import Callable, Iterator, Mapping, ValuesView
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from typing import Any, Final

Location = tuple[Any, ...]
"""The field names, keys and indexes that lead to a part of a value."""

MASKED: Final = (
    "it is a secret, which only an argument with the hint SecretStr can carry. Other values are "
    "shown as plain text: send the name of the secret, or reveal it with a serializer"
)
SCALARS: Final = frozenset({str, int, float, bool, type(None)})
_SEQUENCES: Final = (list, tuple, deque)


class ValueChanged(ValueError):
    """Serializing a value to JSON and reading it back would give a different value."""

    def __init__(self, location: Location, problem: str) -> None:
        self.location = location
        self.path = ".".join(str(part) for part in location)
        self.problem = problem
        super().__init__(f"{self.path}: {problem}" if location else problem)


@dataclasses.dataclass(frozen=True, slots=True)
class RoundTrip:
    """Serializes values of one type hint, and verifies that they deserialize unchanged."""

    write: Callable[..., bytes]
    """The serializer, which takes a value and the options of pydantic's `to_json`."""
    read: Callable[[bytes], Any]
    convert: Callable[[Any], Any]
    """Validates a Python value by the hint."""
    computed_fields: bool = False
    """Whether to include pydantic's computed fields, provided the JSON still reads back equal."""
    omits_defaults: bool = False
    """Whether to retry a failed serialization without the fields that have their default value.

    This is safe only if every reader has the type hint, and so can restore the defaults.
    """
    omits_unset: bool = False
    """Whether to omit the unset fields of partial updates, for JSON that has no header."""

    def dump(self, value: Any) -> tuple[bytes, Any]:
        """Returns `value` as JSON, and the value that the receiver is verified to read from it.

        The second is `value` itself, or what the type's validators have changed it to.

        Raises ValueChanged, or the error from `convert` if the value does not match the hint.
        """
        try:
            return self._dump_as(value, expected=value), value
        except ValueChanged:
            duplicate = _duplicate(value)  # validators may change their input
        converted = self.convert(duplicate)
        _compare(value, converted, (), objects_only=True)
        try:
            return self._dump_as(converted, expected=converted), converted
        except ValueChanged as error:
            # The converted value would arrive changed, so try sending the original value instead.
            # The receiver also runs the validators, which may change an already converted value a
            # second time.
            try:
                return self._dump_as(value, expected=converted), converted
            except ValueChanged:
                raise error from None

    def _dump_as(self, value: Any, *, expected: Any) -> bytes:
        """Tries several ways to serialize `value`, until the JSON deserializes to `expected`.

        Raises ValueChanged.
        """
        tried: list[bytes] = []
        changed = ValueChanged((), "it cannot be written as JSON")
        for options in self._forms(value):
            try:
                text = self.write(value, **options)
                if text not in tried:
                    tried.append(text)
                    _compare(expected, self.read(text), ())
                    return text
            except ValueChanged as error:
                changed = error
            except Exception as error:  # noqa: BLE001 - serializers and validators are the user's
                changed = _failure(error)
        # As a last resort, omit fields that have their default value. A default may violate its own
        # type hint, as in `name: str = None`.
        if self.omits_defaults:
            # If this fails too, raise the earlier error, which is more informative.
            with suppress(Exception):
                exclude = _derived_fields(value, defaults=True)
                text = self.write(value, by_alias=False, round_trip=True, exclude=exclude)
                _compare(expected, self.read(text), ())
                return text
        raise changed

    def _forms(self, value: Any) -> Iterator[dict[str, Any]]:
        """Yields options for `write`, in order of preference."""
        unset = (self.omits_unset and _unset_fields(value)) or None
        yield {"by_alias": True, "round_trip": not self.computed_fields, "exclude": unset}
        exclude = _merged(_derived_fields(value), unset or {}) or None
        yield {"by_alias": True, "round_trip": True, "exclude": exclude}
        yield {"by_alias": False, "round_trip": True, "exclude": exclude}


def is_secret(value: object) -> bool:
    """Returns whether a value is a pydantic secret, which pydantic serializes as asterisks."""
    return hasattr(type(value), "get_secret_value")


def _failure(error: Exception) -> ValueChanged:
    from pydantic_core import ValidationError

    if isinstance(error, ValidationError):
        first = error.errors()[0]
        location = first["loc"]
        # Drop the leading index 0 from the error's path. It appears only because a task's result is
        # wrapped in a one-item list for validation.
        if location[:1] == (0,):
            location = location[1:]
        return ValueChanged(location, f"its JSON cannot be read back: {first['msg']}")
    reason = str(error).partition("\n")[0]
    return ValueChanged((), f"it cannot be written as JSON and read back: {reason}")


def _duplicate(value: Any) -> Any:
    """Returns a deep copy, sharing any parts that cannot be copied, such as locks."""
    with suppress(Exception):  # Copying user objects can raise any exception.
        return copy.deepcopy(value)
    if type(value) is dict:
        return {key: _duplicate(part) for key, part in value.items()}
    if type(value) is list or isinstance(value, ValuesView):
        return [_duplicate(part) for part in value]
    with suppress(Exception):
        return copy.copy(value)
    return value


def _derived_fields(value: Any, *, defaults: bool = False) -> dict[Any, Any]:
    """Returns the `init=False` fields of the dataclasses in a value, for pydantic's `exclude`.

    Args:
        defaults: Also exclude fields that hold their constant default. Fields with a default
            factory are kept, because the reader's factory might produce a different value.
    """
    parts = parts_of(value) or {}
    excluded: dict[Any, Any] = {}
    for key, part in parts.items():
        if inner := _derived_fields(part, defaults=defaults):
            excluded[key] = inner
    if dataclasses.is_dataclass(value):
        excluded |= {field.name: True for field in dataclasses.fields(value) if not field.init}
    if defaults and (names := field_names(value.__class__)):
        fields = getattr(value, "__pydantic_fields__", None) or value.__dataclass_fields__
        excluded |= {name: True for name in names if parts[name] is fields[name].default}
    return excluded


def _unset_fields(value: Any) -> dict[Any, Any]:
    """Returns the unset fields of the partial updates in a value, for pydantic's `exclude`."""
    parts = parts_of(value) or {}
    excluded: dict[Any, Any] = {
        key: inner
        for key, part in parts.items()
        if type(part) not in SCALARS and (inner := _unset_fields(part))
    }
    if _is_partial_update(value.__class__):
        unset = parts.keys() - value.model_fields_set
        excluded |= {name: True for name in unset if parts[name] is None}
    return excluded


@lru_cache(maxsize=1024)
def _is_partial_update(kind: Any) -> bool:
    """Returns whether a class is a pydantic model in which each field defaults to None.

    Other models keep all their fields, because readers without the class rely on them.
    """
    return hasattr(kind, "model_fields_set") and all(
        field.default is None for field in kind.__pydantic_fields__.values()
    )


def _merged(one: Any, other: Any) -> Any:
    """Returns the `exclude` that omits what either of two omits."""
    if one is True or other is True:
        return True
    return one | {key: _merged(one.get(key, {}), part) for key, part in other.items()}


@lru_cache(maxsize=1024)
def field_names(kind: Any) -> tuple[str, ...] | None:
    """Returns the fields of a dataclass or model; None for other classes."""
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    fields = getattr(kind, "__pydantic_fields__", None)
    return None if fields is None else tuple(fields)


def parts_of(value: Any) -> Mapping[Any, Any] | None:
    """Returns the values in a container, dataclass or model, by key, index or name; else None."""
    if type(value) is dict:
        return value
    names = field_names(value.__class__)
    if names is not None:
        fields = {name: getattr(value, name, None) for name in names}
        extra = _extra_fields(value)
        return fields | extra if extra else fields
    if isinstance(value, _SEQUENCES):
        return dict(enumerate(value))
    return value if isinstance(value, Mapping) else None


def _extra_fields(value: Any) -> dict[str, Any] | None:
    return getattr(value, "__pydantic_extra__", None)


@lru_cache(maxsize=1024)
def _kind(kind: Any) -> Any:
    """Returns the class to compare by. All sequences count as list, and all mappings as dict."""
    if field_names(kind) is None:
        return list if issubclass(kind, _SEQUENCES) else dict
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def _compare(sent: Any, received: Any, location: Location, *, objects_only: bool = False) -> None:
    """Raises ValueChanged at the first difference between two values.

    Models are compared field by field, because their own `==` may skip fields.

    Args:
        objects_only: Compare only the models and dataclasses within `sent`. They are already valid,
            so validation should not change them.
    """
    if names := _shared_fields(sent, received):
        _compare_fields(sent, received, names, location)
        return
    sent_parts = parts_of(sent)
    if sent_parts is None:
        _compare_single(sent, received, location, converted=objects_only)
        return
    # Convert to a list for the comparison. pydantic returns a lazy iterator for a value whose type
    # hint is `Iterable`.
    if isinstance(received, Iterator) and not objects_only:
        received = list(received)
    received_parts = parts_of(received)
    kind = _kind(sent.__class__)
    is_object = kind is not list and kind is not dict
    # Validation may convert plain data, such as a dict to a model. But it must not change an object
    # that already has the hinted class, so compare everything inside such an object.
    is_kept_object = is_object and isinstance(sent, type(received))
    objects_only = objects_only and not is_kept_object
    is_same_kind = kind is _kind(received.__class__)
    if received_parts is None or not is_same_kind or sent_parts.keys() != received_parts.keys():
        if not objects_only:
            raise ValueChanged(location, _describe(sent, received))
        return
    for key, part in sent_parts.items():
        if type(part) not in SCALARS or part != received_parts[key]:
            _compare(part, received_parts[key], (*location, key), objects_only=objects_only)
    if is_object:
        _compare_private(sent, received, location)


def _shared_fields(sent: Any, received: Any) -> tuple[str, ...] | None:
    """Returns the field names of two objects of the same class, unless one has extra fields."""
    names = field_names(sent.__class__)
    if not names or sent.__class__ is not received.__class__:
        return None
    return None if _extra_fields(sent) or _extra_fields(received) else names


def _compare_fields(sent: Any, received: Any, names: tuple[str, ...], location: Location) -> None:
    """Compares two objects of the same class. This is the usual case, so it copies nothing."""
    for name in names:
        part = getattr(sent, name, None)
        received_part = getattr(received, name, None)
        if type(part) not in SCALARS or part != received_part:
            _compare(part, received_part, (*location, name))
    _compare_private(sent, received, location)


def _compare_single(sent: Any, received: Any, location: Location, *, converted: bool) -> None:
    if not converted and not _equal(sent, received):
        raise ValueChanged(location, _describe(sent, received))
    if isinstance(sent, str) and isinstance(received, bytes) and sent.encode() != received:
        raise ValueChanged(location, "text would be read as base64: give bytes")


def _compare_private(sent: Any, received: Any, location: Location) -> None:
    """Compares the private attributes of models, except those without `==`, such as locks."""
    for name, part in (getattr(sent, "__pydantic_private__", None) or {}).items():
        kind: Any = type(part)
        if kind.__eq__ is not object.__eq__ and part != getattr(received, name, None):
            raise ValueChanged(
                (*location, name), "a private attribute is not sent: make it a field"
            )


def _equal(sent: Any, received: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(received, datetime):
        # Also compare the ISO strings. During a daylight saving change, `==` can be False for the
        # same instant if the two values have different `tzinfo` objects.
        return sent == received or sent.isoformat() == received.isoformat()
    same = sent == received
    return bool(same.all() if hasattr(same, "all") else same)  # arrays compare by element


def _describe(sent: Any, received: Any) -> str:
    if is_secret(sent):
        return MASKED
    if type(sent) is not type(received) and received is not None:
        return (
            f"it would arrive as {type(received).__name__}, not as "
            f"{type(sent).__name__}: name its type"
            " in the hint, and give the members of a union a field that tells them apart"
        )
    if isinstance(sent, Mapping):
        return "it would arrive with other keys: name their type in the hint"
    return (
        "it would arrive with another value: send it in a field that is written and read (not"
        " exclude=True or init=False), with validators that leave a valid value as it is"
    )
