"""Dataclasses whose JSON follows their fields name only fields and properties that they have."""

from __future__ import annotations

import json
import pkgutil
from collections.abc import Iterator
from dataclasses import fields
from importlib import import_module
from typing import Any

import pytest

import coordq
from coordq.base.json_fields import READ_DEPTH_MAX, JSONFields, read_json


def kinds(parent: type[JSONFields]) -> Iterator[type[JSONFields]]:
    """All classes below one."""
    for child in parent.__subclasses__():
        yield child
        yield from kinds(child)


def field_names(kind: Any) -> set[str]:
    """The names of a dataclass's fields."""
    return {field.name for field in fields(kind)}


@pytest.mark.integration
def test_hidden_fields_and_added_properties_exist() -> None:
    """These names stand in quotes, so a renamed field is easily missed, and shown after all."""
    needs_a_project = "coordq.integrations.django."
    for module in pkgutil.walk_packages(coordq.__path__, "coordq."):
        if not module.name.startswith(("coordq.workers", "coordq.__main__", needs_a_project)):
            import_module(module.name)
    found = list(kinds(JSONFields))
    missing = [
        (kind.__name__, name)
        for kind in found
        for name in (*kind.JSON_HIDDEN, *kind.JSON_PROPERTIES)
        if name not in field_names(kind) and not hasattr(kind, name)
    ]

    assert found
    assert missing == []


def test_objects_count_towards_the_depth_of_json_and_brackets_in_a_text_do_not() -> None:
    """Deeper values would end in a RecursionError wherever they are shown."""
    levels = READ_DEPTH_MAX + 1

    assert read_json(json.dumps("[" * levels)) == "[" * levels
    with pytest.raises(ValueError, match="deep"):
        read_json('{"a":' * levels + "1" + "}" * levels)
