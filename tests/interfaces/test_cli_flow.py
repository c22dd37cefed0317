"""Tests of `coordq flow`, `approve`, `reject` and `signal`."""

from __future__ import annotations

import json
from pathlib import Path
from threading import Thread

import pytest

from coordq import Client, Flow
from tests.fixtures.commands import Shell, end
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, claim_tasks, fail, succeed

YAML = """
name: audit
description: look at everything
labels: {team: core}
tasks:
  fetch: {args: {url: "${url}"}}
  parse:
    inputs: {page: fetch}
    fallback: [{task: guess}]
  ship: {approval: "Ship it?", after: parse}
"""
UNKNOWN_ID = "0" * 22


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A flow file with a variable, a fallback and an approval."""
    path = tmp_path / "audit.yaml"
    path.write_text(YAML)
    return path


def run(shell: Shell, file: Path) -> str:
    """Start the flow of a file, and return its id."""
    return shell.line("flow", "run", str(file), "--set", "url=x")


def node_id(client: Client, flow_id: str, key: str) -> str:
    """The task id of a node."""
    return client.flows.get(flow_id).node(key).id


def test_check_needs_no_redis(file: Path) -> None:
    """A flow file can be checked in a build, where there is no server."""
    shell = Shell("redis://127.0.0.1:1", "nowhere")

    assert shell.line("flow", "check", str(file), "--set", "url=x") == (
        "flow audit: 4 nodes, 2 edges"
    )
    assert shell.json("flow", "check", str(file), "--set", "url=x")["nodes"] == [
        *("fetch", "parse", "parse.fallback", "ship")
    ]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("name: x\ntasks: {a: {afer: b}}", "after"),
        ("name: x\ntasks: {a: {after: b}}", "'b'"),
        ("name: x\ntasks: {a: {after: b}, b: {after: a}}", "a"),
        ("tasks: {a: {}}", "name"),
        ("[1", "audit.yaml"),
    ],
)
def test_an_invalid_file_is_refused(shell: Shell, file: Path, text: str, words: str) -> None:
    """The error names the location and suggests a correction if it can. Nothing is submitted."""
    file.write_text(text)

    refused = shell("flow", "run", str(file))

    assert (refused.exit_code, words in refused.stderr) == (2, True)
    assert "Traceback" not in refused.stderr
    assert shell.json("flow", "list") == []


def test_a_missing_file_and_a_missing_setting_are_named(shell: Shell, file: Path) -> None:
    """The two mistakes that everybody makes first."""
    assert "nothing.yaml" in shell("flow", "run", "nothing.yaml").stderr
    assert "--set url=" in shell("flow", "run", str(file)).stderr


def test_show_a_flow(shell: Shell, client: Client, file: Path) -> None:
    """An operator needs the counts, the tree of nodes, failures and pending approvals."""
    flow_id = run(shell, file)
    end(client, node_id(client, flow_id, "fetch"), "succeeded", "page")
    end(client, node_id(client, flow_id, "parse"), "failed", "no HTML")
    end(client, node_id(client, flow_id, "parse.fallback"), "succeeded", 1)

    shown = shell("flow", "show", flow_id).stdout

    assert "3 of 4 have ended: 2 succeeded, 1 failed (1 handled)" in shown
    assert "✓ fetch" in shown
    assert "✗ parse" in shown
    assert f"coordq approve {node_id(client, flow_id, 'ship')}" in shown
    assert "team=core" in shown
    listed = shell("flow", "show", flow_id, "--nodes").stdout
    assert listed.splitlines()[-1].startswith("ship\tsuspended\t")


def test_flow_commands_print_json(shell: Shell, client: Client, file: Path) -> None:
    """Scripts get one document from each command, with ids, states and edges."""
    flow_id = shell.json("flow", "run", str(file), "--set", "url=x")["id"]

    shown = shell.json("flow", "show", flow_id)
    (listed,) = shell.json("flow", "list", "--state", "running", "--name", "audit")
    drawn = shell.json("flow", "graph", flow_id, "--format", "mermaid")

    assert [one["state"] for one in shown["nodes"]] == ["ready", *["waiting"] * 3]
    assert shown["edges"][0]["parent"] == node_id(client, flow_id, "fetch")
    assert (listed["id"], listed["total"], listed["about"]["labels"]) == (
        flow_id,
        4,
        {"team": "core"},
    )
    assert drawn["graph"].startswith("flowchart")
    assert shell.json("flow", "cancel", flow_id)["state"] == "cancelled"
    assert shell.json("flow", "delete", flow_id, "--yes") == {"id": flow_id, "deleted": True}


def test_approve_reject_and_signal(shell: Shell, client: Client) -> None:
    """Each resumes a waiting node. A second answer to an approval is refused."""
    flow = Flow("ask")
    for key in ("one", "two"):
        flow.approval(key)
    flow.signal("go")
    flow_id = client.flows.run(flow).id
    one, two = (node_id(client, flow_id, key) for key in ("one", "two"))

    assert shell.line("approve", one, "--value", '{"n": 1}', "--note", "ok") == f"{one} is approved"
    assert shell.json("reject", two, "--by", "bob") == {
        "id": two,
        "answer": "rejected",
        "by": "bob",
    }
    assert shell.json("signal", "go", "7") == {"name": "go", "resumed": 1}

    assert client.tasks.get(one).result == {"n": 1}
    assert client.tasks.get(node_id(client, flow_id, "go")).result == 7
    assert shell("approve", one).exit_code == 5
    assert shell("approve", UNKNOWN_ID).exit_code == 3
    assert shell.line("signal", "go").startswith("0 tasks resumed; the signal is kept for a day")


def test_approve_and_reject_by_node_key(shell: Shell, client: Client) -> None:
    """The user need not look up a task id, and a wrong key gives a helpful error."""
    flow = Flow("ask")
    for key in ("ship", "bill", "later"):
        flow.approval(key)
    flow_id = client.flows.run(flow).id

    assert shell.line("approve", flow_id, "ship", "--value", "7") == (
        f"ship of flow {flow_id} is approved"
    )
    assert shell.json("reject", flow_id, "bill", "--by", "bob", "--note", "no") == {
        "id": flow_id,
        "node": "bill",
        "answer": "rejected",
        "by": "bob",
    }
    states = {one.key: one.state for one in client.flows.get(flow_id).nodes}
    assert states == {"ship": "succeeded", "bill": "failed", "later": "suspended"}

    again, typo, bare = (shell("approve", flow_id, *words) for words in (["ship"], ["latr"], []))
    assert (again.exit_code, typo.exit_code, bare.exit_code) == (5, 3, 3)
    assert "did you mean 'later'?" in typo.stderr
    assert "give the key of one of its tasks" in bare.stderr
    assert "Waiting for an approval: later." in bare.stderr
    assert shell("approve", UNKNOWN_ID, "ship").exit_code == 3


def test_retry_a_failed_flow(shell: Shell, client: Client, file: Path) -> None:
    """The output shows how many nodes are left. A running flow cannot be retried."""
    flow_id = run(shell, file)
    end(client, node_id(client, flow_id, "fetch"), "failed", "no such host")
    assert client.flows.get(flow_id).state == "failed"

    line = shell.line("flow", "retry", flow_id)

    assert line == f"flow {flow_id} is running; 0 of 4 have ended"
    assert shell("flow", "retry", flow_id).exit_code == 5


def test_wait_timeout_does_not_stop_the_flow(shell: Shell, file: Path) -> None:
    """The exit code is 1, and the message says that the flow continues."""
    waited = shell("flow", "run", str(file), "--set", "url=x", "--wait-timeout", "0.01")

    assert waited.exit_code == 1
    assert "did not end within 0.01 s; it was not cancelled" in waited.stderr


def test_graph_of_a_flow_or_a_file(shell: Shell, file: Path) -> None:
    """A graph can be drawn before or after the flow starts."""
    flow_id = run(shell, file)

    assert shell("flow", "graph", flow_id, "-f", "mermaid").stdout.startswith("flowchart")
    tree = shell("flow", "graph", str(file), "--set", "url=x").stdout
    assert tree.splitlines()[0].strip() == "fetch"


def test_why_and_show_name_a_dependency(shell: Shell, client: Client) -> None:
    """A task that was enqueued with --after would otherwise look stuck."""
    first = shell.line("enqueue", "crawl")
    second = shell.line("enqueue", "crawl", "--after", first)

    assert shell.line("why", second) == (
        f"It waits for another task to end: crawl {first} (ready)."
    )
    assert "waits for another task" in shell("show", second).stdout
    assert shell.json("show", second)["why"].startswith("It waits")
    end(client, first, "succeeded")
    assert client.tasks.get(second).state == "ready"


def test_a_description_cannot_control_the_terminal(shell: Shell, client: Client) -> None:
    """A description is untrusted text."""
    flow = Flow("loud", description="\x1b[2J gone\nand on")
    flow.task("crawl", key="a")
    flow_id = client.flows.run(flow).id

    for words in (("flow", "show", flow_id), ("flow", "list")):
        assert "\x1b" not in shell(*words).stdout
    assert json.loads(shell("flow", "list", "--json").stdout)[0]["about"]["description"]


def test_show_has_what_a_flow_returns_once_it_has_succeeded(shell: Shell, client: Client) -> None:
    """The result is what the flow was run for, and having none yet is no error."""
    flow = Flow("f")
    flow.returns(flow.task("job"))
    flow_id = client.flows.run(flow).id
    running = shell("flow", "show", flow_id)
    succeed(client, claim_task(client), "done")

    assert (running.exit_code, "result:" in running.stdout) == (0, False)
    assert "result:\n  done\n" in shell("flow", "show", flow_id).stdout
    assert "already succeeded" in shell.line("cancel", client.flows.get(flow_id).node("job").id)


def test_run_and_retry_wait_for_the_results(shell: Shell, client: Client, tmp_path: Path) -> None:
    """A script needs the outcome of the flow, as an exit code and as data."""
    file = tmp_path / "flow.json"
    file.write_text('{"name": "f", "tasks": {"a": {"task": "job"}}}')

    def work() -> None:
        fail(client, wait_until(lambda: claim_tasks(client))[0])
        succeed(client, wait_until(lambda: claim_tasks(client))[0], 7)

    worker = Thread(target=work)
    worker.start()
    first = shell("flow", "run", str(file), "--wait")
    (flow,) = client.flows.list(state="failed")
    second = shell.json("flow", "retry", flow.id, "--wait")
    worker.join()

    assert (first.exit_code, second["results"]) == (1, {"a": 7})
