"""Tests that a worker notices the end of the spawner that started it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq.errors import InvalidOption
from coordq.work.process.spawner_link import SpawnerLink
from tests.waiting import wait_until_async


@pytest.fixture
def pipe() -> Iterator[list[int]]:
    """The two ends of a pipe; those that stay in the list are closed after the test."""
    ends = list(os.pipe())
    yield ends
    for fd in ends:
        os.close(fd)


def test_end_of_the_spawner_is_noticed(pipe: list[int]) -> None:
    """The kernel closes the other end of the pipe, however the spawner ended."""
    calls: list[str] = []

    async def watch() -> None:
        SpawnerLink((pipe[0],), on_exit=lambda: calls.append("exit")).watch()
        await asyncio.sleep(0)
        assert not calls
        os.close(pipe.pop())
        await wait_until_async(lambda: calls)

    asyncio.run(watch())
    assert calls == ["exit"]


def test_output_is_read_after_the_end_of_the_spawner(pipe: list[int]) -> None:
    """Otherwise a handler that prints a lot would block."""
    reading, writing = os.pipe()

    async def watch() -> None:
        exited = asyncio.Event()
        SpawnerLink((pipe[0], reading), on_exit=exited.set).watch()
        os.close(pipe.pop())
        await exited.wait()
        left = 1_000_000
        while left:  # a write that a signal interrupts writes less
            left -= await asyncio.to_thread(os.write, writing, b"x" * left)

    asyncio.run(watch())
    os.close(writing)
    os.close(reading)


def test_invalid_file_descriptor_is_refused(tmp_path: Path) -> None:
    """It is refused at the start, not when the spawner ends."""
    with (tmp_path / "file").open("w") as file:

        async def watch(*fds: int) -> None:
            SpawnerLink(fds, on_exit=lambda: None).watch()

        for fds in ((file.fileno(),), (999,)):
            with pytest.raises(InvalidOption, match="--spawner-fds"):
                asyncio.run(watch(*fds))
