"""`coordq result --follow`, and the guide that follows a coding agent with it."""

from __future__ import annotations

import json
import os
import runpy
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import coordq
from coordq import Client
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.pages import DOCS
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

agent = coordq.Agent("writer")
EXAMPLES = DOCS / "examples/agents"


@agent.task(backoff=coordq.Backoff.fixed(0), max_attempts=2)
async def write(ctx: coordq.Context, *, fails: bool = False) -> str:
    chunks = ["Wrong"] if ctx.attempt == 1 else ["One\x1b[2J ", "two\n", "three", {"n": 4}, "five"]
    for chunk in chunks:
        await ctx.emit(chunk)
    if ctx.attempt == 1 or fails:
        raise ConnectionError
    return "done"


@agent.task
async def lead(ctx: coordq.Context) -> str:
    await ctx.emit("Go")
    await ctx.emit(" on")
    await ctx.wait_for(await ctx.spawn("add_line"))
    return str(await ctx.ask("writer", "all\x1b?"))


@agent.task
async def add_line(ctx: coordq.Context) -> None:
    await ctx.emit("A line")


@agent.on()
async def confirm() -> str:
    return "yes"


@pytest.fixture
def worker(client: Client) -> Iterator[None]:
    with InProcessWorker(client, agent):
        yield


@pytest.mark.usefixtures("worker")
def test_text_is_joined_and_other_chunks_get_their_own_lines(shell: Shell, client: Client) -> None:
    """A model's text must not control the terminal, and a drop must not go unnoticed."""
    followed = shell("result", client.tasks.enqueue("write").id, "--follow")

    assert followed.stdout == 'Wrong\nOne\\x1b[2J two\nthree\n{"n":4}\nfive\ndone\n'
    assert "discard the output of the handler from chunk 0 on" in followed.stderr
    assert followed.exit_code == 0


@pytest.mark.usefixtures("worker")
def test_a_job_is_followed_with_the_names_of_its_agents(shell: Shell, client: Client) -> None:
    handle = client.tasks.enqueue("lead")

    lines = shell("result", handle.id, "--job").stdout.splitlines()

    (child_id,) = client.tasks.children(handle.id).values()
    assert lines == [
        *("[writer]", "Go on", f"[writer] starts add_line as task {child_id}"),
        *("[writer]", "A line", '[writer] ask to @writer: "all\\u001b?"'),
        *('[writer] reply on @writer: "yes"', "yes"),
    ]


@pytest.mark.usefixtures("worker")
def test_json_has_a_line_for_each_item_and_the_result(shell: Shell, client: Client) -> None:
    """Programs need the drops, with their positions."""
    handle = client.tasks.enqueue("write")

    lines = shell("result", handle.id, "--follow", "--json").stdout.splitlines()

    items = [item.to_json() for item in handle.stream()]
    assert list(map(json.loads, lines)) == [*items, {"id": handle.id, "result": "done"}]


@pytest.mark.usefixtures("worker")
def test_the_exit_codes_are_those_without_follow(shell: Shell, client: Client) -> None:
    """Scripts depend on them."""
    failed = shell("result", client.tasks.enqueue("write", {"fails": True}).id, "-f")
    unserved = client.tasks.enqueue("other", queue="nobody")

    assert (failed.exit_code, failed.stdout.endswith("five\n")) == (1, True)
    assert shell("result", unserved.id, "-f", "--timeout", "50ms").exit_code == 1
    assert shell("result", "0" * 22, "-f").exit_code == 3


@pytest.mark.parametrize("end", ["cancelled", "failed"])
def test_a_coding_agent_is_followed_and_ends_with_its_step(
    shell: Shell, client: Client, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, end: str
) -> None:
    """Its output arrives while it runs. After a cancel or a timeout, it must not go on editing."""
    pid_file = tmp_path / "pid"
    program = shlex.join([sys.executable, str(EXAMPLES / "stand_in_coder.py")])
    script = f"echo $$ >{shlex.quote(str(pid_file))}; exec {program}"
    monkeypatch.setenv("CODING_AGENT", shlex.join(["sh", "-c", script]))
    example = runpy.run_path(str(EXAMPLES / "coding.py"))

    with InProcessWorker(client, example["agent"]):
        args = {"prompt": "Run forever", "seconds": 600 if end == "cancelled" else 0.2}
        handle = client.tasks.enqueue("code", args, max_attempts=1)
        if end == "cancelled":
            command = [sys.executable, "-m", "coordq", "result", handle.id, "--follow"]
            environment = os.environ | shell.environment
            with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as follower:
                assert follower.stdout is not None
                first_line = follower.stdout.readline()
                handle.cancel()
            assert (first_line, follower.returncode) == (b"Working on: Run forever\n", 1)
        wait_until(lambda: handle.describe().state == end)

        # A very slow machine may reach the timeout before the program has written its pid.
        pid = pid_file.read_text().strip() if pid_file.exists() else ""
        wait_until(lambda: not (pid and is_running(int(pid))))


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
