"""`Handler`, which holds a task's function and settings, and the types of the task decorator."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Concatenate, Final, Literal, Protocol, overload

from coordq.work.handlers.batch import Batch
from coordq.work.handlers.context import Context
from coordq.work.handlers.decorated import original_of
from coordq.work.handlers.key_fields import with_key_templates
from coordq.work.handlers.signature import Signature, make_caller
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.tasks import end_notices
from coordq.work.tasks.calls.claim import ClaimLike, choose_agent
from coordq.work.tasks.options.backoff import Backoff
from coordq.work.tasks.options.table import TaskOptions
from coordq.work.tasks.options.values import to_seconds
from coordq.work.values import secret_arguments, value_details

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.task_function import DeclaredTask


_DEFAULT_BACKOFF: Final = Backoff()


class TaskDecorator(Protocol):
    """The type of the decorator that `@agent.task(...)` returns.

    For type checkers, the task's `delay` takes the handler's parameters without `ctx`, and its
    result is the awaited value.
    """

    @overload
    def __call__[**P, R](
        self, fn: Callable[Concatenate[Context[Any], P], Coroutine[Any, Any, R]], /
    ) -> DeclaredTask[P, R, Concatenate[Context[Any], P], Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P, R](
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> DeclaredTask[P, R, P, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P, R](
        self, fn: Callable[Concatenate[Context[Any], P], R], /
    ) -> DeclaredTask[P, R, Concatenate[Context[Any], P], R]: ...
    @overload
    def __call__[**P, R](self, fn: Callable[P, R], /) -> DeclaredTask[P, R, P, R]: ...


class BatchDecorator(Protocol):
    """The type of the decorator that `@agent.task(batch=...)` returns.

    The handler takes and returns lists, while producers pass and receive single items.
    """

    @overload
    def __call__[A](
        self, fn: Callable[[Context[Any], list[A]], Coroutine[Any, Any, None]], /
    ) -> TaskFunction[[A], None]: ...
    @overload
    def __call__[A](
        self, fn: Callable[[list[A]], Coroutine[Any, Any, None]], /
    ) -> TaskFunction[[A], None]: ...
    @overload
    def __call__[A, R](
        self, fn: Callable[[Context[Any], list[A]], Coroutine[Any, Any, list[R] | None]], /
    ) -> TaskFunction[[A], R]: ...
    @overload
    def __call__[A, R](
        self, fn: Callable[[list[A]], Coroutine[Any, Any, list[R] | None]], /
    ) -> TaskFunction[[A], R]: ...
    @overload
    def __call__[A](
        self, fn: Callable[[Context[Any], list[A]], None], /
    ) -> TaskFunction[[A], None]: ...
    @overload
    def __call__[A](self, fn: Callable[[list[A]], None], /) -> TaskFunction[[A], None]: ...
    @overload
    def __call__[A, R](
        self, fn: Callable[[Context[Any], list[A]], list[R] | None], /
    ) -> TaskFunction[[A], R]: ...
    @overload
    def __call__[A, R](
        self, fn: Callable[[list[A]], list[R] | None], /
    ) -> TaskFunction[[A], R]: ...
    @overload
    def __call__(self, fn: Callable[..., Any], /) -> TaskFunction[..., Any]: ...


Isolation = Literal["none", "process"]


class Handler:
    """The function with which an agent runs the tasks of one name, and its settings.

    `options` are the task's default options. Options passed by a producer override them.
    """

    handles_messages: ClassVar[bool] = False
    """True for a listener, which handles messages instead of tasks."""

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
        check_files: bool = True,
    ) -> None:
        self.agent = agent
        self.fn = fn
        self.original = original_of(fn)
        """The function behind the decorators of `fn`."""
        self.name = name
        self.options = options
        self.isolation = isolation
        self.declares_isolation = isolation == "process"
        """Stays true where `isolation` is turned off: in the task's own process, and in tests."""
        self.check_files = check_files
        self.batch = batch
        """How tasks are grouped into one call, or None if the handler is not batched."""
        self.retry_on = retry_on
        self.no_retry_on = no_retry_on
        self.validate_by = validate_by
        """The role of the agents that must accept a result. Empty if results are not validated."""
        self.hooks = agent.hooks
        self.signature = Signature(
            fn,
            task=name,
            always=agent.dependencies,
            names=names,
            batched=batch is not None,
            check_hints=check_hints,
        )
        # A `def` wrapper around an async function normally counts as sync, and runs in a thread,
        # because the wrapper may block. But if the async function takes `ctx`, the handler must
        # count as async. Otherwise the methods of `ctx` would not be awaitable.
        awaits_context = self.signature.shape.wants_context and _is_async(self.original)
        self.is_async = _is_async(fn) or awaits_context
        self.call = make_caller(self.signature.shape)
        """Calls `fn`, given the context (if `fn` takes one) and all other values by name."""
        self.declared_options = with_key_templates(
            declared_options or {}, self.signature, names or {}
        )
        """The options that the decorator or agent sets, with keys like "user:{id}" parsed."""
        self.bind_json: Callable[[bytes], dict[str, Any]] = self.signature.bind_json
        """Reads and validates arguments. Raises InvalidArguments."""
        self.dump_result: Callable[[Any], bytes] = self.signature.dump_result
        """Writes a result as JSON. Raises InvalidInput (result-not-json)."""
        self.load_result: Callable[[Any], Any] = self.signature.load_result
        """Converts a result from JSON. Raises UnrecognizedData."""
        self.source = ""
        """The worker target that defined this handler, such as `workers/echo.py`."""
        self.timeout_ms = round(to_seconds("timeout", options.timeout) * 1000)

    def prepare(self) -> None:
        """Compiles the type hints now. Raises InvalidInput (invalid-agent) for unusable ones."""
        self.signature.prepare()

    @property
    def backoff(self) -> Backoff:
        """The retry backoff for tasks that do not specify their own."""
        return self.options.backoff or _DEFAULT_BACKOFF

    def with_reserved_headers(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Adds coordq's internal headers to a task's options.

        They list which arguments are secret, and say whether an `on_end` hook must be called.
        """
        if self.hooks.has_end_hooks:
            options = end_notices.with_header(options, self.agent.name)
        return secret_arguments.with_header(options, self.signature.secret_names)

    def in_this_process(self) -> Handler:
        """Returns a version of the handler that runs without process isolation.

        Neither a dry replay's ban on writes nor a test's mocks would apply in another process.
        """
        if self.isolation == "none":
            return self
        local = copy.copy(self)
        local.isolation = "none"
        return local

    def may_retry(self, error: BaseException) -> bool:
        """Returns whether a task may be tried again after this exception."""
        return isinstance(error, self.retry_on) and not isinstance(error, self.no_retry_on)

    def restore_details(self, arguments: dict[str, Any], args: bytes, header: str) -> None:
        """Restores the zones and unset fields in the `arguments` that were read from `args`."""
        value_details.restore(arguments, header)

    def errors_in(self, args: bytes) -> list[Any]:
        """Returns the pydantic errors that make `bind_json` reject these arguments."""
        return self.signature.errors_in(args)

    def __repr__(self) -> str:
        return f"<Handler {self.name} of agent {self.agent.name}>"


def _is_async(fn: Callable[..., Any]) -> bool:
    """Returns whether `fn` is an async function, or an object with an async `__call__`."""
    return inspect.iscoroutinefunction(fn) or inspect.iscoroutinefunction(type(fn).__call__)


class HandlerTable(dict[str, Handler]):
    """Handlers keyed by task name, or by `<name> <agent>` if several agents share the name."""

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
        """For each task name that several agents define, the agents that define it."""
        for name, by_agent in by_name.items():
            for agent, handler in by_agent.items():
                self[f"{name} {agent}" if name in self.shared else name] = handler

    def key_of(self, claim: ClaimLike) -> str:
        """Returns the key under which this table holds the handler for a claimed task or message.

        If no agent can run the task, the returned key is not in the table.
        """
        name = claim.handler_name
        if name not in self.shared:
            return name
        return f"{name} {choose_agent(self.shared[name], claim.id, claim.spec)}"

    def keys_of(self, agent: Agent) -> list[str]:
        """Returns the keys under which this table holds an agent's handlers."""
        return [f"{name} {agent.name}" if name in self.shared else name for name in agent.handlers]
