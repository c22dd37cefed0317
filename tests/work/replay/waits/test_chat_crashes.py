"""Chats on real workers, which are killed while messages race the end of idle tasks."""

from __future__ import annotations

import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import coordq
from tests.fixtures.processes import NewWorker
from tests.forms import by_form
from tests.waiting import wait_until

CHATS = """
import os
import coordq

agent = coordq.Agent("assistant")

def answer(ctx, path, number):
    with open(path, "a") as answers:
        answers.write(f"{number} {ctx.idempotency_key} {os.getpid()}\\n")
    if number == 20 and ctx.tenant == "endless" and not os.path.exists(f"{path}.killed"):
        os.mkdir(f"{path}.killed")
        os.kill(os.getpid(), 9)

@agent.task
async def chat(ctx: coordq.Context, path: str, idle_s: float) -> None:
    for _ in range(50):
        first = await ctx.wait_first(signals="message", timeout=idle_s)
        if first.kind == "timeout":
            return
        await ctx.step("answer", answer, ctx, path, first.value)
        await ctx.emit(first.value)
    await ctx.continue_as_new({"path": path, "idle_s": idle_s})

@agent.task
def single(ctx: coordq.SyncContext, path: str, idle_s: float) -> None:
    ctx.step("answer", answer, ctx, path, ctx.wait_signal("message"))
"""
TENANTS = {"idle": ("chat", 0.002), "endless": ("chat", 3600), "single": ("single", 0)}


def answers(path: Path) -> list[list[str]]:
    *whole_lines, _rest = path.read_text().split("\n")
    return [line.split() for line in whole_lines]


@pytest.mark.has_long_form
def test_each_message_is_answered_once_and_in_order_while_workers_are_killed(
    new_worker: NewWorker, sharded_url: str, tmp_path: Path
) -> None:
    """A sender often waits for its answer, so a message that needed another one would hang."""
    amount = by_form(short=120, long=3000)
    kill_every = by_form(short=80, long=400)
    (tmp_path / "chats.py").write_text(CHATS)

    def wait_for_answer(path: Path, number: int) -> None:
        wait_until(lambda: f"\n{number} " in f"\n{path.read_text()}", within=200, what=path.name)

    def talk(tenant: str) -> None:
        name, idle_s = TENANTS[tenant]
        path = tmp_path / tenant
        path.touch()
        task = name, {"path": str(path), "idle_s": idle_s}, {"unique": "7", "tenant": tenant}
        dice = random.Random(tenant)
        for number in range(amount):
            for _ in range(dice.choice([1, 1, 2])):
                client.tasks.signal_with_start(task, "message", number, idempotency_key=str(number))
            if tenant == "idle" and (number + 1) % kill_every == 0:
                with suppress(ProcessLookupError):  # it may have killed itself
                    os.kill(int(answers(path)[-1][2]), signal.SIGKILL)
            if dice.random() < 0.5:
                wait_for_answer(path, number)
        wait_for_answer(path, amount - 1)

    with coordq.connect(sharded_url) as client, ThreadPoolExecutor() as pool:
        new_worker(targets=(str(tmp_path / "chats.py"),), processes=2)
        list(pool.map(talk, TENANTS))
        assert not client.tasks.list(state="failed")

    for tenant in TENANTS:
        # A step that was interrupted runs again, but with the same idempotency key.
        steps = dict.fromkeys((int(number), key) for number, key, _ in answers(tmp_path / tenant))
        assert [number for number, _ in steps] == list(range(amount))
        assert len({key for _, key in steps}) == amount
