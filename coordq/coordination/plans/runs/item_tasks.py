"""Turns the fields of an item into its task or its flow."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from coordq.errors import InvalidFlow, InvalidOption
from coordq.work.claims.model import PLAN_ITEM_KEPT_S
from coordq.work.flows.file.parser import parse_standalone
from coordq.work.flows.file.values import FieldReader
from coordq.work.flows.flow import Flow
from coordq.work.tasks.option_table import NAMES
from coordq.work.tasks.options import merge_options

_FOR_WHOLE_FLOW: Final = ("force", "on_full", "on_full_timeout")
"""The options that apply to the start of a flow, and are no defaults for its nodes."""


def flow_of(item: Mapping[str, Any], flow: object, overrides: Mapping[str, Any]) -> Flow:
    """Returns `flow`, or builds the item's own. Raises InvalidInput."""
    merged = merge_options(options_of(item), overrides)
    options = {name: value for name, value in merged.items() if name not in _FOR_WHOLE_FLOW}
    flow = item["flow"] if flow is None else flow
    if isinstance(flow, str | dict):
        return parse_standalone(flow, f"flow of item {item['id']}", options, ttl_s=PLAN_ITEM_KEPT_S)
    if not isinstance(flow, Flow):
        raise InvalidFlow(f"{flow!r:.60} is not a flow: give a Flow, or what a flow file holds.")
    if ignored := [name for name in options if name != "priority" or name in overrides]:
        raise InvalidOption(
            f"A Flow has its own options: give {', '.join(ignored)} to the Flow, not to item "
            f"{item['id']!r} or its start.",
            option=ignored[0],
        )
    return flow


def options_of(item: Mapping[str, Any]) -> dict[str, Any]:
    """The item's `options`, written as in a flow file, and the fields that are options."""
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
