"""The options of a task: their meaning, their checks, and the cached templates made from them."""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, replace
from datetime import datetime
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from coordq.base import tracing
from coordq.base.blocking_waits import current_claims
from coordq.base.durations import DURATION_FORMS, Duration, as_seconds
from coordq.base.ids import Id, as_id, is_id, is_uuid
from coordq.base.names import check_choice, check_name
from coordq.base.number_validation import is_number, whole
from coordq.base.wording import did_you_mean, warn_once
from coordq.engine.codes import OPTION, UNIQUE_MODE
from coordq.errors import InvalidInput, InvalidOption, invalid_time
from coordq.work.limits.model import UNIQUE_KEY_LIMIT, check_limits, check_units, encode_limit_name
from coordq.work.tasks.builtin_names import RESERVED
from coordq.work.tasks.key_templates import KeyTemplate, has_templates, write_limit_templates
from coordq.work.tasks.spec import HEADERS_MAX, PRIORITIES, TaskSpec, write_headers, write_spec

if TYPE_CHECKING:
    from coordq.work.tasks.backoff import Backoff

DURATION_MAX_S: Final = 10 * 366 * 86400.0
"""Ten years: a longer time means that somebody used the wrong unit."""
ATTEMPTS_MAX: Final = 10_000
CAPABILITIES_MAX: Final = 32
ON_FULL: Final = ("wait", "reject", "shed", "force")
ON_DUPLICATE: Final = {
    "return": "",
    "reject": "",
    "throttle": "",
    "replace": UNIQUE_MODE.REPLACE,
    "debounce": UNIQUE_MODE.DEBOUNCE,
    "keep-last": UNIQUE_MODE.KEEP_LAST,
}
"""Values of on_duplicate, as tasks/enqueue takes them."""
DEBOUNCE_DELAYS_MAX: Final = 10
"""A debounced task waits at most so many delays, unless `unique_for` says how long."""

DURATION_OPTIONS: Final = (
    "delay",
    "unique_for",
    "timeout",
    "expires",
    "total_timeout",
    "estimate",
    "result_ttl",
    "on_full_timeout",
)
_CACHE_MAX: Final = 1024
_log: Final = logging.getLogger("coordq.tasks")


@dataclass(frozen=True, slots=True)
class TaskOptions:
    """Options of a task. Times are seconds, timedeltas or text such as "5m"."""

    queue: str = "default"
    """The queue in which the task waits. A worker serves the queues that its tasks name."""
    priority: str = "normal"
    """`critical`, `high`, `normal` or `low`. Tasks gain priority as they wait, so none starves."""
    delay: Duration = 0
    """How long to wait before the task may start."""
    at: datetime | float | None = None
    """The earliest start, instead of `delay`: an aware datetime, or a Unix timestamp."""
    unique: str | None = None
    """A deduplication key. Only one task of a tenant holds it, until that task ends or for
    `unique_for`. In a decorator, it may name parameters, as in `user:{user_id}`."""
    unique_for: Duration = 0
    """How long the task holds its `unique` key, counted from enqueueing, whether or not it has
    ended. With 0, it holds the key until it ends."""
    on_duplicate: str = "return"
    """What `enqueue` does if another task holds the `unique` key:

    - `return` returns the handle of that task, and `reject` raises DuplicateTask.
    - `throttle` is like `return`, for `unique_for` after the first task.
    - `replace` gives that task the new arguments and options, if it has not started.
    - `debounce` also restarts its `delay`, for at most `unique_for` in all.
    - `keep-last` is like `replace`, but lets one more task wait while that one runs.
    """
    max_attempts: int | None = None
    """How often the task is tried, including the first attempt. Defaults to 9."""
    backoff: Backoff | None = None
    """The delays between attempts. Without it, they double from about one second."""
    timeout: Duration = 0
    """How long one attempt may run. With 0, there is no limit."""
    expires: Duration = 0
    """If no worker starts the task in this time, it becomes a dead letter. With 0, it waits."""
    total_timeout: Duration = 0
    """The time from enqueueing to the end, including all attempts. With 0, there is no limit."""
    estimate: Duration = 0
    """How long a run is expected to take. Forecasts of flows and plans use it until a task with
    this name has succeeded. It limits nothing."""
    result_ttl: Duration | None = None
    """How long the task is kept after it has succeeded or was cancelled. Without it, that is ten
    minutes, or a day if the task has steps or was spawned. It is at least five seconds."""
    role: str = ""
    """Only agents with this role may run the task."""
    capabilities: tuple[str, ...] = ()
    """Only agents with all of these capabilities may run the task."""
    on_full: str = "wait"
    """What `enqueue` does if the queue has reached its `max_backlog`: `wait` for room, `reject`
    with QueueFull, `shed` the least urgent task, or `force` the task in."""
    on_full_timeout: Duration = 30
    """How long `on_full="wait"` waits before it raises QueueFull."""
    id: Id | None = None
    """The task's id, from `coordq.new_id()` or `coordq.new_uuid()`, as an idempotency key.
    Enqueueing it again has no effect until a day after the task has expired. With another name or
    other arguments, that raises InvalidInput (id-conflict)."""
    headers: Mapping[str, str] | None = None
    """Short strings that travel with the task, such as a request id."""
    force: bool = False
    """Enqueue even while the fleet is read-only. The task starts when that has ended."""
    limits: tuple[str, ...] = ()
    """The limits that the task counts against, besides those of its queue, name and tenant. Give
    a name such as `openai`, or a name with a key, such as `openai:gpt-4`. In a decorator, the key
    may name parameters and the tenant, as in `openai:{model}` or `chat:{tenant}:{chat_id}`."""
    cost: float = 1
    """The units that the task takes from quotas, until `ctx.spend` reports the real number."""
    tenant: str | None = None
    """The customer for whom the task runs. Tenants share a queue by their weights. A task that a
    handler spawns or enqueues inherits the handler's tenant."""
    budget: float | None = None
    """The units that the task and all its descendants may report with `ctx.spend`. After that,
    their steps and spawns raise BudgetExceeded. The budgets of its ancestors apply as well."""

    def __post_init__(self) -> None:
        _check(self)

    def merge(self, /, **changes: Any) -> TaskOptions:
        """Returns a copy with `changes`. Raises InvalidOption, InvalidInput (invalid-name)."""
        if not changes:
            return self
        _refuse_unknown(changes)
        return replace(self, **changes)


NAMES: Final = tuple(field.name for field in fields(TaskOptions))
DEPENDS_ON: Final = "depends_on"
"""An option of single calls, which is no field of TaskOptions: it chooses another script."""
INSTEAD_OF: Final = {
    "acks_late": "a task is always acknowledged after it has run",
    "autoretry_for": "exceptions are retried by default; 'retry_on' limits that to those it lists",
    "base": "put the hooks of the class into a coordq.Middleware, for Agent(middleware=[...])",
    "bind": "give the handler a first parameter `ctx: Context`",
    "countdown": "use 'delay'",
    "default_retry_delay": "use backoff=Backoff.fixed(seconds)",
    DEPENDS_ON: "give it to the call that enqueues the task; in a flow or a spawn, use 'after'",
    "eta": "use 'at'",
    "ignore_result": "leave it out; 'result_ttl' says how long a result is kept",
    "max_retries": "use 'max_attempts', which counts the first attempt, too",
    "quorum": "use client.verdicts.enqueue, or the name and options from Quorum.as_task",
    "rate_limit": "add a limit with client.limits.set, and name it in 'limits'",
    "soft_time_limit": "use 'timeout'",
    "time_limit": "use 'timeout'",
    "timezone": "a schedule takes 'tz'",
}
"""Advice for options, mostly of Celery, for which the most similar name is the wrong one."""


def _refuse_unknown(options: Mapping[str, Any]) -> None:
    for name in options:
        if name not in NAMES:
            hint = did_you_mean(name, NAMES) or f"; use one of {', '.join(NAMES)}."
            if name in INSTEAD_OF:
                hint = f": {INSTEAD_OF[name]}."
            raise InvalidOption(f"There is no option {name!r}{hint}", option=name)


def to_seconds(option: str, value: object, *, zero: bool = True) -> float:
    """Converts a length of time to seconds.

    Raises InvalidOption (invalid-time) when it makes no sense.
    """
    value = as_seconds(value)
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise invalid_time(option, f"{option}={value!r:.80}: give {DURATION_FORMS}.")
    if abs(value) > 10**18:
        value = math.inf if value > 0 else -math.inf
    if math.isnan(value) or value < 0 or (value == 0 and not zero):
        raise invalid_time(option, f"{option}={value!r}: a time must not be negative.")
    if value > DURATION_MAX_S:
        raise invalid_time(
            option, f"{option}={value!r} is more than ten years: the unit is seconds."
        )
    return float(value)


def _check(options: TaskOptions) -> None:
    check_name("queue", options.queue)
    check_choice("priority", options.priority, PRIORITIES)
    check_choice("on_full", options.on_full, ON_FULL)
    check_choice("on_duplicate", options.on_duplicate, ON_DUPLICATE)
    if not isinstance(options.force, bool):
        raise InvalidOption(f"force={options.force!r}: use True or False.", option="force")
    _check_times(options)
    _check_routing(options)
    if options.max_attempts is not None:
        whole("max_attempts", options.max_attempts, 1, ATTEMPTS_MAX)
    backoff: object = options.backoff
    if isinstance(backoff, str) or not (backoff is None or hasattr(backoff, "encode")):
        raise InvalidOption(f"backoff={backoff!r}: give a coordq.Backoff.", option="backoff")
    if options.id is not None:
        _check_id(options.id)
    _check_headers(options.headers)
    if options.limits != () or options.cost != 1 or options.cost is True:
        check_limits(options.limits, options.cost)
    if options.budget is not None:
        check_units("budget", options.budget)


def _check_id(given: object) -> None:
    task_id = as_id(given)
    if isinstance(task_id, str) and is_id(task_id):
        return
    advice = "make ids with coordq.new_id()"
    if is_uuid(given):
        advice = (
            "make the UUID with coordq.new_uuid(), since an id contains its time and its shard. To"
            " enqueue a task once for a key of your own, use unique="
        )
    raise InvalidOption(f"id={given!r}: {advice}.", option="id")


def _check_times(options: TaskOptions) -> None:
    for name in DURATION_OPTIONS:
        value = getattr(options, name)
        if value is not None or name != "result_ttl":
            to_seconds(name, value)
            # Kept as seconds, since "0s" would count as a time that is set.
            object.__setattr__(options, name, as_seconds(value))
    if options.at is not None:
        to_unix_ms(options.at)
        if options.delay:
            raise InvalidOption(
                "the start is given twice, by delay and by at: use one.", option="at"
            )
    if options.unique_for and options.unique is None:
        raise InvalidOption("unique_for needs unique.", option="unique_for")
    _check_duplicates(options)
    key = options.unique
    if key is not None and (not isinstance(key, str) or not key):
        raise InvalidOption(f"unique={key!r}: give text that is not empty.", option="unique")


def _result_ttl(options: TaskOptions) -> int | None:
    ttl = options.result_ttl
    return None if ttl is None else math.ceil(to_seconds("result_ttl", ttl))


def _check_duplicates(options: TaskOptions) -> None:
    mode = options.on_duplicate
    if options.unique is None:
        return
    if mode == "throttle" and not options.unique_for:
        raise InvalidOption("on_duplicate='throttle' needs unique_for.", option="unique_for")
    if mode == "debounce" and not options.delay:
        raise InvalidOption("on_duplicate='debounce' needs delay.", option="delay")
    if mode == "keep-last" and options.unique_for:
        raise InvalidOption(
            "on_duplicate='keep-last' holds the key until the task ends: leave out unique_for.",
            option="unique_for",
        )


def _check_routing(options: TaskOptions) -> None:
    if options.role != "":
        check_name("role", options.role)
    if options.tenant is not None:
        check_name("tenant", options.tenant)
    capabilities: object = options.capabilities
    if not isinstance(capabilities, tuple | list | set | frozenset):
        raise InvalidOption(
            f"capabilities={capabilities!r}: give a collection of names.", option="capabilities"
        )
    if len(capabilities) > CAPABILITIES_MAX:
        raise InvalidOption(
            f"{len(capabilities)} capabilities: at most {CAPABILITIES_MAX} may be required.",
            option="capabilities",
        )
    for capability in capabilities:
        check_name("capability", capability)


def _check_headers(headers: object) -> None:
    if headers is None:
        return
    if not isinstance(headers, Mapping) or not all(
        isinstance(key, str) and isinstance(value, str) for key, value in headers.items()
    ):
        raise InvalidOption("headers: give a mapping of text to text.", option="headers")
    try:
        "".join([*headers, *headers.values()]).encode()
    except UnicodeEncodeError as error:
        raise InvalidOption(
            "headers hold half a surrogate pair, which is not Unicode.", option="headers"
        ) from error
    size = sum(len(key) + len(value) for key, value in headers.items())
    if size > HEADERS_MAX or len(write_headers(dict(headers))) > 4 * HEADERS_MAX:
        size_limit = f"{HEADERS_MAX} characters, or {4 * HEADERS_MAX} bytes as percent-encoded JSON"
        raise InvalidOption(
            f"headers hold over {size_limit}. Use arguments instead.", option="headers"
        )


def to_unix_ms(at: object, option: str = "at") -> int:
    """Converts a point in time to milliseconds since 1970. Raises InvalidOption (invalid-time)."""
    if isinstance(at, datetime):
        if at.tzinfo is None:
            advice = "use datetime.now(timezone.utc) or astimezone()"
            raise invalid_time(option, f"{option}={at!r} has no time zone: {advice}.")
        at = at.timestamp()
    if not is_number(at, 0, 2**33):
        raise invalid_time(
            option, f"{option}={at!r}: give seconds since 1970, or in Python an aware datetime."
        )
    return int(at * 1000)


def unique_digest(name: str, key: str, tenant: str | None = None) -> str:
    """Returns the 22 characters that Redis stores for a unique key of tasks called `name`."""
    # A key with a NUL gets a prefix even without a tenant, or it could pose as a tenant's key.
    if tenant or "\0" in key:
        key = f"{tenant or ''}\0{key}"
    text = f"{name}\0{key}".encode(errors="surrogatepass")
    return hashlib.blake2b(text, digest_size=11).hexdigest()


DEFAULTS: Final = TaskOptions()
UNDECLARED: Final = "_undeclared"
"""Marks the options of a call whose task is not in the catalog. Its value is a `GivenOptions`."""


class GivenOptions(tuple[str, ...]):
    """The names of the options that a call gave, which the declared ones must not replace."""

    __slots__ = ()


class GivenOptionsMaybeOrdered(GivenOptions):
    """Marks an undeclared task that may turn out to be ordered, and so must be on shard 0."""

    __slots__ = ()


class FunctionName(str):
    """The name in a call of a task function, which has its declared options already."""

    __slots__ = ()


def is_by_name(name: object) -> bool:
    """Returns whether a call with this name needs the catalog for its declared options."""
    if not isinstance(name, str) or isinstance(name, FunctionName):
        return False
    return not name.startswith(RESERVED)


def merge_options(declared: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the declared options, overridden by those of a call. Headers are merged by name."""
    merged = {**declared, **given}
    if declared.get("headers") and isinstance(given.get("headers"), Mapping):
        merged["headers"] = {**declared["headers"], **given["headers"]}
    if given.get("at") is not None and "delay" not in given:
        merged.pop("delay", None)
    if merged.get("unique") is None and "unique_for" not in given:
        merged.pop("unique_for", None)
    return merged


def current_tenant() -> str:
    """Returns the tenant of the handler that runs in this context, or "" if there is none."""
    claims = current_claims.get()
    if not claims:
        return ""
    specs = [getattr(claim, "spec", None) for claim in claims]  # a listener's claim has none
    tenants: set[str] = {getattr(spec, "tenant", "") for spec in specs}
    return tenants.pop() if len(tenants) == 1 else ""  # a batch may have several


def with_tenant(options: Mapping[str, Any], inherited: str) -> Mapping[str, Any]:
    """Returns options with the tenant of the handler that starts the task, unless they name one.

    This comes before the task's keys are made, because they depend on the tenant.
    """
    if inherited and options.get("tenant") is None:
        return {**options, "tenant": inherited}
    return options


def without_shedding(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the options for a task with parents. It takes its room later, so it sheds nothing."""
    return {**options, "on_full": "reject"} if options.get("on_full") == "shed" else options


def warn_of_dropped_limits(
    task_name: str, declared: Mapping[str, Any], given: Mapping[str, Any]
) -> None:
    """Warns if the limits of a call leave out a declared one, or expect to be filled.

    An empty list is no mistake.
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
    """Returns the ids of tasks or handles, each once. Raises InvalidOption."""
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
    """Returns options whose `depends_on` is a list of ids. An empty one is left out."""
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
    return value.encode() if name == "backoff" and value is not None else value


def options_from_json(options: Mapping[str, Any]) -> dict[str, Any]:
    """Reverses `options_to_json`."""
    converted = dict(options)
    if isinstance(converted.get("backoff"), str):
        from coordq.work.tasks.backoff import Backoff

        converted["backoff"] = Backoff.decode(converted["backoff"])
    for name in ("capabilities", "limits"):
        if isinstance(converted.get(name), list):
            converted[name] = tuple(converted[name])
    return converted


@dataclass(frozen=True)
class TaskTemplate:
    """What tasks of the same name and options have in common, ready to be sent."""

    spec: TaskSpec
    spec_line: str
    """The line of the record that holds the options."""
    delay: str
    on_full: str
    on_full_timeout_s: float
    reject_duplicate: bool
    """Whether a duplicate is refused, instead of returned."""
    force: bool = False
    """Whether it is enqueued even while the fleet is read-only."""
    on_duplicate: str = ""
    """What happens to a waiting task when another comes with its unique key."""
    may_be_ordered: bool = False
    """Whether a later declaration may give it an ordered key, which needs the limits' shard."""

    def with_spec(self, spec: TaskSpec) -> TaskTemplate:
        """Returns this template with another spec."""
        return replace(self, spec=spec, spec_line=write_spec(spec))

    def for_child_of(self, parent: str, inherits: TaskSpec) -> TaskTemplate:
        """Returns a copy for a task that `parent` spawns.

        Args:
            inherits: The parent's spec.
        """
        owners = inherits.budget_owners(parent)
        spec = replace(self.spec, parent=parent, inherited_budgets=owners)
        line = self.spec_line
        line += f" {OPTION.INHERITED_BUDGETS}={','.join(owners)}" if owners else ""
        return replace(self, spec=spec, spec_line=f"{line} S={parent}")

    def line_with_trace(self) -> str:
        """`spec_line` with the current trace context, unless its headers have one."""
        context = tracing.current_context()
        headers = self.spec.headers
        if not context or "traceparent" in headers:
            return self.spec_line
        others = [word for word in self.spec_line.split(" ") if not word.startswith("h=")]
        return " ".join([*others, f"h={write_headers({**context, **headers})}"])

    @cached_property
    def is_order_sensitive(self) -> bool:
        """Whether it has a unique key, or may have an ordered one now or once it is declared."""
        spec = self.spec
        is_undeclared = spec.given_options is not None
        return bool(spec.unique or spec.limits or spec.limit_templates or is_undeclared)

    @cached_property
    def group_args(self) -> tuple[str, ...]:
        """The arguments of tasks/enqueue that describe a group of tasks, without their number."""
        spec = self.spec
        return (
            self.spec_line,
            spec.queue,
            spec.ready_list,
            str(self.delay),
            str(spec.expires_ms),
            str(spec.total_timeout_ms),
            spec.unique + self.on_duplicate,
        )


def template_of_call(name: str, options: Mapping[str, Any]) -> TaskTemplate:
    """Checks options, which may have the mark `UNDECLARED`, and makes their template."""
    mark = options.get(UNDECLARED)
    if not isinstance(mark, GivenOptions):
        return make_template(name, DEFAULTS.merge(**options))
    unmarked = {option: value for option, value in options.items() if option != UNDECLARED}
    given = tuple(option for option in mark if option in NAMES)
    template = make_template(name, DEFAULTS.merge(**unmarked), given_options=given)
    return replace(template, may_be_ordered=isinstance(mark, GivenOptionsMaybeOrdered))


def make_template(
    name: str, options: TaskOptions, *, given_options: tuple[str, ...] | None = None
) -> TaskTemplate:
    """Makes the template for tasks called `name`. Raises InvalidInput (invalid-name)."""
    if callable(name):
        raise InvalidInput(
            f"{name!r:.80} is not the name of a task: give the name as text, or enqueue an "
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
        max_attempts=options.max_attempts or 0,
        result_ttl=_result_ttl(options),
        expires_ms=_ms(options.expires),
        total_timeout_ms=_ms(options.total_timeout),
        timeout_ms=_ms(options.timeout),
        estimate_ms=_ms(options.estimate),
        backoff=options.backoff,
        unique=unique,
        unique_ms=_ms(_unique_duration(options)),
        headers=dict(options.headers or {}),
        tenant=options.tenant or "",
        limits=_limit_slots(() if is_unfilled else options.limits, options.on_duplicate, unique),
        limit_templates=write_limit_templates(options.limits) if is_unfilled else "",
        cost=float(options.cost),
        budget=options.budget,
        given_options=given_options,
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


def _unique_duration(options: TaskOptions) -> Duration:
    if options.on_duplicate != "debounce" or options.unique is None or options.unique_for:
        return options.unique_for
    return min(DURATION_MAX_S, DEBOUNCE_DELAYS_MAX * to_seconds("delay", options.delay))


def _limit_slots(limits: tuple[str, ...], on_duplicate: str, unique: str) -> tuple[str, ...]:
    slots = tuple(encode_limit_name(limit) for limit in limits)
    if unique and on_duplicate == "keep-last":
        # The task that waits must not start while another one with its key is still running.
        return (*slots, f"{UNIQUE_KEY_LIMIT}:{unique}")
    return slots


def _ms(value: Duration) -> int:
    return math.ceil(to_seconds("time", value) * 1000)


def options_key(options: Mapping[str, Any]) -> tuple[Any, ...]:
    """Returns a key for caches, which is hashable if all values are."""
    # with the types, since 1 == True: an invalid value must not find a valid one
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
            cache_key = name, options_key(options)
            cached = self._by_options.get(cache_key)
        except TypeError:  # an option is not hashable, such as a mapping
            return template_of_call(name, options)
        return cached or self._remember(
            self._by_options, cache_key, template_of_call(name, options)
        )

    @staticmethod
    def _remember(cache: dict[Any, TaskTemplate], key: Any, template: TaskTemplate) -> TaskTemplate:
        if len(cache) >= _CACHE_MAX:
            cache.clear()
        cache[key] = template
        return template
