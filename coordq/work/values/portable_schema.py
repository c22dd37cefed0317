"""Copies a pydantic-core schema without its Python classes and functions.

The copy can be stored as JSON, and validating with it runs none of the application's code. It never
rejects a value that the original accepts.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping
from enum import Enum
from typing import Any, Final

Schema = dict[str, Any]

_ANY: Final[Schema] = {"type": "any"}
_COPIED_TYPES: Final = frozenset(
    {
        *("none", "bool", "int", "float", "decimal", "str", "uuid", "url", "multi-host-url"),
        *("date", "time", "datetime", "timedelta", "bytes"),
        *("list", "tuple", "dict", "nullable", "union", "definitions", "definition-ref"),
    }
)
"""The schema types that contain only plain data, and so can be copied as they are."""
_INNER_SCHEMAS: Final = (
    "schema",
    "items_schema",
    "keys_schema",
    "values_schema",
    "choices",
    "definitions",
)
"""The keys under which a schema can contain nested schemas."""
_FIRST_STEP: Final = {
    "function-after": "schema",
    "default": "schema",
    "custom-error": "schema",
    "json-or-python": "json_schema",
    "lax-or-strict": "lax_schema",
}
"""The pydantic schema types that wrap another schema, each with the key of its inner schema.

The inner schema is the first to validate JSON input.
"""


def portable_schema(schema: Mapping[str, Any]) -> Schema:
    """Returns a copy of a pydantic-core schema that can be stored as JSON.

    Parts of the schema that need Python code are replaced by a schema that accepts any value.
    """
    copy = _copy(schema)
    return {**copy, "ref": schema["ref"]} if "ref" in schema else copy


def _copy(schema: Mapping[str, Any]) -> Schema:
    # Validate sets as lists. The catalog's copy of a schema validates models as plain dicts, and a
    # set cannot contain dicts.
    if schema["type"] in ("set", "frozenset"):
        schema = {"type": "list", "items_schema": schema.get("items_schema", _ANY)}
    # Replace a tagged union with a plain union. The tag may be computed by a Python function, which
    # cannot be stored in the catalog.
    elif schema["type"] == "tagged-union":
        schema = {"type": "union", "choices": list(schema["choices"].values())}
    elif _wraps_url(schema):
        schema = schema["schema"]
    kind = schema["type"]
    if kind in _COPIED_TYPES:
        inner = {key: _copy_inner(schema[key]) for key in _INNER_SCHEMAS if key in schema}
        return _plain_settings(schema) | inner
    if kind in _FIRST_STEP and schema.get("on_error", "raise") == "raise":
        return _copy(schema[_FIRST_STEP[kind]])
    if kind in ("typed-dict", "model", "dataclass"):
        return _copy_object(schema)
    if kind in ("literal", "enum"):
        return _copy_choices(schema)
    return _ANY


def _wraps_url(schema: Mapping[str, Any]) -> bool:
    """Returns whether a schema is the wrapper that pydantic uses to build its URL classes."""
    if schema["type"] != "function-wrap":
        return False
    return getattr(schema["function"]["function"], "__module__", "") == "pydantic.networks"


def _copy_inner(inner: Any) -> Any:
    if isinstance(inner, list):
        return [_copy_inner(item) for item in inner]
    # pydantic represents a labelled union member as a (schema, label) tuple.
    if isinstance(inner, tuple):
        return portable_schema(inner[0])
    return portable_schema(inner)


def _copy_object(schema: Mapping[str, Any]) -> Schema:
    """Copies a TypedDict, model or dataclass as a typed dict."""
    body = schema if schema["type"] == "typed-dict" else schema["schema"]
    # A root model, a `before` validator or a custom `__init__` can accept any input.
    if "fields" not in body or schema.get("custom_init"):
        return _ANY
    fields = body["fields"]
    if isinstance(fields, list):
        fields = {field["name"]: field for field in fields if field.get("init", True)}
    copy = {
        "type": "typed-dict",
        "fields": {name: _copy_field(field) for name, field in fields.items()},
        "config": _plain_settings(schema.get("config", {})),
    }
    if "extra_behavior" in body:
        copy["extra_behavior"] = body["extra_behavior"]
    if "extras_schema" in body:
        copy["extras_schema"] = _copy(body["extras_schema"])
    return copy


def _copy_field(field: Mapping[str, Any]) -> Schema:
    copy = {
        "type": "typed-dict-field",
        "schema": _copy(field["schema"]),
        "required": field.get("required", True) and field["schema"]["type"] != "default",
    }
    if "validation_alias" in field:
        copy["validation_alias"] = field["validation_alias"]
    return copy


def _copy_choices(schema: Mapping[str, Any]) -> Schema:
    if schema["type"] == "literal":
        values = schema["expected"]
    elif inspect.getattr_static(schema["cls"], "_missing_") is not vars(Enum)["_missing_"]:
        # An enum with `_missing_` accepts more than its members, such as Flag combinations.
        return _ANY
    else:
        values = [member.value for member in schema["members"]]
    if not all(map(_is_plain, values)):
        return _ANY
    choices = {"type": "literal", "expected": values}
    if schema.get("sub_type") in ("int", "float"):  # Numeric enums also accept numeric strings.
        return {"type": "chain", "steps": [{"type": schema["sub_type"]}, choices]}
    return choices


def _plain_settings(settings: Mapping[str, Any]) -> Schema:
    return {key: value for key, value in settings.items() if _is_plain(value) and key != "ref"}


def _is_plain(value: object) -> bool:
    if type(value) is float:
        return math.isfinite(value)
    return value is None or type(value) in (str, int, bool)
