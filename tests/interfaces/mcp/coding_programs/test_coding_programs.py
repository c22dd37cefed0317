"""Real coding programs follow the guides, with the settings and commands that the guides print.

Only the model is scripted. The programs call coordq, write files and commit with their own tools.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.provider import Json, LocalProvider
from tests.interfaces.mcp.coding_programs.machine import INSTALLED, Machine
from tests.interfaces.mcp.coding_programs.programs import PROGRAMS, Program, write_file
from tests.interfaces.mcp.coding_programs.scripted_model import Calls, Conversation, ScriptedModel
from tests.pages import DOCS, read_example, read_page
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="it finds its processes in /proc"),
]

GUIDE = "teams/mcp"
INSTRUCTIONS = read_example(GUIDE, "AGENTS.md")
WAIT_S = int(re.findall(r"wait=(\d+)", INSTRUCTIONS)[0])
EQUAL_CALLS = 8
"""Gemini CLI takes six equal calls for a loop."""
PLAN = {
    "build": {"title": "Add the login page", "role": "builder"},
    "review": {"title": "Review the build", "role": "reviewer", "after": ["build"]},
    "merge": {"title": "Merge the reviewed commit", "role": "lead", "after": ["review"]},
}
REASON = "The page has no test"


@pytest.fixture(params=PROGRAMS, ids=lambda program: program.command)
def program(request: pytest.FixtureRequest) -> Program:
    chosen: Program = request.param
    if not (INSTALLED / chosen.command).exists():
        end = pytest.fail if os.environ.get("REQUIRE_CODING_PROGRAMS") else pytest.skip
        end("scripts/install/coding-programs installs the programs")
    return chosen


@pytest.fixture
def model(program: Program) -> ScriptedModel:
    return ScriptedModel(program)


@pytest.fixture
def machine(program: Program, model: ScriptedModel) -> Iterator[Machine]:
    # Not in /tmp, where Codex's sandbox allows any change.
    with LocalProvider() as provider, tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        provider.model = model
        with closing(Machine(program, Path(folder), provider.url)) as machine:
            yield machine


def section(title: str) -> str:
    """Returns the text under a heading of the guide."""
    return re.split(r"\n##+ ", read_page(GUIDE).split(f"# {title}\n")[1])[0]


def shell_lines(text: str) -> str:
    (lines,) = re.findall(r"^```sh\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    return str(lines)


def commit_in(output: str) -> str:
    commits: list[str] = re.findall(r"\b[0-9a-f]{40}\b", output)
    assert commits, output
    return commits[-1]


class Team:
    """A repository that is set up as the guide says, and the scripts of its three agents."""

    def __init__(self, program: Program, model: ScriptedModel, machine: Machine) -> None:
        self.main = machine.folder / "shop"
        self.has_plan = False
        self.has_waited = False
        self.reviewed: list[str] = []
        self._program = program
        self._model = model
        self._machine = machine
        self._agents: dict[subprocess.Popen[bytes], Conversation] = {}
        for file in ["AGENTS.md", *re.findall(r'title="(.+)"', section(program.title))]:
            write_file(self.main / file, read_example(GUIDE, file))
        machine.run("git init -q; git add .; git commit -qm Start", self.main)
        machine.run(shell_lines(section("Set up the worktrees")), self.main)

    def start(self, name: str, role: str, work: Callable[[Conversation], Calls[None]]) -> None:
        def script(agent: Conversation) -> Calls[None]:
            assert agent.has_read(INSTRUCTIONS), "AGENTS.md has not reached the model"
            yield from agent.call("agent_register", agent=name, role=role)
            yield from work(agent)

        prompt = f"You are {name}, the {role}. Work on the plan login."
        conversation = self._model.expect(prompt, script)
        folder = self.main if role == "lead" else self._machine.folder / f"shop-{name}"
        line = shell_lines(section(self._program.title))
        self._agents[self._machine.start(line, folder, PROMPT=prompt)] = conversation

    def wait_for(self, condition: Callable[[], bool]) -> None:
        """Fails as soon as an agent does. A program that gives up often exits with status 0."""

        def is_met() -> bool:
            for process, conversation in self._agents.items():
                status = process.poll()
                if conversation.error:
                    raise conversation.error
                if status is not None:
                    assert (status, conversation.is_complete) == (0, True), "it has ended early"
            return condition()

        wait_until(is_met, within=240)

    def wait_for_end(self) -> None:
        self.wait_for(lambda: all(process.returncode == 0 for process in self._agents))

    def claim(self, agent: Conversation, item: str) -> Calls[Json]:
        while True:
            claim = yield from agent.call("task_claim", plan="login", wait=WAIT_S)
            if claim["claimed"]:
                assert claim["item"]["id"] == item
                return claim
            assert claim["note"] == "No item is free for you now."

    def lead(self, agent: Conversation) -> Calls[None]:
        yield from agent.call("plan_edit", plan="login", items=PLAN)
        self.has_plan = True
        claim = yield from self.claim(agent, "merge")
        commit = claim["earlier_items"]["review"]["result"]
        output = yield self._program.run(f"git merge -q {commit} && git rev-parse HEAD")
        assert commit_in(output) == commit
        yield from agent.call("task_finish", token=claim["token"], result=commit)
        # This call takes the guide's whole wait, which the program must not cut short.
        answer = yield from agent.call("task_claim", plan="login", wait=WAIT_S)
        assert answer["note"] == "No item is left to do."

    def build(self, agent: Conversation) -> Calls[None]:
        claim = yield from self.claim(agent, "build")
        yield from agent.call("memory_search", query="login")
        yield self._program.write(self._machine.folder / "shop-ada/page", "Log in")
        yield from self._commit(agent, claim, "page")
        claim = yield from self.claim(agent, "build")
        assert (claim["predecessor"]["round"], claim["predecessor"]["reason"]) == (2, REASON)
        yield self._program.run("echo 'grep Log page' >page_test")
        yield from self._commit(agent, claim, "page_test")

    def _commit(self, agent: Conversation, claim: Json, file: str) -> Calls[None]:
        yield from agent.call("task_progress", token=claim["token"], message="On the branch ada")
        line = f"git add {file} && git commit -qm 'Add {file}' && git rev-parse HEAD"
        commit = commit_in((yield self._program.run(line)))
        yield from agent.call("memory_create", content=f"The login has a file named {file}.")
        yield from agent.call("task_finish", token=claim["token"], result=commit)

    def review(self, agent: Conversation) -> Calls[None]:
        for _ in range(EQUAL_CALLS):
            answer = yield from agent.call("task_claim", plan="login", wait=1)
            assert not answer["claimed"]
        self.has_waited = True
        while True:
            claim = yield from self.claim(agent, "review")
            commit = claim["earlier_items"]["build"]["result"]
            self.reviewed.append(commit)
            output = yield self._program.run(f"git checkout -q --detach {commit} && ls")
            assert "page" in output.split(), output
            if "page_test" in output.split():
                break
            yield from agent.call(
                "task_finish", token=claim["token"], reject="build", result=REASON
            )
        yield from agent.call("task_finish", token=claim["token"], result=commit)


def test_a_team_builds_rejects_builds_again_reviews_and_merges(
    program: Program, model: ScriptedModel, machine: Machine
) -> None:
    (version,) = re.findall(r"version ([\d.]+\d)", section(program.title))
    assert version in machine.run(f"{program.command} --version", machine.folder).split()
    team = Team(program, model, machine)

    team.start("lea", "lead", team.lead)
    team.wait_for(lambda: team.has_plan)
    team.start("rita", "reviewer", team.review)
    team.wait_for(lambda: team.has_waited)
    team.start("ada", "builder", team.build)
    team.wait_for_end()

    rejected, accepted = team.reviewed
    history = machine.run("git log -2 --format='%H %s'", team.main).splitlines()
    assert history == [f"{accepted} Add page_test", f"{rejected} Add page"]
    assert (team.main / "page").read_text() == "Log in\n"
    assert "3 of 3 done" in machine.run("coordq plan show login", team.main)


def test_a_program_that_runs_as_a_step_changes_the_files_of_its_task(
    program: Program, model: ScriptedModel, machine: Machine
) -> None:
    def script(_: Conversation) -> Calls[None]:
        output = yield program.run("echo made >by_command; echo folder=$PWD")
        folder = re.findall(r"folder=(/\S+)", output)
        assert folder, output
        yield program.write(Path(folder[0], "by_tool"), "made")

    conversation = model.expect("Make two files", script)
    (command,) = re.findall(rf"\| {program.title} \| `(.+)` \|", read_page("agents/any-agent"))
    project = machine.folder / "project"
    project.mkdir()
    example = shlex.quote(str(DOCS / "examples/agents/coding.py"))
    workspaces = str(machine.folder / "workspaces")
    machine.start(
        f"coordq worker {example}", project, CODING_AGENT=command, COORDQ_WORKSPACE_DIR=workspaces
    )

    arguments = shlex.quote(json.dumps({"prompt": "Make two files"}))
    task = machine.run(f"coordq enqueue code --args {arguments}", project)
    machine.run(f"coordq result {task} --timeout 4m", project)

    if conversation.error:
        raise conversation.error
    machine.run(f"coordq task files {task} changes", project)
    files = {path.name: path.read_text() for path in (project / "changes").iterdir()}
    assert files == {"by_command": "made\n", "by_tool": "made\n"}
