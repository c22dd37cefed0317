"""Agents: named groups of handlers for tasks and messages, with a role and capabilities.

    agent = Agent("crawler", role="reader", capabilities={"http"})

    @agent.task(timeout=30, max_attempts=5)
    async def fetch(ctx: Context, url: str, depth: int = 1) -> Page: ...

An `async def` handler runs on the event loop, a `def` handler in a thread. Mistakes raise
InvalidInput (invalid-agent) when the module is imported, not when the first task arrives. Only type
hints are checked when a worker starts, since they may name something that is defined further down.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from datetime import timedelta
from types import FrameType
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec, TypeVar, Unpack, overload

from coordq.base.names import check_name
from coordq.base.signatures import read_signature
from coordq.errors import InvalidInput, invalid_agent
from coordq.work.handlers.agent_metadata import make_agent_metadata
from coordq.work.handlers.batch import Batch, check_batch
from coordq.work.handlers.context import Context
from coordq.work.handlers.handler import BatchDecorator, Handler, Isolation, TaskDecorator
from coordq.work.handlers.injection import Dependency
from coordq.work.handlers.listener import Listener, make_listener
from coordq.work.handlers.middleware import Hooks, Middleware
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.tasks.backoff import Backoff
from coordq.work.tasks.options import DEFAULTS

if TYPE_CHECKING:
    from coordq.work.handlers.task_function import DeclaredTask
    from coordq.work.schedules.declared import DeclaredSchedule, ScheduleDeclaration
    from coordq.work.tasks.typed_options import DeclaredOptionsDict

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])

# Options of a single task, not of all tasks with one name.
_NOT_ALLOWED: Final = ("id", "at")


class Agent:
    """A named group of handlers.

    Args:
        name: The name of the agent.
        role: Its role. A task that requires a role runs only on agents with that role.
        capabilities: What it can do. Tasks may require these too.
        persona: What an LLM agent is told to be, as text or a mapping of JSON values, such as role,
            domain, voice and limits. Handlers read it as `ctx.persona`.
        interests: The subjects of messages that it wants, in words.
        max_concurrency: The number of tasks at which the registry ranks it as fully loaded.
            Workers do not enforce it, so use `client.limits` for that.
        weight: Its share of the work among agents. Defaults to 1.
        stand_ins: Agents that replace it when it is offline; the first that is online does.
        breaker: Whether its workers report results to the circuit breaker `agent:<name>`. While too
            many of its tasks and messages fail by an error or timeout, it is neither recommended
            nor given turns.
        middleware: Hooks around every task, outermost first.
        dependencies: `Depends(...)` that are opened around every task, without being passed to it.

    Raises:
        InvalidInput: The definition is not valid (`invalid-agent`).
    """

    def __init__(
        self,
        name: str,
        *,
        role: str = "",
        capabilities: Collection[str] = (),
        persona: str | Mapping[str, Any] | None = None,
        interests: str = "",
        max_concurrency: int = 0,
        weight: float = 1.0,
        stand_ins: Sequence[str] = (),
        breaker: bool = False,
        middleware: Iterable[Middleware] = (),
        dependencies: Sequence[Any] = (),
    ) -> None:
        self.name = _check_name("agent", name)
        self.role = _check_name("role", role) if role else ""
        self.capabilities = _check_capabilities(name, capabilities)
        self.metadata = make_agent_metadata(
            name,
            persona=persona,
            interests=interests,
            max_concurrency=max_concurrency,
            weight=weight,
            stand_ins=stand_ins,
        )
        self.persona = self.metadata.persona_definition
        if not isinstance(breaker, bool):
            raise invalid_agent(f"agent {name!r}: breaker={breaker!r:.80}: use True or False.")
        self.breaker = breaker
        self.middleware = _check_list(name, "middleware", middleware)
        self.hooks = Hooks(self.middleware)
        self.dependencies: tuple[Dependency, ...] = _check_list(name, "dependencies", dependencies)
        self.handlers: dict[str, Handler] = {}
        """Handlers of tasks, by task name."""
        self.judge_handlers: dict[str, Handler] = {}
        """Handlers that judge the answers of others, by task name."""
        self.listeners: dict[str, Listener] = {}
        """Handlers of messages, by name: `@<agent>.<function>`."""
        self.schedules: dict[str, DeclaredSchedule] = {}
        """The schedules that its tasks declare, by name."""
        self.more_queues: tuple[str, ...] = ()
        """Queues that its workers serve by default, besides those that its tasks name."""
        for dependency in self.dependencies:
            if not isinstance(dependency, Dependency):
                raise invalid_agent(f"agent {name!r}: {dependency!r} is not a Depends(...).")

    @overload
    def task(
        self, fn: Callable[Concatenate[Context[Any], P], Coroutine[Any, Any, R]], /
    ) -> DeclaredTask[P, R, Concatenate[Context[Any], P], Coroutine[Any, Any, R]]: ...
    @overload
    def task(
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> DeclaredTask[P, R, P, Coroutine[Any, Any, R]]: ...
    @overload
    def task(
        self, fn: Callable[Concatenate[Context[Any], P], R], /
    ) -> DeclaredTask[P, R, Concatenate[Context[Any], P], R]: ...
    @overload
    def task(self, fn: Callable[P, R], /) -> DeclaredTask[P, R, P, R]: ...
    @overload
    def task(
        self,
        /,
        *,
        batch: Batch,
        schedule: ScheduleDeclaration | None = None,
        name: str | None = None,
        retry_on: type[Exception] | tuple[type[Exception], ...] = (),
        no_retry_on: type[Exception] | tuple[type[Exception], ...] = (),
        **options: Unpack[DeclaredOptionsDict],
    ) -> BatchDecorator: ...
    @overload
    def task(
        self,
        /,
        *,
        name: str | None = None,
        isolation: Isolation = "none",
        schedule: ScheduleDeclaration | None = None,
        retry_on: type[Exception] | tuple[type[Exception], ...] = (),
        no_retry_on: type[Exception] | tuple[type[Exception], ...] = (),
        validate_by: str = "",
        **options: Unpack[DeclaredOptionsDict],
    ) -> TaskDecorator: ...
    def task(
        self,
        fn: Any = None,
        /,
        *,
        name: str | None = None,
        isolation: Any = "none",
        batch: Any = None,
        schedule: ScheduleDeclaration | None = None,
        retry_on: Any = (),
        no_retry_on: Any = (),
        validate_by: Any = "",
        **options: Unpack[DeclaredOptionsDict],
    ) -> Any:
        """Makes a function a task of this agent: `@agent.task` or `@agent.task(timeout=30, ...)`.

        Args:
            name: The task's name; by default the function's.
            isolation: "process" runs each task in the main thread of a new process that can be
                killed. Defaults to "none".
            batch: How tasks are collected for one call. Each parameter is then a list with one
                entry for each task, and so is the result.
            schedule: A cron expression in UTC, an interval in seconds or as a timedelta, a dict of
                `name`, `args` and the options of `client.schedules.add`, or a list of such dicts. A
                worker stores it when it starts, under the task's name; a supervisor fires it.
            retry_on: Try again only after these exceptions; by default after all.
            no_retry_on: These exceptions make a dead letter at once.
            validate_by: A role. A result counts only if an agent with this role accepts it: its
                task `validate(task, args, result)` returns true, false, or {"ok": ..., "note":
                ...}. Otherwise the attempt fails with CoordqError (result-rejected).
            **options: As in coordq.TaskOptions (queue, priority, timeout, max_attempts, backoff,
                ...); those of a producer override them.

        Raises:
            InvalidInput: The definition is not valid (`invalid-agent`).
        """

        def define(fn: Any) -> TaskFunction[Any, Any]:
            task_name = _check_task(self, fn, name)
            task_options = self._check_options(task_name, lambda: DEFAULTS.merge(**options))
            handler = Handler(
                self,
                fn,
                name=task_name,
                options=task_options,
                declared_options=options,
                isolation=_check_isolation(task_name, isolation, fn),
                batch=check_batch(task_name, batch, isolation),
                retry_on=_check_exceptions(task_name, "retry_on", retry_on),
                no_retry_on=_check_exceptions(task_name, "no_retry_on", no_retry_on),
                validate_by=_check_validator(
                    self, task_name, validate_by, batched=batch is not None
                ),
                names=_local_names(fn, inspect.currentframe(), bare=bare),
            )
            return self._add_task(TaskFunction(handler, options), schedule)

        bare = fn is not None
        self._refuse_single_task_options(options)
        return define(fn) if bare else define

    def _refuse_single_task_options(self, options: Mapping[str, Any]) -> None:
        for option in _NOT_ALLOWED:
            if option in options:
                raise invalid_agent(
                    f"agent {self.name!r}: {option}= belongs to a single task:"
                    f" pass it when you enqueue, with .options({option}=...)."
                )

    def _add_task(self, task: TaskFunction[Any, Any], schedule: object) -> TaskFunction[Any, Any]:
        if schedule is not None:
            from coordq.work.schedules.declared import declare

            self.schedules |= self._check_options(task.name, lambda: declare(task, schedule))
        self.handlers[task.name] = task.handler
        return task

    def _check_options(self, task: str, make: Callable[[], R]) -> R:
        try:
            return make()
        except InvalidInput as error:
            raise invalid_agent(
                f"agent {self.name!r}, task {task!r}: {error}", task=task
            ) from error

    def judge(self, task: str, /, *, timeout: float | timedelta = 0) -> Callable[[F], F]:
        """Judges another agent's answer to a task with `Quorum(agree="judge")`.

            @agent.judge("review")
            async def is_sound(patch: str, answer: str) -> bool: ...

        The function gets the task's arguments and the proposed `answer`, which a liar may have
        written. Only True accepts it. Any other result rejects it, and so do an exception and an
        answer that the type hint would refuse or change. Only `coordq judges run` calls it.

        Args:
            task: The name of a task that this agent has defined before.
            timeout: Seconds after which the answer counts as rejected. 0 means no limit.

        Raises:
            InvalidInput: The definition is not valid (`invalid-agent`).
        """
        where = f"agent {self.name!r}"
        frame = inspect.currentframe()
        if not isinstance(task, str) or task not in self.handlers:
            raise invalid_agent(
                f"{where} has no task {task!r:.80} to judge: define it first, since every judge "
                'may have to answer, and name it as in @agent.judge("review").'
            )
        if "answer" in read_signature(self.handlers[task].fn).parameters:
            raise invalid_agent(f"{where}: rename the parameter `answer` of task {task!r}.")
        options = self._check_options(task, lambda: DEFAULTS.merge(timeout=timeout))

        def define(fn: F) -> F:
            _check_function(self, fn, "judge handler")
            if task in self.judge_handlers:
                raise invalid_agent(f"{where} has a judge handler for {task!r} already.")
            if "answer" not in read_signature(fn).parameters:
                raise invalid_agent(f"{where}: {fn.__name__!r} needs a parameter `answer`.")
            names = _local_names(fn, frame, bare=False)
            self.judge_handlers[task] = Handler(
                self, fn, name=f"@judge.{task}", options=options, names=names
            )
            return fn

        return define

    def on(
        self,
        pattern: str | Sequence[str] | None = None,
        /,
        *,
        kind: str = "",
        group: str | None = None,
        fanout: bool = False,
        ordered: bool = False,
        concurrency: int | None = None,
        visibility_timeout: float | timedelta | None = None,
        max_deliveries: int | None = None,
        timeout: float | timedelta = 0,
        backoff: Backoff | None = None,
        retry_on: type[Exception] | tuple[type[Exception], ...] = (),
        no_retry_on: type[Exception] | tuple[type[Exception], ...] = (),
    ) -> Callable[[F], F]:
        """Calls a function for messages: `@agent.on("orders.*")`, `@agent.on()` for the mailbox.

        Args:
            pattern: One or several topics; `*` stands for one word, `**` at the end for any number.
                None: messages to the agent itself, and to all agents.
            kind: In a mailbox, only messages of this kind; "": those of all other kinds.
            group: Listeners with the same group share its messages. By default all workers with
                this function do, so each message is handled once.
            fanout: Each worker process gets all messages.
            ordered: Handle one message of each topic at a time, in order, across all workers.
            concurrency: How many at once in one worker process; None: as many as it has room for.
            visibility_timeout: Seconds after which another worker gets the message if the first one
                stops responding. By default 30, or what was set for the group if that is more.
            max_deliveries: Tries before a message is a dead letter. By default what was set for the
                group, or else 9; in a mailbox 5.
            timeout: Of one run, in seconds; 0: none.
            backoff: As for a task.
            retry_on: As for a task.
            no_retry_on: As for a task.

        Raises:
            InvalidInput: The definition is not valid (`invalid-agent`).
        """
        frame = inspect.currentframe()
        source = {"patterns": pattern, "kind": kind, "group": group, "fanout": fanout}
        delivery = {
            "ordered": ordered,
            "concurrency": concurrency,
            "visibility": visibility_timeout,
        }
        tries = {"max_deliveries": max_deliveries, "timeout": timeout, "backoff": backoff}

        def define(fn: F) -> F:
            _check_function(self, fn, "listener")
            errors = {
                "retry_on": _check_exceptions(fn.__name__, "retry_on", retry_on),
                "no_retry_on": _check_exceptions(fn.__name__, "no_retry_on", no_retry_on),
            }
            names = _local_names(fn, frame, bare=False)
            new = make_listener(self, fn, {**source, **delivery, **tries, **errors, "names": names})
            self._add_listener(new)
            return fn

        if callable(pattern):
            raise invalid_agent(f"agent {self.name!r}: write @agent.on() with parentheses.")
        return define

    def _add_listener(self, new: Listener) -> None:
        if new.name in self.listeners:
            raise invalid_agent(f"agent {self.name!r} has a listener {new.fn.__name__!r} already.")
        for other in self.listeners.values():
            if new.reads_mailbox and other.reads_mailbox and other.kind == new.kind:
                kind = f"kind {new.kind!r}" if new.kind else "any kind"
                raise invalid_agent(
                    f"agent {self.name!r}: {other.fn.__name__!r} is for messages of {kind} already."
                )
        self.listeners[new.name] = new

    @property
    def handlers_and_listeners(self) -> tuple[Handler, ...]:
        """All its handlers, of tasks and of messages."""
        return (*self.handlers.values(), *self.listeners.values())

    def prepare(self) -> None:
        """Compiles all type hints now.

        Raises:
            InvalidInput: A type hint cannot be used (`invalid-agent`).
        """
        for handler in self.handlers_and_listeners:
            handler.prepare()
        for schedule in self.schedules.values():
            schedule.build()

    def __repr__(self) -> str:
        return f"<Agent {self.name}: {', '.join(self.handlers) or 'no tasks'}>"


def _check_name(kind: str, text: object) -> str:
    try:
        return check_name(kind, text)
    except InvalidInput as error:
        raise invalid_agent(str(error), name=text) from error


def _check_capabilities(agent: str, capabilities: Any) -> frozenset[str]:
    if isinstance(capabilities, str) or not isinstance(capabilities, Collection):
        raise invalid_agent(
            f"agent {agent!r}: capabilities={capabilities!r} is not a set of "
            f"names, such as {{'http'}}."
        )
    return frozenset(_check_name("capability", name) for name in capabilities)


def _check_list(agent: str, option: str, value: Any) -> tuple[Any, ...]:
    if isinstance(value, str | bytes | Mapping) or not isinstance(value, Iterable):
        raise invalid_agent(f"agent {agent!r}: {option}={value!r} is not a list.")
    return tuple(value)


def _check_task(agent: Agent, fn: Any, explicit_name: str | None) -> str:
    """Checks a function and its name, and returns the name."""
    where = f"agent {agent.name!r}"
    if isinstance(fn, TaskFunction):
        raise invalid_agent(f"{where}: {fn.name!r} is a task already.")
    _check_function(agent, fn, "task")
    name = _check_name("task", fn.__name__ if explicit_name is None else explicit_name)
    if name in agent.handlers:
        raise invalid_agent(f"{where} has a task {name!r} already.", task=name)
    return name


def _check_function(agent: Agent, fn: Any, kind: str) -> None:
    where = f"agent {agent.name!r}"
    if not inspect.isfunction(fn):
        raise invalid_agent(
            f"{where}: a {kind} must be a function made with def or async def, not {fn!r:.80}."
        )
    if fn.__name__ == "<lambda>":
        raise invalid_agent(f"{where}: a lambda cannot be a {kind}: give it a name with def.")
    if inspect.isgeneratorfunction(fn) or inspect.isasyncgenfunction(fn):
        raise invalid_agent(
            f"{where}: {fn.__name__!r} yields, but a {kind} returns one result: collect them, or"
            " report on the way with ctx.progress and ctx.log."
        )


def _check_validator(agent: Agent, task: str, role: Any, *, batched: bool) -> str:
    """Checks the role that validates results: it must belong to another agent."""
    if role == "":
        return ""
    checked = _check_name("role", role)
    if batched:
        raise invalid_agent(f"task {task!r}: results of a batch cannot be validated.", task=task)
    if checked == agent.role or task == "validate":
        raise invalid_agent(
            f"agent {agent.name!r}, task {task!r}: an agent cannot validate its own results: "
            "validate_by must be a role that this agent does not have.",
            task=task,
        )
    return checked


def _check_isolation(task: str, value: Any, fn: Callable[..., Any]) -> Isolation:
    if value not in ("none", "process"):
        raise invalid_agent(
            f"task {task!r}: isolation={value!r} does not exist: use 'none' or 'process'.",
            task=task,
        )
    if value == "process" and "<locals>" in fn.__qualname__:
        raise invalid_agent(
            f"task {task!r}: isolation='process' needs a function at the top level of its module,"
            " which the fresh process can import.",
            task=task,
        )
    isolation: Isolation = value
    return isolation


def _check_exceptions(task: str, option: str, value: Any) -> tuple[type[Exception], ...]:
    listed = value if isinstance(value, tuple | list | set | frozenset) else (value,)
    for error_class in listed:
        if not (isinstance(error_class, type) and issubclass(error_class, Exception)):
            raise invalid_agent(
                f"task {task!r}: {option} takes exception classes, not {error_class!r:.80}.",
                task=task,
            )
    return tuple(listed)


def _local_names(
    fn: Callable[..., Any], frame: FrameType | None, *, bare: bool
) -> dict[str, Any] | None:
    """Returns the local names around a nested function, because its type hints may use them."""
    if "<locals>" not in fn.__qualname__:
        return None
    # Go up to the user's frame. Without parentheses, `Agent.task` is one more frame in between.
    for _ in range(2 if bare else 1):
        frame = frame.f_back if frame is not None else None
    return dict(frame.f_locals) if frame is not None else None
