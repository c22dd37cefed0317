"""Frameworks run tools in threads that copy no context variables, and the tools need `ctx`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

import coordq
from coordq import Client
from coordq.testing import FakeContext, InProcessWorker

agent = coordq.Agent("threads")
shared_pool = ThreadPoolExecutor(1)
sent: list[str] = []


def send_mail() -> str:
    ctx: coordq.SyncContext = coordq.current_context()
    ctx.step("mail", sent.append, ctx.task_id)
    return ctx.task_id


def in_pool(tool: Callable[[], str]) -> str:
    return shared_pool.submit(tool).result()


def in_thread(tool: Callable[[], str]) -> str:
    outcome: Future[str] = Future()

    def run() -> None:
        try:
            outcome.set_result(tool())
        except coordq.errors.Refused as error:
            outcome.set_result(error.code)

    threading.Thread(target=run).start()
    return outcome.result()


RUNNERS = {"pool": in_pool, "thread": in_thread}


@agent.task
def blocking(ctx: coordq.SyncContext, runner: str) -> str:
    task_id = RUNNERS[runner](send_mail)
    ctx.sleep(0.001)
    return task_id


@agent.task
async def awaiting(runner: str) -> str:
    loop = asyncio.get_running_loop()
    task_id = await loop.run_in_executor(None, RUNNERS[runner], send_mail)
    await coordq.current_context().sleep(0.001)
    return task_id


@agent.task
def in_a_step(ctx: coordq.SyncContext, runner: str) -> str:
    task_id = ctx.step("agent", RUNNERS[runner], send_mail)
    ctx.sleep(0.001)
    return task_id


@pytest.mark.parametrize("runner", RUNNERS)
def test_a_thread_runs_the_steps_of_its_task_once(client: Client, runner: str) -> None:
    """The pool's only thread serves all three tasks, each of which is replayed after its sleep."""
    sent.clear()
    with InProcessWorker(client, agent):
        handles = [task.enqueue(client, runner=runner) for task in (blocking, awaiting, in_a_step)]
        assert [handle.result(60) for handle in handles] == [handle.id for handle in handles]

    assert sorted(sent) == sorted(handle.id for handle in handles)
    assert [step.key for step in client.tasks.steps(handles[2].id)] == ["agent#1/mail", "agent"]


@pytest.mark.parametrize("runner", RUNNERS)
def test_a_thread_gets_the_fake_context(runner: str) -> None:
    """Unit tests run the same frameworks."""
    ctx = FakeContext()
    assert blocking(ctx, runner) == ctx.task_id
    assert ctx.steps == [("mail", None)]


def test_only_a_pool_gets_the_context_of_a_tenants_task(client: Client) -> None:
    """A plain thread may go on to work for another tenant."""
    with InProcessWorker(client, agent):
        pooled = client.tasks.enqueue("blocking", {"runner": "pool"}, tenant="acme")
        plain = client.tasks.enqueue("blocking", {"runner": "thread"}, tenant="acme")
        assert (pooled.result(60), plain.result(60)) == (pooled.id, "no-durable-context")
