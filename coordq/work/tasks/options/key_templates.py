"""Fills in key templates, such as `unique="user:{user_id}"`, from a task's arguments.

Only the keys in a task's decorator are templates. `work/handlers/key_fields.py` wraps them in
`KeyTemplate`, so a plain string passed to an enqueue is never treated as a template. Each template
includes the parameter types and defaults needed to fill it without the task's code.

The placeholder `{tenant}` stands for the task's tenant. A hook, a flow or a parent task may set the
tenant after the key was filled. A key with `{tenant}` therefore remembers its template, and every
`fill_keys` call fills it again.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import cache, cached_property
from string import Formatter
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import check_shape
from coordq.errors import InvalidArguments, InvalidInput
from coordq.work.limits.model import KEY_MAX, encode_limit_name
from coordq.work.tasks.options.spec import TaskSpec

TENANT_FIELD: Final = "tenant"
NO_TENANT: Final = "-"
"""The value of `{tenant}` for a task without a tenant. It is not a valid tenant name."""


class KeyField(NamedTuple):
    """A parameter that a template names."""

    kind: str
    """The parameter's type in the handler: `int`, `uuid` or `str`."""
    default: str | None
    """The parameter's default value, formatted for use in a key. None if there is no default."""


class KeyTemplate(str):  # noqa: SLOT000 - a subclass of str cannot have slots for its fields
    """A declared key with fields, such as "user:{user_id}"."""

    fields: Mapping[str, KeyField]

    @classmethod
    def of(cls, text: str, fields: Mapping[str, KeyField]) -> KeyTemplate:
        """Creates a template. `fields` must describe every parameter that `text` uses."""
        template = cls(text)
        template.fields = {name: fields[name] for _, name in template.parts if name}
        return template

    @cached_property
    def parts(self) -> list[tuple[str, str]]:
        """The template as pairs of literal text and field name. See `split_template`."""
        return split_template(self)

    def fill(self, values: Mapping[str, str]) -> str:
        """Returns the key with its placeholders filled in. Different values give different keys."""
        key = ""
        previous_value = ""
        for literal, name in self.parts:
            if name and previous_value:
                # Escape the separator within the value. Without that, "{a}:{b}" would give the same
                # key for ("x:y", "z") and ("x", "y:z").
                previous_value = _escape(previous_value, separator=literal[0])
            key += previous_value + literal
            previous_value = values[name] if name else ""
        key += previous_value
        if TENANT_FIELD not in self.fields:
            return key
        tenant_key = TenantKey(key)
        tenant_key.template = self
        return tenant_key


class TenantKey(str):  # noqa: SLOT000 - a subclass of str cannot have slots for its fields
    """A key whose format string contains `{tenant}`. The format string is kept in `template`."""

    template: KeyTemplate


def split_template(text: str) -> list[tuple[str, str]]:
    """Splits a key template into (literal text, field name) pairs.

    For example, "user:{id}:x" gives `[("user:", "id"), (":x", "")]`.

    Raises:
        ValueError: The text is not a valid template.
    """
    parts: list[tuple[str, str]] = []
    literal = ""
    for more, name, format_spec, conversion in Formatter().parse(text):
        literal += more
        if name is None:
            continue
        if format_spec or conversion or not name.isidentifier():
            raise ValueError("a field is only the name of a parameter, as in {user_id}")
        if parts and (not literal or literal[0].isalnum() or literal[0] == "%"):
            raise ValueError("put a separator such as ':' after each field but the last")
        parts.append((literal, name))
        literal = ""
    return [*parts, (literal, "")] if literal else parts


def _escape(value: str, *, separator: str) -> str:
    escaped_separator = "".join(f"%{byte:02X}" for byte in separator.encode())
    return value.replace("%", "%25").replace(separator, escaped_separator)


def has_templates(limits: object) -> bool:
    """Returns whether the value of a `limits` option contains unfilled templates."""
    return isinstance(limits, tuple | list) and KeyTemplate in map(type, limits)


def templates_in(options: Mapping[str, Any]) -> list[KeyTemplate]:
    """Returns the keys with placeholders, such as `user:{user_id}`, in a task's options."""
    unique = options.get("unique")
    limits = options.get("limits")
    keys = [unique, *limits] if isinstance(limits, tuple | list) else [unique]
    return [template for template in map(_template_of, keys) if template]


def _template_of(key: object) -> KeyTemplate | None:
    if type(key) is TenantKey:
        return key.template
    return key if type(key) is KeyTemplate else None


# -- Filling in key templates ----------------------------------------------------------------------


def fill_keys(
    task: str, args: Any, options: Mapping[str, Any], *, deferred: Collection[str] = ()
) -> Mapping[str, Any]:
    """Fills in placeholders such as `{user_id}` in the unique key and limits of `options`.

    Returns the new options, or the same object if there was nothing to fill in.

    Args:
        deferred: The parameters whose values are not known until the task runs, with "*" meaning
            all. Limits that use these parameters are left for the worker to fill in.

    Raises:
        InvalidArguments: An argument is missing, or cannot be part of a key.
    """
    if "unique" not in options and "limits" not in options:
        return options
    templates = templates_in(options)
    fields = fields_of(templates)
    if not templates or (deferred and not {"*", *fields}.isdisjoint(deferred)):
        return options
    arguments = args if isinstance(args, Mapping) else {}
    values = {
        name: _text_of_argument(task, name, field, arguments, options.get("headers"))
        for name, field in fields.items()
    }
    filled = dict(options)
    if unique := _template_of(options.get("unique")):
        filled["unique"] = unique.fill(values)
    limits = options.get("limits")
    if isinstance(limits, tuple | list) and any(map(_template_of, limits)):
        values |= _tenant_for_limits(task, limits, arguments, values, options.get("tenant"))
        # Remove duplicates. For example, a transfer from an account to itself yields one key twice.
        filled["limits"] = tuple(dict.fromkeys(_fill_limit(task, one, values) for one in limits))
    return filled


def filled_limits(
    spec: TaskSpec, args: Any, *, deferred: Collection[str] = ()
) -> tuple[str, ...] | None:
    """Returns a task's limits with their placeholders filled in from its arguments.

    Returns None if a limit uses an argument in `deferred`, whose value is not known yet.

    Raises:
        InvalidArguments: An argument is missing, or cannot be part of a key.
        Exception: One of READ_ERRORS, if coordq did not write the templates.
    """
    options = _options_for_keys(spec, _read_limit_templates(spec.limit_templates))
    limits = fill_keys(spec.name, args, options, deferred=deferred)["limits"]
    if has_templates(limits):
        return None
    return (*map(encode_limit_name, limits), *spec.limits)


def check_same_limits(spec: TaskSpec, limits: Any, old_args: Any, new_args: Any) -> None:
    """Raises InvalidArguments if a running task's new arguments would change its limit keys.

    Args:
        limits: The task's declared limits, including their templates.
    """
    options = _options_for_keys(spec, limits)
    try:
        old_limits = fill_keys(spec.name, old_args, options)["limits"]
    except InvalidArguments:
        # Skip the check. The decorator's limit keys, such as "api:{customer}", cannot be filled in
        # from the old arguments. So the task must have been enqueued with explicit limits, which do
        # not depend on its arguments.
        return
    new_limits = fill_keys(spec.name, new_args, options)["limits"]
    for limit in old_limits:
        if limit not in new_limits and encode_limit_name(limit) in spec.limits:
            raise InvalidArguments(
                f"task {spec.name!r}: it keeps its limit {limit!r}, but the new arguments belong "
                "to another key. Enqueue a new task for them.",
                task=spec.name,
                parameter="",
                problem="another key",
            )


def _tenant_for_limits(
    task: str,
    limits: Iterable[str],
    arguments: Mapping[str, Any],
    values: Mapping[str, str],
    tenant: object,
) -> dict[str, str]:
    """Returns the value for the `{tenant}` placeholder in a task's limits, as a dict.

    The dict is empty if the task has no tenant, or no limit uses the placeholder. Unique keys do
    not need the value, because they are always scoped to the tenant.
    """
    if not tenant or TENANT_FIELD not in fields_of(filter(None, map(_template_of, limits))):
        return {}
    if TENANT_FIELD in arguments and values[TENANT_FIELD] != tenant:
        problem = (
            f"it differs from the task's tenant {tenant!r}, and {{tenant}} in the key of a limit "
            "could mean either. Rename the parameter, or pass the same tenant"
        )
        raise _invalid_argument(task, TENANT_FIELD, problem)
    return {TENANT_FIELD: str(tenant)}


def _options_for_keys(spec: TaskSpec, limits: Any) -> dict[str, Any]:
    return {"limits": limits, "headers": spec.headers, "tenant": spec.tenant}


def _fill_limit(task: str, key: str, values: Mapping[str, str]) -> str:
    limit = _template_of(key)
    if limit is None:
        return key
    filled = limit.fill(values)
    try:
        encode_limit_name(filled)
    except InvalidInput:
        name = max(limit.fields, key=lambda field: len(values[field]), default="")
        problem = f"the key of limit {limit!r} must have 1 to {KEY_MAX} characters, URL-encoded"
        raise _invalid_argument(task, name, problem) from None
    return filled


def _text_of_argument(
    task: str, name: str, field: KeyField, arguments: Mapping[str, Any], headers: object
) -> str:
    if name not in arguments and field.default is not None:
        return field.default
    if name not in arguments:
        raise _invalid_argument(task, name, "it is missing, and the task's key is made from it")
    value = arguments[name]
    if headers and field.kind == "str" and not isinstance(value, str):
        from coordq.work.values.ambiguous_values import text_reading

        value = text_reading(name, value, headers)
    text = key_text(value, field.kind)
    if text is None:
        given = "None" if value is None else type(value).__name__
        problem = f"it is part of a key, so it must be a string, an integer or a UUID, not {given}"
        raise _invalid_argument(task, name, problem)
    return text


def key_text(value: object, kind: str) -> str | None:
    """Returns a JSON value as it appears in a key, or None if it cannot be part of one."""
    if kind != "str" and type(value) is not int:
        # Normalize the value as the handler would, so that "07" and 7, or different spellings of a
        # UUID, give the same key.
        with suppress(ValueError):  # pydantic's ValidationError is a subclass of ValueError.
            return str(_validator(kind).validate_python(value))
    if isinstance(value, str):
        # Plain `str(value)` would return an enum member's name instead of its value.
        return str.__str__(value)
    if isinstance(value, int) and not isinstance(value, bool):
        # Python raises ValueError for integers with thousands of digits.
        with suppress(ValueError):
            return int.__repr__(value)
    return None


@cache
def _validator(kind: str) -> Any:
    # Imported lazily, to keep pydantic out of the worker's parent process.
    from pydantic_core import SchemaValidator

    return SchemaValidator({"type": "uuid"} if kind == "uuid" else {"type": "int"})


def _invalid_argument(task: str, name: str, problem: str) -> InvalidArguments:
    message = f"task {task!r}, argument {name!r}: {problem}."
    return InvalidArguments(message, task=str(task), parameter=name, problem=problem)


# -- Storing key templates -------------------------------------------------------------------------


def fields_of(templates: Iterable[KeyTemplate]) -> dict[str, KeyField]:
    """Returns the fields of all templates as one JSON-serializable dict, keyed by name."""
    return {name: field for template in templates for name, field in template.fields.items()}


def read_fields(stored: Any) -> dict[str, KeyField]:
    """Reads the JSON of `fields_of`. Raises one of READ_ERRORS."""
    return {
        name: KeyField(check_shape(kind, str), None if default is None else str(default))
        for name, (kind, default) in dict(stored).items()
    }


def with_templates(options: Mapping[str, Any], fields: Mapping[str, KeyField]) -> dict[str, Any]:
    """Returns the options with each key such as `user:{user_id}` wrapped in a KeyTemplate."""

    def convert(key: str) -> str:
        return KeyTemplate.of(key, fields) if has_braces(key) else key

    converted = dict(options)
    if options.get("unique"):
        converted["unique"] = convert(options["unique"])
    if any(map(has_braces, options.get("limits", ()))):
        converted["limits"] = tuple(map(convert, options["limits"]))
    return converted


def has_braces(key: str) -> bool:
    """Returns whether a unique key or limit contains braces, as `user:{user_id}` does."""
    return "{" in key or "}" in key


def write_limit_templates(limits: Iterable[str]) -> str:
    """Encodes limits such as `api:{user_id}` as a string for the task's record.

    A worker fills in the placeholders later. Each limit is therefore stored with a description of
    its placeholders, or with null if it has none.
    """
    pairs = [(limit, getattr(limit, "fields", None)) for limit in limits]
    return quote(json.dumps(pairs, separators=(",", ":")))


def _read_limit_templates(text: str) -> tuple[str, ...]:
    """Reverses `write_limit_templates`. Raises one of READ_ERRORS."""
    return tuple(
        check_shape(limit, str) if fields is None else KeyTemplate.of(limit, read_fields(fields))
        for limit, fields in read_json(unquote(text))
    )
