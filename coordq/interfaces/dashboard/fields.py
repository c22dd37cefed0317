"""The fields of the form that starts a task, which convert between arguments and text."""

from __future__ import annotations

import json
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from typing import Any, Final, NamedTuple

from pydantic_core import to_jsonable_python

from coordq.base.durations import parse_duration
from coordq.base.json_fields import read_json
from coordq.base.masking import MASK, is_secret_name
from coordq.base.terminal import printable
from coordq.errors import InvalidArguments
from coordq.interfaces.text_format import json_text

FIELD_PREFIX: Final = "arg:"
"""Marks the form parameters that hold arguments. They may be secret, so they are never logged."""
OMITTED: Final = object()
"""The value of an argument that is not passed, so that the task's default applies."""
_PYTHON_WORDS: Final = {"True": "true", "False": "false", "None": "null"}
"""These would otherwise be sent as strings, and the string "False" is true."""
_CONTAINERS: Final = ("object", "array")
_FORMATS: Final = {
    "date": "date",
    "date-time": "date and time",
    "time": "time of day",
    "duration": "duration, such as 90s, 5m or 1h30m",
    "uuid": "UUID",
    "path": "path",
    "base64url": "text, which the task receives as UTF-8 bytes",
    "decimal": "decimal number, such as 19.90",
}
"""How the form describes a string, by its format in JSON Schema."""
_PICKERS: Final = {
    "date": ("date", r"(\d{4}-\d\d-\d\d)()"),
    "time": ("time", r"(\d\d:\d\d(?::\d\d)?)()"),
    "date-time": ("datetime-local", r"(\d{4}-\d\d-\d\dT\d\d:\d\d(?::\d\d)?)(Z|[+-]\d\d:\d\d|)"),
}
"""The input type for each format, and the texts that it can show: the value and its time zone."""
ZONE_SUFFIX: Final = "/zone"
"""Names the input for a time zone, which a browser's date and time picker lacks."""


class Picker(NamedTuple):
    """A browser's own input for dates or times, with what it shows."""

    type: str
    value: str = ""
    zone: str = ""


@dataclass(slots=True)
class Field:
    """The input for one parameter of a task."""

    name: str
    schemas: list[Mapping[str, Any]]
    """The JSON Schemas of the parameter's types. A union has several."""
    is_required: bool
    is_secret: bool = False
    original: Any = OMITTED
    """The argument of the task that is being copied, with its secrets masked."""
    was_masked: bool = False
    text: str = ""
    error: str = ""

    @property
    def types(self) -> list[str]:
        """The names of the JSON types that the parameter accepts, other than null."""
        names = [str(schema.get("type", "any")) for schema in self.schemas]
        return [name for name in names if name != "null"]

    @property
    def choices(self) -> list[Any]:
        """The values of a boolean, an enum or a literal. Other types have none."""
        choices = []
        for schema in self.schemas:
            if schema.get("type") == "boolean":
                choices += [True, False]
            elif "enum" in schema or "const" in schema:
                choices += schema.get("enum") or [schema["const"]]
            elif schema.get("type") != "null":
                return []
        return choices

    @property
    def is_string(self) -> bool:
        """Whether the text is the argument itself. Otherwise it is read as JSON."""
        # Browsers alter control characters, so only JSON can carry them.
        original = str(self.original)
        if self.choices or printable(original, keep="\n\t") != original:
            return False
        # A Decimal may be a number or a string, but only the string keeps all its digits.
        return self.types in (["string"], ["number", "string"])

    @property
    def string_format(self) -> str:
        """The format of a string, such as "date". It is "base64" for bytes that are no text."""
        if not self.is_string:
            return ""
        if "number" in self.types:
            return "decimal"
        name = "".join(schema.get("format", "") for schema in self.schemas)
        is_binary = isinstance(self.original, str) and _decode_text(self.original) is None
        return "base64" if name == "base64url" and is_binary and not self.is_secret else name

    @property
    def picker(self) -> Picker | None:
        """The picker for a date or time. None for other types, or a text that it would drop."""
        if self.string_format not in _PICKERS or self.is_secret:
            return None
        input_type, pattern = _PICKERS[self.string_format]
        if match := re.fullmatch(pattern, self.text, re.ASCII):
            return Picker(input_type, *match.groups())
        return None if self.text else Picker(input_type)

    @property
    def hint(self) -> str:
        """Says what to type, such as "duration, such as 90s, 5m or 1h30m"."""
        if self.choices:
            return ""
        if self.is_string:
            is_binary = self.string_format == "base64"
            return "bytes, in Base64" if is_binary else _FORMATS.get(self.string_format, "text")
        if self.types in (["integer"], ["number"]):
            return self.types[0]
        shapes = [_shape(schema) for schema in self.schemas if schema.get("type") in _CONTAINERS]
        return f"JSON {' or '.join(shapes)}" if len(shapes) == len(self.types) else "JSON"

    def format(self, value: Any) -> str:
        """Returns the text that stands for a value."""
        if value is OMITTED or value is None or self.is_secret:
            return ""
        if isinstance(value, str) and self.string_format == "base64url":
            return _decode_text(value) or ""
        if isinstance(value, str) and self.string_format == "date-time":
            # A picker drops zero seconds, which would look like an edit.
            return re.sub(r"(?<=T\d\d:\d\d):00(?![.\d])", "", value)
        return value if self.is_string and isinstance(value, str) else json_text(value, indent=2)

    def read(self, typed: str) -> Any:
        """Returns the argument that the user has typed, or OMITTED. Raises InvalidArguments."""
        has_own_asterisks = MASK in self.text and not self.was_masked
        if MASK in typed and not has_own_asterisks:
            raise InvalidArguments(f"Replace {MASK} with the secret that it stands for.")
        if self.is_secret and self.was_masked and not typed:
            raise InvalidArguments("Secrets are not copied. Type this one again.")
        is_unchanged = typed == self.text.replace("\r\n", "\n")
        if is_unchanged and (self.original is not OMITTED or not self.is_required):
            return self.original
        if typed:
            return _read_string(typed, self.string_format) if self.is_string else _read_value(typed)
        if {"type": "null"} in self.schemas:
            return None
        if self.is_string and self.text:  # The user has emptied the field on purpose.
            return ""
        if self.is_required:
            raise InvalidArguments("This argument is required.")
        return OMITTED


def _read_string(text: str, string_format: str) -> Any:
    """Returns the argument for a parameter that JSON carries as a string."""
    if string_format == "decimal" and _is_exact_number(text):
        return _read_value(text)
    if string_format == "base64url":
        return urlsafe_b64encode(text.encode()).decode()
    # A copy shows its duration in ISO 8601, as in PT5M.
    if string_format == "duration" and not text.lstrip("-").startswith("P"):
        seconds = parse_duration(text)
        if seconds is None or seconds > timedelta.max.total_seconds() / 2:
            raise InvalidArguments(f"Write a {_FORMATS['duration']}.")
        return to_jsonable_python(timedelta(seconds=seconds))
    return text


def _decode_text(in_base64: str) -> str | None:
    """Returns the text that some bytes stand for, or None if a form could not show it."""
    with suppress(ValueError):
        text = urlsafe_b64decode(in_base64).decode()
        if printable(text, keep="\n\t") == text:
            return text
    return None


def _shape(schema: Mapping[str, Any]) -> str:
    """Describes an object or an array, with the fields of a model."""
    if schema["type"] == "array":
        items = schema.get("items", {})
        return f"array, each item an {_shape(items)}" if "properties" in items else "array"
    required = schema.get("required", ())
    fields = [
        f"{name} ({_type_name(one)}{'' if name in required else ', optional'})"
        for name, one in schema.get("properties", {}).items()
    ]
    return f"object with {', '.join(fields)}" if fields else "object"


def _type_name(schema: Mapping[str, Any]) -> str:
    if "anyOf" in schema:
        return " or ".join(map(_type_name, schema["anyOf"]))
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    return str(schema.get("format") or schema.get("type", "any"))


def _read_value(text: str) -> Any:
    if in_json := _PYTHON_WORDS.get(text.strip()):
        raise InvalidArguments(f'Write {in_json}, or "{text.strip()}" for a string.')
    try:
        read_json(text)
    except ValueError as error:
        if text.lstrip().startswith(("[", "{", '"')):
            raise InvalidArguments(f"This is not valid JSON: {error}.") from None
        return text  # A plain word needs no quotes. Validation rejects it if it is no string.
    return json.loads(text, parse_float=_read_float)


def _read_float(text: str) -> float:
    if Decimal(text) != Decimal(repr(float(text))):
        raise InvalidArguments("A number has too many digits. Put it in quotes to keep them.")
    return float(text)


def _is_exact_number(text: str) -> bool:
    """Returns whether a text is a number that JSON would write with the same digits."""
    is_number = re.fullmatch(r"-?(0|[1-9]\d{0,15})(\.\d+)?", text, re.ASCII)
    return bool(is_number) and repr(read_json(text)) == text


def make_fields(
    schema: Mapping[str, Any],
    secret_names: Collection[str],
    args: Mapping[str, Any],
    masked_args: Mapping[str, Any],
) -> list[Field]:
    """Returns a field for each parameter in `schema`, and for each other argument of a copy."""
    parameters = schema.get("properties", {})
    fields = []
    for name in {**parameters, **masked_args}:
        parameter = parameters.get(name, {})
        field = Field(name, _alternatives(parameter, schema), name in schema.get("required", ()))
        # As in masking, a flag such as `reset_password` is not a secret.
        field.is_secret = is_secret_name(name, secret_names) and field.types != ["boolean"]
        field.original = masked_args.get(name, OMITTED)
        field.was_masked = masked_args.get(name) != args.get(name)
        field.text = field.format(masked_args.get(name, parameter.get("default")))
        fields.append(field)
    return fields


def _alternatives(parameter: Mapping[str, Any], root: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Returns the members of a union, with references to enums and models resolved."""
    definitions = {f"#/$defs/{name}": one for name, one in root.get("$defs", {}).items()}

    def resolve(schema: Mapping[str, Any]) -> Mapping[str, Any]:
        resolved: Mapping[str, Any] = definitions.get(schema.get("$ref", ""), schema)
        if isinstance(items := resolved.get("items"), Mapping):
            return {**resolved, "items": definitions.get(items.get("$ref", ""), items)}
        return resolved

    return [resolve(one) for one in parameter.get("anyOf", [parameter])]
