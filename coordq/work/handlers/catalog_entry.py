"""Describes a handler for the catalog: its docstring, signature, schemas and options."""

from __future__ import annotations

import inspect
import json
import logging
import math
import re
import typing
from collections.abc import Callable, Mapping
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Final

from coordq.base.json_fields import read_json
from coordq.base.masking import find_secrets
from coordq.work.handlers.decorated import named_layer
from coordq.work.handlers.handler import Handler
from coordq.work.handlers.signature import Signature
from coordq.work.tasks.catalog.calls import CatalogEntry
from coordq.work.tasks.options.key_templates import fields_of, templates_in
from coordq.work.tasks.options.model import options_to_json
from coordq.work.values.portable_schema import portable_schema
from coordq.work.values.type_adapter import make_adapter
from coordq.work.values.type_codec import first_line, simple_schema

_JSON_TYPES: Final = {
    "str": "string",
    "int": "integer",
    "float": "number",
    "bool": "boolean",
    "none": "null",
}
_CLASS_ADDRESS: Final = re.compile(r'("(?:schema_)?ref":)("[^"]*:\d{6,}[^"]*")')
"""Matches a class reference in a pydantic schema.

Such a reference contains the class's memory address, which differs between processes.
"""
_URL_WITH_PASSWORD: Final = re.compile(r"://[^/\s]*@")

_log: Final = logging.getLogger("coordq.worker")


def describe_handler(handler: Handler) -> CatalogEntry:
    """Returns a handler's catalog entry, which is identical on all workers with the same code."""
    agent = handler.agent
    signature = handler.signature
    signature.prepare()
    declaration: dict[str, Any] = {
        "agent": agent.name,
        "role": agent.role or "",
        "capabilities": sorted(agent.capabilities),
        "module": module_of(handler),
        "options": options_to_json(published_options(handler)),
    }
    if templates := templates_in(handler.declared_options):
        declaration["key_fields"] = fields_of(templates)
    schemas = {
        "description": inspect.getdoc(named_layer(handler.fn)) or "",
        "signature": _format_signature(signature),
        "arguments_schema": {"type": "object"},
        "result_schema": {},
        "validator": {"type": "any"},
    }
    builders: dict[str, Callable[[], Any]] = {
        "arguments_schema": lambda: _arguments_schema(signature),
        "result_schema": lambda: _result_schema(signature.returns),
        "validator": lambda: portable_schema(signature.schema),
    }
    for key, build in builders.items():
        try:
            schemas[key] = read_json(_dump(build()))
        except Exception as error:  # noqa: BLE001 - a type may write its schema itself
            _log.warning(
                "task %r has no %s in the catalog: %s", handler.name, key, first_line(error)
            )
    return CatalogEntry(handler.name, _dump(declaration), _without_addresses(_dump(schemas)))


def published_options(handler: Handler) -> dict[str, Any]:
    """Returns the options in a task's decorator, and coordq's own headers."""
    return handler.with_reserved_headers(handler.declared_options)


def module_of(handler: Handler) -> str:
    """Returns the name of the module that defines a task."""
    return getattr(named_layer(handler.fn), "__module__", "") or ""


def _dump(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), allow_nan=False)


def _without_addresses(text: str) -> str:
    numbers: dict[str, int] = {}

    def renumber(match: re.Match[str]) -> str:
        key, reference = match.groups()
        return f'{key}"{numbers.setdefault(reference, len(numbers))}"'

    return _CLASS_ADDRESS.sub(renumber, text)


# -- Building JSON Schemas -------------------------------------------------------------------------


def _arguments_schema(signature: Signature) -> dict[str, Any]:
    if signature.is_simple:
        schema = _simple_json_schema(signature.schema)
    else:
        schema = _pydantic_json_schema(signature.schema, "validation")
    schema.pop("title", None)
    # Remove the defaults of secret model fields, because every caller can see the schema.
    for model in schema.get("$defs", {}).values():
        for name, field in model.get("properties", {}).items():
            if _is_secret_default(name, field.get("default"), signature.secret_names):
                del field["default"]
    for name, default in _plain_defaults(signature).items():
        if name in schema["properties"]:
            schema["properties"][name]["default"] = default
    return schema


def _is_secret_default(name: str, default: Any, secret_names: frozenset[str]) -> bool:
    has_secret_field = any(find_secrets({name: default}, secret_names))
    return has_secret_field or bool(_URL_WITH_PASSWORD.search(str(default)))


def _result_schema(hint: Any) -> dict[str, Any]:
    if simple := simple_schema(hint):
        return _simple_json_schema(simple)
    return _pydantic_json_schema(make_adapter(hint).core_schema, "serialization")


def _pydantic_json_schema(core_schema: Any, mode: Any) -> dict[str, Any]:
    from pydantic.json_schema import GenerateJsonSchema

    class LenientGenerator(GenerateJsonSchema):
        ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}  # noqa: RUF012

        def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> dict[str, Any]:
            # This type has no JSON Schema. Return an empty schema instead of raising, so that the
            # other parameters are still described.
            return {}

    # Use field names instead of aliases, to match how workers serialize models.
    return LenientGenerator(by_alias=False).generate(core_schema, mode)


def _simple_json_schema(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Converts the core schema of simple type hints to JSON Schema without importing pydantic."""
    match schema:
        case {"type": kind} if kind in _JSON_TYPES:
            return {"type": _JSON_TYPES[kind]}
        case {"type": "list"}:
            return {"type": "array", "items": _simple_json_schema(schema.get("items_schema", {}))}
        case {"type": "dict"}:
            values = _simple_json_schema(schema.get("values_schema", {}))
            return {"type": "object", "additionalProperties": values or True}
        case {"type": "union", "choices": choices}:
            return {"anyOf": [_simple_json_schema(choice) for choice in choices]}
        case {"type": "typed-dict", "fields": fields}:
            extras = _simple_json_schema(schema.get("extras_schema", {}))
            return {
                "type": "object",
                "properties": {
                    name: _simple_json_schema(field["schema"]) for name, field in fields.items()
                },
                "required": [name for name, field in fields.items() if field["required"]],
                "additionalProperties": extras or schema["extra_behavior"] != "forbid",
            }
    return {}


def _plain_defaults(signature: Signature) -> dict[str, Any]:
    """Returns the defaults that are strings, numbers, booleans or None, by parameter."""
    defaults = {}
    for parameter in signature.shape.parameters:
        default = parameter.default
        if isinstance(default, Enum):
            default = default.value
        is_string = type(default) is str
        if is_string and _is_secret_default(parameter.name, default, signature.secret_names):
            continue  # Do not publish a default such as `api_key: str = os.environ["KEY"]`.
        is_number = type(default) is float and math.isfinite(default)
        if is_number or type(default) in (str, int, bool, NoneType):
            defaults[parameter.name] = default
    return defaults


# -- Formatting a handler's signature --------------------------------------------------------------


def _format_signature(signature: Signature) -> str:
    defaults = _plain_defaults(signature)
    parts = []
    for name, hint in signature.parameters.items():
        if name == signature.shape.variadic:
            (item_hint,) = typing.get_args(hint)
            parts.append(f"*{name}" if item_hint is Any else f"*{name}: {_format_hint(item_hint)}")
            continue
        part = name if hint is Any else f"{name}: {_format_hint(hint)}"
        if name not in signature.required:
            part += f" = {defaults[name]!r}" if name in defaults else " = ..."
        parts.append(part)
    if signature.extra is not inspect.Parameter.empty:
        parts.append("**kwargs")
    returns = "" if signature.returns is Any else f" -> {_format_hint(signature.returns)}"
    return f"{signature.task}({', '.join(parts)}){returns}"


def _format_hint(hint: Any) -> str:
    """Formats a type hint as in source code, without module names."""
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if origin is typing.Annotated:
        return _format_hint(arguments[0])
    if origin is typing.Literal:
        return " | ".join(repr(getattr(value, "value", value)) for value in arguments)
    if origin in (UnionType, typing.Union):
        return " | ".join(map(_format_hint, arguments))
    if arguments:
        return f"{_format_hint(origin)}[{', '.join(map(_format_hint, arguments))}]"
    if hint is None or hint is NoneType:
        return "None"
    return getattr(hint, "__name__", "...")
