"""On a terminal, commands draw tables and live views, and ask before they change much."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Callable, Iterator
from typing import NamedTuple

import click
import pytest

from coordq import Agent, Client, Context, Flow, Reject
from coordq.engine.schema import read_time
from coordq.interfaces.cli.root import cli
from coordq.interfaces.cli.views.live import TerminalDashboard, sparkline
from coordq.interfaces.cli.views.table import print_rich
from coordq.testing import run_burst
from tests.fixtures.commands import Shell
from tests.interfaces.test_cli_fleet_state import add_worker
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, report_output

HIDE_CURSOR = "\x1b[?25l"
DeadLetter = Callable[..., str]


class Screen(io.TextIOWrapper):
    """A stream that says that it is a terminal. Its user presses q once a live view appears."""

    def __init__(self, keyboard: int) -> None:
        self.written = io.BytesIO()
        self._keyboard = keyboard
        super().__init__(self.written, "utf-8", write_through=True)

    def isatty(self) -> bool:
        return True

    def write(self, text: str) -> int:
        if HIDE_CURSOR in text:
            os.write(self._keyboard, b"q")
        return super().write(text)


class Shown(NamedTuple):
    raw: str
    exit_code: int

    @property
    def text(self) -> str:
        """The output without styles, and with single spaces between the words."""
        return " ".join(click.unstyle(self.raw).split())


Terminal = Callable[..., Shown]


@pytest.fixture
def terminal(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Iterator[Terminal]:
    """`terminal("cancel -q mail", typed="y")`: what a command shows, on stdout and stderr."""
    for name, value in (shell.environment | {"TERM": "xterm", "COLUMNS": "160"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("NO_COLOR", raising=False)
    keyboard, device = os.openpty()

    def run(command: str, typed: str = "") -> Shown:
        os.write(keyboard, f"{typed}\n".encode() if typed else b"")
        screen = Screen(keyboard)
        with os.fdopen(os.dup(device)) as keys, monkeypatch.context() as patch:
            for name, stream in {"stdin": keys, "stdout": screen, "stderr": screen}.items():
                patch.setattr(sys, name, stream)
            code = cli.main(command.split(), standalone_mode=False)
        return Shown(screen.written.getvalue().decode(), code or 0)

    yield run
    os.close(keyboard)
    os.close(device)


def test_lists_are_aligned_and_an_empty_one_is_a_sentence(
    terminal: Terminal, client: Client
) -> None:
    """Tabs and empty output suit scripts, but a person would take silence for a fault."""
    assert terminal("queue list").text == "No queue has been used yet."
    assert terminal("history stats job").text == "No task named job has run in the last hour."
    client.queues.pause("mail")

    listed, shown = terminal("queue list"), terminal("queue show mail")

    assert "\t" not in listed.raw + shown.raw
    assert "\x1b[33mpaused" in listed.raw
    assert shown.text.startswith("queue mail paused yes")
    assert terminal("queue show mail --json").raw.startswith('{\n  "')


def test_trees_and_events_have_styles(terminal: Terminal, client: Client) -> None:
    """A terminal gets its own rendering, which must keep all that the plain one says."""
    flow = Flow("f")
    flow.task("job")
    flow_id = client.flows.run(flow).id
    task_id = claim_task(client).id

    tree = terminal(f"flow show {flow_id}").raw.splitlines()[-1]
    event = terminal("task events --kind running").text

    assert "job" in tree
    assert "\x1b[" in tree
    assert event.split()[1:5] == ["running", task_id, "job", "(default):"]


@pytest.mark.parametrize(("typed", "exit_code", "state"), [("y", 0, "ready"), ("n", 1, "failed")])
def test_a_requeue_of_all_dead_letters_asks_first(
    terminal: Terminal,
    client: Client,
    dead_letter: DeadLetter,
    *,
    typed: str,
    exit_code: int,
    state: str,
) -> None:
    """It may start a great deal of work, so a no must leave everything as it is."""
    task_id = dead_letter()
    created_ms = client.tasks.get(task_id).since_ms
    wait_until(lambda: read_time(client.engine.execute(0, "TIME")) > created_ms)

    shown = terminal("dead-letter requeue --all", typed)

    assert "Requeue 1 dead letter?" in shown.text
    assert (shown.exit_code, client.tasks.get(task_id).state) == (exit_code, state)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "typed", "state"),
    [("--json", "n", "failed"), ("--yes", "", "ready"), ("--dry-run --json", "", "failed")],
)
def test_a_retry_from_a_step_shows_what_it_repeats_and_asks(
    terminal: Terminal, client: Client, options: str, typed: str, state: str
) -> None:
    """Repeated steps are paid for again, so a person should see them first."""
    agent = Agent("steps")

    @agent.task
    async def job(ctx: Context) -> None:
        await ctx.step("first", int)
        raise Reject("no")

    task_id = client.tasks.enqueue("job").id
    run_burst(client, agent)
    preview = str(client.tasks.preview_retry(task_id, from_step="first")).splitlines()[0]

    shown = terminal(f"retry {task_id} --from first {options}", typed)

    assert ("from step 'first'?" in shown.text) == bool(typed)
    assert (preview in shown.raw) == ("--dry-run" not in options)
    assert client.tasks.get(task_id).state == state


@pytest.mark.parametrize(
    ("command", "is_live"),
    [
        ("top", True),
        ("top --once", False),
        ("top --json", False),
        ("task progress", True),
        ("task progress --once", False),
    ],
)
def test_a_live_view_runs_until_q(terminal: Terminal, command: str, *, is_live: bool) -> None:
    """With `--once` or `--json` the command must end by itself, even on a terminal."""
    shown = terminal(command)
    assert (shown.exit_code, HIDE_CURSOR in shown.raw) == (0, is_live)
    assert "progress" not in command or "No flow and no task is running." in shown.text


def test_live_progress_has_bars_only_for_known_amounts(terminal: Terminal, client: Client) -> None:
    """A bar for a task that reports nothing would look like one that is stuck at zero."""
    silent, counting = (client.tasks.enqueue("job").id for _ in range(2))
    claim_task(client)
    report_output(client, claim_task(client), progress={"done": 1, "total": 2})

    assert f"job {silent} running" in terminal(f"task progress {silent}").text
    assert "━ 50 %" in terminal(f"task progress {counting}").text


def test_top_has_the_tables_that_are_not_empty(
    client: Client, dead_letter: DeadLetter, capsys: pytest.CaptureFixture[str]
) -> None:
    """Empty tables would take up the few lines that a screen has."""
    dashboard = TerminalDashboard(client)
    titles = ("ended: -", "Ready", "Worker", "Last dead letters")

    def shown() -> list[str]:
        print_rich(dashboard.draw())
        text = capsys.readouterr().out
        return [title for title in titles if title in text]

    assert shown() == ["ended: -"]
    dead_letter()
    add_worker(client, "w1")
    assert shown() == ["Ready", "Worker", "Last dead letters"]


def test_the_throughput_can_be_drawn_in_ascii() -> None:
    """Not every terminal can show block characters."""
    assert (sparkline([0, 8]), sparkline([0, 8], ascii_only=True)) == (" █", " %")
