"""Dependency injection: opens the resources that a handler needs, and closes them afterwards.

    async def database() -> AsyncIterator[Pool]: ...

    @agent.task
    async def save(url: str, pool: Annotated[Pool, Depends(database)] = INJECTED) -> None: ...

A dependency is never sent: it is not a task argument, and a producer cannot pass it. With scope
"task" it is opened before each run and closed after it, even if the run failed or was stopped. With
scope "worker" it is opened once per worker process, when first needed, and closed at shutdown, in
the reverse order of opening.

The argument of `Depends` is the *provider*. It may be a function, an async function, a generator or
async generator that yields once, or a context manager class or function. It may have dependencies
of its own, and a `ctx`. Sync providers run in a thread. A sync handler and its providers share one
thread. A dependency that a run needs several times is opened only once.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import logging
import typing
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Annotated, Any, Final, Literal, NamedTuple

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.handler_state import current_claims, current_owner
from coordq.base.signatures import read_signature
from coordq.errors import invalid_agent
from coordq.work.handlers.context import Context

Scope = Literal["task", "worker"]
worker_values: Final[dict[object, Any]] = {}
"""The open values with the scope "worker". They outlive a task, as a module's variables do."""
InThread = Callable[..., Awaitable[Any]]

_log: Final = logging.getLogger("coordq.depends")
_DEPTH_MAX: Final = 50


@dataclass(frozen=True, slots=True)
class Dependency:
    """A provider and the lifetime of its value. Created by `Depends`."""

    provider: Callable[..., Any]
    scope: Scope = "task"


def Depends(provider: Callable[..., Any], *, scope: Scope = "task") -> Any:  # noqa: N802
    """Declares a dependency, as a default value or inside Annotated[...].

    A provider can have dependencies of its own. If it is a generator, the code after `yield` runs
    after the attempt, or with the scope "worker" when the process ends. The handler's exception is
    raised at the `yield`, so close the resource in `finally` or `with`.

    A `def` task runs in the thread that opens and closes its sync dependencies, except those with
    the scope "worker". So a provider can open a `sqlite3` connection, or commit SQLAlchemy's
    `scoped_session`.

    A value with the scope "worker" is opened when the first task needs it, and is shared by all
    tasks of the process. To open it before the process takes tasks, decorate the provider with
    `functools.cache`, and call it in `Middleware.before_worker_boot`. A task with
    `isolation="process"` opens it again in every attempt.

    Args:
        provider: A function, a generator that yields once, or a context manager. It may be async.
        scope: With "task" the value is opened for each run, and with "worker" once in each worker
            process. Defaults to "task".

    Raises:
        InvalidInput: The provider cannot be called, or the scope does not exist (`invalid-agent`).
    """
    if not callable(provider):
        raise invalid_agent(f"Depends({provider!r}): a provider must be callable.")
    try:
        hash(provider)
    except TypeError as error:
        raise invalid_agent(f"Depends({provider!r}): a provider must be hashable.") from error
    if scope not in ("task", "worker"):
        raise invalid_agent(f"Depends(scope={scope!r}): use 'task' or 'worker'.")
    return Dependency(provider, scope)


class _Injected:
    def __repr__(self) -> str:
        return "INJECTED"

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"INJECTED has no attribute {name!r}: only a worker provides dependencies. When you"
            " call a handler as a function, pass them as arguments."
        )


INJECTED: Final[Any] = _Injected()
"""The default value for a parameter declared as `Annotated[X, Depends(f)]`.

Type checkers ignore `Annotated` metadata, so the default tells them that `enqueue` does not need
this argument.
"""


def function_name(fn: object) -> str:
    """Returns a function's name for use in error and log messages."""
    return str(getattr(fn, "__qualname__", None) or repr(fn))


class HintMissing(Exception):
    """A type hint mentions a name that is not defined (yet)."""


def resolve_hint(
    hint: Any, owner: Callable[..., Any], names: Mapping[str, Any], *, imports: bool = False
) -> Any:
    """Evaluates a type hint that may be a string. `names` are added to the globals of `owner`.

    Raises HintMissing for an unknown name, and InvalidInput (invalid-agent) for an invalid hint.

    Args:
        imports: Whether to load names that the module imports only under `if TYPE_CHECKING:`.
    """
    namespace = getattr(inspect.unwrap(owner), "__globals__", {})
    holder = SimpleNamespace(__annotations__={"it": hint})
    try:
        return typing.get_type_hints(holder, namespace, dict(names), include_extras=True)["it"]
    except NameError as error:
        if not imports or not error.name or error.name in names:
            raise HintMissing(str(error)) from error
        missing_name = error.name
    # During a circular import, a hint such as `module.Name` raises AttributeError, because the
    # module has not defined the name yet.
    except AttributeError as error:
        raise HintMissing(str(error)) from error
    except Exception as error:
        raise invalid_agent(
            f"{function_name(owner)}: {hint!r} is not a type hint: {error}"
        ) from error
    from coordq.work.handlers.type_checking_names import load_name

    try:
        value = load_name(missing_name, namespace)
    except NameError as error:
        raise HintMissing(str(error)) from error
    return resolve_hint(hint, owner, {**names, missing_name: value}, imports=True)


def may_name_provider(parameter: inspect.Parameter) -> bool:
    """Returns whether a parameter's hint may contain `Depends`, and so must be resolved."""
    return "Depends(" in str(parameter.annotation) or parameter.default is INJECTED


def find_dependency(hint: Any, default: Any) -> Dependency | None:
    """Returns the dependency that a parameter with this hint and default declares, or None.

    Raises InvalidInput (invalid-agent) if the default is INJECTED and the hint names no provider.
    """
    if isinstance(default, Dependency):
        return default
    # This is an alias such as `type Database = Annotated[...]`.
    if type(hint).__name__ == "TypeAliasType":
        with contextlib.suppress(NameError):
            hint = hint.__value__
    parts = hint.__metadata__ if typing.get_origin(hint) is Annotated else ()
    dependency = next((part for part in parts if isinstance(part, Dependency)), None)
    if dependency is None and default is INJECTED:
        raise invalid_agent(
            f"a parameter of type {function_name(hint)} has the default INJECTED, but no provider:"
            " write its type as Annotated[..., Depends(provider)]."
        )
    return dependency


def is_context(name: str, hint: Any) -> bool:
    """Returns whether a parameter receives the run's Context."""
    if name == "ctx":
        return True
    if isinstance(hint, str):  # an annotation that has not been evaluated
        class_name = hint.partition("[")[0].removeprefix("coordq.")
        return class_name in ("Context", "SyncContext")
    return hint is Context or typing.get_origin(hint) is Context


@dataclass(frozen=True, slots=True)
class ProviderCall:
    """One provider call in a `DependencyGraph`.

    `arguments` pairs each keyword argument of `open` with the index of the call that provides it.
    """

    key: Callable[..., Any]
    open: Callable[..., Any]
    is_context_manager: bool
    asynchronous: bool
    scope: Scope
    arguments: tuple[tuple[str, int], ...]
    ctx: str | None


@dataclass(frozen=True, slots=True)
class DependencyGraph:
    """The provider calls that open a handler's dependencies.

    `calls` is in dependency order. `parameters` pairs each parameter name with the index of the
    call that provides its value.
    """

    calls: tuple[ProviderCall, ...] = ()
    parameters: tuple[tuple[str, int], ...] = ()


def build_graph(
    wanted: Mapping[str, Dependency],
    *,
    always: Sequence[Dependency] = (),
    names: Mapping[str, Any] | None = None,
    imports: bool = False,
) -> DependencyGraph:
    """Builds the graph of the providers that must be called to open some dependencies.

    Raises InvalidInput (invalid-agent) for a cycle, for a provider with a parameter that nothing
    provides, and for a worker-scoped provider that depends on a task-scoped value.

    Args:
        wanted: The dependencies to pass to the function, by parameter name.
        always: The dependencies to open without passing them to the function.
        imports: As for `resolve_hint`.
    """
    builder = _GraphBuilder(names or {}, imports)
    for dependency in always:
        builder.add(dependency)
    gives = tuple((name, builder.add(dependency)) for name, dependency in wanted.items())
    return DependencyGraph(tuple(builder.calls), gives)


@dataclass(slots=True)
class _GraphBuilder:
    names: Mapping[str, Any]
    imports: bool
    calls: list[ProviderCall] = field(default_factory=list)
    _index: dict[Dependency, int] = field(default_factory=dict)
    _path: list[Callable[..., Any]] = field(default_factory=list)

    def add(self, dependency: Dependency) -> int:
        if dependency in self._index:
            return self._index[dependency]
        provider = dependency.provider
        if provider in self._path or len(self._path) >= _DEPTH_MAX:
            cycle = " -> ".join(function_name(fn) for fn in [*self._path, provider])
            raise invalid_agent(f"dependencies form a cycle: {cycle}.")
        self._path.append(provider)
        self.calls.append(self._make_call(dependency))
        self._path.pop()
        self._index[dependency] = len(self.calls) - 1
        return len(self.calls) - 1

    def _make_call(self, dependency: Dependency) -> ProviderCall:
        provider = dependency.provider
        scope = dependency.scope
        takes: list[tuple[str, int]] = []
        ctx: str | None = None
        for parameter in _parameters(provider):
            name = parameter.name
            hint = self._hint_of(parameter, provider)
            inner = find_dependency(hint, parameter.default)
            if inner is not None:
                if scope == "worker" and inner.scope == "task":
                    raise invalid_agent(
                        f"{function_name(provider)} lives as long as the worker, but depends on"
                        f" {function_name(inner.provider)}, which lives for one task: "
                        "give both scope='worker'."
                    )
                takes.append((name, self.add(inner)))
            elif is_context(name, hint):
                if scope == "worker":
                    raise invalid_agent(
                        f"{function_name(provider)} lives as long as the worker, so "
                        f"it cannot have the context of one task ({name})."
                    )
                ctx = name
            elif parameter.default is parameter.empty:
                raise invalid_agent(
                    f"the provider {function_name(provider)} has a parameter {name!r} that nothing"
                    " provides: give it a default or a Depends(...)."
                )
        opener, enters, asynchronous = _opener(provider)
        return ProviderCall(provider, opener, enters, asynchronous, scope, tuple(takes), ctx)

    def _hint_of(self, parameter: inspect.Parameter, provider: Callable[..., Any]) -> Any:
        """Resolves a provider parameter's hint. A hint without `Depends` may stay unresolved."""
        hint = parameter.annotation
        if hint is parameter.empty:
            return Any
        owner = provider.__init__ if isinstance(provider, type) else provider  # type: ignore[misc]
        is_needed = may_name_provider(parameter)
        try:
            return resolve_hint(hint, owner, self.names, imports=self.imports and is_needed)
        except HintMissing:
            if is_needed:
                raise
            return hint


def _parameters(provider: Callable[..., Any]) -> list[inspect.Parameter]:
    """Returns the parameters of a provider that can be passed by name."""
    try:
        signature = read_signature(provider)
    except ValueError, TypeError:
        # Some C functions have no signature. They are called without arguments.
        return []
    declared: list[inspect.Parameter] = []
    for parameter in signature.parameters.values():
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            declared.append(parameter)
        elif parameter.kind is parameter.POSITIONAL_ONLY and parameter.default is parameter.empty:
            raise invalid_agent(
                f"the provider {function_name(provider)} has the positional-only parameter"
                f" {parameter.name!r}: remove the '/'."
            )
    return declared


class _Opener(NamedTuple):
    """How to get the value of a dependency from its provider."""

    call: Callable[..., Any]
    is_context_manager: bool
    is_async: bool


def _opener(provider: Callable[..., Any]) -> _Opener:
    """Returns how to open a provider, which is a function, a generator or a context manager."""
    inner = provider.func if isinstance(provider, functools.partial) else provider
    if inspect.isasyncgenfunction(inner):
        manager = contextlib.asynccontextmanager(provider)
        return _Opener(manager, is_context_manager=True, is_async=True)
    if inspect.isgeneratorfunction(inner):
        return _Opener(contextlib.contextmanager(provider), is_context_manager=True, is_async=False)
    # If the provider is decorated with @contextmanager, this is its generator function.
    original = inspect.unwrap(inner)
    is_class = isinstance(inner, type)
    if inspect.isasyncgenfunction(original) or (is_class and hasattr(inner, "__aenter__")):
        return _Opener(provider, is_context_manager=True, is_async=True)
    if inspect.isgeneratorfunction(original) or (is_class and hasattr(inner, "__enter__")):
        return _Opener(provider, is_context_manager=True, is_async=False)
    return _Opener(provider, is_context_manager=False, is_async=inspect.iscoroutinefunction(inner))


class DependencyContainer:
    """Opens dependencies, and caches the worker-scoped values until the worker process exits."""

    def __init__(self, in_thread: InThread) -> None:
        self._in_thread = in_thread
        self._worker_values: dict[Callable[..., Any], _WorkerScopedValue] = {}
        self._closed = False

    async def open_all(
        self,
        graph: DependencyGraph,
        ctx: Context | None,
        stack: contextlib.AsyncExitStack,
        in_thread: InThread | None = None,
    ) -> dict[str, Any]:
        """Opens everything in `graph`. Returns the values by parameter name.

        Args:
            stack: The exit stack that will close the task-scoped values. Provider errors are raised
                unchanged.
            in_thread: The function that runs sync task-scoped providers in a thread. Defaults to
                the function that the container was created with.
        """
        values: list[Any] = []
        for call in graph.calls:
            arguments = {name: values[index] for name, index in call.arguments}
            if call.scope == "worker":
                values.append(await self._open_worker_value(call, arguments))
                continue
            if call.ctx is not None:
                arguments[call.ctx] = ctx
            values.append(await self._open(call, arguments, in_thread or self._in_thread, stack))
        return {name: values[index] for name, index in graph.parameters}

    async def _open(
        self,
        call: ProviderCall,
        arguments: dict[str, Any],
        in_thread: InThread,
        stack: contextlib.AsyncExitStack,
    ) -> Any:
        if not call.is_context_manager:
            if call.asynchronous:
                return await call.open(**arguments)
            value = await in_thread(call.open, **arguments)
            return await value if inspect.isawaitable(value) else value
        if call.asynchronous:
            return await stack.enter_async_context(call.open(**arguments))
        manager = await in_thread(call.open, **arguments)
        entered = BackgroundTasks.start_awaited(in_thread(manager.__enter__))
        stack.push_async_exit(functools.partial(self._exit_in_thread, manager, entered, in_thread))
        return await asyncio.shield(entered)

    async def _exit_in_thread(
        self, manager: Any, entered: asyncio.Future[Any], in_thread: InThread, *exc_info: object
    ) -> bool:
        """Exits a sync context manager, even if the run was cancelled while entering it."""
        await asyncio.wait([entered])
        if entered.cancelled() or entered.exception() is not None:
            return False
        return bool(await in_thread(manager.__exit__, *exc_info))

    async def _open_worker_value(self, call: ProviderCall, arguments: dict[str, Any]) -> Any:
        """Returns the value of a worker-scoped provider. One caller opens it, the others wait."""
        worker_value = self._worker_values.get(call.key)
        if worker_value is None or worker_value.failed:
            name = function_name(call.key)
            if self._closed:
                raise RuntimeError(f"the worker is closing: {name} is not opened.")
            open_into = functools.partial(self._open, call, arguments, self._in_thread)
            worker_value = _WorkerScopedValue(open_into, name)
            # Remove any failed entry first, so that the new value goes to the end of the dict.
            # `close` relies on the dict being in the order of opening.
            self._worker_values.pop(call.key, None)
            self._worker_values[call.key] = worker_value
        return await worker_value.value()

    async def close(self, timeout_s: float = 30.0) -> None:
        """Closes the worker-scoped values in reverse order of opening.

        Args:
            timeout_s: The time limit for each value. Errors are logged, and the remaining values
                are still closed.
        """
        self._closed = True
        while self._worker_values:
            _, worker_value = self._worker_values.popitem()
            await worker_value.close(timeout_s)


class _WorkerScopedValue:
    """A worker-scoped dependency, which is opened and closed in a dedicated asyncio task.

    There are two reasons for the dedicated task. Opening must continue even if the run that asked
    for the value is cancelled. And some libraries must be closed by the asyncio task that opened
    them.
    """

    def __init__(
        self, open_into: Callable[[contextlib.AsyncExitStack], Awaitable[Any]], name: str
    ) -> None:
        self._open_into = open_into
        self._name = name
        self._ready: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._closing = asyncio.Event()
        self._task = BackgroundTasks().start(self._hold_open())
        self._task.set_name(f"coordq:dependency:{name}")

    @property
    def failed(self) -> bool:
        done = self._ready.done()
        return done and (self._ready.cancelled() or self._ready.exception() is not None)

    async def value(self) -> Any:
        return await asyncio.shield(self._ready)

    async def _hold_open(self) -> None:
        # Detach from the run that first needed the value, because the value outlives that run.
        # Otherwise the run would treat the provider's thread and subprocesses as its own: it would
        # wait for the thread, and terminate the subprocesses.
        current_claims.set(())
        current_owner.set(None)
        try:
            async with contextlib.AsyncExitStack() as stack:
                try:
                    value = await self._open_into(stack)
                except BaseException as error:  # noqa: BLE001 - it is raised where the value is used
                    self._fail(error)
                    return
                worker_values[self] = value
                stack.callback(worker_values.pop, self)
                self._ready.set_result(value)
                await self._closing.wait()
        except Exception:  # noqa: BLE001 - the others must be closed, too
            _log.exception("closing %s failed", self._name)

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, asyncio.CancelledError):
            self._ready.cancel()
            return
        # Wrap unusual exceptions in RuntimeError. A future cannot hold a StopIteration, and a
        # SystemExit would stop the event loop.
        if isinstance(error, StopIteration) or not isinstance(error, Exception):
            error = RuntimeError(repr(error))
        self._ready.set_exception(error)
        # Mark the exception as retrieved, so that asyncio logs no warning if no run awaits it.
        self._ready.exception()

    async def close(self, timeout_s: float) -> None:
        self._closing.set()
        if not self._ready.done():
            self._task.cancel()
        _, late = await asyncio.wait([self._task], timeout=timeout_s)
        if late:
            _log.error("closing %s took longer than %g s: it stays open", self._name, timeout_s)
            self._task.cancel()
