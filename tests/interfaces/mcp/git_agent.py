"""An MCP client that works in a git worktree: `git_agent.py URL NAME ROLE [hangs]`.

A builder adds the page in the first round, and its test in the second. With `hangs`, it stops in
the second round after its commit. A reviewer rejects a commit without a test.
"""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.interfaces.mcp.support import over_stdio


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


def review(claim: dict[str, Any]) -> dict[str, str]:
    """Returns the arguments for task_finish."""
    commit: str = claim["earlier_items"]["test"]["result"]
    if "page_test" in git("ls-tree", "--name-only", commit).split():
        git("tag", f"reviewed-{commit}", commit)
        return {"result": commit}
    return {"reject": "build", "result": "Add page_test"}


async def work(url: str, name: str, role: str, hangs: str = "") -> None:
    async with over_stdio(url) as call:
        await call("agent_register", agent=name, role=role)
        while True:
            claim = await call("task_claim", plan="login", wait=5, lease=6 if hangs else 60)
            if not claim["claimed"]:
                continue
            outcome = {"result": build(claim)} if role == "builder" else review(claim)
            if hangs and "round" in claim.get("predecessor", {}):
                commit = outcome["result"]
                await call("task_progress", token=claim["token"], message=commit, blockers=["kill"])
                await asyncio.Event().wait()
            await call("task_finish", token=claim["token"], **outcome)


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
