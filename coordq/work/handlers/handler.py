"""A handler, the function that runs tasks of one name, and the types of its decorator."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Concatenate,
    Final,
    Literal,
    ParamSpec,
    Protocol,
    TypeVar,
    overload,
)

from coordq.work.handlers.batch import Batch
from coordq.work.handlers.context import Context
from coordq.work.handlers.decorated import original_of
from coordq.work.handlers.key_fields import with_key_templates
from coordq.work.handlers.signature import Signature, make_caller
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.tasks import end_notices, secret_arguments
from coordq.work.tasks.backoff import Backoff
from coordq.work.tasks.calls.claim import Claim, choose_agent
from coordq.work.tasks.option_table import TaskOptions
from coordq.work.tasks.option_values import to_seconds

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.task_function import DeclaredTask

P = ParamSpec("P")
R = TypeVar("R")
A = TypeVar("A")

_DEFAULT_BACKOFF: Final = Backoff()


class TaskDecorator(Protocol):
    """The result of `@agent.task(...)`: it removes the context and async from the signature."""

    @overload
    def __call__(
        self, fn: Callable[Concatenate[Context[Any], P], Coroutine[Any, Any, R]], /
    ) -> DeclaredTask[P, R, Concatenate[Context[Any], P], Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> DeclaredTask[P, R, P, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(
        self, fn: Callable[Concatenate[Context[Any], P], R], /
    ) -> DeclaredTask[P, R, Concatenate[Context[Any], P], R]: ...
    @overload
    def __call__(self, fn: Callable[P, R], /) -> DeclaredTask[P, R, P, R]: ...


class BatchDecorator(Protocol):
    """The result of `@agent.task(batch=...)`: a producer passes and gets single entries."""

    @overload
    def __call__(
        self, fn: Callable[[Context[Any], list[A]], Coroutine[Any, Any, None]], /
    ) -> TaskFunction[[A], None]: ...
    @overload
    def __call__(
        self, fn: Callable[[list[A]], Coroutine[Any, Any, None]], /
    ) -> TaskFunction[[A], None]: ...
    @overload
    def __call__(
        self, fn: Callable[[Context[Any], list[A]], Coroutine[Any, Any, list[R] | None]], /
    ) -> TaskFunction[[A], R]: ...
    @overload
    def __call__(
        self, fn: Callable[[list[A]], Coroutine[Any, Any, list[R] | None]], /
    ) -> TaskFunction[[A], R]: ...
    @overload
    def __call__(
        self, fn: Callable[[Context[Any], list[A]], None], /
    ) -> TaskFunction[[A], None]: ...
    @overload
    def __call__(self, fn: Callable[[list[A]], None], /) -> TaskFunction[[A], None]: ...
    @overload
    def __call__(
        self, fn: Callable[[Context[Any], list[A]], list[R] | None], /
    ) -> TaskFunction[[A], R]: ...
    @overload
    def __call__(self, fn: Callable[[list[A]], list[R] | None], /) -> TaskFunction[[A], R]: ...
    @overload
    def __call__(self, fn: Callable[..., Any], /) -> TaskFunction[..., Any]: ...


Isolation = Literal["none", "process"]


class Handler:
    """The handler of an agent for tasks of one name.

    `options` are its defaults; those that a producer gave override them.
    """

    handles_messages: ClassVar[bool] = False
    """Whether it handles messages, not tasks."""

    def __init__(
        self,
        agent: Agent,
        fn: Callable[..., Any],
        *,
        name: str,
        options: TaskOptions,
        declared_options: Mapping[str, Any] | None = None,
        isolation: Isolation = "none",
        batch: Batch | None = None,
        retry_on: tuple[type[BaseException], ...] = (BaseException,),
        no_retry_on: tuple[type[Exception], ...] = (),
        names: Mapping[str, Any] | None = None,
        validate_by: str = "",
        check_hints: bool = True,
    ) -> None:
        self.agent = agent
        self.fn = fn
        self.original = original_of(fn)
        """The function behind the decorators of `fn`."""
        self.name = name
        self.options = options
        self.isolation = isolation
        self.batch = batch
        """How tasks are collected for one call; None: each has its own call."""
        self.retry_on = retry_on
        self.no_retry_on = no_retry_on
        self.validate_by = validate_by
        """The role of the agents that must accept a result; "": none."""
        self.hooks = agent.hooks
        self.signature = Signature(
            fn,
            task=name,
            always=agent.dependencies,
            names=names,
            batched=batch is not None,
            check_hints=check_hints,
        )
        # A `def` wrapper around an async function may block, so it runs in a thread, and what it
        # returns is awaited. But a function that awaits its context needs an async one.
        awaits_context = self.signature.shape.wants_context and _is_async(self.original)
        self.is_async = _is_async(fn) or awaits_context
        self.call = make_caller(self.signature.shape)
        """Calls `fn`. It takes the context, if `fn` wants it, and all other values by name."""
        self.declared_options = with_key_templates(
            declared_options or {}, self.signature, names or {}
        )
        """Those of `options` that the decorator or the agent names. Keys may be templates."""
        self.bind_json: Callable[[bytes], dict[str, Any]] = self.signature.bind_json
        """Reads and validates arguments. Raises InvalidArguments."""
        self.dump_result: Callable[[Any], bytes] = self.signature.dump_result
        """Writes a result as JSON. Raises InvalidInput (result-not-json)."""
        self.load_result: Callable[[Any], Any] = self.signature.load_result
        """Converts a result from JSON. Raises UnrecognizedData."""
        self.source = ""
        """The target that it was loaded from, such as `workers/echo.py`; set by the loader."""
        self.timeout_ms = round(to_seconds("timeout", options.timeout) * 1000)

    def prepare(self) -> None:
        """Compiles the type hints now. Raises InvalidInput (invalid-agent) for unusable ones."""
        self.signature.prepare()

    @property
    def backoff(self) -> Backoff:
        """The delay before the next attempt, unless the task has its own."""
        return self.options.backoff or _DEFAULT_BACKOFF

    def with_reserved_headers(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Returns a task's options with the headers that name its secrets and ask for `on_end`."""
        if self.hooks.has_end_hooks:
            options = end_notices.with_header(options, self.agent.name)
        return secret_arguments.with_header(options, self.signature.secret_names)

    def may_retry(self, error: BaseException) -> bool:
        """Returns whether a task may be tried again after this exception."""
        if isinstance(error, self.no_retry_on):
            return False
        return isinstance(error, self.retry_on)

    def errors_in(self, args: bytes) -> list[Any]:
        """Returns the errors of pydantic for which `bind_json` refuses arguments."""
        return self.signature.errors_in(args)

    def __repr__(self) -> str:
        return f"<Handler {self.name} of agent {self.agent.name}>"


def _is_async(fn: Callable[..., Any]) -> bool:
    """Returns whether `fn` is an async function, or an object with an async `__call__`."""
    return inspect.iscoroutinefunction(fn) or inspect.iscoroutinefunction(type(fn).__call__)


class HandlerTable(dict[str, Handler]):
    """Handlers by key. That is their name, or `<name> <agent>` if several agents have the name."""

    def __init__(self, handlers: Iterable[Handler]) -> None:
        super().__init__()
        by_name: dict[str, dict[str, Handler]] = {}
        for handler in handlers:
            by_name.setdefault(handler.name, {})[handler.agent.name] = handler
        self.shared: dict[str, list[Agent]] = {
            name: [handler.agent for handler in by_agent.values()]
            for name, by_agent in by_name.items()
            if len(by_agent) > 1
        }
        """The agents of each name that several have."""
        for name, by_agent in by_name.items():
            for agent, handler in by_agent.items():
                self[f"{name} {agent}" if name in self.shared else name] = handler

    def key_of(self, claim: Claim) -> str:
        """Returns the key of a claim's handler. The table lacks it if no agent fits."""
        name = claim.handler_name
        if name not in self.shared:
            return name
        return f"{name} {choose_agent(self.shared[name], claim.id, claim.spec)}"

    def keys_of(self, agent: Agent) -> list[str]:
        """Returns the keys of an agent's tasks."""
        return [f"{name} {agent.name}" if name in self.shared else name for name in agent.handlers]
