"""A draining worker hands a run over between steps. The deploy drill does this with frameworks."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.testing import InProcessWorker, run_burst
from coordq.work.handlers import drain
from tests.waiting import wait_until

pytestmark = pytest.mark.integration
agent = coordq.Agent("deployed")


@pytest.fixture(autouse=True)
def _hand_over_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drain, "HAND_OVER_AFTER", 0)


def note(folder: str, name: str) -> None:
    with Path(folder, "effects").open("a") as file:
        file.write(f"{name}\n")


def effects(folder: Path) -> list[str]:
    path = folder / "effects"
    return path.read_text().split() if path.exists() else []


def outlast_the_signal(folder: str, name: str) -> None:
    ctx: Any = coordq.current_context()
    note(folder, name)
    while not ctx.draining:
        time.sleep(0.01)
    ctx.step("nested", note, folder, f"{name}-nested")


def in_sequence(ctx: coordq.SyncContext, folder: str) -> None:
    try:
        ctx.step("first", outlast_the_signal, folder, "first")
        ctx.step("second", note, folder, "second")
    except Exception:
        ctx.step("undo", note, folder, "undo")
        raise
    finally:
        ctx.step("clean up", note, folder, "clean-up")


agent.task(name="in_thread", max_attempts=1)(in_sequence)
agent.task(name="in_process", max_attempts=1, isolation="process")(in_sequence)


def drain_after(client: Client, has_begun: Callable[[], object]) -> None:
    """Returns when the worker has ended. Only a hand-over or the task's end lets it do so."""
    with InProcessWorker(client, agent, drain_timeout=3600):
        wait_until(has_begun, what="the task to begin")


@pytest.mark.parametrize("task", ["in_thread", "in_process"])
def test_the_running_step_ends_and_the_next_is_left_to_another_worker(
    client: Client, tmp_path: Path, task: str
) -> None:
    """Neither the compensation nor the clean-up runs, and the only attempt is not used up."""
    handle = client.tasks.enqueue(task, {"folder": str(tmp_path)})

    drain_after(client, lambda: effects(tmp_path))

    assert effects(tmp_path) == ["first", "first-nested"]
    assert (handle.describe().state, handle.describe().attempt) == ("ready", 0)
    run_burst(client, agent)
    assert effects(tmp_path) == ["first", "first-nested", "second", "clean-up"]
    assert handle.describe().state == "succeeded"


def test_a_short_run_ends_without_a_replay(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Steps still start during the first part of the drain timeout."""
    monkeypatch.setattr(drain, "HAND_OVER_AFTER", 1 / 3)
    handle = client.tasks.enqueue("in_thread", {"folder": str(tmp_path)})

    drain_after(client, lambda: effects(tmp_path))

    assert handle.describe().state == "succeeded"


@agent.task(max_attempts=1)
async def in_parallel(ctx: coordq.Context, folder: str) -> None:
    has_left = threading.Event()

    def slow() -> None:
        has_left.wait()
        outlast_the_signal(folder, "slow")

    async def quick() -> None:
        await ctx.step("first", outlast_the_signal, folder, "first")
        asyncio.get_running_loop().call_later(0.2, has_left.set)
        # The timeout passes while the hand-over waits for the slow step.
        try:
            await asyncio.wait_for(
                ctx.step("second", note, folder, "second"), 0.05 if ctx.draining else 60
            )
        except TimeoutError:
            await ctx.step("undo", note, folder, "undo")

    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.step("slow", slow))
        group.create_task(quick())


def test_a_parallel_step_ends_after_another_was_handed_over(client: Client, tmp_path: Path) -> None:
    """The slow step may still start its nested step."""
    handle = client.tasks.enqueue("in_parallel", {"folder": str(tmp_path)})

    drain_after(client, lambda: effects(tmp_path))
    run_burst(client, agent)

    assert effects(tmp_path) == ["first", "first-nested", "slow", "slow-nested", "second"]
    assert handle.describe().state == "succeeded"


@agent.task(max_attempts=1)
def failing(ctx: coordq.SyncContext, folder: str) -> None:
    try:
        ctx.step("first", outlast_the_signal, folder, "first")
        raise ValueError("wrong")
    finally:
        ctx.step("clean up", note, folder, "clean-up")


def test_a_task_that_is_ending_still_cleans_up(client: Client, tmp_path: Path) -> None:
    """The error might not recur on another worker."""
    handle = client.tasks.enqueue("failing", {"folder": str(tmp_path)})

    drain_after(client, lambda: effects(tmp_path))

    assert effects(tmp_path) == ["first", "first-nested", "clean-up"]
    assert handle.describe().state == "failed"


@agent.task(max_attempts=1)
async def limited(ctx: coordq.Context, folder: str) -> None:
    step = ctx.step.options(limits=["provider"])
    await step("first", note, folder, "first")
    async with asyncio.timeout(3000):  # A timeout keeps the waiting task in its worker.
        await step("second", note, folder, "second")


def test_a_step_that_waits_for_a_limit_does_not_delay_the_shutdown(
    client: Client, tmp_path: Path
) -> None:
    """The limit has no room until tomorrow."""
    client.limits.set("provider", rate="1/day")
    handle = client.tasks.enqueue("limited", {"folder": str(tmp_path)})

    drain_after(client, lambda: "provider" in client.tasks.why(handle.id))

    assert effects(tmp_path) == ["first"]
    assert handle.describe().state == "ready"
