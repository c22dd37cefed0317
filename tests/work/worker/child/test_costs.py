"""Tests of the cost that a run reports, and of handlers that are rate limited."""

from __future__ import annotations

import textwrap
from pathlib import Path
from typing import Any

import pytest

from coordq.work.handlers.context import Context
from coordq.work.tasks.control_exceptions import RateLimited
from coordq.work.worker.child.startup.loader import load
from tests.claims import agent_of, claim_of, end_of, error_of, outcome_of

APART = """
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context

agent = Agent("apart")


@agent.task(isolation="process")
async def costly(ctx: Context) -> str:
    ctx.spend(7)
    ctx.spend(0.5)
    return "done"
"""


def test_costs_of_a_run_are_added_up() -> None:
    """A handler may report costs more than once."""

    async def costly(ctx: Context) -> None:
        ctx.spend(100)
        ctx.spend(20.5)

    done = end_of(costly)

    assert (done.kind, done.units) == ("succeeded", 120.5)


def test_run_without_costs_uses_the_declared_cost() -> None:
    """Quotas count also what nobody measured."""

    async def quiet(ctx: Context) -> None:
        ctx.log("no cost")

    assert end_of(quiet).units is None


@pytest.mark.parametrize("error", [ValueError("no"), RateLimited(5, key="api")])
def test_failed_run_reports_its_cost(error: Exception) -> None:
    """What a failed run has spent is spent."""

    async def costly(ctx: Context) -> None:
        ctx.spend(3)
        raise error

    assert end_of(costly).units == 3


def test_invalid_cost_fails_the_run() -> None:
    """A quota must not be changed by nonsense."""

    async def costly(ctx: Context) -> None:
        ctx.spend(float("nan"))

    done = end_of(costly)

    assert error_of(done)["code"] == "invalid-limit"
    assert done.units is None


@pytest.mark.integration
def test_isolated_process_reports_its_cost(tmp_path: Path) -> None:
    """Quotas hold for isolated handlers, too."""
    file = tmp_path / "apart.py"
    file.write_text(textwrap.dedent(APART))
    (agent,) = load([str(file)])

    done = outcome_of(agent, claim_of("costly"))

    assert (done.kind, done.units) == ("succeeded", 7.5)


@pytest.mark.parametrize(
    ("key", "limits", "paused"),
    [
        ("openai:gpt 4", (), "openai:gpt%204"),
        ("", ("openai:gpt%204", "other"), "openai:gpt%204"),
        ("weather", ("openai",), "weather"),
    ],
)
def test_rate_limited_handler_pauses_a_limit(
    key: str, limits: tuple[str, ...], paused: str
) -> None:
    """It is the one that the exception names, or else the first limit of the task."""

    async def call() -> None:
        raise RateLimited(1.5, key=key)

    agent, task = agent_of(call)
    done = outcome_of(agent, claim_of(task, limits=limits))

    assert (done.kind, done.body, done.delay_ms) == ("rate-limited", paused.encode(), 1500)


def test_key_that_is_too_long_ends_as_a_dead_letter() -> None:
    """Another attempt would not help."""

    async def call() -> None:
        raise RateLimited(1.5, key="openai:" + "k" * 300)

    done = end_of(call)

    assert (done.kind, error_of(done)["code"]) == ("failed", "invalid-limit")


def test_rate_limited_handler_without_limits_delays_only_its_task() -> None:
    """Other tasks of that name may use another account."""

    async def call() -> Any:
        raise RateLimited(1.5)

    done = end_of(call)

    assert (done.kind, done.delay_ms) == ("snooze", 1500)
