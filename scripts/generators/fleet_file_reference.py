"""Writes the page of the fleet file from its pydantic models and from the tables of options."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final, get_args

from pydantic import ValidationError
from pydantic.fields import FieldInfo

from coordq.fleet.spawner.fleet_file import FleetFile, GroupConfig, SupervisorConfig, Table
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.work.process.settings import ProcessOption, Seconds, options_of
from coordq.work.worker.settings import WorkerSettings
from generators.api_reference import docstring
from generators.markdown import escaped, item, joined, listed, slug
from generators.public_names import all_members, find

SETTINGS_OF: Final[dict[type[Table], type[Any]]] = {
    GroupConfig: WorkerSettings,
    SupervisorConfig: SupervisorSettings,
}
"""The tables that also have the keys of a class of settings."""
RANGE: Final = re.compile(r"from ([\d.]+s? to [\d.]+s?)")
INTRODUCTION: Final = """\
[`coordq fleet up`](commands/fleet.md#coordq-fleet-up) reads a TOML file that says which workers a
machine runs. [The guide to scaling](../production/scaling.md) explains how to use it, and
[all_settings.toml](../examples/production/fleet/all_settings.toml) is a large example. A time is a
number of seconds, or a [duration](task-options.md#durations) such as `"5m"`."""


def source_of(kind: type[Any]) -> Any:
    """Returns griffe's description of a class, or None if the class is built at run time."""
    found = find(f"{kind.__module__}.{kind.__name__}")
    return found if found and found.is_class else None


def field_text(kind: type[Any], name: str) -> str:
    """Returns the docstring of a field, or an empty string."""
    source = source_of(kind)
    member = all_members(source).get(name) if source else None
    return docstring(member) if member else ""


def term_of(key: str, default: Any, *facts: str) -> str:
    """Returns a key with its default, unless that stands for "not set"."""
    if default not in (None, "", (), {}):
        facts = (f"default `{json.dumps(default)}`", *facts)
    return f"`{key}` ({'; '.join(facts)})" if facts else f"`{key}`"


def option_item(settings: type[Any], option: ProcessOption) -> str:
    """Returns a key that becomes an option of the process."""
    facts = [f"`{option.long_flag}`"]
    if option.choices:
        facts.insert(0, " or ".join(f'`"{choice}"`' for choice in option.choices))
    if option.range and option.range[1] < 2**53:
        low, high = option.range
        facts.insert(0, f"{low:.10g} to {high:.10g}{' seconds' if option.type is Seconds else ''}")
    # The help names the default if the field's own is a placeholder.
    default = None if "Default:" in option.help else option.default
    text = f"{escaped(option.help)} {field_text(settings, option.name)}".strip()
    return item(term_of(option.key.rpartition(".")[2], default, *facts), text)


def range_of(model: type[Table], key: str) -> list[str]:
    """Returns the range of a key if it has one. Its validator names it when it rejects a value."""
    try:
        model.model_validate({key: object()})
    except ValidationError as error:
        messages = " ".join(
            problem["msg"] for problem in error.errors() if problem["loc"] == (key,)
        )
        return [
            text.replace("s", "") + " seconds" * ("s" in text) for text in RANGE.findall(messages)
        ]
    return []


def model_of(field: FieldInfo) -> type[Table] | None:
    """Returns the model of a field that is a table, or a table of tables."""
    kinds = (field.annotation, *get_args(field.annotation))
    return next((one for one in kinds if isinstance(one, type) and issubclass(one, Table)), None)


def table_parts(
    path: str, model: type[Table], settings: type[Any] | None, seen: dict[type[Table], str]
) -> Iterator[str]:
    """Yields the section of a table, and then those of the tables in it.

    Args:
        path: The table as it is written in the file, such as `groups.NAME.restart`.
        model: Its model.
        settings: The class of settings from which the table above it takes keys.
        seen: The anchors of the models that have a section already.
    """
    subtable = "" if model in SETTINGS_OF else path.rpartition(".")[2] + "."
    settings = SETTINGS_OF.get(model, settings)
    options = {option.key: option for option in options_of(settings)} if settings else {}
    items, tables = [], {}
    # A model's own keys, such as `targets`, come before those that it takes from the settings.
    for key in sorted(model.model_fields, key=lambda key: key not in model.__annotations__):
        field = model.model_fields[key]
        text = field_text(model, key)
        if settings and (option := options.get(subtable + key)):
            items.append(option_item(settings, option))
        elif inner := model_of(field):
            name = f"{path}.{key}".lstrip(".") + (".NAME" if inner is GroupConfig else "")
            if inner not in seen:
                seen[inner] = slug(name)
                tables[name] = inner
            items.append(item(f"[`{key}`](#{seen[inner]}) (a table)", text))
        elif field.is_required():
            items.append(item(f"`{key}` (required)", text))
        else:
            default = field.get_default(call_default_factory=True)
            items.append(item(term_of(key, default, *range_of(model, key)), text))
    yield f"## `[{path}]`" if path else "## Top-level keys"
    if source := source_of(model):
        yield docstring(source)
    yield listed(items)
    for name, inner in sorted(tables.items(), key=lambda table: table[1] is not GroupConfig):
        yield from table_parts(name, inner, settings, seen)


def page() -> str:
    """Returns the text of the page."""
    return joined(["# The fleet file", INTRODUCTION, *table_parts("", FleetFile, None, {})]) + "\n"
