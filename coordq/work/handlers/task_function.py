"""`TaskFunction`, which `@agent.task` returns, and the typed handles of enqueued tasks.

    handle = fetch.delay("https://example.org", depth=2)
    page = handle.result(timeout=10)

Callers do not pass the handler's context parameter. `delay` uses the default client, while
`enqueue` takes the client as its first argument. With an async client, await `enqueue` to get the
handle. Results have the type of the handler's return annotation, instead of plain JSON.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Generator,
    Iterator,
    Mapping,
)
from typing import TYPE_CHECKING, Any, Final, Unpack, overload
from uuid import UUID

from coordq.base import inline
from coordq.base.durations import Duration
from coordq.base.ids import id_to_uuid
from coordq.errors import CoordqError, InvalidArguments, InvalidInput
from coordq.work.handlers import sending
from coordq.work.handlers.context import Context
from coordq.work.tasks.arguments import BaseHandle
from coordq.work.tasks.enqueue_hooks import HookedCall, HookedName, OutgoingTask
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import (
    DEFAULTS,
    FunctionName,
    dependency_ids,
    merge_options,
    warn_of_dropped_limits,
)
from coordq.work.tasks.options.table import DEPENDS_ON, NAMES
from coordq.work.values import value_details

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.client import AsyncClient
    from coordq.work._sync.api import TaskHandle
    from coordq.work.api import AsyncTaskHandle
    from coordq.work.handlers.handler import Handler
    from coordq.work.journal.output.model import OutputItem
    from coordq.work.tasks.calls.cancel import Cancellation
    from coordq.work.tasks.model import Task
    from coordq.work.tasks.options.typed import EnqueueOptionsDict

_INSTEAD_OF_CELERY: Final = {
    "delay_on_commit": "use {task}.delay(...), which waits for the commit",
    "apply_async": "use {task}.options(delay=..., queue=...).delay(...)",
    "apply": "call {task}(...) to run it here, or {task}.delay(...) to let a worker run it",
    "retry": "raise coordq.Retry in the handler; other exceptions are retried, too",
    "request": "give the handler a first parameter `ctx: Context`",
    **dict.fromkeys(
        ("s", "si", "signature"), "chains, groups and chords are a coordq.Flow: flow.task({task})"
    ),
}


class _Typed[H: TaskHandle[Any] | AsyncTaskHandle[Any]](BaseHandle):
    """The attributes shared by sync and async typed handles. None of them calls Redis."""

    __slots__ = ("_handler", "_has_default_client", "_raw")

    def __init__(self, handler: Handler, raw: H, *, has_default_client: bool = False) -> None:
        self._has_default_client = has_default_client
        self._handler = handler
        self._raw = raw

    @property
    def id(self) -> str:
        """The task's id."""
        return self._raw.id

    @property
    def uuid(self) -> UUID:
        """The task ID as a UUID, which is accepted wherever a task ID is."""
        return id_to_uuid(self.id)

    @property
    def created(self) -> bool:
        """Whether a new task was created.

        If False, this handle refers to the existing task that held the unique key.
        """
        return self._raw.created

    def __repr__(self) -> str:
        try:
            task_id = self.id
        except CoordqError:  # A task enqueued in an uncommitted transaction may have no ID yet.
            task_id = "(not enqueued)"
        return f"<{type(self).__name__} {self._handler.name} {task_id}>"


class TypedHandle[R](_Typed["TaskHandle[Any]"]):
    """A task that was enqueued, with a typed result."""

    __slots__ = ()

    def result(self, timeout: Duration | None = None) -> R:
        """Waits up to `timeout` seconds for the result, or forever if `timeout` is None.

        Raises:
            TaskFailed: The task has used up its attempts.
            TaskCancelled: The task was cancelled.
            WaitTimeout: The timeout has passed.
            TaskNotFound: There is no such task, or it has expired.
            UnrecognizedData: The result does not match the return annotation.
        """
        value: R = self._handler.load_result(self._raw.result(timeout))
        return value

    def stream(
        self, *, after: str | None = None, children: bool = False, timeout: Duration | None = None
    ) -> Iterator[OutputItem]:
        """Yields what the task emits until it has ended, as `client.tasks.stream` does."""
        return self._raw.stream(after=after, children=children, timeout=timeout)

    def follow(self, timeout: Duration | None = None) -> Iterator[Task]:
        """Yields the task after each change until it has ended, as `client.tasks.follow` does."""
        return self._raw.follow(timeout)

    def describe(self) -> Task:
        """Returns the task's current state without waiting for a result. Raises TaskNotFound."""
        return self._raw.describe()

    def cancel(self, reason: str = "cancelled by request", *, force: bool = False) -> Cancellation:
        """Cancels the task, or asks its worker to stop it. `force` skips the clean-up steps."""
        return self._raw.cancel(reason, force=force)

    def __await__(self) -> Generator[Any, None, AsyncTypedHandle[R]]:
        """Lets `await task.delay()` return an async handle, as `await task.delay_async()` does.

        Otherwise the `await` would raise TypeError after the task was enqueued, and each retry of
        the caller would enqueue a duplicate.
        """
        if not self._has_default_client:
            raise InvalidInput(
                f"Task {self._handler.name!r} was enqueued with a sync client, so its handle "
                "cannot be awaited. Remove the `await`, or use an async client or `delay_async`.",
                code="not-awaited",
            )
        return self._as_async().__await__()

    async def _as_async(self) -> AsyncTypedHandle[R]:
        return AsyncTypedHandle(self._handler, await sending.as_async_handle(self._raw))


class AsyncTypedHandle[R](_Typed["AsyncTaskHandle[Any]"]):
    """A task that was enqueued, with a typed result to await."""

    __slots__ = ()

    async def result(self, timeout: Duration | None = None) -> R:
        """Waits up to `timeout` seconds for the result, or forever if `timeout` is None.

        Raises the same errors as `TypedHandle.result`.
        """
        value: R = self._handler.load_result(await self._raw.result(timeout))
        return value

    def stream(
        self, *, after: str | None = None, children: bool = False, timeout: Duration | None = None
    ) -> AsyncIterator[OutputItem]:
        """Yields what the task emits until it has ended, as `client.tasks.stream` does."""
        return self._raw.stream(after=after, children=children, timeout=timeout)

    def follow(self, timeout: Duration | None = None) -> AsyncIterator[Task]:
        """Yields the task after each change until it has ended, as `client.tasks.follow` does."""
        return self._raw.follow(timeout)

    async def describe(self) -> Task:
        """Returns the task's current state without waiting for a result. Raises TaskNotFound."""
        return await self._raw.describe()

    async def cancel(
        self, reason: str = "cancelled by request", *, force: bool = False
    ) -> Cancellation:
        """Cancels the task, or asks its worker to stop it. `force` skips the clean-up steps."""
        return await self._raw.cancel(reason, force=force)


class TaskFunction[**P, R]:
    """A function that is a task: enqueue it, or call it as a plain function.

    `@agent.task` creates these objects. In a type hint, `TaskFunction[[str], int]` is a task that
    is enqueued with a string and returns an integer, and `TaskFunction[..., Any]` is any task.

    **Type checkers** follow the arguments, options and results of its methods. To share options
    between calls, annotate the dictionary as `TaskOptionsDict`. Type checkers cannot follow an
    editable install of coordq, so install it without `-e`, or set `MYPYPATH` to its checkout. The
    following are checked only at run time:

    - Arguments in a dictionary, as in `ctx.spawn`, `flow.task` and `client.tasks.enqueue`. The
      results of these tasks have the type `Any`.
    - The options of messages and schedules, and of `flow.chain`, `flow.group` and `flow.timer`.
    - The arguments in a direct call of a batch handler.

    **Arguments** are encoded as JSON, decoded again, and compared with the original. A value that
    would not arrive unchanged is rejected, such as an instance of a subclass that the hint does not
    name. The values of `*args` are stored as a list under the name of that parameter, so give that
    list when you enqueue by name, in a flow or in a schedule.

    A datetime keeps its named time zone, and a pydantic model knows which of its fields were set,
    so `exclude_unset=True` works. This also holds for the arguments of `continue_as_new`, the
    result of a step and a message to a listener. For a task, these details travel in the header
    `coordq-details`.

    A dataclass is instantiated again in the worker, so its `__post_init__` runs there too, and
    fields with `init=False` are not sent. If that method raises, the task has invalid arguments,
    and its handler is not called. Django's lazy translations need no hint, and are translated into
    the language that is active when you enqueue.

    **Results** are only JSON, so their datetimes have an offset from UTC instead of a zone. A model
    in which every field defaults to None counts as a partial update, and its unset fields are left
    out. In any other model, all fields arrive as set. A dictionary's integer keys become strings,
    unless a checked return hint such as `dict[int, str]` restores them. A result cannot be a
    `SecretStr`.

    **Secret arguments** are masked wherever a page, a command or a server shows the arguments of a
    task, a schedule or a plan's item, even with `--json`. True, False and None are shown. Pages and
    commands also mask `password=...` and the other secret names inside a string, as in a URL's
    query. `client.tasks.get`, a retry and an agent that claims the task get the real values. The
    command line and the servers reject a call into which you have copied masked arguments.

    For a `SecretStr` you can also pass a plain string, which is all that the items of a plan take.
    The header `coordq-secrets` has the names of these fields, and other fields of the same name in
    that task are masked too. If you enqueue a plain string by name before any worker has declared
    the task, it is masked only by its name until then.

    Workers also replace the values in error messages, tracebacks, progress reports, `ctx.log`,
    records of `logging` and Sentry's events. That works for values of at least four characters,
    whether they appear literally, URL-encoded or escaped by `repr`, and for each line of a value.
    It does not work for a value that your code has otherwise truncated or encoded. The default of a
    secret parameter is replaced too, but not the default of a field in a model. A short secret of
    only lowercase letters may remain visible as a dict key in a log record or an exported journal.

    The agent adapters replace the values in their events for a chat page, but not in the model's
    text. If a tool changes a field of its context that has a secret name, the dashboard and
    `coordq show` mask the new value, but Redis and an exported journal still have it. Results,
    output, proposals and messages reach their receivers unchanged.
    """

    __name__: str
    __qualname__: str
    __wrapped__: Callable[..., Any]
    _made_from: tuple[TaskFunction[P, R], Mapping[str, Any]] | None = None
    """The original task and the changes, if `options()` created this object. Used for pickling."""

    def __init__(self, handler: Handler, options: Mapping[str, Any] | None = None) -> None:
        self.handler = handler
        self._options = dict(options or {})
        functools.update_wrapper(self, handler.fn)

    @property
    def name(self) -> str:
        """The task's name."""
        return self.handler.name

    def options(self, **changes: Unpack[EnqueueOptionsDict]) -> TaskFunction[P, R]:
        """Returns the same task with other options: see coordq.TaskOptionsDict, and `depends_on`.

        Raises:
            InvalidOption: An option is not valid.
            InvalidInput: A name is not valid (`invalid-name`).
        """
        if "depends_on" in changes:
            changes["depends_on"] = dependency_ids(changes["depends_on"])
        options = merge_options(self._options, changes)
        # Validate the options now, so that a mistake raises here and not in a later `delay`.
        DEFAULTS.merge(**{name: value for name, value in options.items() if name != DEPENDS_ON})
        if "limits" in changes:
            warn_of_dropped_limits(self.name, self._options, changes)
        changed: TaskFunction[P, R] = TaskFunction(self.handler, options)
        changed._made_from = self, changes
        return changed

    def item(
        self, /, *args: P.args, **kwargs: P.kwargs
    ) -> tuple[str, dict[str, Any], dict[str, Any]]:
        """Returns a (name, arguments, options) tuple for `client.tasks.enqueue_many`.

        Raises:
            InvalidArguments: The arguments do not match the handler.
        """
        task = self._make_task(args, kwargs)
        return task.name, dict(task.arguments), task.options

    def flow_item(
        self, arguments: Mapping[str, Any], *, deferred: Collection[str] = ()
    ) -> tuple[str, dict[str, Any], dict[str, Any]]:
        """Returns a (name, arguments, options) tuple for a flow node.

        Args:
            deferred: Parameters that get their value when the task runs.

        Raises:
            InvalidArguments: The arguments do not match the handler.
        """
        task = self._make_task((), arguments, deferred=deferred, in_flow=True)
        return task.name, dict(task.arguments), task.options

    def schedule_item(self, arguments: object) -> tuple[str, dict[str, Any], dict[str, Any]]:
        """Returns a (name, arguments, options) tuple for a schedule. Raises InvalidArguments.

        A schedule reuses this tuple for all its tasks. `before_enqueue` hooks are therefore not
        run, because they add data that belongs to a single task, such as a trace ID.
        """
        if not isinstance(arguments, Mapping):
            raise InvalidArguments(f"task {self.name!r}: args={arguments!r:.80} is not a mapping.")
        signature = self.handler.signature
        options = self.handler.with_reserved_headers(self._options)
        bound = signature.bind((), arguments, by_name=True)
        options = dict(value_details.with_header(options, bound))
        if inline.runner is not None:
            inline.runner.note_agent(self.handler.agent)
        return self.name, dict(bound), dict(fill_keys(self.name, bound, options))

    def delay(self, /, *args: P.args, **kwargs: P.kwargs) -> TypedHandle[R]:
        """Enqueues a call with these arguments, using the default client (`coordq.get_client`).

        Inside a Django transaction, the task is enqueued on commit. Until then the
        handle has only its `id`, and a task with a unique key has no `id` yet.

        The call blocks until Redis has answered, even if you await it. Async code should use
        `delay_async`.

        If an async handler blocks its event loop in this way while the same process has to stop a
        task with an ordered key or a concurrency limit of 1, the call raises RedisUnreachable
        instead of waiting longer. `await task.delay()` returns an async handle.

        Inside a task, the new task has the same tenant and counts against the same budget, unless
        the call sets its own. It has no parent, and a retry enqueues it again unless a step or wait
        has followed the call.

        Raises:
            InvalidArguments: The arguments do not match the handler. Nothing was sent.
            CoordqError: Any error of `coordq.get_client` and `client.tasks.enqueue`.
        """
        task, after_enqueue = self._begin_enqueue(args, kwargs)
        raw_handle = sending.send(self.handler, task, after_enqueue)
        return TypedHandle(self.handler, raw_handle, has_default_client=True)

    async def delay_async(self, /, *args: P.args, **kwargs: P.kwargs) -> AsyncTypedHandle[R]:
        """Does the same as `delay` without blocking the event loop. The handle is async too."""
        begin = self._begin_enqueue
        task, after_enqueue = await sending.call_hooks(self.handler, begin, args, kwargs)
        raw_handle = await sending.send_async(self.handler, task, after_enqueue)
        return AsyncTypedHandle(self.handler, raw_handle)

    @overload
    def enqueue(self, client: Client, /, *args: P.args, **kwargs: P.kwargs) -> TypedHandle[R]: ...
    @overload
    def enqueue(
        self, client: AsyncClient, /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, AsyncTypedHandle[R]]: ...
    def enqueue(self, client: Any, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Enqueues a call with a client of your choice. It does not wait for a transaction.

        Raises:
            InvalidArguments: The arguments do not match the handler. Nothing was sent.
            CoordqError: Any error of `client.tasks.enqueue`.
        """
        tasks_api = self._tasks_api(client)
        task = self._make_task(args, kwargs)
        raw = tasks_api.enqueue(task.name, task.arguments, **task.options)
        if inspect.isawaitable(raw):
            return self._await_handle(raw)
        return TypedHandle(self.handler, raw)

    async def _await_handle(self, raw: Awaitable[Any]) -> AsyncTypedHandle[R]:
        return AsyncTypedHandle(self.handler, await raw)

    @overload
    def run(self, client: Client, /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def run(
        self, client: AsyncClient, /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...
    def run(self, client: Any, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Enqueues a call and waits for its result, without a timeout.

        Raises:
            CoordqError: Any error of `enqueue` and of `TypedHandle.result`.
        """
        tasks_api = self._tasks_api(client)
        task = self._make_task(args, kwargs)
        result = tasks_api.run(task.name, task.arguments, **task.options)
        if inspect.isawaitable(result):
            return self._load_async(result)
        return self.handler.load_result(result)

    async def _load_async(self, result: Awaitable[Any]) -> Any:
        return self.handler.load_result(await result)

    def _tasks_api(self, client: Any) -> Any:
        tasks_api = getattr(client, "tasks", None)
        if not hasattr(tasks_api, "enqueue"):
            raise InvalidArguments(
                f"task {self.name!r}: the first argument must be a client from coordq.connect()"
                f" or coordq.connect_async(), not {type(client).__name__}. To use the default"
                f" client, write {self.__name__}.delay(...).",
                task=self.name,
                parameter="",
                problem="no client",
            )
        return tasks_api

    def _make_task(
        self, args: Any, kwargs: Any, *, deferred: Collection[str] = (), in_flow: bool = False
    ) -> OutgoingTask:
        signature = self.handler.signature
        try:
            arguments = signature.bind(args, kwargs, deferred=deferred, by_name=in_flow)
        except InvalidArguments as error:
            name = error.facts.get("parameter")
            if name not in NAMES or name not in kwargs or name in signature.parameters:
                raise
            advice = f"For the option, write {self.__name__}.options({name}=...).delay(...)."
            raise InvalidArguments(f"{error.message} {advice}", **error.facts) from None
        # Fill in placeholders, as in `unique="user:{id}"`. For a flow node, leave that to the flow,
        # which alone knows the final arguments.
        options = self._options if in_flow else fill_keys(self.name, arguments, self._options)
        if isinstance(arguments, value_details.DetailedArguments):
            options = value_details.with_header(options, arguments)
        task = OutgoingTask(self._name_of_call(), arguments, dict(options))
        if signature.secret_names or self.handler.hooks.has_end_hooks:
            task.options.update(self.handler.with_reserved_headers(task.options))
        if inline.runner is not None:
            inline.runner.note_call(self.handler, task)
        return task

    def _name_of_call(self) -> FunctionName:
        if not self.handler.hooks.has_enqueue_hooks:
            return FunctionName(self.name)
        name = HookedName(self.name)
        name.function = self
        return name

    def _begin_enqueue(self, args: Any, kwargs: Any) -> tuple[OutgoingTask, sending.AfterEnqueue]:
        """Returns the task to send, and a callback to run once Redis has stored the task."""
        task = self._make_task(args, kwargs)
        if not isinstance(task.name, HookedName):
            return task, lambda _handle: None
        call = HookedCall(task.name, task.arguments, task.options)
        call.before()
        return call.task, call.after

    def _before_enqueue(self, task: OutgoingTask) -> None:
        self.handler.hooks.before_enqueue(task)
        # Add coordq's internal headers after the hooks, which may have replaced all headers.
        task.options = self.handler.with_reserved_headers(task.options)
        if inline.runner is not None:
            inline.runner.note_call(self.handler, task)

    def _after_enqueue(self, task: OutgoingTask, raw_handle: Any) -> None:
        typed = AsyncTypedHandle if inspect.iscoroutinefunction(raw_handle.result) else TypedHandle
        self.handler.hooks.after_enqueue(task, typed(self.handler, raw_handle))

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Calls the plain function: no queue, no validation, no dependencies.

        A test passes `coordq.testing.FakeContext()` as `ctx`, and dependencies as arguments.

        Raises:
            TypeError: The function takes a context, and the first argument is not one.
        """
        ctx = args[0] if args else kwargs.get(self._first_parameter())
        if isinstance(ctx, Context):
            call = functools.partial(self.handler.fn, *args, **kwargs)
            return ctx._on_direct_call(self.handler, call)  # noqa: SLF001 - not for handlers
        # Celery supplies `self` in such a call. Here each argument would move by one place. A mock
        # may stand in for the context, but `task_id` would also match many models of applications.
        if self.handler.signature.shape.wants_context and not hasattr(ctx, "raise_if_cancelled"):
            raise TypeError(
                f"{self.__name__}() needs a context as its first argument when it is called "
                "directly. Pass the caller's ctx, or coordq.testing.FakeContext() in a test, or "
                f"enqueue the task with {self.__name__}.delay(...)."
            )
        return self.handler.fn(*args, **kwargs)

    def _first_parameter(self) -> str:
        return next(iter(inspect.signature(self.handler.fn).parameters), "")

    # Hide `__getattr__` from type checkers, which would otherwise accept every attribute.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            if name not in _INSTEAD_OF_CELERY:
                return object.__getattribute__(self, name)  # This raises the usual AttributeError.
            advice = _INSTEAD_OF_CELERY[name].format(task=self.__name__)
            raise AttributeError(f"A coordq task has no {name!r}: {advice}.")

    def __reduce__(self) -> str | tuple[Any, ...]:
        # Pickle by name, like a function. Otherwise the pickle would include the whole agent.
        if self._made_from is None:
            return self.__qualname__
        original, changes = self._made_from
        return functools.partial(original.options, **changes), ()

    def __repr__(self) -> str:
        return f"<task {self.name} of agent {self.handler.agent.name}>"


if TYPE_CHECKING:

    class DeclaredTask[**P, R, **DirectP, DirectR](TaskFunction[P, R]):
        """The static type of `@agent.task`: a TaskFunction whose direct calls are checked.

        `P` and `R` are the parameters and result when the task is enqueued. `DirectP` and `DirectR`
        apply when it is called directly: `DirectP` includes the context parameter, and `DirectR` is
        a coroutine for an async function.
        """

        def __call__(self, /, *args: DirectP.args, **kwargs: DirectP.kwargs) -> DirectR:
            """Calls the plain function."""
            raise NotImplementedError
