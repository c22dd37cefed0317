"""Chapter 25. Rate limits, concurrency limits and budgets."""

from __future__ import annotations

import json

import pytest

from coordq import Client
from coordq.errors import TaskCancelled
from tests.raising import raises_code
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

AGENTS = """
import asyncio

from coordq import Agent, Context, RateLimited

agent = Agent("caller")


@agent.task
async def ask(question: str) -> str:
    return f"{question}? yes"


@agent.task
async def summarize(ctx: Context, text: str) -> int:
    used = len(text)  # such as the tokens that a model reports
    ctx.spend(used)
    return used


@agent.task
async def fetch_weather(ctx: Context) -> int:
    if "weather" not in [view.slot for view in await ctx.client.limits.list()]:
        raise RateLimited(retry_after=60, key="weather")  # from an HTTP 429 response
    return ctx.attempt


@agent.task
async def long_job() -> None:
    await asyncio.sleep(3600)
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def test_a_rate_limit_applies_across_all_workers(client: Client) -> None:
    """Tasks name their limits at enqueue.

    Unlike Celery's `rate_limit`, a rate is not per worker.
    """
    client.limits.set("openai", rate="20/s", burst=1)

    handles = [
        client.tasks.enqueue("ask", {"question": f"{n}"}, limits=["openai:gpt-4"]) for n in range(5)
    ]
    for handle in handles:
        handle.result(timeout=60)

    starts = sorted(event.ms for event in client.events() if event.kind == "running")
    assert starts[-1] - starts[0] >= 4 * 50 - 1, "five starts, one every 50 ms"


def test_each_key_of_a_limit_is_counted_separately(client: Client) -> None:
    """The settings of `openai:gpt-4` override those of `openai`, which apply to its other keys."""
    client.limits.set("openai", concurrency=10)
    client.limits.set("openai:gpt-4", concurrency=2)

    allowed = {
        slot: client.limits.get(slot).to_json()["limit"]["concurrency"]
        for slot in ("openai:gpt-3", "openai:gpt-4")
    }
    assert allowed == {"openai:gpt-3": 10, "openai:gpt-4": 2}


def test_why_says_which_limit_a_task_waits_for(client: Client) -> None:
    """It also gives the task's position among the tasks that wait for the limit."""
    client.limits.set("task:long_job", concurrency=1)
    running = client.tasks.enqueue("long_job")
    wait_until(lambda: client.tasks.get(running.id).state == "running")
    waiting = client.tasks.enqueue("long_job")

    wait_until(lambda: "waits for limit" in client.tasks.why(waiting.id))
    assert "limit 'task:long_job', which allows 1 at once" in client.tasks.why(waiting.id)
    assert "it is the next of 1 that wait there" in client.tasks.why(waiting.id)
    assert client.tasks.get(waiting.id).state == "ready"
    client.tasks.cancel(running.id)
    client.tasks.cancel(waiting.id)


def test_a_newer_task_can_take_the_place_of_an_older(client: Client) -> None:
    """With `on_conflict="cancel-oldest"`, a new task cancels the oldest one instead of waiting."""
    client.limits.set("task:long_job", concurrency=1, on_conflict="cancel-oldest")
    old = client.tasks.enqueue("long_job")
    wait_until(lambda: client.tasks.get(old.id).state == "running")

    new = client.tasks.enqueue("long_job")

    with pytest.raises(TaskCancelled):
        old.result(timeout=60)
    wait_until(lambda: client.tasks.get(new.id).state == "running")
    client.tasks.cancel(new.id)


def test_rate_limited_pauses_the_limit_for_all_tasks(client: Client) -> None:
    """Raise `RateLimited` on HTTP 429. It uses no attempt, and all tasks of that limit wait."""
    handle = client.tasks.enqueue("fetch_weather")
    wait_until(lambda: client.tasks.get(handle.id).state == "scheduled")

    other = client.tasks.enqueue("ask", {"question": "rain"}, limits=["weather"])
    wait_until(lambda: "is paused for another" in client.tasks.why(other.id))
    client.tasks.retry(handle.id)

    assert handle.result(timeout=60) == 1
    client.limits.resume("weather")
    assert other.result(timeout=60) == "rain? yes"


def test_a_budget_counts_the_reported_spending(client: Client) -> None:
    """`cost` is an estimate. The budget is charged what the handler reports with `ctx.spend`."""
    client.limits.set("tenant:acme", budget="1000/day")

    used = client.tasks.enqueue("summarize", {"text": "a" * 120}, tenant="acme", cost=500).result(
        timeout=60
    )

    assert used == 120
    wait_until(lambda: client.limits.get("tenant:acme").spent == 120)


def test_a_limit_can_be_paused_manually(client: Client) -> None:
    """Pause a limit during an outage of the remote service. Its tasks start after `resume`."""
    client.limits.pause("openai")
    handle = client.tasks.enqueue("ask", {"question": "now"}, limits=["openai"])
    wait_until(lambda: "coordq queue limit resume" in client.tasks.why(handle.id))

    client.limits.resume("openai")

    assert handle.result(timeout=60) == "now? yes"


def test_an_invalid_limit_is_refused(client: Client) -> None:
    """The error names the part that is wrong."""
    with raises_code("invalid-limit", match="fortnight"):
        client.limits.set("openai", rate="5/fortnight")


def test_limits_on_the_command_line(shell: Shell) -> None:
    """`coordq queue limit` has `set`, `show`, `list`, `pause`, `resume` and `delete`."""
    assert "100 in 60 s" in shell("queue", "limit", "set", "github", "--rate", "100/min")
    assert json.loads(shell("queue", "limit", "show", "github", "--json"))["waiting"] == 0
    shell("queue", "limit", "pause", "github", "--duration", "5m")
    assert "paused" in shell("queue", "limit", "list")
    shell("queue", "limit", "resume", "github")
    shell("queue", "limit", "delete", "github")
    assert "github" not in shell("queue", "limit", "list")
