"""Checks that placeholders in `unique=` and `limits=` match the task's parameters.

For example, `unique="user:{user_id}"` needs a parameter named `user_id`.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Iterable, Mapping
from enum import Enum, EnumType
from types import UnionType
from typing import Any, Final
from uuid import UUID

from coordq.base.masking import is_secret_name
from coordq.base.wording import did_you_mean
from coordq.errors import InvalidInput, invalid_agent
from coordq.work.handlers.batch import entry_hint
from coordq.work.handlers.decorated import original_of
from coordq.work.handlers.injection import HintMissing, find_dependency, resolve_hint
from coordq.work.handlers.signature import Signature
from coordq.work.tasks.options.key_templates import (
    NO_TENANT,
    TENANT_FIELD,
    KeyField,
    has_braces,
    key_text,
    split_template,
    with_templates,
)

_KINDS: Final = {int: "int", UUID: "uuid", str: "str", Any: "str"}


def with_key_templates(
    options: Mapping[str, Any], signature: Signature, names: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns a decorator's options, with keys such as "user:{id}" parsed into templates.

    Args:
        names: Further names that hints may use, besides the function's globals.

    Raises:
        InvalidInput: A template is not valid, or does not match the task (`invalid-agent`).
    """
    task = signature.task
    unique = options.get("unique") or ""
    in_unique = _field_names(task, unique)
    in_limits = [name for limit in options.get("limits", ()) for name in _field_names(task, limit)]
    fields = {name: _describe(name, signature, names) for name in (*in_unique, *in_limits)}
    for name in in_limits:
        if is_secret_name(name):
            problem = "it is a secret, and the keys of limits are shown to operators: use an id"
            raise _invalid_field(task, name, problem)
    return with_templates(options, fields)


def _field_names(task: str, key: str) -> list[str]:
    if not has_braces(key):
        return []
    try:
        return [name for _, name in split_template(key) if name]
    except ValueError as error:
        raise invalid_agent(
            f"task {task!r}: the key {key!r} is not a valid template: {error}. For a literal "
            "brace, write it twice.",
            task=task,
        ) from None


def _describe(name: str, signature: Signature, names: Mapping[str, Any]) -> KeyField:
    task = signature.task
    parameters = {parameter.name: parameter for parameter in signature.shape.parameters}
    parameter = parameters.get(name)
    if parameter is None and name == TENANT_FIELD:
        return KeyField("str", NO_TENANT)
    if parameter is None or parameter.kind is parameter.VAR_POSITIONAL:
        message = f"task {task!r} has no parameter {name!r} to fill its key with"
        suggestion = did_you_mean(name, {TENANT_FIELD, *parameters} - {name}) or "."
        raise invalid_agent(message + suggestion, task=task, parameter=name)

    hint = _hint_of(name, parameter.annotation, signature, names)
    if find_dependency(hint, parameter.default):
        raise _invalid_field(task, name, "it is a dependency, which only the worker has")
    kind = _kind_of(hint)
    if kind is None:
        raise _invalid_field(task, name, f"its type is {hint}, and not str, int or UUID")

    default = parameter.default
    if isinstance(default, Enum):
        default = default.value
    if isinstance(default, UUID):
        default = str(default)
    default_text = key_text(default, kind)
    if default_text is not None and is_secret_name(name):
        raise _invalid_field(task, name, "its default is a secret, which the catalog would show")
    return KeyField(kind, default_text)


def _hint_of(name: str, annotation: Any, signature: Signature, names: Mapping[str, Any]) -> Any:
    if name in signature.parameters:
        return signature.parameters[name]
    # Resolve this hint on its own. The signature as a whole may still be unresolved, because of a
    # forward reference in another hint.
    if annotation is inspect.Parameter.empty:
        return Any
    try:
        hint = resolve_hint(annotation, original_of(signature.shape.fn), names)
    except HintMissing as error:
        problem = f"its type must be defined before the task: {error}"
        raise _invalid_field(signature.task, name, problem) from None
    if signature.batched and not find_dependency(hint, None):
        return entry_hint(signature.task, name, hint, required=True)
    return hint


def _kind_of(hint: Any) -> str | None:
    """Returns the `KeyField.kind` for a type hint, or None if its values cannot be in a key."""
    kinds = {_KINDS.get(one) if isinstance(one, type) else None for one in _plain_types(hint)}
    if None in kinds:
        return None
    return kinds.pop() if len(kinds) == 1 else "str"


def _plain_types(hint: Any) -> list[Any]:
    """Returns the types that a hint allows, without its aliases and constraints."""
    origin = typing.get_origin(hint)
    inner: Iterable[Any] = typing.get_args(hint)
    if origin is typing.Annotated:
        inner = [hint.__origin__]
    elif origin is typing.Literal:
        inner = map(type, inner)
    elif isinstance(hint, typing.NewType):
        inner = [hint.__supertype__]
    elif type(hint).__name__ == "TypeAliasType":
        inner = [hint.__value__]
    elif isinstance(hint, EnumType):
        members: Iterable[Enum] = hint
        inner = [type(member.value) for member in members]
    elif origin not in (UnionType, typing.Union):
        return [hint]
    return [plain for part in inner for plain in _plain_types(part)]


def _invalid_field(task: str, name: str, problem: str) -> InvalidInput:
    message = f"task {task!r}: the parameter {name!r} cannot be part of a key, because {problem}."
    return invalid_agent(message, task=task, parameter=name)
