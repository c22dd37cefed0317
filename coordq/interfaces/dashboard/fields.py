"""The fields of the form that starts a task, which convert between arguments and text."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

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

    def format(self, value: Any) -> str:
        """Returns the text that stands for a value."""
        if value is OMITTED or value is None or self.is_secret:
            return ""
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
            is_number = self.types == ["number", "string"] and _is_exact_number(typed)
            return typed if self.is_string and not is_number else _read_value(typed)
        if {"type": "null"} in self.schemas:
            return None
        if self.is_string and self.text:  # The user has emptied the field on purpose.
            return ""
        if self.is_required:
            raise InvalidArguments("This argument is required.")
        return OMITTED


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
    return [definitions.get(one.get("$ref"), one) for one in parameter.get("anyOf", [parameter])]
