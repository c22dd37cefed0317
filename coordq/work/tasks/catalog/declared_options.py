"""Combines the options in a task's decorator with those of a call that has only its name."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import READ_ERRORS, check_shape
from coordq.engine.call import Call
from coordq.errors import InvalidInput
from coordq.work.tasks.key_templates import read_fields, with_templates
from coordq.work.tasks.option_table import STORED
from coordq.work.tasks.options import (
    DEFAULTS,
    UNDECLARED,
    GivenOptions,
    GivenOptionsMaybeOrdered,
    make_template,
    merge_options,
    options_from_json,
    without_unset,
)
from coordq.work.tasks.spec import TaskSpec

TOO_LATE: Final = ("unique", "unique_for", "on_duplicate", "delay")
"""The options that act as a task enters its queue, so rewriting its spec is not enough."""
ROUTING_OPTIONS: Final = ("queue", "role", "capabilities", "assignee")
"""The options that decide which agents get a task."""


class Declaration(NamedTuple):
    """What an enqueue needs to know about one version of a task."""

    version: str
    agent: str
    role: str
    capabilities: tuple[str, ...]
    options: Mapping[str, Any]
    """As `TaskOptions` takes them."""
    is_live: bool
    """Whether a worker runs this version."""
    started_ms: int
    module: str = ""
    """The name of the module that defines the task."""


def get_declarations(name: str) -> Call[list[Declaration]]:
    """Reads the versions of a task: those that workers run, then the others, the newest first."""
    return Call("catalog/get_declarations", 0, (name,), _read_declarations)


def _read_declarations(reply: Any) -> list[Declaration]:
    declarations = []
    for version, text, started_ms, is_live in reply:
        # Without a readable version, tasks are marked and get their options from a worker.
        with suppress(*READ_ERRORS, InvalidInput):
            stored = read_json(text)
            options = options_from_json(stored["options"])
            DEFAULTS.merge(**options)
            if "key_fields" in stored:
                options = with_templates(options, read_fields(stored["key_fields"]))
            declaration = Declaration(
                version=version.decode(),
                agent=check_shape(stored["agent"], str),
                role=check_shape(stored["role"], str),
                capabilities=tuple(check_shape(stored["capabilities"], [str])),
                options=options,
                is_live=bool(is_live),
                started_ms=int(started_ms),
                module=check_shape(stored["module"], str),
            )
            declarations.append(declaration)
    return sorted(declarations, key=lambda one: (one.is_live, one.started_ms), reverse=True)


def choose(declarations: Sequence[Declaration], options: Mapping[str, Any]) -> Declaration:
    """Returns the declaration that counts for a call with these options.

    That is the first one, unless several agents have a task of this name. Then the assignee,
    role, capabilities and queue of the call show which agent is meant.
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
    """Returns the options of a call, with the declared ones or with the mark of their absence."""
    if not declarations:
        return mark_undeclared(options, may_be_ordered=may_be_ordered)
    return merge_options(choose(declarations, options).options, options)


def mark_undeclared(options: Mapping[str, Any], *, may_be_ordered: bool = False) -> dict[str, Any]:
    """Returns the options of a call for a task that has yet to get its declared ones."""
    options = without_unset(options)
    mark = GivenOptionsMaybeOrdered if may_be_ordered else GivenOptions
    earlier_mark = options.get(UNDECLARED)  # a server tells its defaults from what was given
    given = earlier_mark if isinstance(earlier_mark, GivenOptions) else options
    return {**options, UNDECLARED: mark(given)}


def routing_of(spec: TaskSpec) -> dict[str, Any]:
    """Returns the options with which `choose` finds the declaration for a marked task."""
    routing: dict[str, Any] = {
        "role": spec.role,
        "capabilities": spec.capabilities,
        "assignee": spec.assignee,
    }
    if "queue" in (spec.given_options or ()):
        routing["queue"] = spec.queue
    return routing


def with_declared_options(spec: TaskSpec, declared: Mapping[str, Any]) -> TaskSpec:
    """Returns a marked spec without its mark, and with the options that its caller left open.

    A unique key and a delay are not applied, since they act while a task is created.
    """
    left_open = STORED.keys() - {*TOO_LATE, *(spec.given_options or ())}
    options = {option: value for option, value in declared.items() if option in left_open}
    source = make_template(spec.name, DEFAULTS.merge(**options)).spec
    fields = [STORED[option].field for option, value in options.items() if value is not None]
    changes = {field: getattr(source, field) for field in fields}
    if "limits" in changes:
        changes["limit_templates"] = source.limit_templates
    if "limits" in changes and spec.unique:
        changes["limits"] += spec.limits  # on_duplicate="keep-last" adds a limit of its own
    own_headers = spec.headers if spec.own_headers is None else spec.own_headers
    changes["headers"] = {**spec.headers, **(declared.get("headers") or {}), **own_headers}
    return replace(spec, **changes, given_options=None, own_headers=None)
