"""Merges task options and compiles them into cached templates.

A `TaskTemplate` holds everything that tasks with the same name and options share, already validated
and encoded, so that an enqueue only adds an ID and arguments. `table.py` defines the
options, and `spec.py` defines the "spec line" that stores them.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from coordq.base import settings
from coordq.base.durations import Duration, as_seconds
from coordq.base.ids import Id, as_id, is_id
from coordq.base.names import check_name
from coordq.base.wording import warn_once
from coordq.engine.codes import OPTION
from coordq.errors import InvalidInput, InvalidOption, InvalidSetting
from coordq.work.limits.model import UNIQUE_KEY_LIMIT, encode_limit_name
from coordq.work.tasks.options.builtin_names import RESERVED
from coordq.work.tasks.options.key_templates import (
    KeyTemplate,
    has_templates,
    write_limit_templates,
)
from coordq.work.tasks.options.spec import TaskSpec, write_backoff, write_spec
from coordq.work.tasks.options.table import (
    DEPENDS_ON,
    DURATION_OPTIONS,
    NAMES,
    ON_DUPLICATE,
    STORED_DURATIONS,
    UNSET_BY_NONE,
    TaskOptions,
)
from coordq.work.tasks.options.values import DURATION_MAX_S, to_seconds, to_unix_ms
from coordq.work.values.headers import write_headers

if TYPE_CHECKING:
    from coordq.work.tasks.origin import Origin

DEBOUNCE_DELAYS_MAX: Final = 10
"""A debounced task waits at most this multiple of its `delay`, unless `unique_for` is set."""

_CACHE_MAX: Final = 1024
_log: Final = logging.getLogger("coordq.tasks")


def unique_digest(name: str, key: str, tenant: str | None = None) -> str:
    """Returns the 22 characters that Redis stores for a unique key of tasks called `name`."""
    # Prefix the key with "<tenant>\0". Without a tenant, a key that contains NUL still gets the
    # prefix "\0". Otherwise the key "acme\0x" would collide with tenant acme's key "x".
    if tenant or "\0" in key:
        key = f"{tenant or ''}\0{key}"
    text = f"{name}\0{key}".encode(errors="surrogatepass")
    return hashlib.blake2b(text, digest_size=11).hexdigest()


DEFAULTS: Final = TaskOptions()
UNDECLARED: Final = "_undeclared"
"""The key that is added to an enqueue's options if the task is not in the catalog.

Its value is a `GivenOptions`, which lists the options that the caller set.
"""


class GivenOptions(tuple[str, ...]):
    """The names of the options that the caller set, which declared options must not override."""

    __slots__ = ()


class GivenOptionsMaybeOrdered(GivenOptions):
    """Like GivenOptions, but also places the task on shard 0.

    It is used for a task that is not in the catalog yet, so that its limits are unknown. One of
    them might be an ordered limit, and those work only on shard 0.
    """

    __slots__ = ()


class FunctionName(str):
    """A task name that comes from a decorated function, as in `send.delay()`.

    Such a call already includes the decorator's options, so it needs no catalog lookup.
    """

    __slots__ = ()


def is_by_name(name: object) -> bool:
    """Returns whether enqueuing this name requires looking up its options in the catalog."""
    if not isinstance(name, str) or isinstance(name, FunctionName):
        return False
    return not name.startswith(RESERVED)


def without_unset(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Leaves out options such as `queue=None`, so that they keep their declared value."""
    if None not in options.values():
        return options
    return {
        name: value
        for name, value in options.items()
        if value is not None or name not in UNSET_BY_NONE
    }


def merge_options(declared: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Returns defaults or declared options, overridden by more specific ones.

    Headers are merged by name. `at` and `delay` replace each other, and `unique=None` also removes
    `unique_for`.
    """
    given = without_unset(given)
    merged = {**without_unset(declared), **given}
    headers = given.get("headers")
    # Keep the declared headers even if the caller passes `headers=None`. One of them lists the
    # secret arguments, which would otherwise not be masked.
    if isinstance(declared.get("headers"), Mapping) and isinstance(headers, Mapping | None):
        merged["headers"] = {**declared["headers"], **(headers or {})}
    if given.get("at") is not None and "delay" not in given:
        merged.pop("delay", None)
    if "delay" in given and "at" not in given:
        merged.pop("at", None)
    if "unique" in given and given["unique"] is None and "unique_for" not in given:
        merged.pop("unique_for", None)
    return merged


def without_shedding(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Replaces `on_full="shed"` with "reject", for a task with dependencies.

    Shedding evicts another task to make room now, but this task enters its queue only later.
    """
    return {**options, "on_full": "reject"} if options.get("on_full") == "shed" else options


def warn_of_dropped_limits(
    task_name: str, declared: Mapping[str, Any], given: Mapping[str, Any]
) -> None:
    """Warns if a call's `limits` omit a declared limit or contain a literal `{tenant}`.

    An empty list is assumed to be intentional.
    """
    limits = given.get("limits")
    if not limits or not isinstance(limits, tuple | list):
        return
    if any(type(limit) is str and "{tenant}" in limit for limit in limits):
        warn_once(
            _log,
            f"The limits= of a call of task {task_name!r} are used as they are, so all tenants "
            "share the key with {tenant}. Write the tenant's name, or declare the limit in the "
            "task's decorator.",
        )
    given_names = {str(limit).partition(":")[0] for limit in limits}
    for limit in declared.get("limits", ()):
        if limit.partition(":")[0] not in given_names:
            warn_once(
                _log,
                f"The limits= of a call replace those that task {task_name!r} declares, so "
                f"{str(limit)!r} does not apply to it. List that limit too if it should.",
            )


def dependency_ids(depends_on: Any) -> list[str]:
    """Converts a `depends_on` value to a list of distinct task IDs. Raises InvalidOption."""
    if depends_on is None:
        return []
    alone = isinstance(depends_on, Id) or hasattr(depends_on, "id")
    if not alone and not isinstance(depends_on, Iterable):
        raise InvalidOption(
            f"depends_on={depends_on!r:.60}: give ids or handles.", option=DEPENDS_ON
        )
    tasks = (depends_on,) if alone else depends_on
    task_ids = [as_id(getattr(task, "id", task)) for task in tasks]
    for task_id in task_ids:
        if not isinstance(task_id, str) or not is_id(task_id):
            raise InvalidOption(f"depends_on: {task_id!r:.60} is neither a task's id nor a handle.")
    return list(dict.fromkeys(task_ids))


def with_parent_ids(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options with `depends_on` converted to a list of IDs, or removed if empty."""
    others = dict(options)
    parents = dependency_ids(others.pop(DEPENDS_ON))
    return {**others, DEPENDS_ON: parents} if parents else others


def options_to_json(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns valid options as JSON: seconds for times, and a string for the backoff."""
    return {name: _value_to_json(name, options[name]) for name in sorted(options)}


def _value_to_json(name: str, value: Any) -> Any:
    if name in DURATION_OPTIONS:
        return as_seconds(value)
    if isinstance(value, tuple | list) and name == "limits":
        return list(value)
    if isinstance(value, tuple | list | set | frozenset):
        return sorted(value)
    if isinstance(value, Mapping):
        return dict(value)
    return write_backoff(value) if name == "backoff" and value is not None else value


def options_from_json(options: Mapping[str, Any]) -> dict[str, Any]:
    """Reverses `options_to_json`."""
    converted = dict(options)
    if isinstance(converted.get("backoff"), str):
        from coordq.work.tasks.options.backoff import decode_backoff

        converted["backoff"] = decode_backoff(converted["backoff"])
    for name in ("capabilities", "limits"):
        if isinstance(converted.get(name), list):
            converted[name] = tuple(converted[name])
    return converted


@dataclass(frozen=True)
class TaskTemplate:
    """The validated and encoded options shared by tasks with the same name and options."""

    spec: TaskSpec
    spec_line: str
    """The task's queue, name and options, encoded as the line of text that Redis stores."""
    delay: str
    on_full: str
    on_full_timeout_s: float
    reject_duplicate: bool
    """Whether a duplicate raises DuplicateTask instead of returning the existing task."""
    force: bool = False
    """Whether to enqueue the task even while the fleet is read-only."""
    on_duplicate: str = ""
    """How this enqueue updates an existing task with the same unique key, as a `UNIQUE_MODE`.

    An empty string leaves the existing task unchanged.
    """
    late_call: str = ""
    """For a stored call with `on_duplicate` that is sent late, an ID with the time of the call.

    Redis drops the call if it has accepted a newer one for the unique key.
    """
    may_be_ordered: bool = False
    """Whether the task's options are not in the catalog yet, and might name an ordered limit.

    Ordered limits work only on shard 0, so such a task is placed there.
    """
    may_return_caller: bool = False
    """Whether a running task that enqueues its own unique key gets its own handle back.

    If False, such an enqueue raises DuplicateTask.
    """

    def with_spec(self, spec: TaskSpec) -> TaskTemplate:
        """Returns this template with another spec."""
        return replace(self, spec=spec, spec_line=write_spec(spec))

    def with_field(self, letter: str, value: object, **changes: Any) -> TaskTemplate:
        """Returns a copy with `<letter>=<value>` appended to `spec_line`.

        `changes` must make the equivalent change to the parsed `spec`. Unlike `with_spec`, this
        does not rebuild the line, and so keeps the fields that TaskSpec cannot represent.
        """
        line = f"{self.spec_line} {letter}={value}"
        return replace(self, spec=replace(self.spec, **changes), spec_line=line)

    def caused_by(self, origin: Origin) -> TaskTemplate:
        """Returns a copy with what the task inherits from the handler that enqueues it.

        A task that has its own budget inherits no other. This lets a recurring task enqueue its
        successor with a fresh budget. A spawned task, in contrast, always inherits its parent's.
        """
        template = self.with_budgets(origin.budgets) if self.spec.budget is None else self
        if origin.trace:
            template = replace(template, spec_line=template.line_with_trace(origin.trace))
        if origin.chain and not self.spec.message_chain:
            chain = origin.chain.encode()
            template = template.with_field(OPTION.MESSAGE_CHAIN, chain, message_chain=chain)
        origin = origin.for_tenant(self.spec.tenant)
        if origin.job and not self.spec.job:
            template = template.with_field(OPTION.JOB, origin.job, job=origin.job)
            if origin.is_clean_up:
                template = template.with_field(OPTION.IS_CLEAN_UP, 1, is_clean_up=True)
        return template

    def for_child_of(
        self, parent_id: str, parent: TaskSpec, origin: Origin, *, nested: bool = True
    ) -> TaskTemplate:
        """Returns a copy for a spawned task, which also inherits its parent's plan items.

        Args:
            nested: Whether the child is one level deeper than its parent, rather than at depth 0.

        Raises:
            InvalidInput: The depth exceeds COORDQ_MAX_DEPTH (`depth-limit-exceeded`).
        """
        child = self.with_budgets(origin.budgets).caused_by(origin)
        child = child.with_field(OPTION.SPAWNED_BY, parent_id, parent=parent_id)
        if parent.plan_tasks:
            child = child.with_plan_tasks(parent.plan_tasks)
        if not nested:
            return child
        depth = parent.depth + 1
        if depth > _max_depth():
            raise InvalidInput(
                f"Task {parent.name!r} cannot spawn {self.spec.name!r}, because it is already "
                f"{parent.depth} children deep. If tasks keep delegating to each other, end that "
                "loop. For a long chain, use ctx.continue_as_new or detached=True, or raise "
                "COORDQ_MAX_DEPTH for the workers.",
                code="depth-limit-exceeded",
            )
        return child.with_field(OPTION.DEPTH, depth, depth=depth)

    def with_budgets(self, owners: tuple[str, ...]) -> TaskTemplate:
        """Returns a copy that counts against these budgets, even if it has its own too."""
        if not owners or self.spec.inherited_budgets:
            return self
        return self.with_field(OPTION.INHERITED_BUDGETS, ",".join(owners), inherited_budgets=owners)

    def for_plan_task(self, plan: str, task_id: str) -> TaskTemplate:
        """Returns a copy whose spending is attributed to `task_id`, the task of a plan item."""
        # Replace any inherited entry for the same plan. Such an entry exists if one item's task
        # starts another item, and keeping it would charge the spending to both items.
        outer = [one for one in self.spec.plan_tasks if not one.startswith(f"{plan}@")]
        return self.with_plan_tasks((*outer, f"{plan}@{task_id}"))

    def with_plan_tasks(self, tasks: tuple[str, ...]) -> TaskTemplate:
        """Returns a copy whose `plan_tasks` are `tasks`.

        The spec line is edited rather than rebuilt, because it may have fields that `spec` lacks.
        """
        prefix = f" {OPTION.PLAN_TASKS}="
        line = self.spec_line.replace(prefix + ",".join(self.spec.plan_tasks), "")
        spec = replace(self.spec, plan_tasks=tasks)
        return replace(self, spec=spec, spec_line=line + prefix + ",".join(tasks))

    def line_with_trace(self, context: Mapping[str, str]) -> str:
        """Returns `spec_line` with a trace context added to the task's headers.

        The line is unchanged if there is no trace, or if the task has a `traceparent` header.
        """
        headers = self.spec.headers
        if not context or "traceparent" in headers:
            return self.spec_line
        others = [word for word in self.spec_line.split(" ") if not word.startswith("h=")]
        return " ".join([*others, f"h={write_headers({**context, **headers})}"])

    @cached_property
    def is_order_sensitive(self) -> bool:
        """Whether enqueue order matters, because a unique key or an ordered limit may apply."""
        spec = self.spec
        is_undeclared = spec.given_options is not None
        return bool(spec.unique or spec.limits or spec.limit_templates or is_undeclared)

    @cached_property
    def group_args(self) -> tuple[str, ...]:
        """The tasks/enqueue arguments shared by a group of tasks, excluding the task count."""
        spec = self.spec
        return (
            self.spec_line,
            spec.queue,
            spec.ready_list,
            str(self.delay),
            str(spec.expires_ms),
            str(spec.total_timeout_ms),
            spec.unique + self.on_duplicate + self.late_call,
        )


def template_of_call(name: str, options: Mapping[str, Any]) -> TaskTemplate:
    """Validates a call's options, which may include `UNDECLARED`, and builds their template."""
    mark = options.get(UNDECLARED)
    if isinstance(mark, GivenOptions):
        unmarked = {option: value for option, value in options.items() if option != UNDECLARED}
        given = tuple(option for option in mark if option in NAMES)
        template = make_template(name, DEFAULTS.merge(**unmarked), given_options=given)
        template = replace(template, may_be_ordered=isinstance(mark, GivenOptionsMaybeOrdered))
    else:
        template = make_template(name, DEFAULTS.merge(**options))
    if options.get("on_duplicate") in {"return", "throttle"}:
        return replace(template, may_return_caller=True)
    return template


def make_template(
    name: str, options: TaskOptions, *, given_options: tuple[str, ...] | None = None
) -> TaskTemplate:
    """Makes the template for tasks called `name`. Raises InvalidInput (invalid-name)."""
    if callable(name):
        raise InvalidInput(
            f"{name!r:.80} is not the name of a task: pass a string, or enqueue an "
            "@agent.task function with its own `enqueue(client, ...)`.",
            code="invalid-name",
            kind="task",
            name=name,
        )
    check_name("task", name)
    assert type(options.unique) is not KeyTemplate, "call fill_keys first"
    unique = "" if options.unique is None else unique_digest(name, options.unique, options.tenant)
    is_unfilled = has_templates(options.limits)
    spec = TaskSpec(
        queue=options.queue,
        name=str(name) if isinstance(name, FunctionName) else name,
        priority=options.priority,
        role=options.role,
        capabilities=tuple(sorted(set(options.capabilities))),
        assignee=options.assignee,
        max_attempts=options.max_attempts or 0,
        result_ttl=_result_ttl(options),
        backoff=options.backoff,
        unique=unique,
        headers=dict(options.headers or {}),
        tenant=options.tenant or "",
        limits=_limiters(() if is_unfilled else options.limits, options.on_duplicate, unique),
        limit_templates=write_limit_templates(options.limits) if is_unfilled else "",
        cost=float(options.cost),
        budget=options.budget,
        given_options=given_options,
        **_durations_ms(options),
    )
    delay = f"@{to_unix_ms(options.at)}" if options.at is not None else str(_ms(options.delay))
    return TaskTemplate(
        spec=spec,
        spec_line=write_spec(spec),
        delay=delay,
        on_full=options.on_full,
        on_full_timeout_s=to_seconds("on_full_timeout", options.on_full_timeout),
        reject_duplicate=options.on_duplicate == "reject",
        on_duplicate=ON_DUPLICATE[options.on_duplicate] if unique else "",
        force=options.force,
    )


def _durations_ms(options: TaskOptions) -> dict[str, Any]:
    durations = {field: getattr(options, name) for name, field, _code in STORED_DURATIONS}
    durations["unique_ms"] = _unique_duration(options)
    return {field: _ms(duration) for field, duration in durations.items() if duration}


def _result_ttl(options: TaskOptions) -> int | None:
    ttl = options.result_ttl
    return None if ttl is None else math.ceil(to_seconds("result_ttl", ttl))


def _unique_duration(options: TaskOptions) -> Duration:
    if options.on_duplicate != "debounce" or options.unique is None or options.unique_for:
        return options.unique_for
    return min(DURATION_MAX_S, DEBOUNCE_DELAYS_MAX * to_seconds("delay", options.delay))


def _limiters(limits: tuple[str, ...], on_duplicate: str, unique: str) -> tuple[str, ...]:
    limiters = tuple(encode_limit_name(limit) for limit in limits)
    if unique and on_duplicate == "keep-last":
        # "keep-last" lets a second task with the same unique key wait while the first runs. An
        # internal limit on that key keeps the two from running at once.
        return (*limiters, f"{UNIQUE_KEY_LIMIT}:{unique}")
    return limiters


def _ms(value: Duration) -> int:
    return math.ceil(to_seconds("time", value) * 1000)


def options_key(options: Mapping[str, Any]) -> tuple[Any, ...]:
    """Returns a cache key for `options`. The key is hashable only if all option values are."""
    if type(limits := options.get("limits")) is list:  # the usual way to name limits
        options = {**options, "limits": tuple(limits)}
    # Include the values' types in the key. Since 1 == True, the invalid `force=1` would otherwise
    # match the cache entry for `force=True` and skip validation.
    return (*options.items(), *map(type, options.values()))


class TaskTemplateCache:
    """Templates by task name and options. Thread-safe."""

    def __init__(self) -> None:
        self._by_name: dict[str, TaskTemplate] = {}
        self._by_options: dict[Any, TaskTemplate] = {}

    def get_default(self, name: str) -> TaskTemplate:
        """Returns the template for tasks called `name` without options.

        Raises InvalidInput (invalid-name).
        """
        cached = self._by_name.get(name) if isinstance(name, str) else None
        return cached or self._remember(self._by_name, name, make_template(name, DEFAULTS))

    def get(self, name: str, options: Mapping[str, Any]) -> TaskTemplate:
        """Returns the template for a task name and options.

        Raises InvalidOption, InvalidInput (invalid-name).
        """
        try:
            key = name, options_key(options)
            cached = self._by_options.get(key)
        except TypeError:  # an option is not hashable, such as a mapping
            return template_of_call(name, options)
        return cached or self._remember(self._by_options, key, template_of_call(name, options))

    @staticmethod
    def _remember(cache: dict[Any, TaskTemplate], key: Any, template: TaskTemplate) -> TaskTemplate:
        if len(cache) >= _CACHE_MAX:
            cache.clear()
        cache[key] = template
        return template


def _max_depth() -> int:
    text = settings.get("MAX_DEPTH") or "100"
    if not text.isdecimal():
        raise InvalidSetting(
            f"COORDQ_MAX_DEPTH is {text!r}. Set it to a whole number, such as 100."
        )
    return int(text)
