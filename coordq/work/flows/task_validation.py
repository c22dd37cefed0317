"""Validates a flow's tasks as `enqueue` does, and finds the arguments that refer to other nodes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from coordq.errors import InvalidArguments, InvalidFlow
from coordq.work.flows.model import NodeHooks, inherit_on_full_force, refuse
from coordq.work.flows.node import (
    FirstResult,
    Node,
    NodeFailure,
    NodeGroup,
    NodeResult,
    Value,
    all_inputs_of,
    inputs_of,
    placeholders_in,
)
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.tasks.catalog.declared_options import mark_undeclared
from coordq.work.tasks.enqueue_hooks import HookedCall, HookedName
from coordq.work.tasks.options.builtin_names import EMPTY, PLAN, RESERVED, VERDICT
from coordq.work.tasks.options.key_templates import TENANT_FIELD, fill_keys, has_templates
from coordq.work.tasks.options.model import (
    TaskTemplate,
    TaskTemplateCache,
    is_by_name,
    merge_options,
    template_of_call,
    warn_of_dropped_limits,
    without_unset,
)
from coordq.work.tasks.options.spec import TaskSpec
from coordq.work.tasks.options.table import NOT_IN_FLOWS
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.origin import with_tenant
from coordq.work.tasks.result_refs import Mark
from coordq.work.values.ambiguous_values import AmbiguousValue, split_readings
from coordq.work.values.blob_reference import VALUE_MAX
from coordq.work.values.payload import FLAT, dump_args
from coordq.work.values.secret_arguments import reveal

_IGNORED: Final = ("on_duplicate", "on_full", "on_full_timeout", "force")
"""The options in a task's declaration that are ignored when the task is a flow node."""
SEARCH_DEPTH: Final = 10
"""How deeply an argument is searched for a nested node, to report its path in an error."""


@dataclass(frozen=True, slots=True)
class CheckedTask:
    """A validated and encoded task, ready to become a flow node."""

    name: str
    template: TaskTemplate
    delay_ms: int
    args: bytes
    inputs: dict[str, Value]
    also_awaited: tuple[NodeResult, ...] = ()
    """Results that the task waits for like inputs, but does not receive as arguments."""
    hooks: NodeHooks | None = None


class CheckedTaskBuilder:
    """Checks the tasks of one flow. `parent` is the task that spawns them, if any."""

    def __init__(
        self, flow: str, defaults: Mapping[str, Any], *, parent: TaskSpec | None = None
    ) -> None:
        self.flow = flow
        self._parent = parent
        self._templates = TaskTemplateCache()
        self._defaults = dict(without_unset(defaults))
        if self._defaults:
            self.template("", "default", self._defaults)

    @property
    def tenant(self) -> str:
        """The tenant of the flow, or ""."""
        return self._defaults.get("tenant") or ""

    def name_of(self, task: Any) -> str:
        """Returns the name of a task, which is given as a name or a function.

        Raises InvalidFlow.
        """
        if isinstance(task, TaskFunction):
            return task.name
        if isinstance(task, str):
            if task.startswith(RESERVED) and task not in {PLAN, VERDICT}:
                refuse(self.flow, task, f"names that begin with {RESERVED!r} are reserved")
            return task
        shown_name = getattr(task, "__name__", repr(task))
        raise InvalidFlow(
            f"flow {self.flow!r}: {shown_name!r:.60} is not a task: give the name of a task, or a "
            "function made with @agent.task.",
            flow=self.flow,
        )

    def check(
        self,
        key: str,
        task: Any,
        args: Any,
        options: Mapping[str, Any],
        *,
        error_of: Node | None = None,
        deferred: str | None = None,
    ) -> CheckedTask:
        """Checks a task. Its arguments may contain nodes, which become inputs.

        Raises InvalidFlow, InvalidArguments, InvalidOption, PayloadTooLarge.

        Args:
            error_of: The node whose error `Flow.ERROR` stands for.
            deferred: The name of a parameter that `Flow.map` fills in later, so that it may be
                missing now. "*" allows any parameter to be missing.
        """
        name = self.name_of(task)
        values, inputs = self._split_args(key, args, error_of)
        own_headers = options.get("headers") or {}
        on_full = None
        if isinstance(task, TaskFunction):
            name, values, own = task.flow_item(
                values, deferred=_deferred(task, values, inputs, deferred)
            )
            on_full = own.get("on_full")
            warn_of_dropped_limits(name, own, options)
            options = merge_options(_without_ignored(own), options)
        elif is_by_name(name):
            # The task is known only by name, so its declared options are applied later.
            options = mark_undeclared(options)
        if self._defaults:
            options = merge_options(self._defaults_of(name), options)
        # Warn about a `{tenant}` in a limit key that nothing will fill in.
        warn_of_dropped_limits(name, {}, options)
        not_final = [*inputs, deferred] if deferred else [*inputs]
        encode = partial(self._encode, key, not_final=not_final)
        template, delay_ms, dumped = encode(name, values, options, on_full=on_full)
        if is_by_name(name) and self._defaults.get("headers"):
            template = self._with_own_headers(template, own_headers)
        hooks = None
        if type(name) is HookedName:

            def encode_edited(
                name: str, values: dict[str, Any], edited: Mapping[str, Any]
            ) -> tuple[TaskTemplate, int, bytes]:
                # Drop the options that flows ignore. An enqueue hook may have set such options,
                # because it does not know that the task is in a flow.
                supported = _without_ignored(edited)
                return encode(name, values, supported, on_full=edited.get("on_full", on_full))

            hooks = NodeHooks(HookedCall(name, values, options), encode_edited)
        placeholders = placeholders_in(args.values()) if args else ()
        return CheckedTask(name, template, delay_ms, dumped, inputs, placeholders, hooks)

    def _with_own_headers(self, template: TaskTemplate, given: Mapping[str, str]) -> TaskTemplate:
        """Records which headers were given for this node, rather than as defaults of the flow.

        If a task is referenced by name, the headers that it declares are merged in later, from the
        catalog. The node's own headers override the declared headers, but the flow's defaults do
        not.
        """
        spec = template.spec
        defaults = self._defaults["headers"]
        own = {
            header: text
            for header, text in spec.headers.items()
            if header in given or defaults.get(header) != text
        }
        return template.with_spec(replace(spec, own_headers=own))

    def _encode(
        self,
        key: str,
        name: str,
        values: dict[str, Any],
        options: Mapping[str, Any],
        *,
        not_final: list[str],
        on_full: object,
    ) -> tuple[TaskTemplate, int, bytes]:
        """Returns a task's encoded options, its delay in ms, and its arguments as JSON."""
        if self._parent:
            options = with_tenant(options, self._parent.tenant)
        if not FLAT.issuperset(map(type, values.values())):
            values, options = reveal(values, options)
        if AmbiguousValue in map(type, values.values()):
            values, options = split_readings(values, options)
        # Fill in the placeholders in limit keys, such as "api:{customer}". Skip that for a task
        # with a unique key, which flows do not allow: `self.template` rejects such a task below.
        if options.get("unique") is None:
            # If there is no tenant yet, leave the tenant placeholder in keys unfilled. An outer
            # flow, or the handler that submits the flow, may still set the tenant.
            later = () if options.get("tenant") else (TENANT_FIELD,)
            options = fill_keys(name, values, options, deferred=[*not_final, *later])
        template, delay_ms = self.template(key, name, options)
        return inherit_on_full_force(template, on_full), delay_ms, self.dump(name, values, key)

    def placeholder(self, key: str, args: Any, options: Mapping[str, Any]) -> CheckedTask:
        """Returns the no-op task that stands in for a group without nodes.

        It waits for the nodes in `args`, as the group's tasks would have.
        """
        _, inputs = self._split_args(key, args, None)
        placeholders = placeholders_in(args.values()) if args else ()
        merged = merge_options(self._defaults, options)
        shared = {name: value for name, value in merged.items() if name in ("queue", "tenant")}
        template, _ = self.template(key, EMPTY, shared)
        return CheckedTask(EMPTY, template, 0, b"{}", {}, (*all_inputs_of(inputs), *placeholders))

    def builtin(
        self,
        key: str,
        name: str,
        args: Mapping[str, Any],
        inputs: dict[str, Value],
        options: Mapping[str, Any],
    ) -> CheckedTask:
        """Validates a flow node that runs one of coordq's built-in tasks.

        Raises InvalidOption or InvalidFlow if the node is invalid.
        """
        template, delay_ms = self.template(
            key, name, merge_options(self._defaults_of(name), options)
        )
        return CheckedTask(name, template, delay_ms, self.dump(name, args, key), inputs)

    def _defaults_of(self, name: str) -> Mapping[str, Any]:
        """Returns the flow's default options for a task.

        A built-in task runs without an agent, so it gets no `assignee`, `role` or `capabilities`.
        """
        if not str(name).startswith(RESERVED):
            return self._defaults
        of_agents = ("assignee", "role", "capabilities")
        return {key: value for key, value in self._defaults.items() if key not in of_agents}

    def dump(self, name: str, values: Mapping[str, Any], key: str = "") -> bytes:
        """Serializes arguments to JSON. Raises InvalidArguments, InvalidFlow, PayloadTooLarge."""
        try:
            return dump_args(name, values, VALUE_MAX)
        except InvalidArguments as error:
            self._refuse_nested_node(key, values)
            raise error from None

    def template(self, key: str, name: str, options: Mapping[str, Any]) -> tuple[TaskTemplate, int]:
        """Validates a task's options, and returns them as a `TaskTemplate` and a delay in ms.

        Raises InvalidOption, InvalidFlow.
        """
        options = without_unset(options)
        if not options:
            return self._templates.get_default(name), 0
        for option, value in options.items():
            if option in NOT_IN_FLOWS and value is not None:
                refuse(
                    self.flow, key, f"{option}= cannot be used in a flow: {NOT_IN_FLOWS[option]}"
                )
        if options.get("assignee") and str(name).startswith(RESERVED):
            refuse(self.flow, key, "coordq runs this node itself: leave out assignee=")
        delay = options.get("delay", 0)
        if delay:
            options = {name: value for name, value in options.items() if name != "delay"}
        # Bypass the cache if a limit has a placeholder to fill in, as in "api:{customer}". Such a
        # limit compares equal to a literal limit with the same text, so the cache would confuse the
        # two.
        make = template_of_call if has_templates(options.get("limits")) else self._templates.get
        return make(name, options), math.ceil(to_seconds("delay", delay) * 1000)

    def _split_args(
        self, key: str, args: Any, error_of: Node | None
    ) -> tuple[dict[str, Any], dict[str, Value]]:
        """Splits a node's arguments into plain values and references to other nodes' outcomes."""
        if args is None:
            return {}, {}
        if not isinstance(args, Mapping):
            refuse(self.flow, key, f"arguments are a mapping by parameter, not {args!r:.60}")
        values: dict[str, Any] = {}
        inputs: dict[str, Value] = {}
        for name, value in args.items():
            node_input = self._input(key, name, value, error_of)
            if node_input is None:
                values[name] = [] if isinstance(value, NodeGroup) else value
            else:
                inputs[name] = node_input
        return values, inputs

    def _input(self, key: str, name: str, value: Any, error_of: Node | None) -> Value | None:
        """Returns the input that an argument describes; None for a plain value."""
        if isinstance(value, list | tuple):
            return self._input_list(key, name, value)
        if isinstance(value, NodeGroup):
            return value if inputs_of(value) else None
        if isinstance(value, NodeFailure):
            if error_of is None:
                advice = "use node.error, or in a callback the `cause` of flows.get(ctx.flow_id)"
                refuse(self.flow, key, f"{name}: Flow.ERROR is for fallbacks: {advice}")
            return NodeResult(error_of, Mark.ERROR, value.path)
        return _single_input(value)

    def _input_list(
        self, key: str, name: str, value: list[Any] | tuple[Any, ...]
    ) -> list[NodeResult | FirstResult] | None:
        inputs = [_single_input(item) for item in value]
        nodes = [item for item in inputs if item is not None]
        if nodes and len(nodes) < len(inputs):
            refuse(self.flow, key, f"{name} mixes nodes with plain values: use two parameters")
        if any(isinstance(item, NodeGroup) for item in value):
            refuse(self.flow, key, f"{name} holds a group inside a list: give the group itself")
        return nodes or None

    def _refuse_nested_node(self, key: str, values: Mapping[str, Any]) -> None:
        """Raises InvalidFlow if a node is nested in an argument, where it cannot be serialized."""
        for name, value in values.items():
            path = _find_node(value, name, 0)
            if path:
                refuse(
                    self.flow,
                    key,
                    f"{path} is a node inside an argument: give it as a parameter of its own, or "
                    "in a list of nodes",
                )


def _without_ignored(options: Mapping[str, Any]) -> dict[str, Any]:
    return {option: value for option, value in options.items() if option not in _IGNORED}


def _deferred(
    task: TaskFunction[Any, Any], values: Mapping[str, Any], inputs: Any, deferred: str | None
) -> tuple[str, ...]:
    """Returns the parameters of a task that are filled in when it runs."""
    if deferred == "*":
        task.handler.signature.resolve()
        return tuple(name for name in task.handler.signature.parameters if name not in values)
    return (*inputs, deferred) if deferred is not None else tuple(inputs)


def _single_input(value: Any) -> NodeResult | FirstResult | None:
    if isinstance(value, Node):
        return value.result
    return value if isinstance(value, NodeResult | FirstResult) else None


def _find_node(value: Any, path: str, depth: int) -> str:
    """Returns the path of the first node inside a value; "" if there is none."""
    if isinstance(value, Node | NodeResult | FirstResult | NodeGroup | NodeFailure):
        return path
    inside: list[tuple[str, Any]] = []
    if isinstance(value, Mapping):
        inside = [(f"{path}.{name}", item) for name, item in value.items()]
    elif isinstance(value, list | tuple):
        inside = [(f"{path}[{index}]", item) for index, item in enumerate(value)]
    if depth == SEARCH_DEPTH:
        return ""
    paths = (_find_node(item, where, depth + 1) for where, item in inside)
    return next(filter(None, paths), "")
