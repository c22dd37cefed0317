"""Builds the options and arguments of the placeholder task behind `plan.claim`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from coordq.coordination.plans.tasks.options import options_of
from coordq.errors import InvalidOption
from coordq.work.claims.calls import PLAN_ITEM_KEPT_S
from coordq.work.claims.model import PLAN_ITEMS_QUEUE

_OPTIONS: Final = (
    "at",
    "backoff",
    "cost",
    "delay",
    "estimate",
    "headers",
    "limits",
    "max_attempts",
    "result_ttl",
    "tenant",
    "timeout",
    "total_timeout",
)
"""The task options that are allowed for an item that agents take with `plan.claim`."""
_FIELDS: Final = ("assignee", "role", "capabilities", "priority")
"""The task options that must be given as item fields if the item is taken with `plan.claim`.

`plan.claim` chooses items by their fields alone, and would ignore the same values in the item's
`options`. These names are therefore rejected in `options`.
"""
_FOR_ONE_SHARD: Final = ("limits", "tenant")
"""The item options that `plan.claim` supports only if the namespace has a single shard.

These options can require a permit that is stored on another shard. `plan.claim` claims the item's
task directly by its ID, and that kind of claim cannot fetch such a permit.
"""


def claim_options(item: Mapping[str, Any], shards: int) -> dict[str, Any]:
    """Returns the options of the placeholder task that `plan.claim` creates for an item.

    `item` is the result of `PlanItem.to_dict`. Raises InvalidOption.
    """
    options = options_of(item)
    for name in item["options"]:
        if name in _FIELDS:
            advice = f"set the item's field `{name}` instead"
        elif name not in _OPTIONS:
            advice = "remove it, or set the item's `task` field"
        elif name in _FOR_ONE_SHARD and shards > 1:
            advice = "with several shards, only an item that names a task can use it"
        else:
            continue
        raise InvalidOption(
            f"Item {item['id']!r} cannot be claimed with the option {name!r}: {advice}.",
            option=name,
            item=item["id"],
        )
    defaults = {
        "queue": PLAN_ITEMS_QUEUE,
        "priority": item["priority"],
        "estimate": item["estimate"] or 0,
        "result_ttl": PLAN_ITEM_KEPT_S,
    }
    return defaults | {name: value for name, value in options.items() if name in _OPTIONS}


def claim_args(item: Mapping[str, Any], plan: str) -> dict[str, Any]:
    """Returns the item's `args`, plus the plan name and the item ID. Raises InvalidOption."""
    names = {"plan": plan, "item": item["id"]}
    for name in names:
        if name in item["args"]:
            raise InvalidOption(
                f"Item {item['id']!r} cannot be claimed with an argument {name!r}, because each "
                "claim has one of that name: rename it.",
                option="args",
                item=item["id"],
            )
    return {**names, **item["args"]}
