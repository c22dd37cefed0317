"""Stores the options from task decorators on each shard.

A task that was enqueued before any worker had declared it lacks those options. The shard uses the
stored copy to add them later. `lua/catalog/lib/declared_spec.lua` describes the format.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from coordq.engine.call import Call
from coordq.engine.codes import OPTION
from coordq.work.tasks.catalog.declared_options import ROUTING_OPTIONS, TOO_LATE
from coordq.work.tasks.options.model import DEFAULTS, make_template
from coordq.work.tasks.options.spec import LETTERS, requirement
from coordq.work.tasks.options.table import STORED

KEEP_MS: Final = 30 * 86_400_000
"""How long a shard keeps a task's declared options.

Once the options have expired, a worker stores them again, and applies them to any tasks that were
enqueued without them.
"""
_OPTIONS_BY_LETTER: Final = {
    stored.code: name
    for name, stored in STORED.items()
    if name not in (*TOO_LATE, *ROUTING_OPTIONS)
} | {OPTION.LIMIT_TEMPLATES: "limits"}
"""Maps the letters of spec line fields to option names, for the options in a declaration.

It excludes the options that route a task, and those that take effect only when a task is created.
"""


class ShardDeclaration(NamedTuple):
    """The options that one agent declares for one task name."""

    name: str
    declarer: str
    """The agent's name, role and capabilities."""
    options_json: str

    @property
    def has_options(self) -> bool:
        """Whether the task declares any option."""
        return self.options_json != "{}"


def make_declaration(
    name: str,
    declared: Mapping[str, Any],
    *,
    agent: str,
    role: str = "",
    capabilities: Iterable[str] = (),
) -> ShardDeclaration:
    """Encodes a task's declared options. `role` and `capabilities` describe the declaring agent."""
    options = DEFAULTS.merge(**declared)
    template = make_template(name, options.merge(unique=None, unique_for=0))
    spec = template.spec
    _queue, _name, *words = template.spec_line.split(" ")
    values = dict(word.split("=", 1) for word in words)
    # Include options that the decorator explicitly sets to their default value, because they must
    # still override a flow's defaults.
    named = {option for option, value in declared.items() if value is not None}
    routing = {
        "queue": spec.queue,
        "role": spec.role,
        "capabilities": requirement("", spec.capabilities),
    }
    fields = [
        (option, letter, values.get(letter, ""))
        for letter in LETTERS
        if (option := _OPTIONS_BY_LETTER.get(letter))
        if letter in values or (option in named and letter != OPTION.LIMIT_TEMPLATES)
    ]
    too_late = [key for key in TOO_LATE if getattr(options, key) != getattr(DEFAULTS, key)]
    lists = {"words": fields, "too_late": too_late}
    parts: dict[str, Any] = {option: value for option, value in routing.items() if option in named}
    parts |= {key: items for key, items in lists.items() if items}
    declarer = f"{agent} {requirement(role, tuple(capabilities))}"
    return ShardDeclaration(name, declarer, json.dumps(parts))


def declare(shard: int, declarations: Iterable[ShardDeclaration]) -> Call[bool]:
    """Stores the declared options of up to 40 tasks on a shard.

    The reply is True if `sweep` must then apply them to tasks that are already enqueued.
    """
    values = (value for declaration in declarations for value in declaration)
    return Call("catalog/declare", shard, (KEEP_MS, *values), bool)


def sweep(shard: int) -> Call[str]:
    """Applies newly declared options to one page of the tasks that were enqueued without them.

    The reply is the stage of the scan: "ready" while it updates ready tasks, "waiting" while it
    updates tasks that are not ready yet, and "done" at the end.
    """
    return Call("catalog/sweep", shard, (), str)
