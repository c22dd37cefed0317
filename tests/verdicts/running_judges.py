"""The agents of the judges that tests start, and their group."""

from __future__ import annotations

import secrets

from benchmarks.coordination.judge_group import AGENTS, JudgeGroup

MORE_AGENTS = """
import asyncio, secrets, time
from pathlib import Path
from coordq import Context

@agent.task
def draw() -> str:
    return secrets.token_hex()

@agent.judge("draw")
def is_hex(answer: str) -> bool:
    return len(answer) == 64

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
