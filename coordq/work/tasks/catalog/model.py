"""The definition of a task, as the catalog returns it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from coordq.base.json_fields import JSONFields, plain, read_json
from coordq.base.untrusted_data import READ_ERRORS
from coordq.base.wording import did_you_mean
from coordq.errors import InvalidOption, NotFound
from coordq.work.tasks.catalog.declared_options import Declaration
from coordq.work.tasks.end_notices import own_headers
from coordq.work.tasks.options.backoff import decode_backoff, describe_backoff
from coordq.work.tasks.options.model import options_to_json


@dataclass(frozen=True, slots=True)
class TaskDefinition(JSONFields):
    """A task as a worker has declared it."""

    name: str
    agent: str
    """The name of the agent that has the task."""
    role: str
    """The agent's role, or ""."""
    capabilities: tuple[str, ...]
    """The agent's capabilities."""
    description: str
    """The docstring of the task's function, or ""."""
    signature: str
    """The name, parameters and result, such as `fetch(url: str, depth: int = 1) -> Page`."""
    arguments_schema: Mapping[str, Any]
    """The JSON Schema of the object with the arguments."""
    result_schema: Mapping[str, Any]
    """The JSON Schema of the result."""
    options: Mapping[str, Any]
    """The options in the decorator, as JSON: times are seconds, and the backoff is a string."""
    is_live: bool
    """Whether a worker runs this version of the task now."""

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON, without the header that names secrets."""
        return JSONFields.to_json(self) | {"options": plain(options_to_show(self))}


def options_to_show(definition: TaskDefinition) -> dict[str, Any]:
    """Returns the options without the header that coordq adds to name the task's secrets."""
    shown = dict(definition.options)
    if headers := own_headers(shown.pop("headers", None)):
        shown["headers"] = headers
    return shown


def describe_options(definition: TaskDefinition) -> dict[str, Any]:
    """Returns `options_to_show` for people, with the backoff in words."""
    shown = options_to_show(definition)
    if "backoff" in shown:
        with suppress(InvalidOption):
            shown["backoff"] = describe_backoff(decode_backoff(str(shown["backoff"])))
    return shown


def read_schemas(text: bytes | None) -> dict[str, Any]:
    """Parses `CatalogEntry.schemas`. Missing or damaged schemas default to accepting anything."""
    schemas: dict[str, Any] = {
        "description": "",
        "signature": "",
        "arguments_schema": {"type": "object"},
        "result_schema": {},
        "validator": {"type": "any"},
    }
    with suppress(*READ_ERRORS):
        stored = read_json(text or b"")
        schemas |= {key: stored[key] for key in schemas if type(stored[key]) is type(schemas[key])}
    return schemas


def make_definition(
    name: str, declaration: Declaration, schemas: Mapping[str, Any]
) -> TaskDefinition:
    """Builds a TaskDefinition from a task's declaration and schemas."""
    return TaskDefinition(
        name=name,
        agent=declaration.agent,
        role=declaration.role,
        capabilities=declaration.capabilities,
        description=schemas["description"],
        signature=schemas["signature"] or f"{name}(...)",
        arguments_schema=schemas["arguments_schema"],
        result_schema=schemas["result_schema"],
        options=options_to_json(declaration.options),
        is_live=declaration.is_live,
    )


def unknown_task(name: str, known: Iterable[str]) -> NotFound:
    """Returns the error for a name that is not in the catalog."""
    hint = did_you_mean(name, [other for other in known if other != name]) or "."
    return NotFound(
        f"No worker has declared a task {name!r}{hint} `coordq catalog list` lists the tasks.",
        code="unknown-task",
        name=name,
    )
