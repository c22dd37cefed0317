"""Two MCP clients and a shell build, test, review and merge in a real git repository."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import coordq
from tests.fixtures.commands import Shell
from tests.interfaces.mcp.git_agent import git
from tests.interfaces.mcp.support import over_stdio
from tests.pages import DOCS

pytestmark = pytest.mark.integration

SHELL_AGENT = DOCS / "examples/agents/shell_agent.sh"
TEST_OR_MERGE = """
claim=$(cat)
commit=$(printf %s "$claim" | jq -r '.inputs[]')
case $(printf %s "$claim" | jq -r .item.id) in
    test) git cat-file -e "$commit:page" && git tag "tested-$commit" "$commit" ;;
    merge) git merge --quiet --ff-only "$commit" ;;
esac && printf %s "$commit"
"""


def environment_for(url: str) -> dict[str, str]:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return os.environ | {"COORDQ_URL": url, "PATH": path, "PYTHONPATH": str(DOCS.parent)}


def run_shell_agent(url: str, *arguments: str) -> None:
    """Runs the guide's script until no item is free."""
    environment = environment_for(url) | {"WAIT": "0"}
    subprocess.run(["sh", SHELL_AGENT, *arguments], env=environment, check=False, timeout=120)


def descendants(pid: int) -> list[int]:
    found = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=False)
    children = [int(child) for child in found.stdout.split()]
    return children + [one for child in children for one in descendants(child)]


def kill(process: subprocess.Popen[bytes]) -> None:
    """Kills an agent and its MCP server, which first must not notice that the agent is gone."""
    if process.poll() is None:
        process.send_signal(signal.SIGSTOP)
        for pid in descendants(process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.kill()
        process.wait()


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("jq"), reason="the shell agent needs jq")
@pytest.mark.parametrize(
    ("role", "output", "statuses"),
    [
        ("reviewer", "REJECT build: that was in round 1\nAPPROVE 4f2a\n\n", ["done", "done"]),
        ("tester", "I have run it.\n**REJECT `build`: no test: none**", ["todo", "todo"]),
        ("reviewer", "REJECT biuld: it has no test", ["done", "failed"]),
        ("tester", "My verdict: REJECT build", ["done", "failed"]),
        ("reviewer", "APPROVE is not possible: it has no test", ["done", "failed"]),
    ],
)
def test_a_shell_agent_never_finishes_a_review_that_rejects(
    url: str, role: str, output: str, statuses: list[str]
) -> None:
    """An unclear verdict fails the review, and so does a rejection that coordq refuses."""
    name = coordq.new_id()
    with coordq.connect(url) as client, client.plans.open(name, me="lead") as plan:
        plan.add("build", role="builder", status="done")
        plan.add("review", role=role, after=["build"], options={"max_attempts": 1})
        client.agents.register("rita", role=role, ttl=600)
        plan.sync()

        run_shell_agent(url, name, "rita", "printf", "%s", output)

        assert [item.status for item in client.plans.get(name)] == statuses


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("jq"), reason="the shell agent needs jq")
def test_a_shell_agent_gives_up_in_the_third_round(url: str) -> None:
    """One agent builds and reviews. Without a command, it claims nothing."""
    name = coordq.new_id()
    with coordq.connect(url) as client:
        with client.plans.open(name, me="lead") as plan:
            plan.update({"build": {}, "review": {"after": ["build"]}})
        command = """jq -r '{"build": "built", "review": "REJECT build: no"}[.item.id]'"""

        run_shell_agent(url, name, "sam")
        run_shell_agent(url, name, "sam", "sh", "-c", command)

        outcome = [(item.status, item.round) for item in client.plans.get(name)]
    assert outcome == [("done", 3), ("failed", 3)]


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("jq"), reason="the shell agent needs jq")
async def test_only_the_tested_and_reviewed_commit_is_merged(
    url: str, shell: Shell, tmp_path: Path
) -> None:
    """The review rejects once, and the builder is killed in the second round. No worker runs."""
    main = tmp_path / "main"
    git("init", "--quiet", str(main))
    git("commit", "--quiet", "--allow-empty", "--message", "Start", folder=main)
    shell.line("plan", "edit", "login", "build", "--role", "builder")
    shell.line("plan", "edit", "login", "test", "--role", "ci", "--after", "build")
    shell.line("plan", "edit", "login", "review", "--role", "reviewer", "--after", "test")
    shell.line("plan", "edit", "login", "merge", "--role", "ci", "--after", "review")
    shell.line("agent", "register", "sam", "--role", "ci", "--ttl", "1h")

    def start(folder: Path, *command: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, cwd=folder, env=environment_for(url))
        processes.callback(kill, process)
        return process

    def start_client(name: str, *arguments: str) -> subprocess.Popen[bytes]:
        git("worktree", "add", "--quiet", "--detach", str(tmp_path / name), folder=main)
        module = "tests.interfaces.mcp.git_agent"
        return start(tmp_path / name, sys.executable, "-m", module, url, name, *arguments)

    seen: list[str] = []
    with ExitStack() as processes:
        async with over_stdio(url) as lead:
            answer = await lead("plan_show", plan="login")
            start(main, "sh", str(SHELL_AGENT), "login", "sam", "sh", "-c", TEST_OR_MERGE)
            start_client("rita", "reviewer")
            ada = start_client("ada", "builder", "hangs")
            while "merge done sam" not in seen:
                answer = await lead("plan_show", plan="login", cursor=answer["cursor"], wait=50)
                # Each call has at least one event.
                news = ["{item} {kind} {agent}".format(**event) for event in answer["events"]]
                if "build blocked ada" in news:
                    kill(ada)
                if "build lost ada" in news:
                    start_client("bob", "builder")
                seen += news

    assert [event for event in seen if event != "review done rita"] == [
        *("build done ada", "test done sam"),
        *("build blocked ada", "build lost ada", "build done bob", "test done sam"),
        "merge done sam",
    ]
    assert seen.count("review done rita") == 2
    assert git("log", "--format=%s", folder=main).splitlines() == [
        "Add page_test",
        "Add page",
        "Start",
    ]
    head = git("rev-parse", "HEAD", folder=main)
    tags = git("tag", "--points-at", head, folder=main).split()
    assert tags == [f"reviewed-{head}", f"tested-{head}"]
