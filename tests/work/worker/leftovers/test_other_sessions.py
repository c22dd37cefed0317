"""A program starts its commands in new sessions, as Gemini CLI and opencode do."""

from __future__ import annotations

import shlex
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq import Client
from coordq.base.process_table import signal_each
from coordq.engine.embedded.server import attach
from tests.fixtures.processes import NewWorker
from tests.pages import DOCS
from tests.waiting import wait_until
from tests.work.worker.leftovers.support import alive

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc"),
]

# The command ignores SIGTERM. So do its child, and an orphan that has only the session in common.
# A second attempt exits at once, with an error if it can see a process of the first.
PROGRAM = """
import os, pathlib, subprocess, sys
from coordq.engine.embedded.server import attach
from tests.work.worker.leftovers.support import alive

os.chdir(pathlib.Path(__file__).parent)
if os.path.exists("commands"):
    sys.exit(len(alive(pathlib.Path("commands"))))
server = attach(pathlib.Path("data"))
pathlib.Path("redis").write_text(str(server.pid))
command = "trap '' TERM; (sleep 600 & echo $! > new); sleep 600 & echo $$ $! >> new; "
command += "mv new commands; wait"
subprocess.run(command, shell=True, start_new_session=True)
"""

TASKS = """
import os, pathlib, runpy, subprocess
import coordq

folder = pathlib.Path(__file__).parent
os.environ["CODING_AGENT"] = {command!r}
run_program = runpy.run_path({example!r})["run_program"]
agent = coordq.Agent("coder")

async def edit(ctx):
    daemon = subprocess.Popen(["sleep", "600"], start_new_session=True)
    with open(folder / "daemons", "a") as file:
        print(daemon.pid, file=file)
    await run_program(ctx, "", folder)

async def code(ctx, seconds: float = 600) -> None:
    await ctx.step.options(timeout=seconds)("edit", edit, ctx)

retry = dict(max_attempts=2, backoff=coordq.Backoff.fixed(0))
agent.task(name="code", **retry)(code)
agent.task(name="isolated", isolation="process", **retry)(code)
"""


@pytest.fixture
def targets(tmp_path: Path) -> Iterator[list[str]]:
    (tmp_path / "program.py").write_text(PROGRAM)
    program = [sys.executable, str(tmp_path / "program.py")]
    command = shlex.join(["env", f"PYTHONPATH={DOCS.parent}", *program])
    example = str(DOCS / "examples/agents/coding.py")
    (tmp_path / "coder.py").write_text(TASKS.format(command=command, example=example))
    yield [str(tmp_path / "coder.py")]
    signal_each(alive(tmp_path / "daemons") + alive(tmp_path / "commands"), signal.SIGKILL)


@pytest.mark.parametrize(
    ("task", "ending"),
    [
        ("code", "cancel"),
        pytest.param("code", "step timeout", marks=pytest.mark.long),
        pytest.param("code", "task timeout", marks=pytest.mark.long),
        pytest.param("isolated", "task timeout", marks=pytest.mark.long),
    ],
)
def test_commands_end_with_their_program_and_daemons_stay(
    new_worker: NewWorker,
    client: Client,
    tmp_path: Path,
    targets: list[str],
    *,
    task: str,
    ending: str,
) -> None:
    """The retry would otherwise run beside the old command, in the same repository."""
    new_worker(targets=targets, beat_s=0.3, lease_s=60)
    args = {"seconds": 10} if ending == "step timeout" else {}
    handle = client.tasks.enqueue(task, args, timeout=10 if ending == "task timeout" else 600)
    wait_until(lambda: len(alive(tmp_path / "commands")) == 3)
    (daemon,) = alive(tmp_path / "daemons")

    with attach(tmp_path / "data") as server:
        if ending == "cancel":
            handle.cancel()
        wait_until(lambda: handle.describe().state.ended)

        assert not alive(tmp_path / "commands")
        assert handle.describe().state == ("cancelled" if ending == "cancel" else "succeeded")
        assert alive(tmp_path / "redis") == [server.pid]
        assert daemon in alive(tmp_path / "daemons")
