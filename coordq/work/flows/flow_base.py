"""Keeps what a flow consists of while it is built; `flow.py` has the public methods.

These are its steps, also those copied from other flows, its description, labels and milestones, and
its return value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, replace
from datetime import datetime
from typing import Any, Final

from coordq.work.flows.edges import EdgeBuilder, EdgeOptions, check_key, check_owner, links
from coordq.work.flows.model import refuse
from coordq.work.flows.step import (
    FirstResult,
    FlowProtocol,
    Link,
    Step,
    StepGroup,
    StepResult,
    StepSpec,
    Value,
)
from coordq.work.flows.task_validation import CheckedTask, CheckedTaskBuilder
from coordq.work.tasks.builtin_names import EXPAND
from coordq.work.tasks.options import to_unix_ms

EDGE_OPTIONS: Final = tuple(field.name for field in fields(EdgeOptions))
"""Names of the options that say when a task may start, not how it runs."""

ABOUT_MAX: Final = 10_000
"""Characters of the description, and of all labels together."""


class FlowBase:
    """Steps by key, in the order in which they were added."""

    def __init__(self, name: str, options: Mapping[str, Any]) -> None:
        self.name = name
        self.about: dict[str, Any] = {}
        self._tasks = CheckedTaskBuilder(name, options)
        self._specs: dict[Step, StepSpec] = {}
        self._keys: dict[str, Step] = {}
        self._last_numbers: dict[str, int] = {}
        """The last number that was appended to a key to make it unique."""
        self._map_keys: set[str] = set()
        self._numbered: set[str] = set()
        """Keys without their number, for all steps with keys such as "audit.3"."""

    @property
    def keys(self) -> tuple[str, ...]:
        """The keys of all steps."""
        return tuple(self._keys)

    @property
    def specs(self) -> Mapping[Step, StepSpec]:
        """Everything about the steps."""
        return self._specs

    def is_dynamic_map(self, step: Step) -> bool:
        """Whether a step is a map over a result, which creates its tasks when it runs."""
        spec = self._specs.get(step)
        return spec is not None and spec.map_args is not None

    def __getitem__(self, key: str) -> Step:
        """The step with this key. Raises InvalidFlow."""
        if key not in self._keys:
            refuse(self.name, str(key), "there is no such step")
        return self._keys[key]

    def __contains__(self, key: object) -> bool:
        return key in self._keys

    def __iter__(self) -> Iterator[Step]:
        return iter(self._specs)

    def __len__(self) -> int:
        return len(self._specs)

    def __repr__(self) -> str:
        return f"<Flow {self.name}: {len(self)} step{'' if len(self) == 1 else 's'}>"

    def returns(self, step: Step, /) -> None:
        """Return the result of one step from the flow, instead of a dictionary of results.

        If the step fails, this is the result of its fallback. It is None if the flow succeeds
        without the step, because that was skipped or its failure was handled. Raises InvalidFlow.
        """
        if not isinstance(step, Step):
            refuse(self.name, "", f"it cannot return {step!r:.60}: give one step, such as a join")
        check_owner(self, step.key, step)  # type: ignore[arg-type] # a Flow has the rest
        if self.about["returns"]:
            refuse(self.name, step.key, f"the flow returns {self.about['returns']!r} already")
        spec = self._specs[step]
        if spec.callback_on or spec.map_args is not None:
            refuse(
                self.name,
                step.key,
                "neither a callback nor a map can be returned: return a join of it",
            )
        self.about["returns"] = step.key

    def milestone(self, name: str, /, *, needs: Any, by: datetime | float | None = None) -> None:
        """Add a milestone, which is reached when some steps have succeeded.

        Args:
            needs: Steps or groups.
            by: The deadline, an aware datetime or seconds since 1970.
        """
        if not isinstance(name, str) or not name.strip():
            refuse(self.name, "", f"milestone {name!r:.60}: give it a name")
        if any(one["name"] == name for one in self.about["milestones"]):
            refuse(self.name, "", f"there is a milestone {name!r} already")
        keys = [link.step.key for link in links(self, name, needs)]  # type: ignore[arg-type]
        if not keys:
            refuse(self.name, "", f"milestone {name!r} needs steps")
        due = {"by": to_unix_ms(by)} if by is not None else {}
        self.about["milestones"].append({"name": name, "needs": keys, **due})

    # -- keys ----------------------------------------------------------------------------------

    def _label(self, key: str | None, task: Any) -> str:
        """The name of a step in errors before it has a key."""
        return self._tasks.name_of(task) if key is None else check_key(self.name, key)

    def _unused_key(self, name: str, is_used: Callable[[str], bool] | None = None) -> str:
        """`name`, or `name.2` and so on if it is used; `name-2` beside a dynamic map `name`."""
        is_used = is_used or self._keys.__contains__
        key = name
        number = self._last_numbers.get(name, 1)
        while is_used(key):
            number += 1
            key = f"{name}.{number}"
            if self._dynamic_map_of(key) is not None:
                key = f"{name}-{number}"
        self._last_numbers[name] = number
        return key

    def _map_key(self, key: str | None, task: Any, *, dynamic: bool = False) -> str:
        """The key of a map, with which the keys of its tasks begin.

        Raises InvalidFlow if another map has it.
        """
        if key is None:
            key = self._unused_key(
                self._label(None, task),
                lambda name: (
                    name in self._map_keys
                    or (dynamic and (name in self._keys or name in self._numbered))
                ),
            )
        if check_key(self.name, key) in self._map_keys:
            refuse(self.name, key, "there is a map with this key already")
        self._map_keys.add(key)
        return key

    def _dynamic_map_of(self, key: str) -> str | None:
        """The dynamic map that may create a task with this key later, if there is one."""
        prefix = _without_number(key)
        step = self._keys.get(prefix) if prefix is not None else None
        return prefix if step is not None and step.name == EXPAND else None

    # -- steps ---------------------------------------------------------------------------------

    def _add_step(
        self,
        task: CheckedTask,
        key: str | None,
        options: EdgeOptions,
        *,
        kind: str = "task",
        map_inputs: Mapping[str, Value] | None = None,
    ) -> Step:
        """Create a step. map_inputs: inputs of the tasks that a dynamic map creates."""
        key = self._unused_key(task.name) if key is None else check_key(self.name, key)
        step = Step(self, key, task.name, kind)  # type: ignore[arg-type] # a Flow has the rest
        builder = EdgeBuilder(self, key, options)  # type: ignore[arg-type]
        shared = {f"{name} of each": value for name, value in (map_inputs or {}).items()}
        edges = builder.build({**task.inputs, **shared})
        spec = StepSpec(step, task.template, task.args, task.inputs, task.delay_ms, edges)
        spec.need = builder.need
        spec.early = options.first is not None
        spec.cancel_losers = options.cancel_losers
        self._register(spec)
        return step

    def _register(self, spec: StepSpec) -> None:
        """Add a step whose key must be unique, also among tasks that maps create later."""
        key = spec.step.key
        if key in self._keys:
            refuse(self.name, key, "there is a step with this key already")
        dynamic_map = self._dynamic_map_of(key)
        if dynamic_map is not None:
            refuse(self.name, key, f"a task of the map {dynamic_map!r} will have this key")
        if spec.step.name == EXPAND and key in self._numbered:
            refuse(
                self.name, key, f"this map will have tasks {key}.0, {key}.1, ...: a step has one"
            )
        prefix = _without_number(key)
        if prefix is not None:
            self._numbered.add(prefix)
        if spec.map_args is not None:
            self._map_keys.add(key)
        self._keys[key] = spec.step
        self._specs[spec.step] = spec

    def _add_wait(
        self,
        key: str,
        name: str,
        kind: str,
        args: Any,
        options: dict[str, Any],
        *,
        signal: str = "",
    ) -> Step:
        """Create a step that waits, without a handler."""
        edge_options = pop_edge_options(options)
        check_key(self.name, key)
        template, delay_ms = self._tasks.template(key, name, options)
        task = CheckedTask(name, template, delay_ms, self._tasks.dump(name, args), {})
        step = self._add_step(task, key, edge_options, kind=kind)
        self._specs[step].signal = signal
        return step

    # -- fallbacks -----------------------------------------------------------------------------

    def _add_fallbacks(self, step: Step, fallbacks: Any, args: Any) -> None:
        """Give a step a fallback, that one the next fallback, and so on."""
        failed = step
        for part in as_list(fallbacks, tuples=False):
            fallback = part if isinstance(part, Step) else self._fallback(step, failed, part, args)
            self._connect_fallback(failed, fallback)
            failed = fallback

    def _fallback(self, step: Step, failed: Step, part: Any, args: Any) -> Step:
        """Create a fallback. failed: the step that runs before it."""
        task, own_args, options = self._split_task(part)
        options = dict(options)
        key = options.pop("key", None) or self._unused_key(f"{step.key}.fallback")
        for name in EDGE_OPTIONS:
            if name in options:
                refuse(self.name, key, f"a fallback has no {name}=: it runs when another failed")
        given = args if own_args is None else own_args
        checked = self._tasks.check(key, task, given, options, error_of=failed)
        fallback = Step(self, check_key(self.name, key), checked.name)  # type: ignore[arg-type]
        self._register(
            StepSpec(fallback, checked.template, checked.args, checked.inputs, checked.delay_ms)
        )
        return fallback

    def _connect_fallback(self, step: Step, fallback: Step) -> None:
        check_owner(self, step.key, fallback)  # type: ignore[arg-type]
        spec = self._specs[fallback]
        if spec.fallback_of is not None:
            refuse(self.name, fallback.key, f"it is a fallback of {spec.fallback_of.key!r} already")
        if spec.callback_on or spec.map_args is not None:
            refuse(self.name, fallback.key, "neither a callback nor a map can be a fallback")
        self._specs[step].fallback = fallback
        spec.fallback_of = step

    def _split_task(self, part: Any) -> tuple[Any, Any, Mapping[str, Any]]:
        """Split `task`, `(task, args)` or `(task, args, options)`."""
        match part:
            case (task,) | (task, None) | (task, None, None):
                return task, None, {}
            case (task, Mapping() as args):
                return task, args, {}
            case (task, (Mapping() | None) as args, Mapping() as options):
                return task, args, options
            case tuple() | list():
                refuse(
                    self.name,
                    "",
                    f"{part!r:.80}: give a task, (task, args), or (task, args, options)",
                )
        return part, None, {}


def pop_edge_options(options: dict[str, Any]) -> EdgeOptions:
    """Remove the options that are about edges, and return them."""
    return EdgeOptions(**{name: options.pop(name) for name in EDGE_OPTIONS if name in options})


def as_list(value: Any, *, tuples: bool = True) -> Iterable[Any]:
    """A list as it is, and a single value as its only item.

    tuples: whether a tuple is a list, too, and not a single value such as (task, args).
    """
    kinds = (list, tuple) if tuples or value == () else (list,)
    return value if isinstance(value, kinds) else (value,)


def _without_number(key: str) -> str | None:
    """The key without the number at its end: "audit" for "audit.3". None if it has no number."""
    prefix, _, number = key.rpartition(".")
    return prefix if prefix and number.isdecimal() and str(int(number)) == number else None


def copy_steps(
    flow: FlowProtocol, prefix: str, specs: Mapping[Step, StepSpec], after: tuple[Link, ...]
) -> list[StepSpec]:
    """Copies of steps that belong to `flow`, with `prefix` before their keys.

    after: parents of the steps that have none. Raises InvalidFlow for a callback: it would have to
    wait for the whole outer flow.
    """
    copies = {
        step: Step(flow, check_key(flow.name, f"{prefix}.{step.key}"), step.name, step.kind)
        for step in specs
    }
    return [_copy(flow, spec, copies, after) for spec in specs.values()]


def _copy(
    flow: FlowProtocol, spec: StepSpec, copies: Mapping[Step, Step], after: tuple[Link, ...]
) -> StepSpec:
    step = copies[spec.step]
    if spec.callback_on:
        refuse(
            flow.name, step.key, f"on_{spec.callback_on} is about a whole flow: it stays outside"
        )
    edges = {copies[parent]: replace(edge) for parent, edge in spec.edges.items()}
    if not edges and spec.fallback_of is None:
        edges = EdgeBuilder(flow, step.key, EdgeOptions(after=after)).build({})
    return replace(
        spec,
        step=step,
        edges=edges,
        inputs=_copy_inputs(flow, spec.inputs, copies),
        fallback=None if spec.fallback is None else copies[spec.fallback],
        fallback_of=None if spec.fallback_of is None else copies[spec.fallback_of],
        map_args=None if spec.map_args is None else {**spec.map_args, "key": step.key},
        map_inputs=_copy_inputs(flow, spec.map_inputs, copies),
    )


def _copy_inputs(
    flow: FlowProtocol, inputs: Mapping[str, Value], copies: Mapping[Step, Step]
) -> dict[str, Value]:
    return {name: _copy_value(flow, value, copies) for name, value in inputs.items()}


def _copy_value(flow: FlowProtocol, value: Value, copies: Mapping[Step, Step]) -> Value:
    match value:
        case StepResult():
            return replace(value, step=copies[value.step])
        case FirstResult():
            return FirstResult(tuple(replace(one, step=copies[one.step]) for one in value.inputs))
        case StepGroup():
            over = None if value.over is None else copies[value.over]
            steps = () if over is not None else tuple(copies[one] for one in value)
            return StepGroup(flow, steps, over=over, mark=value.mark)
        case _:
            copied = [_copy_value(flow, one, copies) for one in value]
            return [one for one in copied if isinstance(one, StepResult | FirstResult)]


def new_metadata(name: str, description: Any, labels: Any) -> dict[str, Any]:
    """The metadata of a new flow. Raises InvalidFlow."""
    if not isinstance(description, str) or len(description) > ABOUT_MAX:
        refuse(name, "", f"description: give text of at most {ABOUT_MAX:,} characters")
    pairs: dict[Any, Any] = dict(labels or {}) if isinstance(labels, Mapping | None) else {0: 0}
    texts = [text for pair in pairs.items() for text in pair]
    if not all(isinstance(text, str) for text in texts) or sum(map(len, texts)) > ABOUT_MAX:
        refuse(name, "", f"labels: give texts by name, at most {ABOUT_MAX:,} characters")
    return {"description": description, "labels": pairs, "milestones": [], "returns": ""}
