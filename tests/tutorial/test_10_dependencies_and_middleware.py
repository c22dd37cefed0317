"""Chapter 10. Dependency injection and middleware."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Client

AGENTS = '''
from collections.abc import AsyncIterator
from typing import Annotated

from coordq import INJECTED, Agent, Context, Depends, Middleware


class Library:
    opened = 0

    def __init__(self) -> None:
        self.readers = 0


async def library() -> AsyncIterator[Library]:
    """Opens on first use in each child process of the worker, and closes when that ends."""
    Library.opened += 1
    yield Library()


async def reader(books: Annotated[Library, Depends(library, scope="worker")]) -> AsyncIterator[int]:
    """Opens before each task and closes after it. This one yields a ticket number."""
    books.readers += 1
    yield books.readers


class Stamp(Middleware):
    """Sends a header along with each task, and wraps each run."""

    def before_enqueue(self, task) -> None:
        task.set_header("stamp", "from the producer")

    async def wrap_run(self, ctx, call_next):
        ctx.log(f"before, {ctx.headers['stamp']}")
        result = await call_next()
        ctx.log("after")
        return result


agent = Agent("visitor", middleware=[Stamp()])


@agent.task
async def visit(
    name: str,
    ticket: Annotated[int, Depends(reader)] = INJECTED,
    books: Annotated[Library, Depends(library, scope="worker")] = INJECTED,
) -> dict:
    return {"name": name, "ticket": ticket, "opened": Library.opened, "readers": books.readers}
'''
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def test_dependencies_are_injected_into_the_handler(client: Client, agents: Any) -> None:
    """`Depends` works as in FastAPI. The worker creates the values; the producer sends none."""
    first = agents.visit.run(client, name="Ada")
    second = agents.visit.run(client, name="Grace")

    assert (first["name"], second["name"]) == ("Ada", "Grace")
    assert second["ticket"] == first["ticket"] + 1


def test_a_worker_scoped_dependency_is_opened_once(client: Client, agents: Any) -> None:
    """With `scope="worker"` the tasks of a process share a resource, such as a connection pool."""
    seen = [agents.visit.run(client, name="Ada")["opened"] for _ in range(3)]

    assert seen == [1, 1, 1]


def test_middleware_wraps_every_task_of_an_agent(client: Client, agents: Any) -> None:
    """Its hooks run in the producer and in the worker, for example for tracing or metrics."""
    handle = agents.visit.enqueue(client, name="Ada")
    handle.result(timeout=60)

    assert client.tasks.logs(handle.id) == ["before, from the producer", "after"]
