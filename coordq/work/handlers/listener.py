"""Listeners: functions of an agent that are called for messages.

    @agent.on("orders.*")
    async def restock(order_id: int, amount: int = 1) -> None: ...

    @agent.on()                      # the agent's own mailbox, and broadcasts
    async def read(ctx: Context, body: str) -> str: ...

The fields of a message's body are the arguments. Fields without a parameter are ignored, since
other handlers may need them. A parameter named `body` takes the whole body, whatever it is. A
listener's only parameter also takes the whole body if its type is a model, unless the body contains
the model under that parameter's name. If the message is a request, the result is the reply.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Protocol, TypedDict

from pydantic_core import from_json

from coordq.base.durations import Duration
from coordq.base.names import check_name
from coordq.base.number_validation import whole
from coordq.errors import InvalidArguments, InvalidInput, invalid_agent, is_error
from coordq.work.handlers.decorated import named_layer, original_of
from coordq.work.handlers.handler import Handler
from coordq.work.handlers.topics import check_pattern
from coordq.work.tasks.options.model import DEFAULTS
from coordq.work.tasks.options.spec import MAX_ATTEMPTS
from coordq.work.tasks.options.values import to_seconds
from coordq.work.values.model_values import has_model_type
from coordq.work.values.value_details import WHOLE, restore_one

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent

BODY_PARAMETER: Final = "body"
"""The parameter that takes the whole body of a message."""
VISIBILITY_S: Final = 30.0
MAILBOX_DELIVERIES: Final = 5
"""The default `max_deliveries` for a mailbox.

It is lower than a task's default number of attempts, because the sender may be waiting for a reply.
"""
CONCURRENCY_MAX: Final = 1000
DELIVERIES_MAX: Final = 1000
_PLAIN_ONLY: Final = {
    "max_deliveries": "its task is retried instead, so use max_attempts=",
    "concurrency": "use limits=, or ordered=True for one message at a time",
    "fanout": "any worker may run its task",
}


class ListenerTaskOptions(TypedDict, total=False):
    """The options of tasks that `@agent.on(durable=True)` takes."""

    queue: str
    priority: str
    limits: Sequence[str]
    cost: float
    budget: float
    max_attempts: int
    total_timeout: Duration
    result_ttl: Duration


class Listener(Handler):
    """A handler for messages, created by `Agent.on`."""

    handles_messages = True

    def __init__(
        self,
        agent: Agent,
        fn: Any,
        *,
        patterns: Any = None,
        kind: Any = "",
        group: Any = None,
        fanout: Any = False,
        ordered: Any = False,
        durable: Any = False,
        detached: Any = False,
        concurrency: Any = None,
        visibility: Any = None,
        max_deliveries: Any = None,
        timeout: Any = 0,
        backoff: Any = None,
        **handler_settings: Any,
    ) -> None:
        settings = {"visibility": visibility, "max_deliveries": max_deliveries, "ordered": ordered}
        self.explicit_settings = {option: value for option, value in settings.items() if value}
        """The consumer group settings that were passed explicitly to `Agent.on`."""
        visibility = VISIBILITY_S if visibility is None else visibility
        if max_deliveries is None:
            max_deliveries = MAX_ATTEMPTS if patterns else MAILBOX_DELIVERIES
        self.function_name: str = named_layer(fn).__name__
        # Each `@agent.on` decorator on a function creates its own listener. Count the function's
        # earlier listeners, so that this listener gets a distinct name, such as "restock.2".
        original = original_of(fn)
        earlier = sum(
            other.original == original and other.function_name == self.function_name
            for other in agent.listeners.values()
        )
        suffix = f".{earlier + 1}" if earlier else ""
        max_attempts = whole("max_deliveries", max_deliveries, 1, DELIVERIES_MAX)
        super().__init__(
            agent,
            fn,
            name=f"@{agent.name}.{self.function_name}{suffix}",
            options=DEFAULTS.merge(max_attempts=max_attempts, timeout=timeout, backoff=backoff),
            **handler_settings,
        )
        self.patterns = _check_patterns(patterns)
        """The subscribed topic patterns. Empty for a listener to the mailbox and broadcasts."""
        self.kind: str = check_name("kind", kind) if kind else ""
        """The kind of mailbox messages to handle.

        An empty string matches every kind that has no listener of its own.
        """
        self.fanout = _check_flag("fanout", fanout)
        """Whether every worker process gets each message, instead of only one."""
        self.durable = _check_flag("durable", durable)
        self.detached = _check_flag("detached", detached)
        """Whether the listener stays out of the jobs and budgets of its senders."""
        self.ordered = _check_flag("ordered", ordered)
        self.task_name = f"{agent.name}.{self.function_name}{suffix}"
        self.task: Handler | None = None
        """The handler of a durable listener's tasks. `Agent.on` sets it."""
        self.group = self._group(group)
        self.concurrency = (
            None if concurrency is None else whole("concurrency", concurrency, 1, CONCURRENCY_MAX)
        )
        """The maximum number of messages handled at once per process, or None for no limit."""
        self.visibility_s = to_seconds("visibility_timeout", visibility, zero=False)
        self.max_deliveries: int = max_deliveries
        self.signature.ignores_extra = True
        shape = self.signature.shape
        if shape.variadic:
            raise InvalidInput(
                f"*{shape.variadic} would get none of the fields of a message: name the "
                f"parameters, or call one {BODY_PARAMETER!r}"
            )
        self._takes_body = any(parameter.name == BODY_PARAMETER for parameter in shape.parameters)
        self._takes_nothing = not shape.parameters and shape.extra is inspect.Parameter.empty
        self.bind_json = self._bind_body

    @property
    def reads_mailbox(self) -> bool:
        """Whether the listener reads the agent's mailbox instead of topics."""
        return not self.patterns

    def _group(self, group: Any) -> str:
        """Returns the consumer group name. All mailbox listeners of an agent share one group."""
        if self.reads_mailbox:
            if group is not None or self.fanout:
                raise InvalidInput(
                    "group= and fanout= need a pattern; a mailbox belongs to its agent"
                )
            return f"@{self.agent.name}"
        if self.kind:
            raise InvalidInput("kind= is only for the mailbox; use a topic of its own instead")
        default = f"{self.agent.name}.{self.function_name}"
        return check_name("group", default if group is None else group)

    def _bind_body(self, body: bytes) -> dict[str, Any]:
        """Validates the body of a message as arguments. Raises InvalidArguments."""
        if self._takes_nothing:
            return {}
        if parameter := self._parameter_for_whole(body):
            return self.signature.bind_json(_as_field(parameter, body))
        try:
            return self.signature.bind_json(body)
        except InvalidArguments as error:
            if body.lstrip().startswith(b"{"):
                if not self.signature.parameters.keys().isdisjoint(from_json(body)):
                    raise
                raise InvalidArguments(
                    f"{error.message} To get the whole message, and not one of its fields, name "
                    f"the parameter {BODY_PARAMETER!r}.",
                    **error.facts,
                ) from None
            raise InvalidArguments(
                f"{self.name} takes fields of a message, but its body is not a JSON object: a "
                f"parameter named {BODY_PARAMETER!r} takes any body."
            ) from None

    def task_arguments(self, body: bytes) -> tuple[dict[str, Any], str]:
        """Returns the arguments of the task for a body, and the argument that has the whole body.

        That name is "" if the arguments are the body's fields.
        """
        value = from_json(body)
        name = self._parameter_for_whole(body)
        if not name and not isinstance(value, dict):
            name = BODY_PARAMETER
        return ({name: value} if name else value), name

    def _parameter_for_whole(self, body: bytes) -> str:
        """Returns the name of the parameter that receives the whole message body.

        Returns "" if the body's fields are passed as separate arguments instead.
        """
        if self._takes_body:
            return BODY_PARAMETER
        name = self._model_parameter
        if not name:
            return ""
        fields = from_json(body)
        # The body may be the model itself, or may hold the model under the parameter's name. For
        # example, take a parameter named `event`. In {"event": {...}}, the inner object is the
        # model. In {"event": "created"}, the whole body is the model, because a string cannot be a
        # model.
        value = fields.get(name, "") if isinstance(fields, dict) else ""
        has_field = not isinstance(value, str | int | float)
        return "" if has_field else name

    @cached_property
    def _model_parameter(self) -> str:
        """The name of the listener's only parameter, if it is required and has a model type.

        For any other signature, this is "".
        """
        signature = self.signature
        signature.prepare()
        if len(signature.parameters) != 1 or signature.extra is not inspect.Parameter.empty:
            return ""
        ((name, hint),) = signature.parameters.items()
        return name if name in signature.required and has_model_type(hint) else ""

    def restore_details(self, arguments: dict[str, Any], args: bytes, header: str) -> None:
        """Restores the zones and unset fields in the `arguments` that were read from a body."""
        name = self._parameter_for_whole(args)
        if name in arguments:
            arguments[name] = restore_one(WHOLE, arguments[name], header)
        else:
            super().restore_details(arguments, args, header)

    def errors_in(self, args: bytes) -> list[Any]:
        """Returns pydantic's errors for a message's body, with their locations in the body."""
        parameter = self._parameter_for_whole(args)
        if not parameter:
            return super().errors_in(args)
        errors = super().errors_in(_as_field(parameter, args))
        return [{**error, "loc": error["loc"][1:]} for error in errors]

    def __repr__(self) -> str:
        topics = ", ".join(self.patterns) or "its mailbox"
        return f"<Listener {self.name} to {topics}>"


class ListenerTask(Handler):
    """The handler of a durable listener's tasks, whose arguments come from a message's body."""

    def restore_details(self, arguments: dict[str, Any], args: bytes, header: str) -> None:
        """Restores the details of a body. `header` begins with the argument that has all of it."""
        name = header.partition("{")[0]
        details = header.removeprefix(name)
        if name in arguments:
            arguments[name] = restore_one(WHOLE, arguments[name], details)
        else:
            super().restore_details(arguments, args, details)


def _as_field(name: str, body: bytes) -> bytes:
    return b'{"%b":%b}' % (name.encode(), body)


def make_listener(agent: Agent, fn: Any, options: Mapping[str, Any]) -> Listener:
    """Creates and validates a listener. Raises InvalidInput (invalid-agent)."""
    try:
        return Listener(agent, fn, **options)
    except InvalidInput as error:
        if is_error(error, "invalid-agent"):
            raise
        where = f"agent {agent.name!r}, listener {named_layer(fn).__name__!r}"
        raise invalid_agent(f"{where}: {error}") from error


def check_durable_options(durable: object, given: Mapping[str, Any]) -> None:
    """Raises InvalidInput for an option that does not apply to this kind of listener."""
    for option, value in given.items():
        if value is None or value is False:
            continue
        if durable and option in _PLAIN_ONLY:
            raise InvalidInput(f"{option}= is not for a durable listener: {_PLAIN_ONLY[option]}")
        if option in _PLAIN_ONLY:
            continue
        if option not in ListenerTaskOptions.__optional_keys__:
            raise InvalidInput(f"a listener has no option {option!r}")
        if not durable:
            raise InvalidInput(f"{option}= is an option of tasks, so it needs durable=True")


def _check_patterns(patterns: Any) -> tuple[str, ...]:
    if patterns is None:
        return ()
    listed = (patterns,) if isinstance(patterns, str) else patterns
    if not isinstance(listed, Sequence) or isinstance(listed, bytes):
        raise InvalidInput(
            f"{patterns!r:.80} is neither a pattern such as 'orders.*' nor a list of them"
        )
    if not listed:
        raise InvalidInput("the list of patterns is empty: for the mailbox, write @agent.on()")
    if any(isinstance(pattern, str) and pattern[:1] == "@" for pattern in listed):
        raise InvalidInput(f"{patterns!r:.80}: use @agent.on() for the mailbox of the agent")
    return tuple(check_pattern(pattern) for pattern in listed)


def _check_flag(option: str, value: Any) -> bool:
    if not isinstance(value, bool):
        raise InvalidInput(f"{option}={value!r}: use True or False")
    return value


class _KindProtocol(Protocol):
    @property
    def kind(self) -> str: ...


def find_listener[L: _KindProtocol](listeners: Collection[L], kind: str) -> L | None:
    """Returns the mailbox listener that handles messages of this `kind`.

    Falls back to a listener that declares no kind, or else returns None.
    """
    fallback = None
    for listener in listeners:
        if listener.kind == kind:
            return listener
        if not listener.kind:
            fallback = listener
    return fallback
