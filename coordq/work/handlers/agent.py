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
import sys
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from types import FrameType, ModuleType
from typing import TYPE_CHECKING, Any, Concatenate, Final, Unpack, overload

from coordq.base.durations import Duration
from coordq.base.module_paths import module_path
from coordq.base.names import check_name
from coordq.base.signatures import read_signature
from coordq.errors import InvalidInput, invalid_agent
from coordq.work.handlers.agent_metadata import make_agent_metadata
from coordq.work.handlers.batch import Batch, check_batch
from coordq.work.handlers.context import Context
from coordq.work.handlers.decorated import is_anonymous_wrapper, named_layer, original_of
from coordq.work.handlers.handler import BatchDecorator, Handler, Isolation, TaskDecorator
from coordq.work.handlers.injection import Dependency
from coordq.work.handlers.listener import (
    Listener,
    ListenerTask,
    ListenerTaskOptions,
    check_durable_options,
    make_listener,
)
from coordq.work.handlers.middleware import Hooks, Middleware
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.tasks.options.backoff import Backoff
from coordq.work.tasks.options.model import DEFAULTS, merge_options
from coordq.work.tasks.options.table import OPTIONS

if TYPE_CHECKING:
    from coordq.work.handlers.task_function import DeclaredTask
    from coordq.work.schedules.declared import DeclaredSchedule, ScheduleDeclaration
    from coordq.work.tasks.options.typed import (
        DeclaredOptionsDict,
        TaskDefaultsDict,
    )


# These options apply to a single enqueue, so a decorator cannot declare them.
_ENQUEUE_ONLY_OPTIONS: Final = [name for name, row in OPTIONS.items() if not row.declarable]
_HANDLER_DEFAULTS: Final = {
    "retry_on": None,
    "no_retry_on": (),
    "isolation": "none",
    "check_hints": True,
    "check_files": True,
}
"""The arguments of `Agent.task` that `task_defaults` accepts in addition to task options."""
_PER_FUNCTION_ARGUMENTS: Final = ("name", "schedule", "batch", "validate_by")


class Agent:
    """A named group of handlers.

    **Task names.** Workers compare the names of their tasks and schedules with those of all other
    running workers, and exit if two functions have the same name. Give one task another `name`, or
    give each service its own namespace. These rules apply:

    - Agents with the same name are one agent, whichever release they belong to.
    - Different agents may share a task name if each has a role or capabilities, or if one worker
      loads both. A call that requires no role or capability can then run on either agent.
    - Agents in one worker may share a task name if they use the same function. Different functions
      must require the same arguments, and each agent needs a role or capabilities.
    - Roles do not let agents share a schedule name. A schedule can move between agents that one
      worker loads.

    A service that has no running worker is not part of this check, and a worker that was cut off
    from Redis can take 30 seconds to notice a conflict.

    With `qualified_names`, import a module by the same path in all processes. A file that you run
    as a script gets the name by which a worker would import it, and not `__main__`. A task whose
    path is longer than 100 characters needs a `name`.

    **The breaker.** With `breaker`, a run counts as failed if it ends with an exception or a
    timeout, whether or not it is retried. A `Reject`, invalid arguments, a cancellation and a total
    timeout do not count. While the breaker is open, routed messages skip the agent, but its tasks
    still run. Do not also wrap calls to the agent in a `guard` of the same name, or each call is
    counted twice.

    Args:
        name: The name of the agent.
        role: The agent's role. A task that requires a role runs only on agents with that role.
        capabilities: The agent's capabilities. Tasks may require these too.
        persona: The character of an LLM agent, as a string or a mapping of JSON values, such as
            role, domain, voice and limits. Handlers read it as `ctx.persona`.
        interests: A free-text description of the messages that the agent wants to receive.
        max_concurrency: The number of tasks at which the registry ranks the agent as fully loaded.
            Workers do not enforce it, so use `client.limits` for that.
        weight: The agent's relative share of the work. Defaults to 1.
        stand_ins: Agents that replace this agent while it is offline. The first one online is used.
        breaker: Whether its workers report results to the circuit breaker `agent:<name>`. While too
            many of its tasks and messages raise or time out, the agent is neither recommended
            nor picked by a balancer.
        middleware: Hooks around every task, outermost first.
        dependencies: `Depends(...)` that are opened around every task, without being passed to it.
        task_defaults: Options for all its tasks, such as `{"queue": "mail", "max_attempts": 3}`.
            It may also contain `retry_on`, `no_retry_on`, `isolation`, `check_hints` and
            `check_files`. Arguments of `@agent.task(...)` take precedence, and headers are merged.
        qualified_names: Whether the name of a task begins with the path of its module, as in
            `shop.tasks.send_mail`. A task with `name=` keeps that name.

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
        task_defaults: TaskDefaultsDict | None = None,
        qualified_names: bool = False,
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
        self.breaker = _check_flag(f"agent {name!r}", "breaker", breaker)
        self.qualified_names = _check_flag(f"agent {name!r}", "qualified_names", qualified_names)
        self._default_options, self._handler_defaults = _split_defaults(name, task_defaults)
        self.middleware = _check_list(name, "middleware", middleware)
        self.hooks = Hooks(self.middleware)
        self.dependencies: tuple[Dependency, ...] = _check_list(name, "dependencies", dependencies)
        self.handlers: dict[str, Handler] = {}
        """Handlers of tasks, by task name."""
        self.judge_handlers: dict[str, Handler] = {}
        """Handlers that judge other agents' answers, by task name."""
        self.listeners: dict[str, Listener] = {}
        """Handlers of messages, by name: `@<agent>.<function>`."""
        self.schedules: dict[str, DeclaredSchedule] = {}
        """The schedules declared by the agent's tasks, by name."""
        self.more_queues: tuple[str, ...] = ()
        """Extra queues that the agent's workers serve by default, besides its tasks' queues."""
        for dependency in self.dependencies:
            if not isinstance(dependency, Dependency):
                raise invalid_agent(f"agent {name!r}: {dependency!r} is not a Depends(...).")

    @overload
    def task[**P, R](
        self, fn: Callable[Concatenate[Context[Any], P], Coroutine[Any, Any, R]], /
    ) -> DeclaredTask[P, R, Concatenate[Context[Any], P], Coroutine[Any, Any, R]]: ...
    @overload
    def task[**P, R](
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> DeclaredTask[P, R, P, Coroutine[Any, Any, R]]: ...
    @overload
    def task[**P, R](
        self, fn: Callable[Concatenate[Context[Any], P], R], /
    ) -> DeclaredTask[P, R, Concatenate[Context[Any], P], R]: ...
    @overload
    def task[**P, R](self, fn: Callable[P, R], /) -> DeclaredTask[P, R, P, R]: ...
    @overload
    def task(
        self,
        /,
        *,
        batch: Batch,
        schedule: ScheduleDeclaration | None = None,
        name: str | None = None,
        retry_on: type[Exception] | tuple[type[Exception], ...] | None = None,
        no_retry_on: type[Exception] | tuple[type[Exception], ...] | None = None,
        check_hints: bool | None = None,
        **options: Unpack[DeclaredOptionsDict],
    ) -> BatchDecorator: ...
    @overload
    def task(
        self,
        /,
        *,
        name: str | None = None,
        isolation: Isolation | None = None,
        schedule: ScheduleDeclaration | None = None,
        retry_on: type[Exception] | tuple[type[Exception], ...] | None = None,
        no_retry_on: type[Exception] | tuple[type[Exception], ...] | None = None,
        check_hints: bool | None = None,
        check_files: bool | None = None,
        validate_by: str = "",
        **options: Unpack[DeclaredOptionsDict],
    ) -> TaskDecorator: ...
    def task(
        self,
        fn: Any = None,
        /,
        *,
        name: str | None = None,
        isolation: Any = None,
        batch: Any = None,
        schedule: ScheduleDeclaration | None = None,
        retry_on: Any = None,
        no_retry_on: Any = None,
        check_hints: bool | None = None,
        check_files: bool | None = None,
        validate_by: Any = "",
        **options: Unpack[DeclaredOptionsDict],
    ) -> Any:
        """Registers a function as a task: `@agent.task` or `@agent.task(timeout=30, ...)`.

        Omitted options come from the agent's `task_defaults`. A method cannot be a task, so write a
        function that loads the object and calls it.

        **Decorators.** The worker calls the decorated function, and coordq takes the name and the
        parameters from the wrapped one. Required parameters are passed by position, and the others
        by keyword. If a decorator adds arguments, such as a database session, or takes some of its
        own, set `check_hints=False`.

        If a decorator does not use `functools.wraps`, coordq looks for the one function that its
        `wrapper(*args, **kwargs)` refers to. If there are several, the task needs a `name`, and the
        wrapper gets the arguments as plain JSON.

        A `def` wrapper around an async function runs in a thread, and a coroutine that it returns
        is awaited. If the async function takes a `ctx`, the wrapper runs on the event loop and must
        return the coroutine.

        **Type hints.** A hint may name a type that is defined further down, that comes from a
        circular import, or that is imported under `if TYPE_CHECKING:`. coordq resolves it when the
        task is first enqueued or a worker starts, and runs that import then.

        With `check_hints=False`, each parameter takes any JSON value, and the result is plain JSON.
        A missing or unknown argument of a function without decorators is still an error. If a hint
        names a UUID, date, time, timedelta or decimal, a string in exactly that format is still
        converted. Instances of a hinted dataclass or pydantic model are restored too, provided that
        the hints of their fields are exact, and are stored with the extra key `$typed`. A
        dictionary stays a dictionary, and so does the result of another task in a flow. To pass
        bytes, a set, a path or a `dict[int, str]` directly, or to get a result back as its class, a
        task needs `check_hints=True`.

        **Isolation.** With `isolation="process"`, the task's subprocesses are killed with it. If
        the task will not run again, a handler that takes `ctx` first gets `CancelledError`, and up
        to three seconds to begin its clean-up steps.

        **Validation.** With `validate_by`, `validate` runs as a child task, so the first task
        occupies no worker meanwhile, and both share a budget. A rejection uses up an attempt, its
        error contains the note, and the retry repeats the task's steps.

        Args:
            name: The task's name. Defaults to the function name, prefixed with the module path if
                the agent has `qualified_names`.
            isolation: "process" runs each task in the main thread of a new process that can be
                killed. Defaults to "none".
            batch: A `Batch`, to handle several tasks in one call of the function. Each parameter is
                then a list with one entry for each task, and so is the result.
            schedule: A cron expression in UTC, an interval such as 30 or "5m", a dict of
                `name`, `args` and the options of `client.schedules.add`, or a list of such dicts. A
                worker stores it when it starts, under the task's name.
            retry_on: Retry only these exceptions. By default, all exceptions are retried. With
                `()`, only `coordq.Retry` leads to another attempt.
            no_retry_on: These exceptions make the task a dead letter immediately.
            check_hints: Whether arguments are checked against the type hints. Defaults to True.
                With False they are passed as they are, which helps if the hints are wrong. Hints
                then still restore UUIDs, dates, times, decimals, dataclasses and pydantic models.
            check_files: Whether the task is held on a worker that lacks what its finished steps
                have done to files outside a workspace. Defaults to True. Use False if those files
                are only temporary. `Context.workspace` says what the check sees.
            validate_by: The role of another agent, which must accept each result. That agent's task
                `validate(task, args, result)` returns true, false, or {"ok": ..., "note": ...}.
                Otherwise the attempt fails with CoordqError (result-rejected).
            **options: As in coordq.TaskOptionsDict (queue, priority, timeout, max_attempts,
                ...). Options passed when enqueuing override these. `unique` and `limits` may name
                parameters, as in `unique="user:{user_id}"`.

        Raises:
            InvalidInput: The definition is not valid (`invalid-agent`).
        """

        def define(fn: Any) -> TaskFunction[Any, Any]:
            task_name = _check_task(self, fn, name)
            declared = merge_options(self._default_options, options)
            task_options = self._check_options(task_name, lambda: DEFAULTS.merge(**declared))
            given = {
                "retry_on": retry_on,
                "no_retry_on": no_retry_on,
                "isolation": isolation,
                "check_hints": check_hints,
                "check_files": check_files,
            }
            chosen = {name: value for name, value in given.items() if value is not None}
            where = f"task {task_name!r}"
            settings = _check_settings(where, self._handler_defaults | chosen, task=task_name)
            _check_importable(task_name, settings["isolation"], fn)
            handler = Handler(
                self,
                fn,
                name=task_name,
                options=task_options,
                declared_options=declared,
                batch=check_batch(task_name, batch, settings["isolation"]),
                validate_by=_check_validator(self, task_name, validate_by, batch),
                names=_local_names(fn, inspect.currentframe(), bare=bare),
                **settings,
            )
            task: TaskFunction[Any, Any] = TaskFunction(handler, handler.declared_options)
            if schedule is not None:
                from coordq.work.schedules.declared import declare

                self.schedules |= self._check_options(task.name, lambda: declare(task, schedule))
            self.handlers[task.name] = task.handler
            return task

        bare = fn is not None
        for option in _ENQUEUE_ONLY_OPTIONS:
            if option in options:
                raise invalid_agent(
                    f"agent {self.name!r}: {option}= belongs to a single task:"
                    f" pass it when you enqueue, with .options({option}=...)."
                )
        return define(fn) if bare else define

    def _check_options[R](self, task: str, make: Callable[[], R], *, kind: str = "task") -> R:
        try:
            return make()
        except InvalidInput as error:
            raise invalid_agent(
                f"agent {self.name!r}, {kind} {task!r}: {error}", task=task
            ) from error

    def judge[F: Callable[..., Any]](
        self, task: str, /, *, timeout: Duration = 0
    ) -> Callable[[F], F]:
        """Judges another agent's answer to a task with `Quorum(agree="judge")`.

            @agent.judge("review")
            async def is_sound(patch: str, answer: str) -> bool: ...

        The function gets the task's arguments and the proposed `answer`, which may come from a
        dishonest agent. Only True accepts it. Any other result rejects it, and so do an exception
        and an answer that the type hint would reject or change. Only `coordq judges run` calls it.

        The handlers of a judge have no `ctx.client`, so pass them what they need as arguments.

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

    def on[F: Callable[..., Any]](
        self,
        pattern: str | Sequence[str] | None = None,
        /,
        *,
        kind: str = "",
        group: str | None = None,
        fanout: bool = False,
        ordered: bool = False,
        durable: bool = False,
        detached: bool = False,
        concurrency: int | None = None,
        visibility_timeout: Duration | None = None,
        max_deliveries: int | None = None,
        timeout: Duration = 0,
        backoff: Backoff | None = None,
        retry_on: type[Exception] | tuple[type[Exception], ...] | None = None,
        no_retry_on: type[Exception] | tuple[type[Exception], ...] = (),
        **task_options: Unpack[ListenerTaskOptions],
    ) -> Callable[[F], F]:
        """Registers a listener: `@agent.on("orders.*")`, or `@agent.on()` for the mailbox.

        The decorator can be stacked, and each one has its own options. The topics of a function
        share one group, so a message that matches several patterns is handled once.

        The fields of a message become the listener's arguments, and fields without a parameter are
        ignored. A parameter named `body` gets the whole message. So does a listener's only argument
        if its type is a model, as in `event: Order`, unless the message has an object in a field of
        that name.

        Listeners that name the same `group` get one copy of a message between them. A worker does
        not start if that leaves a listener without any topic. `client.bus.delete_group` says what
        happens to the group of a listener that you rename or remove.

        In a durable listener, `ctx.message`, `ctx.session` and `ctx.reply` work as in a plain one,
        and a replay repeats no turn or reply. The message stays unacknowledged until its task has
        ended, without holding a worker. If the task fails or is cancelled, the asker gets
        AskFailed, and retrying the task sends no second reply. Its `result_ttl` is at least ten
        minutes. A durable listener of coordq's own events starts its tasks in no particular order,
        and gets no events about those tasks.

        The sender's budget stops a durable listener's model calls, spawns and steps with `limits`.
        It stops another step only once the step's function has called `ctx.spend` in that worker
        process, so a listener that pays for nothing is never stopped.

        A deploy may add or remove `durable=True`, or rename the function. A task whose listener is
        gone is cancelled some minutes after the last old worker has stopped, and the new listener
        gets its message from the start. So does a stand-in, which in turn finishes its own tasks
        when the agent is back.

        Args:
            pattern: One or several topics; `*` stands for one word, `**` at the end for any number.
                With None, the listener receives messages sent to this agent or to all agents.
            kind: The kind of mailbox messages to handle. An empty string matches every kind that
                has no listener of its own. "your-turn" takes the turns that the agent has to answer
                in a round-robin session.
            group: The consumer group. Each message goes to one of its workers, and there to the
                first listener whose pattern matches. By default each function has its own group.
            fanout: Whether each worker process gets all messages.
            ordered: Handle one message of each topic, or of the mailbox, at a time, in order,
                across all workers. A durable listener's message counts until its task has ended.
            durable: Run each message as a task named `<agent>.<function>`, which has steps, waits
                and output. Its result is the reply. The agent's `task_defaults` apply to it.
            detached: Stay out of the sender's job, as an audit would. The listener keeps the
                tenant, but neither the cancel, the bill nor the budgets of that job apply to it.
            concurrency: The maximum number of messages handled at once in one worker process. With
                None, only the free slots limit it.
            visibility_timeout: Seconds after which another worker gets the message if the first one
                stops responding. By default 30, or the group's setting if that is higher.
            max_deliveries: The number of deliveries before a message becomes a dead letter. By
                default the group's setting is used, or else 9 for topics and 5 for a mailbox.
            timeout: The time limit for one run, in seconds. 0 means no limit.
            backoff: As for a task.
            retry_on: As for a task.
            no_retry_on: As for a task.
            **task_options: With `durable`: queue, priority, limits, cost, budget, max_attempts,
                total_timeout and result_ttl, as for a task. They replace `max_deliveries`,
                `concurrency` and `fanout`.

        Raises:
            InvalidInput: The definition is not valid (`invalid-agent`).
        """
        frame = inspect.currentframe()
        source = {"patterns": pattern, "kind": kind, "group": group, "fanout": fanout}
        delivery = {
            "ordered": ordered,
            "durable": durable,
            "detached": detached,
            "concurrency": concurrency,
            "visibility": visibility_timeout,
        }
        tries = {"max_deliveries": max_deliveries, "timeout": timeout, "backoff": backoff}

        def define(fn: F) -> F:
            _check_function(self, fn, "listener")
            where = f"listener {named_layer(fn).__name__!r}"
            errors = {
                "retry_on": _check_retry_on(where, retry_on),
                "no_retry_on": _check_exceptions(where, "no_retry_on", no_retry_on),
            }
            names = _local_names(fn, frame, bare=False)
            new = make_listener(self, fn, {**source, **delivery, **tries, **errors, "names": names})
            plain = {"max_deliveries": max_deliveries, "concurrency": concurrency, "fanout": fanout}
            check = partial(check_durable_options, durable, {**plain, **task_options})
            self._check_options(new.function_name, check, kind="listener")
            self._add_listener(new)
            if durable:
                options = {"timeout": timeout or None, "backoff": backoff, **task_options}
                settings = {"retry_on": retry_on, "no_retry_on": no_retry_on or None}
                self._add_task_of(new, options, settings, names)
            return fn

        if callable(pattern):
            raise invalid_agent(f"agent {self.name!r}: write @agent.on() with parentheses.")
        return define

    def _add_task_of(
        self,
        listener: Listener,
        options: Mapping[str, Any],
        settings: Mapping[str, Any],
        names: Mapping[str, Any] | None,
    ) -> None:
        """Defines the task that runs a durable listener. None stands for the agent's default."""
        name = _check_task(self, listener.fn, listener.task_name)
        # The task is identified by its message, so a unique key of the agent must not merge two.
        defaults = {
            option: value
            for option, value in self._default_options.items()
            if option not in {"unique", "unique_for", "on_duplicate"}
        }
        given = {option: value for option, value in options.items() if value is not None}
        declared = merge_options({"max_attempts": listener.max_deliveries, **defaults}, given)
        chosen = {setting: value for setting, value in settings.items() if value is not None}
        checked = _check_settings(f"task {name!r}", self._handler_defaults | chosen, task=name)
        _check_importable(name, checked["isolation"], listener.fn)
        task = listener.task = self.handlers[name] = ListenerTask(
            self,
            listener.fn,
            name=name,
            options=self._check_options(name, lambda: DEFAULTS.merge(**declared)),
            declared_options=declared,
            names=names,
            **checked,
        )
        task.signature.ignores_extra = True

    def _add_listener(self, new: Listener) -> None:
        if new.name in self.listeners:
            raise invalid_agent(
                f"agent {self.name!r} has a listener {new.function_name!r} already: rename one of "
                "the two functions."
            )
        for other in self.listeners.values():
            if new.reads_mailbox and other.reads_mailbox and other.kind == new.kind:
                kind = f"kind {new.kind!r}" if new.kind else "any kind"
                raise invalid_agent(
                    f"agent {self.name!r}: {other.function_name!r} is for messages of {kind} "
                    "already."
                )
        self.listeners[new.name] = new

    def prepare(self) -> None:
        """Compiles all type hints now.

        Raises:
            InvalidInput: A type hint cannot be used (`invalid-agent`).
        """
        for handler in handlers_and_listeners(self):
            handler.prepare()
        for schedule in self.schedules.values():
            schedule.build()

    def __repr__(self) -> str:
        return f"<Agent {self.name}: {', '.join(self.handlers) or 'no tasks'}>"


def handlers_and_listeners(agent: Agent) -> tuple[Handler, ...]:
    """Returns the handlers of all tasks and messages of an agent."""
    return (*agent.handlers.values(), *agent.listeners.values())


def imported_agents() -> list[Agent]:
    """Returns the agents found in the globals of imported modules, directly or through a task."""
    agents = []
    # Use `type()` and `object.__getattribute__` below. `isinstance()` and `vars()` would evaluate
    # lazy objects and lazy modules, such as Django's.
    for module in sys.modules.copy().values():
        if not issubclass(type(module), ModuleType):
            continue
        for value in list(object.__getattribute__(module, "__dict__").values()):
            if issubclass(type(value), Agent):
                agents.append(value)
            elif type(value) is TaskFunction:
                agents.append(value.handler.agent)
    return list(dict.fromkeys(agents))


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


def _check_flag(where: str, option: str, value: object, **facts: str) -> bool:
    if not isinstance(value, bool):
        raise invalid_agent(f"{where}: {option}={value!r:.80}: use True or False.", **facts)
    return value


def _split_defaults(agent: str, defaults: object) -> tuple[dict[str, Any], dict[str, Any]]:
    """Validates `task_defaults` and splits it into task options and handler settings."""
    where = f"agent {agent!r}, task_defaults"
    if not isinstance(defaults, Mapping | None):
        raise invalid_agent(f"{where}: {defaults!r:.80} is not a dict such as {{'timeout': 30}}.")
    options = {str(name): value for name, value in (defaults or {}).items()}
    for option in (*_ENQUEUE_ONLY_OPTIONS, *_PER_FUNCTION_ARGUMENTS):
        if option in options:
            raise invalid_agent(f"{where}: {option!r} cannot be the same for all tasks.")
    settings = {name: options.pop(name, usual) for name, usual in _HANDLER_DEFAULTS.items()}
    try:
        DEFAULTS.merge(**options)
    except InvalidInput as error:
        raise invalid_agent(f"{where}: {error}") from error
    _check_settings(where, settings)
    return options, settings


def _check_settings(where: str, settings: Mapping[str, Any], **facts: str) -> dict[str, Any]:
    """Validates the settings listed in `_HANDLER_DEFAULTS`. Returns arguments for `Handler`."""
    isolation = settings["isolation"]
    if isolation not in ("none", "process"):
        raise invalid_agent(
            f"{where}: isolation={isolation!r} does not exist: use 'none' or 'process'.", **facts
        )
    return {
        "isolation": isolation,
        "retry_on": _check_retry_on(where, settings["retry_on"], **facts),
        "no_retry_on": _check_exceptions(where, "no_retry_on", settings["no_retry_on"], **facts),
        "check_hints": _check_flag(where, "check_hints", settings["check_hints"], **facts),
        "check_files": _check_flag(where, "check_files", settings["check_files"], **facts),
    }


def _check_task(agent: Agent, fn: Any, explicit_name: str | None) -> str:
    """Validates a task's function and name, and returns the name."""
    where = f"agent {agent.name!r}"
    if isinstance(fn, TaskFunction):
        raise invalid_agent(f"{where}: {fn.name!r} is a task already.")
    _check_function(agent, fn, "task")
    name = _name_of(agent, fn) if explicit_name is None else _check_name("task", explicit_name)
    if name in agent.handlers:
        other = agent.handlers[name].original
        advice = "give one of them another name="
        if explicit_name is None and other.__module__ != original_of(fn).__module__:
            advice += ", or give the agent qualified_names=True"
        raise invalid_agent(f"{where} has a task {name!r} already: {advice}.", task=name)
    return name


def _name_of(agent: Agent, fn: Any) -> str:
    """Returns the name of a task that has no `name=`."""
    named = named_layer(fn)
    if is_anonymous_wrapper(named):
        raise invalid_agent(
            f"agent {agent.name!r}: {named.__qualname__} hides the name of the function that it"
            " wraps: decorate it with functools.wraps, or give the task a name=."
        )
    name: str = named.__name__
    if agent.qualified_names:
        name = f"{module_path(named.__module__)}.{name}"
    try:
        return check_name("task", name)
    except InvalidInput as error:
        raise invalid_agent(f"{error} Give the task a name=.", name=name) from error


def _check_function(agent: Agent, fn: Any, kind: str) -> None:
    where = f"agent {agent.name!r}"
    is_bound = inspect.ismethod(fn) or isinstance(fn, staticmethod | classmethod | partial)
    is_function = callable(fn) and hasattr(fn, "__name__") and inspect.isfunction(original_of(fn))
    if is_bound or not is_function:
        raise invalid_agent(
            f"{where}: a {kind} must be a function made with def or async def, not {fn!r:.80}."
        )
    if named_layer(fn).__name__ == "<lambda>":
        raise invalid_agent(f"{where}: a lambda cannot be a {kind}: give it a name with def.")
    if inspect.isgeneratorfunction(fn) or inspect.isasyncgenfunction(fn):
        raise invalid_agent(
            f"{where}: {fn.__name__!r} yields, but a {kind} returns one result: collect them, or"
            " report on the way with ctx.emit, ctx.progress or ctx.log."
        )


def _check_validator(agent: Agent, task: str, role: Any, batch: Batch | None) -> str:
    """Validates `validate_by`, which must be a role that this agent does not have."""
    if role == "":
        return ""
    checked = _check_name("role", role)
    if batch is not None:
        raise invalid_agent(f"task {task!r}: results of a batch cannot be validated.", task=task)
    if checked == agent.role or task == "validate":
        raise invalid_agent(
            f"agent {agent.name!r}, task {task!r}: an agent cannot validate its own results: "
            "validate_by must be a role that this agent does not have.",
            task=task,
        )
    return checked


def _check_importable(task: str, isolation: Isolation, fn: Callable[..., Any]) -> None:
    if isolation == "process" and "<locals>" in original_of(fn).__qualname__:
        raise invalid_agent(
            f"task {task!r}: isolation='process' needs a function at the top level of its module,"
            " which the fresh process can import.",
            task=task,
        )


def _check_retry_on(where: str, value: Any, **facts: str) -> tuple[type[BaseException], ...]:
    if value is None:
        return (BaseException,)
    return _check_exceptions(where, "retry_on", value, **facts)


def _check_exceptions(
    where: str, option: str, value: Any, **facts: str
) -> tuple[type[Exception], ...]:
    listed = value if isinstance(value, tuple | list | set | frozenset) else (value,)
    for error_class in listed:
        if not (isinstance(error_class, type) and issubclass(error_class, Exception)):
            raise invalid_agent(
                f"{where}: {option} takes exception classes, not {error_class!r:.80}.", **facts
            )
    return tuple(listed)


def _local_names(
    fn: Callable[..., Any], frame: FrameType | None, *, bare: bool
) -> dict[str, Any] | None:
    """Returns the local names around a nested function, because its type hints may use them."""
    if "<locals>" not in original_of(fn).__qualname__:
        return None
    # Go up to the frame that defines the task. If `@agent.task` is used without parentheses, there
    # is one more frame in between.
    for _ in range(2 if bare else 1):
        frame = frame.f_back if frame is not None else None
    return dict(frame.f_locals) if frame is not None else None
