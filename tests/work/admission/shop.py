"""A small application with a real worker, into whose queue the tests put tasks in every way."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from coordq import Agent, Client, Context, Reject
from tests.waiting import wait_until

QUEUE = "work"
"""The queue under test. Parents and other helpers use the queue `default`."""


@dataclass(frozen=True)
class Call:
    """A task that a test wants in the queue, whatever the entrance."""

    label: str
    options: dict[str, Any] = field(default_factory=dict)
    has_parent: bool = False
    """Whether it waits for a task that does not end by itself."""
    name: str = "job"

    @property
    def args(self) -> dict[str, Any]:
        """The arguments of the task."""
        return {"label": self.label}


class Shop:
    """The tasks, and what they have done."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.runs: list[str] = []
        """The labels of the tasks that have started without being broken."""
        self.broken: set[str] = set()
        """Tasks with these labels become dead letters."""
        self.held: dict[str, threading.Event] = {}
        """Tasks with these labels run until their event is set."""
        self.spawns: dict[str, tuple[Call, dict[str, Any]]] = {}
        self.callbacks: dict[str, Callable[[], str]] = {}
        """What the task `caller` does, by its label."""
        self._with_step: set[str] = set()
        self._numbers = count()
        self.agent = self._make_agent()

    def _make_agent(self) -> Agent:
        agent = Agent("shop")

        @agent.task(queue=QUEUE)
        async def job(ctx: Context, label: str) -> None:
            if label in self.broken or ctx.task_id in self._with_step:
                self._with_step.add(ctx.task_id)  # its replays have to ask for the step too
                await ctx.step("prepare", str, label)  # a rewind needs a step
            if label in self.broken:
                raise Reject("broken")
            self.runs.append(label)
            if event := self.held.get(label):
                await asyncio.to_thread(event.wait)

        @agent.task(queue=QUEUE, limits=["chat:{tenant}:7"])
        async def chat(ctx: Context, label: str, tenant: str = "default") -> None:
            del tenant  # the key must have the task's tenant, and not this default
            await job(ctx, label)

        @agent.task
        async def other() -> None:
            pass

        @agent.task(max_attempts=1)
        async def spawner(ctx: Context, label: str) -> str:
            call, options = self.spawns[label]
            return await ctx.spawn(call.name, call.args, **options)

        @agent.task(max_attempts=1)
        def caller(label: str) -> str:
            return self.callbacks[label]()

        return agent

    def new_name(self) -> str:
        """Returns a name that no earlier test has used."""
        return f"n{next(self._numbers)}"

    def finished_task(self) -> str:
        """Returns the id of a task that has succeeded."""
        handle = self.client.tasks.enqueue("other")
        handle.result(60)
        return handle.id

    def parents_of(self, call: Call) -> list[str]:
        """Returns tasks for a call to wait for. With two, one is usually on another shard."""
        if not call.has_parent:
            return [self.finished_task()]
        return [self.finished_task(), self.client.tasks.enqueue("other", delay="1h").id]

    def wait_for_end(self, task_id: str) -> str:
        """Returns the state in which a task has ended."""
        wait_until(lambda: self.client.tasks.get(task_id).state.ended)
        return self.client.tasks.get(task_id).state

    def backlog(self) -> list[Any]:
        """Returns the ready tasks of the queue under test."""
        return list(self.client.tasks.list(queue=QUEUE, state="ready", limit=1000))

    def reset(self) -> None:
        """Removes what a test has left."""
        for event in self.held.values():
            event.set()
        # Without force, a task with stored steps would stay ready until its clean-up has run.
        self.client.tasks.cancel_many(queue=QUEUE, force=True)
        assert not self.backlog()
        self.client.dead_letters.purge(everything=True, on_kept=lambda *_: None)
        self.client.queues.set(QUEUE, max_backlog=0)
        self.client.queues.resume(QUEUE)
        self.runs.clear()
