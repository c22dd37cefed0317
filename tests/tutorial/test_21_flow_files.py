"""Chapter 21. Flow files.

A flow can be written in YAML and run from the command line, without Python.
"""

from __future__ import annotations

import json

import pytest

from coordq import Client
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

AGENTS = """
from coordq import Agent, Reject

agent = Agent("editors")


@agent.task
async def chapters(book: str) -> dict:
    return {"names": [f"{book} {n}" for n in range(3)], "quality": 0.5}


@agent.task
async def proofread(name: str) -> str:
    return f"{name}: fine"


@agent.task
async def bind(parts: list[str]) -> str:
    return "; ".join(parts)


@agent.task(max_attempts=1)
async def illustrate() -> None:
    raise Reject("the artist is away")


@agent.task
async def clip_art(why: dict) -> str:
    return f"clip art, because {why['message']}"
"""
FILE = """
name: print
description: from a manuscript to a book
tasks:
  chapters:
    args: {book: "${book}"}
  proofread:
    map: {over: chapters.names, into: name}
  bind:
    inputs: {parts: proofread}
  illustrate:
    after: chapters
    when: quality < 0.8
    fallback: [{task: clip_art, inputs: {why: $error}}]
  ship:
    approval: "Ship it?"
    after: [bind, illustrate]
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


@pytest.fixture(scope="module", autouse=True)
def file(shell: Shell) -> str:
    """Writes the flow file into the project folder."""
    (shell.folder / "print.yaml").write_text(FILE)
    return "print.yaml"


def pending_approval(client: Client, flow_id: str) -> str:
    """Waits until the step `ship` needs its approval, and returns its task id."""
    wait_until(lambda: client.flows.get(flow_id).step("ship").state == "suspended")
    return client.flows.get(flow_id).step("ship").id


def test_a_file_is_checked_before_it_is_run(shell: Shell) -> None:
    """`flow check` reports missing or misspelled parts. It needs no Redis."""
    assert shell("flow", "check", "print.yaml", "--set", "book=Emma").startswith("flow print:")
    assert "${book}" in shell("flow", "check", "print.yaml", code=2)


def test_a_file_is_drawn_before_it_is_run(shell: Shell) -> None:
    """`flow graph` draws it in the terminal, as Mermaid for a README, or as SVG."""
    tree = shell("flow", "graph", "print.yaml", "--set", "book=Emma")
    shell("flow", "graph", "print.yaml", "--set", "book=Emma", "-f", "svg", "-o", "print.svg")

    assert tree.splitlines()[0].strip() == "chapters"
    assert "quality < 0.8" in tree
    assert (shell.folder / "print.svg").read_text().startswith("<svg")


def test_run_show_approve(shell: Shell, client: Client) -> None:
    """`flow show` prints the state of each step, and the command for a pending approval.

    `approve` takes the task's id, or the flow's id and the step's key.
    """
    flow_id = shell("flow", "run", "print.yaml", "--set", "book=Emma")
    task_id = pending_approval(client, flow_id)

    shown = shell("flow", "show", flow_id)
    assert f"coordq approve {task_id}" in shown
    assert "✗ illustrate" in shown
    shell("approve", flow_id, "ship", "--by", "ada", "--note", "go", "--value", '{"copies": 3}')

    wait_until(lambda: client.flows.get(flow_id).state == "succeeded")
    assert flow_id in shell("flow", "list", "--state", "succeeded")


def test_wait_for_the_results(shell: Shell, client: Client) -> None:
    """`--wait` prints the results of the final steps as JSON."""
    process = shell.start("flow", "run", "print.yaml", "--set", "book=Persuasion", "--wait")
    wait_until(lambda: client.flows.list(state="running"))
    (flow,) = client.flows.list(state="running")
    client.tasks.approve(pending_approval(client, flow.id), value="now")
    output, _ = process.communicate(timeout=60)

    assert json.loads(output) == {"ship": "now"}


def test_why_explains_what_a_step_waits_for(shell: Shell, client: Client) -> None:
    """Both `why` and `show` name the parents or the approval that a task waits for."""
    flow_id = shell("flow", "run", "print.yaml", "--set", "book=Lady Susan")
    task_id = pending_approval(client, flow_id)

    assert f"for an approval: `coordq approve {task_id}`" in shell("why", task_id)
    assert "for an approval" in shell("show", task_id)
    shell("flow", "cancel", flow_id, "--reason", "enough")
    assert client.flows.get(flow_id).state == "cancelled"


def test_a_rejected_flow_can_be_retried(shell: Shell, client: Client) -> None:
    """`reject` fails the approval. `flow retry` asks again, and repeats no step that succeeded."""
    flow_id = shell("flow", "run", "print.yaml", "--set", "book=Sanditon")
    shell("reject", pending_approval(client, flow_id), "--note", "a chapter is missing")
    wait_until(lambda: client.flows.get(flow_id).state == "failed")

    shell("flow", "retry", flow_id)
    shell("approve", pending_approval(client, flow_id))

    wait_until(lambda: client.flows.get(flow_id).state == "succeeded")
    assert client.flows.get(flow_id).step("chapters").attempt == 1
    shell("flow", "delete", flow_id, "--yes")
    assert "flow-not-found" in shell("flow", "show", flow_id, code=3)


def test_one_task_after_another(shell: Shell) -> None:
    """`enqueue --after` orders two tasks without a flow."""
    first = shell("enqueue", "proofread", "name=Emma")
    second = shell("enqueue", "proofread", "name=Persuasion", "--after", first)

    assert shell("result", second) == "Persuasion: fine"
