"""Compiles type hints into functions that read and write JSON.

Simple hints (strings, numbers, lists, objects, Any) are compiled with pydantic-core: that is fast,
and keeps pydantic's several megabytes out of workers that do not need it. pydantic is imported only
for other hints.
"""

from __future__ import annotations

import dataclasses
import json
import math
import reprlib
import sys
import typing
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from inspect import Parameter
from types import NoneType, UnionType
from typing import Any, Final

from coordq.errors import InvalidInput, invalid_agent, too_large
from coordq.work.values.numeric_dates import reject_numeric_dates
from coordq.work.values.payload import DEPTH_MAX, is_plain_json, is_plain_json_text
from coordq.work.values.portable_schema import portable_schema
from coordq.work.values.round_trip import MASKED, RoundTrip, ValueChanged, is_secret
from coordq.work.values.secret_arguments import unmask
from coordq.work.values.type_adapter import make_adapter
from coordq.work.values.value_details import DetailedArguments

if typing.TYPE_CHECKING:
    from pydantic_core import CoreSchema
    from pydantic_core.core_schema import ExtraBehavior

INT_BITS_MAX: Final = 14_000
"""The maximum size of an integer in bits (about 4,200 digits). JSON parsers reject longer ones."""
EXTRA: Final = "**"
"""The placeholder parameter name for a handler's **kwargs."""
VALUES_MAX: Final = 2**20
"""The maximum number of values to check in containers that are referenced more than once.

Without a limit, nested references to the same list or dict could take exponential time.
"""
CONFIG: Final = {
    "extra": "forbid",
    "allow_inf_nan": False,
    "ser_json_bytes": "base64",
    "val_json_bytes": "base64",
    "ser_json_inf_nan": "constants",
}
_JSON_TYPES: Final = (str, int, float, NoneType, dict, list, tuple)
_SCALAR_BASES: Final = (str, int, float)
_COLLECTIONS: Final = (list, tuple, set, frozenset)
_MASK: Final = b'"**********"'
"""What pydantic writes in place of a secret."""


class NotJSONSerializable(ValueError):
    """A value that JSON cannot represent; the message says why."""

    def __init__(self, message: str, kind: type | None = None) -> None:
        super().__init__(message)
        self.kind = kind
        """The value's class, if adding a type hint would make the value serializable."""


# -- Encoding and decoding typed values ------------------------------------------------------------


def check_json(value: object, *, exact: bool) -> None:
    """Raises NotJSONSerializable if `value` contains anything that JSON cannot represent.

    Args:
        exact: Reject all non-JSON types. Use this when no type hint will restore the value.
    """
    if not is_plain_json(value, None if exact else _check_value):
        _check_in_detail(value, exact=exact)


def _check_in_detail(value: object, *, exact: bool) -> None:
    other_type: type | None = None
    stack = [(value, 1)]
    repeats_left = VALUES_MAX
    seen: set[int] = set()
    while stack:
        item, depth = stack.pop()
        inner = _check_value(item, exact=exact)
        if exact and other_type is None and not isinstance(item, _JSON_TYPES):
            other_type = type(item)
        if inner is None:
            continue
        if depth > DEPTH_MAX:
            raise NotJSONSerializable(
                f"it is nested more than {DEPTH_MAX} levels deep, or contains itself"
            )
        if id(item) in seen:
            repeats_left -= len(inner)
        seen.add(id(item))
        if repeats_left < 0:
            raise NotJSONSerializable(f"it holds more than {VALUES_MAX:,} values in repeated parts")
        stack.extend((part, depth + 1) for part in inner)
    if other_type is not None:
        raise NotJSONSerializable(
            f"{other_type.__name__} cannot be written as JSON and read back where no type hint"
            " names it: convert it to strings, numbers, lists and dicts",
            other_type,
        )


def _check_value(item: object, *, exact: bool = False) -> Collection[object] | None:
    """Validates one value, and returns its children, or None if it is not a container."""
    if item is None or item is True or item is False:
        return None
    if isinstance(item, _SCALAR_BASES):
        _check_scalar(item)
        return None
    if isinstance(item, dict):
        _check_keys(item, exact=exact)
        return item.values()
    if isinstance(item, _COLLECTIONS):
        return item
    if exact and isinstance(item, bytes | bytearray | memoryview):
        raise NotJSONSerializable(
            "bytes are not JSON: annotate the parameter as bytes, or send a string"
        )
    if isinstance(item, Iterator):
        raise NotJSONSerializable(
            f"a {type(item).__name__} can be read only once: make a list of it"
        )
    return _field_values(item)


def _check_scalar(item: str | int | float) -> None:  # noqa: PYI041 - mypy tells them apart
    if isinstance(item, str):
        _check_text(item)
    elif isinstance(item, int):
        if item.bit_length() > INT_BITS_MAX:
            raise NotJSONSerializable(
                "a whole number of more than 4,200 digits cannot be read back"
            )
    elif not math.isfinite(item):
        raise NotJSONSerializable(f"{item} is not JSON")


def _check_text(text: str) -> None:
    if text.isascii():
        return
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise NotJSONSerializable(
            "text holds half a surrogate pair, which is not Unicode"
        ) from error


def _check_keys(mapping: Mapping[object, object], *, exact: bool) -> None:
    for key in mapping:
        if isinstance(key, str):
            _check_text(key)
        elif exact:
            raise NotJSONSerializable(
                f"the key {short_repr(key)} is not a string: use string keys, "
                "or a type hint such as dict[int, str]"
            )


def _field_values(item: object) -> Collection[object] | None:
    """Returns the values of the fields of a model or dataclass."""
    if isinstance(item, type):
        return None
    if hasattr(type(item), "__pydantic_fields__") and hasattr(item, "__dict__"):
        return vars(item).values()
    if dataclasses.is_dataclass(item):
        return [getattr(item, part.name, None) for part in dataclasses.fields(item)]
    return None


def dump_json(subject: str, value: Any, size_max: int, *, exact: bool = True) -> bytes:
    """Returns `value` as JSON. Raises InvalidInput, PayloadTooLarge.

    Args:
        subject: Names the value in error messages.
        size_max: The most bytes that the JSON may have.
        exact: See `check_json`.
    """
    from pydantic_core import to_json

    try:
        check_json(value, exact=exact)
        body = to_json(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidInput(f"{subject} cannot be sent as JSON: {first_line(error)}.") from error
    if len(body) > size_max:
        raise too_large(subject, len(body), size_max)
    return body


_SHORT_REPR: Final = reprlib.Repr()
"""Limits a repr's depth and length, because the full repr of a large value can be very slow."""
_SHORT_REPR.maxlevel = 3
_SHORT_REPR.maxstring = _SHORT_REPR.maxother = _SHORT_REPR.maxlong = 80


def short_repr(value: object, length_max: int = 80) -> str:
    """Returns a short, single-line repr of `value` for error messages. Never raises."""
    try:
        text = _SHORT_REPR.repr(value)
    except Exception:  # noqa: BLE001 - an error in __repr__ must not hide the real one
        text = f"<{type(value).__name__}>"
    text = " ".join(text.encode(errors="replace").decode().split())
    return text if len(text) <= length_max else text[: length_max - 3] + "..."


# -- Simple hints: plain JSON types, which pydantic-core can validate without pydantic -------------


def simple_schema(hint: Any) -> CoreSchema | None:
    """Returns the pydantic-core schema for a plain JSON type hint, or None for other hints."""
    from pydantic_core import core_schema

    simple: dict[Any, Callable[[], CoreSchema]] = {
        Any: core_schema.any_schema,
        object: core_schema.any_schema,
        str: core_schema.str_schema,
        int: core_schema.int_schema,
        bool: core_schema.bool_schema,
        None: core_schema.none_schema,
        NoneType: core_schema.none_schema,
        list: core_schema.list_schema,
        dict: lambda: core_schema.dict_schema(core_schema.str_schema()),
        float: lambda: core_schema.float_schema(allow_inf_nan=False),
    }
    try:
        return simple[hint]()
    except KeyError, TypeError:
        return _simple_generic(hint)


def _simple_generic(hint: Any) -> CoreSchema | None:
    """Returns the schema for a list, dict or union of simple hints, and otherwise None."""
    from pydantic_core import core_schema

    origin = typing.get_origin(hint)
    inner = [simple_schema(part) for part in typing.get_args(hint)]
    if not inner or None in inner:
        return None
    parts = [schema for schema in inner if schema is not None]
    if origin is list:
        return core_schema.list_schema(parts[0])
    if origin is dict and typing.get_args(hint)[0] is str:
        return core_schema.dict_schema(parts[0], parts[1])
    if origin is UnionType or origin is typing.Union:
        return core_schema.union_schema(list(parts))
    return None


# -- Encoding and decoding task arguments ----------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ArgumentCodec:
    """Reads and writes the arguments of a handler. Raises pydantic's ValidationError."""

    from_json: Callable[[bytes], dict[str, Any]]
    from_python: Callable[[dict[str, Any]], dict[str, Any]]
    to_jsonable: Callable[[dict[str, Any]], dict[str, Any]]
    """Converts arguments to plain JSON values.

    If `simple` is True, pass the result of `from_python`. Otherwise pass the raw arguments, which
    this function validates. It then raises ValueChanged if an argument would deserialize to a
    different value.
    """
    schema: Any
    """The pydantic-core schema of the arguments."""
    simple: bool
    """Whether all hints are plain JSON types, so that pydantic is not needed."""


def compile_arguments(
    task: str,
    parameters: Mapping[str, Any],
    required: Collection[str],
    extra: Any,
    *,
    ignores_extra: bool = False,
) -> ArgumentCodec:
    """Makes the codec for an object with these parameters.

    Raises InvalidInput (invalid-agent), with the parameter, for a hint that cannot be used.

    Args:
        extra: The hint of **kwargs, or Parameter.empty.
        ignores_extra: Without **kwargs, ignore other fields instead of rejecting them.
    """
    schemas = {name: simple_schema(hint) for name, hint in parameters.items()}
    extra_schema = None if extra is Parameter.empty else simple_schema(extra)
    extra_is_simple = extra is Parameter.empty or extra_schema is not None
    on_extra: ExtraBehavior = "ignore" if ignores_extra else "forbid"
    if extra_is_simple and None not in schemas.values():
        return _simple_arguments(schemas, required, extra_schema, on_extra)
    from pydantic_core import from_json

    typed_dict, adapter = _typed_arguments(task, parameters, required, extra, on_extra)
    validator = adapter.validator
    schema = portable_schema(adapter.core_schema)
    read = reject_numeric_dates(partial(validator.validate_json, by_name=True), schema)
    from_python = partial(validator.validate_python, by_name=True)
    convert = reject_numeric_dates(from_python, schema, "validate_python")

    def write(values: dict[str, Any], **options: Any) -> bytes:
        return _write_with_secrets(_serializer(typed_dict), values, **options)

    round_trip = RoundTrip(write, read, convert, omits_defaults=True)

    def to_jsonable(values: dict[str, Any]) -> dict[str, Any]:
        text, received = round_trip.dump(values)
        written = DetailedArguments(from_json(text), received)
        written.is_checked = is_plain_json_text(text)
        return written

    return ArgumentCodec(read, convert, to_jsonable, adapter.core_schema, simple=False)


def _write_item(serializer: Any, value: Any, *, exclude: Any = None, **options: Any) -> bytes:
    """Serializes a single value to JSON, using a `serializer` that expects a list of values."""
    in_list = exclude and {0: exclude}
    text: bytes = serializer.to_json([value], exclude=in_list, warnings="none", **options)
    return text[1:-1]  # Strip the list's brackets.


def _write_with_secrets(
    serializer: Any, value: Any, *, exclude: Any = None, **options: Any
) -> bytes:
    """Like `_write_item`, but writes the real values of secrets instead of pydantic's masks."""
    text = _write_item(serializer, value, exclude=exclude, **options)
    if _MASK not in text:
        return text
    from pydantic_core import from_json, to_json

    in_list = exclude and {0: exclude}
    (dumped,) = serializer.to_python([value], exclude=in_list, warnings="none", **options)
    return to_json(unmask(from_json(text), dumped), bytes_mode="base64")


@cache
def _serializer(typed_dict: Any) -> Any:
    """Builds the serializer for a handler's arguments. Called lazily, since workers need none.

    The TypedDict is wrapped in a list because pydantic accepts no config for a bare TypedDict, and
    ignores the TypedDict's own config when serializing it directly.
    """
    return make_adapter(list[typed_dict], config=CONFIG).serializer


def _simple_arguments(
    schemas: Mapping[str, CoreSchema | None],
    required: Collection[str],
    extra_schema: CoreSchema | None,
    on_extra: ExtraBehavior,
) -> ArgumentCodec:
    from pydantic_core import SchemaValidator, core_schema, to_jsonable_python

    fields = {
        name: core_schema.typed_dict_field(schema, required=name in required)
        for name, schema in schemas.items()
        if schema is not None
    }
    behavior: ExtraBehavior = on_extra if extra_schema is None else "allow"
    whole = core_schema.typed_dict_schema(
        fields, extras_schema=extra_schema, extra_behavior=behavior
    )
    validator = SchemaValidator(whole)
    return ArgumentCodec(
        validator.validate_json, validator.validate_python, to_jsonable_python, whole, simple=True
    )


def _typed_arguments(
    task: str, parameters: Mapping[str, Any], required: Collection[str], extra: Any, on_extra: str
) -> tuple[Any, Any]:
    """Returns a TypedDict with these parameters as keys, and its TypeAdapter."""
    from typing_extensions import TypedDict

    fields = {
        name: hint if name in required else typing.NotRequired[hint]
        for name, hint in parameters.items()
    }
    extra_items = {} if extra is Parameter.empty else {"extra_items": extra}
    config = {**CONFIG, "extra": on_extra}
    if extra_items:
        del config["extra"]
    try:
        typed_dict = TypedDict(task, fields, **extra_items)  # type: ignore[misc]
        typed_dict.__pydantic_config__ = config  # type: ignore[attr-defined]
        return typed_dict, make_adapter(typed_dict)
    except Exception as error:
        culprit = next((name for name, hint in parameters.items() if not is_usable(hint)), EXTRA)
        raise invalid_agent(
            f"task {task!r}: the hint of {culprit!r} cannot be used: {first_line(error)}",
            task=task,
            parameter=culprit,
        ) from error


def is_usable(hint: Any) -> bool:
    """Returns whether pydantic can read values of this type."""
    try:
        make_adapter(hint)
    except Exception:  # noqa: BLE001 - the question is whether, not why
        return False
    return True


def first_line(error: BaseException) -> str:
    """Returns the first line of an error's message."""
    lines = str(error).splitlines()
    return lines[0] if lines else type(error).__name__


# -- Encoding and decoding task results ------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ResultCodec:
    """Writes the result of a handler as JSON, and reads it for the producer."""

    dump: Callable[[Any], bytes]
    load: Callable[[Any], Any]
    model: Any = None
    """The return type, if it is a pydantic model class."""
    dump_checked: Callable[[Any], tuple[bytes, Any]] | None = None
    """Like `dump`, but also returns the validated value. It is None for plain JSON types."""


def compile_result(task: str, hint: Any, *, omits_unset: bool = False) -> ResultCodec:
    """Builds the codec for a handler's return type.

    If a result does not match the hint, the codec stores it as plain JSON, so that finished work is
    not lost. Reading that result as the hinted type later raises an error.

    If a result matches the hint but would deserialize to a different value, the codec rejects it.

    Raises InvalidInput (invalid-agent) if the hint is not supported.

    Args:
        omits_unset: See `RoundTrip`.
    """
    if simple_schema(hint) is not None:
        return ResultCodec(dump_plain, lambda value: value)
    try:
        # Wrap the hint in a list, because pydantic rejects `config` for a bare model or dataclass.
        adapter = make_adapter(list[hint], config=CONFIG)
    except Exception as error:
        raise invalid_agent(
            f"task {task!r}: the hint of its result cannot be used: {first_line(error)}", task=task
        ) from error
    is_model = isinstance(hint, type) and hasattr(hint, "model_construct")
    return _typed_result(adapter, hint if is_model else None, omits_unset=omits_unset)


def _typed_result(adapter: Any, model: Any, *, omits_unset: bool) -> ResultCodec:
    from pydantic_core import ValidationError

    write = partial(_write_item, adapter.serializer)
    validator = adapter.validator

    def read(text: bytes) -> Any:
        return validator.validate_json(b"[%b]" % text, by_name=True)[0]

    def convert(value: Any) -> Any:
        return validator.validate_python([value], by_name=True)[0]

    round_trip = RoundTrip(write, read, convert, computed_fields=True, omits_unset=omits_unset)

    def dump_checked(value: Any) -> tuple[bytes, Any]:
        if isinstance(value, Iterator):
            value = list(value)
        check_json(value, exact=False)
        try:
            return round_trip.dump(value)
        except ValidationError:
            return dump_plain(value), value

    def load(value: Any) -> Any:
        return read(dump_plain(value))

    return ResultCodec(lambda value: dump_checked(value)[0], load, model, dump_checked)


def dump_plain(value: Any) -> bytes:
    """Serializes a value that has no type hint. Raises ValueChanged if it contains a secret."""
    if value is None:
        return b"null"
    # On this hot path, `from ... import` would take longer than the serialization itself.
    import pydantic_core

    body = pydantic_core.to_json(value, bytes_mode="base64", inf_nan_mode="constants")
    if body.find(_MASK) >= 0 and holds_secret(value):
        raise ValueChanged((), MASKED)
    return body


def holds_secret(value: object) -> bool:
    """Returns whether a value is or contains one of pydantic's secrets."""
    if is_secret(value):
        return True
    inner = _check_value(value) or ()
    return any(map(holds_secret, inner))


def check_result(body: bytes) -> None:
    """Raises NotJSONSerializable if the JSON contains NaN or infinity, or is nested too deeply.

    Raises ValueError for an integer that is too long to be read.
    """
    # Parsing is slow, so parse the JSON only if a quick search finds a possible problem.
    if not is_plain_json_text(body):
        value = json.loads(body, parse_constant=_refuse_constant)
        if body.count(b"[") + body.count(b"{") > DEPTH_MAX:
            check_json(value, exact=False)


def check_nulls(value: Any, body: bytes) -> None:
    """Raises NotJSONSerializable if a pydantic model has written NaN or infinity as null."""
    if value is None or b"null" not in body or "pydantic" not in sys.modules:
        return
    from pydantic_core import to_json

    try:
        fields = _any_serializer().to_python(value, warnings=False)
        with_constants = to_json(fields, bytes_mode="base64", serialize_unknown=True)
    # Skip the check for NaN and infinity if pydantic cannot convert the value to plain Python
    # types. For example, a set of models would become a set of dicts, which are not hashable.
    except TypeError, ValueError:
        return
    check_result(with_constants)


@cache
def _any_serializer() -> Any:
    from pydantic_core import SchemaSerializer, core_schema

    return SchemaSerializer(core_schema.any_schema())


def _refuse_constant(constant: str) -> None:
    raise NotJSONSerializable(f"{constant} is not JSON")
