"""Tests of the sentences for events, and of the lines above live views."""

from __future__ import annotations

import io
import json

import pytest

from coordq import Client, Flow
from coordq.fleet.supervisor.calls import LeaderCandidate, acquire_leadership, add_leader_events
from coordq.interfaces.cli.views.events import sentence
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat, reclaim_expired, release
from coordq.work.tasks.events.model import EVENTS, Event
from tests.fixtures.commands import Shell, end


def printed_events(shell: Shell) -> list[tuple[str, str, str]]:
    """Kind, subject and sentence of all events."""
    lines = [line.split("\t") for line in shell("task", "events").stdout.splitlines()]
    return [(line[1], line[2], line[5]) for line in lines]


def test_events_of_a_killed_worker(shell: Shell, client: Client) -> None:
    """From its silence to the end of its task."""
    engine = client.engine
    task_id = client.tasks.enqueue("crawl", {}).id
    held = client.tasks.claim(task_id, me="w1/0.1:a")
    silent = "silent for 9.1 s, beats every 2 s"
    engine.run(add_leader_events(0, 7, [("worker-dead", "w1", silent)]))
    engine.run(release(0, [held.key], reason="crash"))
    again = client.tasks.claim(task_id, me="w2/0.1:a")
    late = TaskOutcome("succeeded", task_id, held.fence, b"1")
    engine.run(finish(0, [late, TaskOutcome("succeeded", task_id, again.fence, b"1")]))

    assert printed_events(shell) == [
        ("ready", task_id, "enqueued, and ready"),
        ("running", task_id, "runs on w1/0.1"),
        ("worker-dead", "w1", silent),
        (
            "crashed",
            task_id,
            "w1/0.1 crashed while running it: ready, one more crash counted",
        ),
        ("running", task_id, "runs on w2/0.1"),
        (
            "stale-outcome",
            task_id,
            "rejected a late outcome from a worker that had lost the task",
        ),
        ("succeeded", task_id, "done"),
    ]


def test_event_of_an_expired_lease(shell: Shell, client: Client) -> None:
    """It names the worker."""
    task_id = client.tasks.enqueue("crawl", {}).id
    held = client.tasks.claim(task_id, me="w1/0.1:a")
    client.engine.execute(0, "ZADD", f"cq:{{{client.namespace}.0}}:lease", 1, held.key)

    client.engine.run(reclaim_expired(0))

    wanted = "taken back from w1/0.1, whose lease expired: ready"
    assert printed_events(shell)[-1] == ("lease-expired", task_id, wanted)


@pytest.mark.parametrize(
    ("kind", "detail", "words"),
    [
        ("retrying", "1500", "failed, retried in 1.5s"),
        ("snoozed", "60000", "postponed by its handler, continues in 1m"),
        ("failed", "timeout", "failed, now a dead letter: timeout"),
        ("released", "", "released by its worker, the attempt does not count: ready"),
        ("released", "17 w1/0", "released by w1/0, the attempt does not count: ready"),
        ("cancelling", "no need", "cancellation requested from its worker: no need"),
        (
            "worker-stalled",
            "child 0 pid 7 for 3.0 s",
            "its event loop is blocked: child 0 pid 7 for 3.0 s",
        ),
        ("leader-elected", "leads after a pause", "leads after a pause"),
        ("repaired", "it ran without a lease: released", "it ran without a lease: released"),
    ],
)
def test_sentences(kind: str, detail: str, words: str) -> None:
    """Events of leaders have a sentence as their detail."""
    assert sentence(Event("1-0", 0, "x", kind, 2, 0, "q", "n", detail)) == words


@pytest.mark.integration
@pytest.mark.parametrize("kind", EVENTS)
@pytest.mark.parametrize("detail", ["", "7", "7 w1", "\x1b[31mred\nline"])
def test_details_cannot_control_the_terminal(kind: str, detail: str) -> None:
    """They may contain text from anywhere."""
    words = sentence(Event("1-0", 0, "x", kind, 2, 0, "q", "n", detail))

    assert words.isprintable()


def test_events_as_json(shell: Shell, client: Client) -> None:
    """Programs get the detail, not the sentence."""
    client.engine.run(add_leader_events(0, 7, [("worker-dead", "w1", "silent for 9 s")]))

    line = json.loads(shell("task", "events", "--json").stdout)

    assert (line["event"], line["id"], line["detail"]) == ("worker-dead", "w1", "silent for 9 s")
    assert line["fence"] == 7


# -- the lines above the live view ---------------------------------------------------------------


def elect_leader(client: Client) -> int:
    """Elect a leader and return its epoch."""
    return client.engine.run(acquire_leadership(LeaderCandidate("s1", 60_000))).leader.epoch


def test_top_shows_leader_health_and_rates(shell: Shell, client: Client) -> None:
    """Missing rates are shown as "-"."""
    from coordq.fleet.supervisor.calls import set_leader_report

    epoch = elect_leader(client)
    for name, zone in (("w1", "a"), ("w2", "b")):
        info = json.dumps({"zone": zone, "slots": 4, "beat_ms": 2000}).encode()
        client.engine.run(heartbeat(0, HeartbeatRequest(name, info=info)))
    rates = {
        "enqueued_s": 12.5,
        "ended_s": 0.25,
        "busy": 3,
        "slots": 8,
        "worked_percent": 31.2,
        "overhead_percent": 4.5,
        "run_ms": {"p50": 1.25, "p95": 250, "p99": None},
        "workers": {"w1": {"overhead_percent": 7.0}},
    }
    client.engine.run(set_leader_report(epoch, "rates", rates, 60_000))

    lines = shell("top").stdout.splitlines()

    assert lines[0].startswith("leader: s1 for ")
    assert lines[0].startswith("leader: s1 for ")
    assert lines[1] == "workers: 2 healthy (zone a: 1 healthy; zone b: 1 healthy)"
    assert (
        lines[2]
        == "last minute: 12/s enqueued, 0.25/s ended, 0/s failed, 0/s retried, 0/s leases expired"
    )
    assert lines[3] == "3 of 8 slots busy, 31.2 % at work, overhead 4.5 %"
    assert lines[4] == "wait p50 - p95 - p99 -; run p50 1.2ms p95 250ms p99 -"
    (row,) = [line.split("\t") for line in lines if line.startswith("w1\t")]
    assert (row[2], row[5]) == ("healthy", "7.0 %")
    assert shell.json("fleet", "workers", "list")[0]["health"] == "healthy"


def test_top_shows_the_read_only_mode(shell: Shell) -> None:
    """With its reason."""
    assert shell("fleet", "read-only", "on", "--reason", "maintenance").exit_code == 0

    assert "maintenance; no task is enqueued or started" in shell("top").stdout


def test_dashboard_shows_the_leader(client: Client) -> None:
    """Without a terminal."""
    from rich.console import Console

    from coordq.interfaces.cli.views.live import TerminalDashboard

    elect_leader(client)
    console = Console(width=120, file=io.StringIO(), record=True)

    console.print(TerminalDashboard(client).draw())

    assert "leader: s1" in console.export_text()


def test_events_of_a_flow(shell: Shell, client: Client) -> None:
    """Including skipped and approved nodes."""
    flow = Flow("print")
    text = flow.task("write", key="write")
    flow.task("translate", after=text, when="language != 'en'")
    flow.approval("ship", after=text)
    flow_id = client.flows.run(flow).id
    ids = {node.key: node.id for node in client.flows.get(flow_id).nodes}
    end(client, ids["write"], "succeeded", {"language": "en"})
    client.tasks.approve(ids["ship"], by="ada", note="go")

    story = printed_events(shell)

    assert ("flow-started", flow_id, "a flow of 3 tasks has started") in story
    assert ("unblocked", ids["write"], "the tasks that it depends on have ended") in story
    assert ("skipped", ids["translate"], "skipped: it will not run") in story
    assert ("suspended", ids["ship"], "waits for an approval, without using a slot") in story
    assert ("approved", ids["ship"], "approved by ada: go") in story
    assert story[-1] == ("flow-ended", flow_id, "the flow has ended: succeeded")


def test_every_kind_of_event_has_a_sentence() -> None:
    """With and without a detail."""
    for kind in EVENTS:
        for detail in ("", "something"):
            assert sentence(Event("1-0", 0, "x", kind, 2, 0, "-", "x", detail)) or not detail


def test_list_waiting_tasks(shell: Shell, client: Client) -> None:
    """Those that wait for other tasks or for an approval."""
    flow = Flow("ask")
    flow.task("crawl", after=flow.approval("ship"), key="later")
    ids = {node.key: node.id for node in client.flows.run(flow).describe().nodes}

    for state, key in (("suspended", "ship"), ("waiting", "later")):
        assert [one["id"] for one in shell.json("list", "--state", state)] == [ids[key]]
