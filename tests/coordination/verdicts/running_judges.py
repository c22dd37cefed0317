"""The agents of the judges that tests start, and their group."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Any

from benchmarks.coordination.judge_group import AGENTS, JudgeGroup
from coordq import Quorum
from coordq.coordination.verdicts import keys
from coordq.coordination.verdicts.protocol.decision import Decision
from tests.servers import Server
from tests.waiting import wait_until

MORE_AGENTS = """
import asyncio, json, secrets, time
from pathlib import Path
from coordq import Context, Quorum

@agent.task
def draw() -> str:
    return secrets.token_hex()

@agent.judge("draw")
def is_hex(answer: str) -> bool:
    return len(answer) == 64

@agent.task
async def is_safe() -> bool | str:
    return "false" if ME == "j0" else False

@agent.judge("is_safe")
async def says_no(answer: bool) -> bool:
    return not answer

@agent.task
async def plead() -> str:
    return "please"

PLEAS = set()

@agent.judge("plead")
async def gives_in(ctx: Context, answer: str) -> bool:
    return ctx.task_id in PLEAS or bool(PLEAS.add(ctx.task_id))

@agent.task
async def nested(depth: int) -> list:
    return json.loads("[" * depth + "]" * depth) if ME == "j0" else []

@agent.task(isolation="process")
def isolated() -> str:
    return "apart"

@agent.task
async def delegate(ctx: Context) -> dict:
    name, options = Quorum().as_task(shout)
    return await ctx.wait_for(await ctx.spawn(name, {"text": "hi"}, **options))

@agent.task
async def unjudged() -> str:
    return "nobody has a judge handler for this"

@agent.task
def misbehave(how: str, who: list[str]) -> str:
    if ME in who and how == "exit":
        raise SystemExit(3)
    return "x" * 300_000 if ME in who else "fine"

@agent.task
def wait_for(ctx: Context, folder: str, who: list[str]) -> str:
    with Path(folder, f"started-{ME}").open("a") as runs:
        runs.write("x")
    while ME in who and not Path(folder, "go").exists():
        if ctx.cancelled:
            Path(folder, f"cancelled-{ME}").touch()
            break
        time.sleep(0.02)
    return "waited" if ME in who else "at once"
"""


def new_group(server_url: str, size: int = 4) -> JudgeGroup:
    """A group in a namespace of its own."""
    return JudgeGroup(
        f"{server_url}?ns=t-{secrets.token_hex(4)}", size, agents=AGENTS + MORE_AGENTS
    )


def begin_waiting(group: JudgeGroup, folder: Path) -> Any:
    """Enqueues a task, and returns when its four judges wait for the file `go`."""
    args = {"folder": str(folder), "who": group.names}
    handle = group.client.verdicts.enqueue("wait_for", args, quorum=Quorum())
    wait_until(lambda: len(list(folder.glob("started-*"))) == 4)
    return handle


def requested(group: JudgeGroup, server: Server, task_id: str) -> Decision:
    """Returns the decision that was requested for a task."""
    entries = server.ask("XRANGE", keys.verdict_requests(group.root, "default"), "-", "+")
    request = next(one for _, fields in entries for one in fields if task_id.encode() in one)
    return Decision.decode(request, group.client.judges.list())
