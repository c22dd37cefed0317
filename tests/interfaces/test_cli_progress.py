"""Tests of `coordq task progress`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordq import Client, Flow
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.interfaces.cli.views.progress import flow_bars
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.task_data import append_output
from coordq.work.tasks.progress import make_progress
from tests.fixtures.commands import Shell
from tests.work.manual_worker import claim_task, succeed


def make_flow() -> Flow:
    """A flow with three parallel nodes, a report and an approval."""
    flow = Flow("audit")
    parts = [flow.task("read", {"n": n}, key=f"read.{n}") for n in range(3)]
    done = flow.task("report", {"parts": parts}, key="report")
    flow.approval("publish", after=[done])
    return flow


def report_progress(client: Client, held: Claim, done: float, total: float) -> None:
    """Report the progress of a running task."""
    said = make_progress(done, total, "parsing", unit="files").to_json()
    assert client.engine.run(append_output(held.key, progress=said))


def test_progress_of_a_flow(shell: Shell, client: Client) -> None:
    """It shows counts and running nodes."""
    flow = client.flows.run(make_flow())
    succeed(client, claim_task(client, "read"), 1)
    report_progress(client, claim_task(client, "read"), 3, 4)

    lines = shell("task", "progress", flow.id).stdout.splitlines()

    assert lines[0].startswith(f"audit {flow.id}   20 %  1 of 5 have ended: 1 succeeded, ")
    assert "waits for publish" in lines[0]
    assert lines[1].startswith("  read.1   75 %  3 of 4 files (75 %): parsing, about ")


def test_progress_without_ids(shell: Shell, client: Client) -> None:
    """It shows running flows, and tasks that belong to no flow."""
    flow = client.flows.run(make_flow())
    claim_task(client, "read")
    alone = client.tasks.enqueue("job", {})
    report_progress(client, claim_task(client), 1, 2)

    seen = shell.json("task", "progress")

    assert [one["id"] for one in seen["flows"]] == [flow.id]
    assert [one["key"] for one in seen["flows"][0]["active_tasks"]] == ["read.0"]
    assert [one["id"] for one in seen["tasks"]] == [alone.id]
    assert f"job {alone.id}   50 %" in shell("task", "progress").stdout


def test_time_left_is_estimated_from_earlier_tasks(client: Client) -> None:
    """For tasks that do not report progress."""
    flow = client.flows.run(make_flow())
    root = keys.root(client.namespace, shard_of(flow.id))
    client.engine.execute(
        shard_of(flow.id), "HSET", keys.task_durations(root), "read:n", 2, "read:ms", 120_000
    )
    claim_task(client, "read")

    seen = client.flows.progress(flow.id)

    (busy,) = seen.active_tasks
    assert busy.progress is None
    assert busy.left_s is not None
    assert 50 < busy.left_s <= 60
    assert "report" in seen.forecast.estimated


def test_progress_of_an_ended_flow(shell: Shell, client: Client) -> None:
    """It shows the outcome and the duration."""
    flow = Flow("short")
    flow.task("job", {}, key="only")
    handle = client.flows.run(flow)
    succeed(client, claim_task(client), 1)

    assert (
        "1 of 1 have ended: 1 succeeded, succeeded after "
        in shell("task", "progress", handle.id).stdout
    )


def test_progress_without_running_tasks(shell: Shell) -> None:
    """It prints a sentence."""
    assert shell.line("task", "progress") == "No flow and no task is running."


def test_unknown_id(shell: Shell) -> None:
    """The exit code is 3."""
    gone = shell("task", "progress", "0" * 22)
    assert gone.exit_code == 3
    assert "0" * 22 in gone.stderr


@pytest.mark.parametrize("text", [b"{", b"3", b'{"done": "x"}'])
def test_unrecognized_progress_is_ignored(client: Client, text: bytes) -> None:
    """The flow is still shown."""
    flow = client.flows.run(make_flow())
    held = claim_task(client, "read")
    root = keys.root(client.namespace, shard_of(held.id))
    client.engine.execute(shard_of(held.id), "SET", keys.progress(root, held.id), text)

    assert [one.progress for one in client.flows.progress(flow.id).active_tasks] == [None]


def test_a_flow_shows_a_dozen_nodes_and_counts_the_rest(shell: Shell, client: Client) -> None:
    """A wide flow would otherwise scroll its own summary off the screen."""
    flow = Flow("wide")
    for number in range(13):
        flow.task("job", key=f"part{number}", estimate=3600)
    handle = client.flows.run(flow)
    for _ in range(12):
        claim_task(client)
    dozen = shell("task", "progress", handle.id).stdout
    claim_task(client)

    assert dozen.count("running, about ") == 12
    assert " more" not in dozen
    assert "  and 1 more\n" in shell("task", "progress", handle.id).stdout


def test_a_slow_flow_has_a_rate_per_minute_and_names_its_approval(client: Client) -> None:
    """A rate per second says little about slow work, and a person may be what it waits for."""
    flow = Flow("slow")
    flow.approval("publish")
    progress = client.flows.progress(client.flows.run(flow).id)

    whole, approval, *_ = flow_bars(replace(progress, tasks_per_s=0.5))

    assert "30.0/min" in whole.note
    assert approval.note.startswith("coordq approve ")
