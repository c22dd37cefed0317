"""Turns the fields of an item into the options of its task."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coordq.errors import InvalidFlow, InvalidOption
from coordq.work.flows.file.values import FieldReader
from coordq.work.tasks.options.table import NAMES


def options_of(item: Mapping[str, Any]) -> dict[str, Any]:
    """Returns task options from an item's `options`, role, capabilities, assignee and priority."""
    try:
        options = FieldReader(Path(f"item {item['id']}")).options("options", item["options"], NAMES)
    except InvalidFlow as error:
        raise InvalidOption(error.message, option="options") from None
    fields = {name: item[name] for name in ("role", "capabilities") if item[name]}
    if item["is_assigned"]:
        fields["assignee"] = item["assignee"]
    if item["priority"] != "normal":
        fields["priority"] = item["priority"]
    return options | fields
