"""Chapter 22. Checkpoints.

A long task saves its state, so that its next attempt resumes there instead of starting over.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from coordq import Client

AGENTS = """
import os
import signal
from pathlib import Path

from coordq import Agent, Backoff, Context

agent = Agent("worker")


def note(path, word):
    with Path(path).open("a") as file:
        file.write(f"{word} ")


@agent.task(max_attempts=2, backoff=Backoff.fixed(0))
async def read(ctx: Context, chapters: list[str], path: str) -> list[str]:
    done = ctx.state or []
    for chapter in chapters[len(done):]:
        note(path, chapter)
        done.append(chapter.upper())
        await ctx.checkpoint(done)
        if chapter == "two" and ctx.attempt == 1:
            raise RuntimeError("the light went out")
    return done


@agent.task
def survive(ctx: Context, path: str) -> str:
    if ctx.state is None:
        note(path, "paid")
        ctx.checkpoint({"receipt": 17})
        os.kill(os.getpid(), signal.SIGKILL)
    note(path, "delivered")
    return f"receipt {ctx.state['receipt']}"
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def test_a_checkpoint_survives_a_failed_attempt(client: Client, tmp_path: Path) -> None:
    """`ctx.state` is the last checkpoint, or None at first. It can be any JSON up to 1 MiB."""
    path = tmp_path / "read"
    handle = client.tasks.enqueue("read", {"chapters": ["one", "two", "three"], "path": str(path)})

    assert handle.result(timeout=60) == ["ONE", "TWO", "THREE"]
    assert path.read_text() == "one two three "
    assert handle.get().attempt == 2


def test_a_checkpoint_survives_a_crash(client: Client, tmp_path: Path) -> None:
    """The state is in Redis when `ctx.checkpoint` returns. In a sync handler the call blocks."""
    path = tmp_path / "survive"

    assert client.tasks.run("survive", {"path": str(path)}, wait_timeout=60) == "receipt 17"
    assert path.read_text() == "paid delivered "
