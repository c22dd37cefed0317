"""Encodes and parses the "spec line": the second line of a task's record, with its options.

The line is `<queue> <name>`, followed by one field `<letter>=<value>` for each option that is not
the default. `coordq.engine.codes.OPTION` names and explains the letters.

`write_spec` is not the only writer: flows (`work/flows/encoding.py`), plans and Lua scripts append
options to its line. `TaskSpec` has no field for some of them, such as `OPTION.CALLBACK` and
`OPTION.PLAN`. Parsing and re-encoding a line would lose those options, so never use the result to
overwrite the stored line.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote, unquote

from coordq.base.ids import is_id
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import check_shape, read_ms
from coordq.base.wording import format_decimal
from coordq.engine.codes import OPTION
from coordq.work.tasks.options.table import PRIORITIES, STORED, STORED_DURATIONS
from coordq.work.tasks.options.values import ASSIGNEE_PREFIX
from coordq.work.values.headers import write_headers

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim
    from coordq.work.tasks.options.backoff import Backoff

_FLOW_OPTION: Final = f" {OPTION.FLOW}=".encode()
LETTERS: Final = tuple(letter for name, letter in vars(OPTION).items() if name.isupper())
"""The letters of all options, in the order of their fields in a spec line."""
NORMAL: Final = PRIORITIES.index("normal")
MAX_ATTEMPTS: Final = 9
"""The default attempt limit. With the default backoff, the last attempt starts after 127-255 s."""
DEPENDS_ON_MAX: Final = 100
"""The maximum number of dependency IDs stored in a record. The full count is kept separately."""


@dataclass(frozen=True, slots=True)
class TaskSpec:
    """The options of a task, as its record holds them."""

    queue: str
    name: str
    priority: str = "normal"
    role: str = ""
    capabilities: tuple[str, ...] = ()
    max_attempts: int = 0
    """The attempt limit. 0 means the handler's declared limit, or else MAX_ATTEMPTS."""
    result_ttl: int | None = None
    """How long the result is kept, in seconds. None means 600, or a day if the task has steps."""
    expires_ms: int = 0
    total_timeout_ms: int = 0
    timeout_ms: int = 0
    """The time limit for one run. 0 means no limit."""
    backoff: Backoff | None = None
    """The retry policy. None means the handler's declared policy, or else the default."""
    unique: str = ""
    unique_ms: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    schedule: str = ""
    """The name of the schedule that enqueued the task, if any."""
    occurrence_ms: int = 0
    """The time of the schedule occurrence that the task is for, or 0 if triggered manually."""
    tenant: str = ""
    """The tenant that the task belongs to, if any."""
    limits: tuple[str, ...] = ()
    """The limits that the task names explicitly, with percent-encoded keys."""
    limit_templates: str = ""
    """The encoded limits whose keys still have placeholders, such as `api:{user_id}`.

    The worker that claims the task fills them in from the arguments, and stores them as `limits`.
    """
    cost: float = 1
    """The units that the task takes from quotas."""
    budget: float | None = None
    """The budget given at enqueue time. `client.tasks.budgets` returns the current cap."""
    inherited_budgets: tuple[str, ...] = ()
    """The IDs of the other tasks whose budgets this task counts against, outermost first."""
    job: str = ""
    """The ID of the job that the task has joined, if any. See `job_id`."""
    is_clean_up: bool = False
    """Whether a clean-up step has caused the task, which then runs even if its job is cancelled."""
    delivery: str = ""
    """For the task of a durable listener, its encoded message. See `OPTION.DELIVERY`."""
    flow: str = ""
    """The ID of the task's flow, if any."""
    edges: tuple[str, ...] = ()
    """The edges to dependent tasks (see lua/flows/lib/edge_rules.lua).

    Long edge lists are stored in a separate key.
    """
    conditions: tuple[str, ...] = ()
    """The conditions on the flow edges that leave this task, as JSON expression trees.

    Only the conditions that were known when the task was created are included.
    """
    fallback: str = ""
    """The id of the task that runs if this one fails with no retries left."""
    fallback_for: str = ""
    """If this task is a fallback, the ID of the task that it replaces."""
    delay_ms: int = 0
    """How long the task waits to start after its dependencies have ended."""
    waits_for: str = ""
    """What a flow node waits for: `a` (approval), `s:<signal>` or `t` (timer).

    Set only for nodes that have no handler.
    """
    depends_on: tuple[str, ...] = ()
    """The IDs of the task's dependencies, for a task outside a flow."""
    estimate_ms: int = 0
    """How long a run is expected to take, or 0 if unknown."""
    max_crashes: int = 0
    """The number of worker crashes that make the task a dead letter. 0 means CRASHES.MAX."""
    parent: str = ""
    """The ID of the task that spawned this task, if any."""
    message_chain: str = ""
    """The encoded MessageChain, if a message listener caused this task.

    Messages that the task sends continue that chain's hop count instead of starting a new one.
    """
    depth: int = 0
    """The spawn depth: 1 for a child, 2 for a grandchild. A detached child starts again at 0."""
    given_options: tuple[str, ...] | None = None
    """The names of the options passed at enqueue, if the task was not in the catalog then.

    The options in `@agent.task` are applied later, and must not override the options named here.
    Once they have been applied, this field is None.
    """
    partly_declared: tuple[str, ...] | None = None
    """The names of the options that the caller set, if the declared options are half applied.

    If a task is enqueued before it is in the catalog, the options in `@agent.task` are applied
    later, in two stages. Redis applies most of them. A worker then applies the unique key and the
    delay. This field is set only between those stages.
    """
    own_headers: dict[str, str] | None = None
    """The headers set on a flow node itself, as opposed to those inherited from its flow.

    Headers from `@agent.task` override the flow's headers, but not the node's own. If the task is
    not in the catalog yet, that merge has to happen later, so the node's own headers are recorded
    here. In all other cases this is None.
    """
    mapped_route: str = ""
    """For a flow node that maps a task over a result, the `route` of that task.

    It is set only if that task is not in the catalog yet. Once the task is declared, the node moves
    to the task's queue.
    """
    assignee: str = ""
    """The only agent that may run the task. "" means any matching agent."""
    plan_tasks: tuple[str, ...] = ()
    """`<plan>@<task_id>` for each plan item that the task belongs to, outermost first."""

    def job_id(self, task_id: str) -> str:
        """Returns the ID of the job of the task with this spec.

        A task that no handler has caused starts a job. So does a flow, for all of its nodes.
        """
        return self.job or self.flow or task_id

    def budget_owners(self, task_id: str) -> tuple[str, ...]:
        """Returns ids of all tasks whose budgets the task with this spec counts against."""
        return self.inherited_budgets + (() if self.budget is None else (task_id,))

    def shown_options(self) -> dict[str, Any]:
        """Returns the options to display, which `table.py` marks as `shown`.

        An option that is not set has the value None.
        """
        return {one.field: getattr(self, one.field) or None for one in STORED.values() if one.shown}

    @property
    def route(self) -> str:
        """The string by which workers select the task.

        It consists of the task name and any required role, capabilities or assignee.
        """
        return route(self.name, self.role, self.capabilities, self.assignee)

    @property
    def ready_list(self) -> str:
        """The name of the task's ready list within its queue: `<priority><route>[~<tenant>]`."""
        line = f"{PRIORITIES.index(self.priority)}{self.route}"
        return f"{line}~{self.tenant}" if self.tenant else line


class MessageChain(NamedTuple):
    """A summary of the messages that led to a handler, where each message caused the next.

    The fields are taken from the last `Message` in that chain.
    """

    channel: str
    hops: int
    via: str
    repliers: str
    """The listeners that replied in this chain, as space-separated `agent/group` names.

    The last name is the listener that received the latest message.
    """

    @classmethod
    def of(cls, claims: Sequence[CurrentClaim]) -> MessageChain | None:
        """Returns the chain of messages that led to the handler with these claims, if any."""
        for claim in claims:
            if message := claim.message:
                repliers = f"{message.repliers} {claim.replier}"
                return cls(message.channel, message.hops, message.via, repliers)
        # A batch handler has several claims. Its tasks may come from different message chains, so
        # no chain applies.
        if len(claims) != 1 or not claims[0].spec.message_chain:
            return None
        channel, hops, via, repliers = map(unquote, claims[0].spec.message_chain.split(","))
        return cls(channel, int(hops), via, repliers)

    def encode(self) -> str:
        """Returns the value for `TaskSpec.message_chain`."""
        return ",".join(quote(str(part)) for part in self)


def requirement(role: str, capabilities: tuple[str, ...], assignee: str = "") -> str:
    """Encodes a requirement as `role+capability+...+only-for:assignee`, or "" if there is none."""
    required = "+".join((role, *sorted(capabilities))) if capabilities else role
    return f"{required}+{ASSIGNEE_PREFIX}{assignee}" if assignee else required


def read_requirement(text: str) -> tuple[str, tuple[str, ...], str]:
    """Reverses `requirement`: returns the role, the capabilities and the assignee."""
    abilities, _, assignee = text.partition(f"+{ASSIGNEE_PREFIX}")
    role, *capabilities = abilities.split("+")
    return role, tuple(capabilities), assignee


def route(name: str, role: str = "", capabilities: tuple[str, ...] = (), assignee: str = "") -> str:
    """Returns a task's route, such as `review`, or `review@editor` if it requires a role."""
    required = requirement(role, capabilities, assignee)
    return f"{name}@{required}" if required else name


def write_spec(spec: TaskSpec) -> str:
    """Encodes a TaskSpec as a spec line."""
    options = {
        OPTION.PRIORITY: "" if spec.priority == "normal" else str(PRIORITIES.index(spec.priority)),
        OPTION.REQUIREMENT: requirement(spec.role, spec.capabilities, spec.assignee),
        OPTION.MAX_ATTEMPTS: str(spec.max_attempts or ""),
        OPTION.MAX_CRASHES: str(spec.max_crashes or ""),
        OPTION.RESULT_TTL: "" if spec.result_ttl is None else str(spec.result_ttl),
        OPTION.BACKOFF: write_backoff(spec.backoff) if spec.backoff else "",
        OPTION.UNIQUE: spec.unique,
        OPTION.HEADERS: write_headers(spec.headers) if spec.headers else "",
        OPTION.SCHEDULE: f"{spec.schedule}@{spec.occurrence_ms}" if spec.schedule else "",
        OPTION.TENANT: spec.tenant,
        OPTION.LIMITS: ",".join(spec.limits),
        OPTION.LIMIT_TEMPLATES: spec.limit_templates,
        OPTION.COST: "" if spec.cost == 1 else format_decimal(spec.cost),
        OPTION.BUDGET: "" if spec.budget is None else format_decimal(spec.budget),
        OPTION.INHERITED_BUDGETS: ",".join(spec.inherited_budgets),
        OPTION.JOB: spec.job,
        OPTION.IS_CLEAN_UP: "1" if spec.is_clean_up else "",
        OPTION.DELIVERY: spec.delivery,
        OPTION.FLOW: spec.flow,
        OPTION.EDGES: ",".join(spec.edges),
        OPTION.CONDITIONS: quote("\n".join(spec.conditions)),
        OPTION.FALLBACK: spec.fallback,
        OPTION.FALLBACK_FOR: spec.fallback_for,
        OPTION.DELAY_AFTER_PARENTS: str(spec.delay_ms or ""),
        OPTION.WAITS_FOR: quote(spec.waits_for, safe=":"),
        OPTION.DEPENDS_ON: ",".join(spec.depends_on),
        OPTION.SPAWNED_BY: spec.parent,
        OPTION.MESSAGE_CHAIN: spec.message_chain,
        OPTION.DEPTH: str(spec.depth or ""),
        OPTION.PLAN_TASKS: ",".join(spec.plan_tasks),
        OPTION.MAPPED_ROUTE: spec.mapped_route,
        OPTION.OWN_HEADERS: "" if spec.own_headers is None else write_headers(spec.own_headers),
        OPTION.PARTLY_DECLARED: _write_names(spec.partly_declared),
        OPTION.UNDECLARED: _write_names(spec.given_options),
    }
    for _name, spec_field, letter in STORED_DURATIONS:
        if duration_ms := getattr(spec, spec_field):
            options[letter] = str(duration_ms)
    fields = [f"{letter}={options[letter]}" for letter in filter(options.get, LETTERS)]
    return " ".join([f"{spec.queue} {spec.name}", *fields])


def read_spec(line: bytes) -> TaskSpec:
    """Parses a spec line. Raises one of READ_ERRORS if it is malformed."""
    # Do not cache the spec line of a flow node. It contains IDs, so the same line rarely recurs.
    return _parse(line) if _FLOW_OPTION in line else _parse_cached(line)


def _parse(line: bytes) -> TaskSpec:
    queue, name, *option_words = line.decode().split(" ")
    options = dict(option.split("=", 1) for option in option_words)
    role, capabilities, assignee = read_requirement(options.get(OPTION.REQUIREMENT, ""))
    schedule, _, occurrence = options.get(OPTION.SCHEDULE, "").partition("@")
    cost = options.get(OPTION.COST)
    budget = options.get(OPTION.BUDGET)
    budget_owners = options.get(OPTION.INHERITED_BUDGETS, "").split(",")
    conditions = options.get(OPTION.CONDITIONS)
    own_headers = options.get(OPTION.OWN_HEADERS)
    durations_ms: dict[str, Any] = {
        spec_field: read_ms(options[letter])
        for _name, spec_field, letter in STORED_DURATIONS
        if letter in options
    }
    return TaskSpec(
        queue=queue,
        name=name,
        priority=PRIORITIES[int(options.get(OPTION.PRIORITY, NORMAL))],
        role=role,
        capabilities=capabilities,
        assignee=assignee,
        max_attempts=int(options.get(OPTION.MAX_ATTEMPTS, 0)),
        max_crashes=int(options.get(OPTION.MAX_CRASHES, 0)),
        result_ttl=int(options[OPTION.RESULT_TTL]) if OPTION.RESULT_TTL in options else None,
        backoff=_backoff(options.get(OPTION.BACKOFF)),
        unique=options.get(OPTION.UNIQUE, ""),
        headers=_headers(options[OPTION.HEADERS]) if OPTION.HEADERS in options else {},
        schedule=schedule,
        occurrence_ms=read_ms(occurrence or 0),
        tenant=options.get(OPTION.TENANT, ""),
        limits=tuple(filter(None, options.get(OPTION.LIMITS, "").split(","))),
        limit_templates=options.get(OPTION.LIMIT_TEMPLATES, ""),
        cost=1.0 if cost is None else check_shape(float(cost), float),
        budget=None if budget is None else check_shape(float(budget), float),
        inherited_budgets=tuple(filter(is_id, budget_owners)),
        job=job if is_id(job := options.get(OPTION.JOB, "")) else "",
        is_clean_up=OPTION.IS_CLEAN_UP in options,
        delivery=options.get(OPTION.DELIVERY, ""),
        flow=options.get(OPTION.FLOW, ""),
        edges=tuple(filter(None, options.get(OPTION.EDGES, "").split(","))),
        conditions=() if conditions is None else tuple(unquote(conditions).split("\n")),
        fallback=options.get(OPTION.FALLBACK, ""),
        fallback_for=options.get(OPTION.FALLBACK_FOR, ""),
        delay_ms=read_ms(options.get(OPTION.DELAY_AFTER_PARENTS, 0)),
        waits_for=unquote(options.get(OPTION.WAITS_FOR, "")),
        depends_on=tuple(filter(None, options.get(OPTION.DEPENDS_ON, "").split(","))),
        parent=options.get(OPTION.SPAWNED_BY, ""),
        message_chain=options.get(OPTION.MESSAGE_CHAIN, ""),
        depth=int(options.get(OPTION.DEPTH, 0)),
        plan_tasks=tuple(filter(None, options.get(OPTION.PLAN_TASKS, "").split(","))),
        mapped_route=options.get(OPTION.MAPPED_ROUTE, ""),
        given_options=_read_names(options.get(OPTION.UNDECLARED)),
        own_headers=None if own_headers is None else _headers(own_headers),
        partly_declared=_read_names(options.get(OPTION.PARTLY_DECLARED)),
        **durations_ms,
    )


_parse_cached = lru_cache(maxsize=4096)(_parse)


def _write_names(names: tuple[str, ...] | None) -> str:
    return "" if names is None else ",".join(names) or "-"


def _read_names(token: str | None) -> tuple[str, ...] | None:
    return None if token is None else tuple(filter(None, token.strip("-").split(",")))


def _headers(token: str) -> dict[str, str]:
    return dict(check_shape(read_json(unquote(token)), {str: str}))


def write_backoff(backoff: Backoff) -> str:
    """Encodes a backoff. The import is lazy because most tasks have no backoff."""
    from coordq.work.tasks.options.backoff import encode_backoff

    return encode_backoff(backoff)


def _backoff(token: str | None) -> Backoff | None:
    if not token:
        return None
    from coordq.work.tasks.options.backoff import decode_backoff

    return decode_backoff(token)


def envelope_of(spec: TaskSpec) -> dict[str, Any]:
    """Returns the fields of a durable listener's message, or {} for any other task."""
    return read_json(unquote(spec.delivery.rpartition(",")[2])) if spec.delivery else {}
