"""Tests that agents take part in sessions, also when their processes are killed."""

from __future__ import annotations

import signal
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from coordq.fleet.bus.sessions._sync.api import Session
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until

AGENTS = """
    import asyncio
    import os
    from pathlib import Path
    from typing import Any
    from coordq import Agent, Context

    HERE = Path(__file__).parent
    ada, bob = Agent("ada"), Agent("bob")

    def note(kind: str, *words: object) -> None:
        with (HERE / kind).open("a") as file:
            file.write(" ".join(map(str, words)) + "\\n")

    @ada.on()
    async def hears(ctx: Context, body: Any) -> None:
        note("ada", ctx.message.turn, body, os.getpid())

    @ada.on(kind="closed")
    async def ends(ctx: Context, body: Any) -> None:
        note("ada", "closed", body["why"])

    @ada.on(kind="sum")
    async def asks(ctx: Context, body: list[int]) -> None:
        total = 0
        for number in body:
            total = await ctx.session.ask("bob", [total, number], timeout=60)
        await ctx.session.say(total, kind="total")

    @ada.on(kind="fragile")
    async def says_two_things(ctx: Context, body: str) -> None:
        await ctx.session.say("one")
        note("fragile", os.getpid())
        while not Path(body).exists():
            await asyncio.sleep(0.02)
        await ctx.session.say("two")

    @bob.on(kind="ask")
    def adds(ctx: Context, body: list[int]) -> int:
        return sum(body)

    @bob.on()
    async def is_silent(body: Any) -> None: ...
"""


@pytest.fixture
def open_session(new_worker: NewWorker, client: Client, tmp_path: Path) -> Callable[..., Any]:
    """Starts a worker with both agents, and opens a session with them."""
    file = tmp_path / "talking.py"
    file.write_text(textwrap.dedent(AGENTS))

    def start(**settings: Any) -> tuple[Any, Session]:
        worker = new_worker(targets=(str(file),), **settings)
        return worker, client.sessions.open("plan", participants=["ada", "bob"], agent="test")

    return start


def lines(folder: Path, name: str) -> list[list[str]]:
    """Return the words of each line that a handler has written to a file."""
    file = folder / name
    return [line.split() for line in file.read_text().splitlines()] if file.exists() else []


def turns(session: Session) -> list[tuple[str, str, Any]]:
    """Return speaker, kind and body of all turns."""
    return [(turn.speaker, turn.kind, turn.body) for turn in session.transcript()]


@pytest.mark.long
def test_turns_are_handled_in_order_by_several_processes(
    open_session: Callable[..., Any], tmp_path: Path
) -> None:
    """The second turn starts when the first has been handled."""
    _, session = open_session(processes=2, concurrency=4)

    for number in range(20):
        session.say(number)

    wait_until(lambda: len(lines(tmp_path, "ada")) == 20, what="all turns")
    assert [line[:2] for line in lines(tmp_path, "ada")] == [
        [str(number + 1), str(number)] for number in range(20)
    ]


@pytest.mark.long
def test_agents_ask_each_other_and_replies_are_part_of_the_session(
    open_session: Callable[..., Any],
) -> None:
    """The transcript shows the whole conversation."""
    _, session = open_session(processes=1, concurrency=4)

    session.say([1, 2, 3], kind="sum", to=["ada"])

    wait_until(lambda: turns(session)[-1][1] == "total", what="the total")
    assert turns(session) == [
        ("test", "sum", [1, 2, 3]),
        ("ada", "ask", [0, 1]),
        ("bob", "reply", 1),
        ("ada", "ask", [1, 2]),
        ("bob", "reply", 3),
        ("ada", "ask", [3, 3]),
        ("bob", "reply", 6),
        ("ada", "total", 6),
    ]


@pytest.mark.integration
def test_killed_handler_adds_no_turn_twice(
    open_session: Callable[..., Any], tmp_path: Path
) -> None:
    """It is killed between its two turns; its second run adds only the second one."""
    worker, session = open_session(processes=2)
    gate = tmp_path / "gate"
    session.say(str(gate), kind="fragile", to=["ada"])
    wait_until(lambda: lines(tmp_path, "fragile"), what="the first turn")

    worker.signal(signal.SIGKILL, pid=int(lines(tmp_path, "fragile")[0][0]))
    wait_until(lambda: len(lines(tmp_path, "fragile")) == 2, what="the second run")
    gate.touch()

    wait_until(lambda: len(turns(session)) == 3, what="the second turn")
    assert [body for _, _, body in turns(session)] == [str(gate), "one", "two"]


@pytest.mark.long
def test_handlers_without_a_kind_receive_no_join_or_leave_notices(
    open_session: Callable[..., Any], client: Client, tmp_path: Path
) -> None:
    """They expect what somebody said."""
    _, session = open_session()

    client.sessions.get(session.id, agent="eve").join()
    session.say("hello")
    session.close("done")

    wait_until(lambda: ["closed", "done"] in lines(tmp_path, "ada"), what="the end")
    assert [line[1] for line in lines(tmp_path, "ada")] == ["hello", "done"]
    assert client.bus.dead_letters.list() == []
