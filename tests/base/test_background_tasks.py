"""Tests that errors of background tasks are reported and that `close` waits for their end."""

from __future__ import annotations

import asyncio

import pytest

from coordq.base.background_tasks import BackgroundTasks


@pytest.mark.integration
def test_error_is_reported_and_the_others_go_on() -> None:
    """A loop that ends unnoticed would leave a process that does half of its work."""

    async def breaks() -> None:
        raise ValueError("broken")

    async def run() -> tuple[str, bool, bool]:
        errors: asyncio.Queue[BaseException] = asyncio.Queue()
        forever = asyncio.Event()
        tasks = BackgroundTasks(errors.put_nowait)
        tasks.start(goes_on(forever))
        tasks.start(breaks())
        error = await errors.get()
        ran_on = not forever.is_set()
        await tasks.close()
        return str(error), ran_on, forever.is_set() and errors.empty()

    async def goes_on(ended: asyncio.Event) -> None:
        try:
            await asyncio.Future()
        finally:
            ended.set()

    assert asyncio.run(run()) == ("broken", True, True)


def test_close_waits_until_tasks_have_cleaned_up() -> None:
    """Their `finally` blocks need the loop."""
    ended: list[object] = []

    async def cleans_up(begun: asyncio.Event) -> None:
        try:
            begun.set()
            await asyncio.Future()
        finally:
            await asyncio.sleep(0)
            ended.append(True)

    async def run() -> None:
        tasks = BackgroundTasks(ended.append)
        begun = [asyncio.Event() for _ in range(3)]
        for event in begun:
            tasks.start(cleans_up(event))
        for event in begun:
            await event.wait()
        await tasks.close()

    asyncio.run(run())

    assert ended == [True] * 3


def test_a_loop_that_fails_is_logged_and_restarted(caplog: pytest.LogCaptureFixture) -> None:
    """Whatever the error is, and with the loop's name."""
    errors = [RecursionError("deep"), KeyError("odd")]

    async def receive_loop() -> None:
        if errors:
            raise errors.pop()

    async def run() -> None:
        await BackgroundTasks().keep_running(receive_loop)

    asyncio.run(run())

    assert caplog.text.count("receive_loop failed; it restarts") == 2
    assert "RecursionError: deep" in caplog.text


async def test_an_error_that_nobody_handles_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise the work would just be missing."""

    async def broken() -> None:
        raise ValueError("no")

    await asyncio.wait([BackgroundTasks().start(broken())])

    assert "broken failed" in caplog.text
