"""An MCP client that works in a git worktree: `git_agent.py URL NAME ROLE [hangs]`.

A builder adds the page in the first round, and its test in the second. With `hangs`, it stops in
the second round after its commit. A reviewer rejects a commit without a test.
"""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.interfaces.mcp.support import Tools, over_stdio


def git(*words: str, folder: Path | None = None) -> str:
    identity = "-c", "user.name=Agent", "-c", "user.email=agent@example.org"
    return subprocess.check_output(["git", *identity, *words], cwd=folder, text=True).strip()


def build(claim: dict[str, Any]) -> str:
    before = claim.get("predecessor", {})
    if "note" in before:  # The agent that was killed has already made the commit.
        return str(before["note"])
    if before:
        git("checkout", "--quiet", "--detach", before["earlier"]["result"])
    name = before.get("reason", "Add page").removeprefix("Add ")
    Path(name).touch()
    git("add", name)
    git("commit", "--quiet", "--message", f"Add {name}")
    return git("rev-parse", "HEAD")


async def review(call: Tools, claim: dict[str, Any]) -> str:
    commit: str = claim["earlier_items"]["test"]["result"]
    if "page_test" in git("ls-tree", "--name-only", commit).split():
        git("tag", f"reviewed-{commit}", commit)
        return commit
    rejection = {"build": {"status": "todo", "reason": "Add page_test"}}
    await call("plan_edit", plan="login", items=rejection)
    return commit  # If this result counted, the rejected commit would be merged.


async def work(url: str, name: str, role: str, hangs: str = "") -> None:
    async with over_stdio(url) as call:
        await call("agent_register", agent=name, role=role)
        while True:
            claim = await call("task_claim", plan="login", wait=5, lease=6 if hangs else 60)
            if not claim["claimed"]:
                continue
            result = build(claim) if role == "builder" else await review(call, claim)
            if hangs and "round" in claim.get("predecessor", {}):
                await call("task_progress", token=claim["token"], message=result, blockers=["kill"])
                await asyncio.Event().wait()
            await call("task_finish", token=claim["token"], result=result)


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
