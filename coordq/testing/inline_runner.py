"""Runs an application's tasks in the thread of its test, without a worker."""

from __future__ import annotations

from functools import partial
from typing import Self

from coordq._sync.client import Client
from coordq.errors import InvalidOption
from coordq.testing.inline_hooks import InlineHooks
from coordq.testing.inline_threads import run_in_this_thread, run_on_this_loop
from coordq.work.handlers.agent import Agent
from coordq.work.tasks.model import Task


class InlineRunner:
    """Runs tasks in the caller's thread while a `with` block lasts, for tests.

        with InlineRunner() as runner:
            send_mail.delay("ada")  # it has run when this returns
            assert [task.name for task in runner.enqueued] == ["send_mail"]

    Tasks see the test's mocks and its database transaction. They go through a private Redis and
    through the code of a real worker, so arguments pass through JSON, and middleware, dependencies,
    steps and flows work. In the block, `delay`, `coordq.get_client()` and `coordq.connect()` use an
    empty namespace of that Redis, and any call to your real Redis raises Refused.

    The options are attributes too, which a test may change at any time. With `unittest`, call
    `self.enterContext(InlineRunner())` in `setUp`.

    **Order.** Tasks run one at a time, so each batch has one task. A task that enqueues another one
    finishes first. Nothing could make room in the meantime, so a task or an eager runner exceeds
    the limit of a full queue instead of waiting. The runner calls `on_end` hooks before it returns.
    Each of its runs calls the boot hooks and opens shared resources again. It starts no listeners,
    not even durable ones, and fires no schedules.

    **Errors.** A task that has raised waits for its retry, as in production. If delays are skipped,
    the retries run too, and only the error of the last attempt is raised. Ctrl-C and
    `pytest.fail()` always end the run at once.

    **Waiting for a result.** `handle.result()` skips as much time as its task needs, and also lets
    waits for signals and approvals time out. If the task can never end, it raises WaitTimeout at
    once and says why. `handle.follow()` and `handle.stream()` also run tasks and skip delays. They
    do not let waits time out, so that you can send a signal or an approval while you read.

    **Time.** Skipping does not move Python's clock, so each `ctx.sleep_until` skips the whole time
    from now to its end. To test several such sleeps against other timers, use freezegun or
    time-machine. Tasks then see the frozen date, while timeouts and task IDs follow real time. When
    you move the clock forward, the next `run` runs the tasks that have become due, and ends the
    windows of `unique_for` that have passed.

    freezegun also stops the timers of asyncio. So when it is loaded, coordq gives real time to each
    event loop that uses an async client, as `freeze_time(real_asyncio=True)` does. Other event
    loops are left alone.

    Args:
        *agents: Needed only for tasks that are enqueued by name, if their agent is not at the top
            level of an imported module, or if they declare a unique key.
        eager: Whether a task runs as soon as it is enqueued. Otherwise tasks run when the test
            calls `run`, or waits for a result. Defaults to True.
        skip_delays: Whether delayed tasks, retries and `ctx.sleep` skip their wait. Otherwise they
            wait for `run(skip_delays=True)`, or for a test that waits for their result.
        raise_errors: Whether the call that has run a task raises the task's exception. Defaults to
            True.

    Raises:
        InvalidOption: One of `agents` is not an Agent.
    """

    def __init__(
        self,
        *agents: Agent,
        eager: bool = True,
        skip_delays: bool = False,
        raise_errors: bool = True,
    ) -> None:
        for agent in agents:
            if not isinstance(agent, Agent):
                raise InvalidOption(f"An InlineRunner takes agents, not {type(agent).__name__}.")
        self.eager = eager
        self.skip_delays = skip_delays
        self.raise_errors = raise_errors
        self._hooks = InlineHooks(self, agents)

    def __enter__(self) -> Self:
        self._hooks.activate()
        return self

    def __exit__(self, *_: object) -> None:
        self._hooks.deactivate()

    @property
    def client(self) -> Client:
        """The client of the runner's namespace, which `coordq.get_client()` returns too."""
        return self._hooks.client

    @property
    def enqueued(self) -> list[Task]:
        """The current records of all tasks enqueued in the block, including ended tasks.

        The oldest task comes first.
        """
        page = self.client.tasks.list()
        tasks = {task.id: task for task in page}
        while page.cursor:
            page = self.client.tasks.list(cursor=page.cursor)
            tasks |= {task.id: task for task in page}
        ids = sorted(task.id for task in tasks.values() if not task.expired)
        return [self.client.tasks.get(task_id) for task_id in ids]

    def run(self, *, skip_delays: bool = False) -> None:
        """Runs tasks until none is ready, including those that they enqueue.

        Args:
            skip_delays: Also runs delayed tasks and retries, in the order in which they are due,
                and ends `ctx.sleep` and waits for rate limits. Waits for signals and approvals do
                not time out.

        Raises:
            Exception: The error of the first task whose latest attempt failed. The other tasks
                have run by then.
            WaitTimeout: The tasks keep enqueueing or delaying each other without end.
        """
        run_in_this_thread(partial(self._hooks.run_tasks, skip_delays=skip_delays))

    async def run_async(self, *, skip_delays: bool = False) -> None:
        """Does the same as `run`, with async tasks on the caller's event loop.

        Use it with pytest-asyncio or AnyIO. Sync tasks run in a thread, as they would under
        `asyncio.to_thread`.
        """
        await run_on_this_loop(partial(self._hooks.run_tasks, skip_delays=skip_delays))
