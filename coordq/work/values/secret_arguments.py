"""Sends arguments of the type `SecretStr`, and tracks which arguments are secret.

Redis holds their real values, since the handler needs them. A header lists the secret fields for
any code that displays the task. The header is stored with the task's declared options, so it is
added no matter how the task is enqueued. `base/masking.py` does the masking.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from coordq.base.json_fields import read_json
from coordq.base.masking import ALL_NAMES, MASK, find_secrets, secret_texts
from coordq.errors import InvalidArguments
from coordq.work.values.round_trip import is_secret

HEADER: Final = "coordq-secrets"
"""The header that names the secret fields of a task, separated by commas."""
_TYPES_WITH_FIELDS: Final = ("typed-dict", "model-fields", "dataclass-args")


# -- Finding secret fields -------------------------------------------------------------------------


def names_in_headers(headers: Mapping[str, str] | None) -> frozenset[str]:
    """Returns the names of the secret fields that a task was enqueued with."""
    names = (headers or {}).get(HEADER)
    return frozenset(names.split(",") if isinstance(names, str) else ())


def with_header(options: Mapping[str, Any], secret_names: Collection[str]) -> dict[str, Any]:
    """Returns a copy of `options`, adding `secret_names` to the header that lists secret fields."""
    headers = options.get("headers") or {}
    # Leave invalid headers for option validation to report.
    if not secret_names or not isinstance(headers, Mapping):
        return dict(options)
    names = names_in_headers(headers).union(secret_names)
    return {**options, "headers": {**headers, HEADER: ",".join(sorted(names))}}


def names_in_schema(core_schema: Any) -> frozenset[str]:
    """Returns the names and aliases of the secret fields in a schema of pydantic-core."""
    definitions = {schema["ref"]: schema for schema in core_schema.get("definitions", ())}
    found: set[str] = set()
    seen = set()
    stack = [(core_schema, ALL_NAMES)]
    while stack:
        part, field = stack.pop()
        if (id(part), field) in seen:  # a model may contain itself
            continue
        seen.add((id(part), field))
        if isinstance(part, list | tuple):
            stack += [(item, field) for item in part]
        elif isinstance(part, dict):
            stack += _inner_parts(part, field, definitions)
        elif getattr(part, "__name__", "").startswith("_serialize_secret"):
            # Recognize a secret field by the name of its serializer function, which is the only
            # thing that the schemas of pydantic's secret types have in common.
            found.add(field)
    return frozenset(found)


def _inner_parts(
    schema: dict[str, Any], field: str, definitions: Mapping[str, Any]
) -> Iterator[tuple[Any, str]]:
    """Yields the parts of a schema, each with the name of the field that it describes."""
    for key, part in schema.items():
        if key == "schema_ref":
            yield definitions.get(part), field
        # Yield only the values of a tagged union's `choices`. Its keys are user-defined tags, and a
        # tag such as "default" must not be mistaken for a schema keyword.
        elif key == "choices" and isinstance(part, dict):
            yield list(part.values()), field
        elif key == "fields" and schema.get("type") in _TYPES_WITH_FIELDS:
            by_name = part if isinstance(part, dict) else {item["name"]: item for item in part}
            for name, item in by_name.items():
                for alias in _texts([name, item.get("validation_alias")]):
                    yield item, alias
        elif key not in {"definitions", "default", "metadata", "config"}:
            yield part, field


def _texts(aliases: Any) -> list[str]:
    """Returns all strings in a pydantic alias, which may be a string or nested lists."""
    if isinstance(aliases, list):
        return [text for alias in aliases for text in _texts(alias)]
    return [aliases] if isinstance(aliases, str) else []


def secret_fields(values: Mapping[str, Any], secret_names: Collection[str]) -> dict[str, Any]:
    """Returns the fields that are or contain secrets, with their real values."""
    revealed, _ = reveal(dict(values), {})
    return {
        name: value for name, value in revealed.items() if secret_texts({name: value}, secret_names)
    }


# -- Sending secret arguments ----------------------------------------------------------------------


def reveal(args: Any, options: Mapping[str, Any]) -> tuple[Any, Mapping[str, Any]]:
    """Replaces the secrets in a call's arguments, such as `SecretStr`, with their plain values.

    Returns the new arguments and options. The options gain a header that names the secret fields.
    If there are no secrets, the original objects are returned.
    """
    secret_names: set[str] = set()
    # Copy each container only once. Nested references to the same list or dict would otherwise take
    # exponential time.
    copies: dict[tuple[int, str], Any] = {}

    def revealed(value: Any, field: str) -> Any:
        if is_secret(value):
            secret_names.add(field)
            return value.get_secret_value()
        place = id(value), field
        if place not in copies and isinstance(value, dict):
            copies[place] = {name: revealed(item, str(name)) for name, item in value.items()}
        elif place not in copies and isinstance(value, list | tuple):
            copies[place] = [revealed(item, field) for item in value]
        return copies.get(place, value)

    try:
        plain_args = revealed(args, ALL_NAMES)
    except RecursionError:  # Leave the arguments for `dump_args` to reject with a clear message.
        return args, options
    return (plain_args, with_header(options, secret_names)) if secret_names else (args, options)


def unmask(written: Any, dumped: Any) -> Any:
    """Returns `written` with each of pydantic's masks replaced by the real secret from `dumped`.

    Args:
        written: The value as serialized in pydantic's JSON mode, which masks secrets.
        dumped: The value as serialized in Python mode, which has the same shape but keeps secrets.
    """
    if is_secret(dumped) and written == MASK:
        return dumped.get_secret_value()
    if isinstance(written, dict) and isinstance(dumped, Mapping) and len(written) == len(dumped):
        values = map(unmask, written.values(), dumped.values(), strict=True)
        return dict(zip(written, values, strict=True))
    if isinstance(written, list) and isinstance(dumped, Collection) and len(written) == len(dumped):
        return list(map(unmask, written, dumped, strict=True))
    return written


def copied_mask_error(
    task: str, args: bytes, secret_names: Collection[str]
) -> InvalidArguments | None:
    """Returns an error if a secret argument holds the placeholder shown instead of secrets.

    This happens when a user copies masked arguments, for example from the dashboard.
    """
    if MASK.encode() not in args:
        return None
    for name, text in find_secrets(read_json(args), secret_names):
        if text == MASK:
            problem = "it is the mask that is shown in place of a secret: give the real value"
            message = f"task {task!r}, argument {name!r:.80}: {problem}."
            return InvalidArguments(message, task=task, parameter=name, problem=problem)
    return None
