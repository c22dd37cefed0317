"""Merges the options in a task's decorator with the options of an enqueue by name.

If no worker has declared the task yet, the task is "marked": its spec records which options the
caller gave, so that the declared options can be filled in later. README.md describes that process.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import starmap
from typing import Any, Final

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import none_if_damaged, read_as
from coordq.engine.call import Call
from coordq.work.tasks.options.key_templates import read_fields, with_templates
from coordq.work.tasks.options.model import (
    DEFAULTS,
    UNDECLARED,
    GivenOptions,
    GivenOptionsMaybeOrdered,
    make_template,
    merge_options,
    options_from_json,
    without_unset,
)
from coordq.work.tasks.options.spec import TaskSpec
from coordq.work.tasks.options.table import STORED

TOO_LATE: Final = ("unique", "unique_for", "on_duplicate", "delay")
"""Options that only have an effect at enqueue time, and so cannot be applied to a task later."""
ROUTING_OPTIONS: Final = ("queue", "role", "capabilities", "assignee")
"""The options that decide which agents get a task."""


@dataclass(frozen=True, slots=True)
class Declaration:
    """What an enqueue needs to know about one version of a task."""

    version: str
    agent: str
    role: str
    capabilities: tuple[str, ...]
    options: dict[str, Any]
    """The declared options, as keyword arguments for `TaskOptions`."""
    is_live: bool
    """Whether a worker runs this version."""
    started_ms: int
    module: str = ""
    """The name of the module that defines the task."""


def get_declarations(name: str) -> Call[list[Declaration]]:
    """Reads a task's declarations, sorted with live versions first and then newest first."""
    return Call("catalog/get_declarations", 0, (name,), _read_declarations)


def _read_declarations(reply: Any) -> list[Declaration]:
    # Skip any version of the declaration that cannot be parsed. If all are skipped, the task is
    # enqueued as if it were undeclared, and a worker applies the declared options later.
    declarations = filter(None, starmap(_read_declaration, reply))
    return sorted(declarations, key=lambda one: (one.is_live, one.started_ms), reverse=True)


@none_if_damaged
def _read_declaration(version: str, text: str, started_ms: int, is_live: int) -> Declaration:
    stored = read_json(text)
    options = options_from_json(stored["options"])
    DEFAULTS.merge(**options)
    if "key_fields" in stored:
        options = with_templates(options, read_fields(stored["key_fields"]))
    live = {"version": version, "is_live": bool(is_live), "started_ms": int(started_ms)}
    return read_as(Declaration, stored | live | {"options": options})


def choose(declarations: Sequence[Declaration], options: Mapping[str, Any]) -> Declaration:
    """Returns the declaration that applies to a call with these options.

    Normally this is the first declaration. If several agents declare the same task name, it is the
    first declaration of the agent that best matches the call's assignee, role, capabilities and
    queue.
    """
    if len(declarations) == 1 or not options:
        return declarations[0]
    routing = {key: options[key] for key in ROUTING_OPTIONS if key in options}
    wanted = DEFAULTS.merge(**routing)

    def fit(declaration: Declaration) -> tuple[bool, bool, bool]:
        has_role = wanted.role in ("", declaration.role)
        is_capable = set(wanted.capabilities) <= set(declaration.capabilities)
        has_queue = routing.get("queue") == declaration.options.get("queue", DEFAULTS.queue)
        return wanted.assignee == declaration.agent, has_role and is_capable, has_queue

    agent = max(declarations, key=fit).agent
    return next(declaration for declaration in declarations if declaration.agent == agent)


def resolve(
    declarations: Sequence[Declaration], options: Mapping[str, Any], *, may_be_ordered: bool = False
) -> Mapping[str, Any]:
    """Merges the caller's options with the options that the task declares.

    If no worker has declared the task yet, the options are flagged with `mark_undeclared` instead.
    """
    if not declarations:
        return mark_undeclared(options, may_be_ordered=may_be_ordered)
    return merge_options(choose(declarations, options).options, options)


def mark_undeclared(options: Mapping[str, Any], *, may_be_ordered: bool = False) -> dict[str, Any]:
    """Flags the options of a task that is not in the catalog yet.

    The flag lists the options that the caller set. The remaining options are taken from the task's
    decorator once a worker has declared the task.
    """
    options = without_unset(options)
    mark = GivenOptionsMaybeOrdered if may_be_ordered else GivenOptions
    # If a coordq server has already recorded which options the caller set, reuse that list. The
    # server has since added its own default `result_ttl` to `options`, which must not count as set
    # by the caller.
    earlier_mark = options.get(UNDECLARED)
    given = earlier_mark if isinstance(earlier_mark, GivenOptions) else options
    return {**options, UNDECLARED: mark(given)}


def routing_of(spec: TaskSpec) -> dict[str, Any]:
    """Returns the routing options in `spec`, to pass to `choose`.

    This is for a task that was enqueued before any worker declared it. The queue is included only
    if the caller chose it.
    """
    routing = {option: getattr(spec, option) for option in ROUTING_OPTIONS}
    if "queue" not in (spec.given_options or ()):
        del routing["queue"]
    return routing


def with_declared_options(spec: TaskSpec, declared: Mapping[str, Any]) -> TaskSpec:
    """Applies the decorator's options to a task that was enqueued before it was declared.

    Options that the caller set are kept. A unique key and a delay are not applied, because they
    take effect when a task is created.
    """
    left_open = STORED.keys() - {*TOO_LATE, *(spec.given_options or ())}
    options = {option: value for option, value in declared.items() if option in left_open}
    source = make_template(spec.name, DEFAULTS.merge(**options)).spec
    fields = [STORED[option].field for option, value in options.items() if value is not None]
    changes = {field: getattr(source, field) for field in fields}
    if "limits" in changes:
        changes["limit_templates"] = source.limit_templates
    if "limits" in changes and spec.unique:
        # Keep the task's existing limits too, because on_duplicate="keep-last" adds an internal
        # limit.
        changes["limits"] += spec.limits
    own_headers = spec.headers if spec.own_headers is None else spec.own_headers
    changes["headers"] = {**spec.headers, **(declared.get("headers") or {}), **own_headers}
    return replace(spec, **changes, given_options=None, own_headers=None)
