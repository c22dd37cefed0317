"""The team of docs/teams/plans.md finishes its release through kills and changes."""

from __future__ import annotations

import os
import runpy
import signal
from pathlib import Path

import pytest

from coordq import Client
from coordq.errors import TaskFailed
from tests.fixtures.processes import NewSpawner
from tests.pages import DOCS
from tests.waiting import wait_until

PROGRAM = DOCS / "examples/agents/release_team.py"
MODEL = """from pathlib import Path
    with Path("calls").open("a") as calls:
        print(item, file=calls)
    while item == "api" and not Path("go").exists():
        await asyncio.sleep(0.05)"""
"""It notes its calls, and takes as long as the test needs for the item api."""


@pytest.mark.long
def test_the_release_survives_kills_a_new_topology_and_a_new_item(
    new_spawner: NewSpawner, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the interrupted call is repeated, and the faulty reviewer is outvoted."""
    pytest.importorskip("nacl")
    monkeypatch.setenv("COORDQ_JUDGES_FILE", str(tmp_path / "judges.json"))
    text = PROGRAM.read_text()
    assert len(text.splitlines()) <= 70
    (tmp_path / PROGRAM.name).write_text(text.replace("await asyncio.sleep(1)", MODEL))
    calls = tmp_path / "calls"
    calls.touch()
    implementers = ["ada", "bo", "cy"]
    reports = [("planner", "lead"), *[(name, "planner") for name in implementers]]
    client.topology.set("tree", reports=reports)
    fleet = new_spawner(PROGRAM.with_suffix(".toml").read_text())
    handle = client.tasks.enqueue("release", {"name": "login"})
    wait_until(lambda: "api" in calls.read_text(), within=120)

    for group in ("implementers", "leads"):
        (worker,) = wait_until(lambda name=group: fleet.group(name)["workers"])  # type: ignore[misc]
        os.kill(worker["pid"], signal.SIGKILL)
    client.topology.set("mesh", ["lead", "planner", *implementers])
    with client.plans.open("login", me="operator") as plan:
        plan.add("audit", task="build", args={"item": "audit"}, assignee="cy", after=["api"])
    wait_until(lambda: calls.read_text().count("api") == 2, within=120)
    (tmp_path / "go").touch()

    assert handle.result(120) == "Ship 4 patches, say ravi, rita, rosa"
    assert sorted(calls.read_text().split()) == ["api", "api", "audit", "db", "ui"]
    assert client.tasks.budgets(handle.id)[0].spent == 4 * 1200
    (decision,) = client.memory.search_consensus("login")
    assert [vote.agent for vote in decision.dissent] == ["rex"]
    wait_until(lambda: len(client.memory.search(tags=["report"])) == 4)


REWORK = DOCS / "examples/agents/rework.py"
KILL_ONCE = """

def kill_once(place):
    import os, pathlib
    with open("calls", "a") as calls:
        print(place, file=calls)
    if pathlib.Path("calls").read_text().split().count(place) == 1:
        os.kill(os.getpid(), 9)


async def send_back_and_die(*args):
    await send_back(*args)
    kill_once("edit")
"""


def start_rework(new_spawner: NewSpawner, client: Client, program: Path, text: str) -> None:
    """Makes the plan of the guide, and starts a worker for a changed copy of the program."""
    program.write_text(text)
    runpy.run_path(str(REWORK))["make_plan"](client, "notes")
    new_spawner(f'[groups.editors]\ntargets = ["{program.name}"]\n')


@pytest.mark.integration
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"send back", send_back,', '"send back", send_back_and_die,'),
        pytest.param("    return None", '    kill_once("step")', marks=pytest.mark.long),
        pytest.param(
            "await asyncio.sleep(1)", 'feedback and kill_once("rewrite")', marks=pytest.mark.long
        ),
    ],
    ids=["between the edit and the end of its step", "after that step", "in the second draft"],
)
def test_the_rework_survives_a_kill(
    new_spawner: NewSpawner, client: Client, tmp_path: Path, old: str, new: str
) -> None:
    """The draft is reopened once, and the second draft is shipped."""
    text = REWORK.read_text().replace(old, new) + KILL_ONCE
    start_rework(new_spawner, client, tmp_path / REWORK.name, text)

    handle = client.plans.run("notes")
    runs = handle.result(120)

    assert client.tasks.result(runs["ship"]) == "Shipped after round 2: Notes with an example"
    assert len((tmp_path / "calls").read_text().split()) == 2
    names = [client.tasks.get(run).name for run in client.tasks.children(handle.id).values()]
    assert sorted(names) == ["review", "review", "ship", "write", "write"]


@pytest.mark.long
def test_a_draft_that_is_always_rejected_is_not_shipped(
    new_spawner: NewSpawner, client: Client, tmp_path: Path
) -> None:
    """The plan fails after the last round."""
    text = REWORK.read_text().replace("Notes with an example", "Other notes")
    start_rework(new_spawner, client, tmp_path / REWORK.name, text)

    with pytest.raises(TaskFailed, match="rejected 3 times"):
        client.plans.run("notes").result(120)
    assert client.plans.get("notes")["ship"].task_id is None
