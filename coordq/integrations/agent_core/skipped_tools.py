"""Restores what the tools inside a section have changed, although a replay skips that section.

The replay never gets to those tools, so it has to find their objects in another way. It searches
what the section's code refers to, for a closure's variable of the same name or an object of the
same class. What the search cannot find in the first run has ended with the section.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from types import FunctionType, SimpleNamespace
from typing import Any

from coordq.integrations.agent_core.lifetimes import lifetimes
from coordq.integrations.agent_core.snapshots import is_container, is_own_object
from coordq.integrations.agent_core.tool_code import Reach
from coordq.integrations.agent_core.tool_objects import LEFT_RUNNING, ToolState, changes_inside
from coordq.integrations.agent_core.tool_state import hold_if_lost
from coordq.integrations.agent_core.tool_variables import IN_CELL


def dump_tools(section_id: str, code: list[object]) -> list[Any]:
    """Returns, as JSON, the changes that the tools in a section have made to their own objects."""
    if not (changes := changes_inside(section_id)):
        return []
    # The rarest label of an object comes last, and so counts.
    candidates = sorted(_search(code).items(), key=lambda pair: -len(pair[1]))
    labels = {id(one): label for label, found in candidates for one in found}
    stored = []
    for _, place, owners, patch in changes:
        found = {name: labels[id(one)] for name, one in owners.items() if id(one) in labels}
        objects = {name: one for name, one in patch["objects"].items() if name in found}
        variables = [one for one in patch["variables"] if one[0].removesuffix(IN_CELL) in found]
        if objects or variables or LEFT_RUNNING in patch:
            changed = patch | {"objects": objects, "variables": variables}
            stored.append({"place": place, "owners": found, "patch": changed})
    return stored


async def restore_tools(ctx: Any, stored: list[Any], code: list[object]) -> None:
    """Applies the result of `dump_tools`. Holds the task if an object is not found, or twice."""
    found = _search(code) if stored else {}
    # The states are kept, since parallel tools store the same patches, and share a log of them.
    states = []
    for tool in stored:
        reach = Reach()
        reach.owners = {
            name: found[label][0]
            for name, label in tool["owners"].items()
            if len(found.get(label, ())) == 1
        }
        states.append(ToolState(None, tool["place"], "", reach))
        await hold_if_lost(ctx, tool["place"], states[-1].apply_own(tool["patch"]))


def _search(code: list[object]) -> dict[str, list[object]]:
    """Returns modules, classes, objects and cells, by the same labels in each run."""
    found: dict[str, dict[int, object]] = defaultdict(dict)
    run = lifetimes()
    for value in [*run.reachable_from(code), *run.lasting()]:
        kind = type(value)
        if kind is FunctionType:
            for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
                found[f"{value.__qualname__}.{name}"][id(cell)] = cell
        elif kind is type:
            found[f"class {value.__module__}.{value.__qualname__}"][id(value)] = value
        elif is_container(value) or kind is SimpleNamespace or is_own_object(value, run.package):
            found[kind.__qualname__][id(value)] = value
    for name, module in sys.modules.copy().items():
        found[f"module {name}"][id(module)] = module
    return {label: list(ones.values()) for label, ones in found.items()}
