"""Tests of commands that show tasks, queues, workers and events, and of their formats."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from itertools import islice

import pytest

import coordq
from coordq import Client, Flow
from coordq.base.durations import format_duration
from coordq.base.terminal import printable
from coordq.engine import keys
from coordq.engine.schema import read_time
from coordq.interfaces.cli.views.live import sparkline
from coordq.interfaces.cli.views.table import fitting_columns, table
from coordq.interfaces.cli.views.tasks import (
    QUEUE_COLUMNS,
    TASK_COLUMNS,
    worker_columns,
)
from coordq.interfaces.cli.work.tasks import events
from coordq.interfaces.cli.work.tasks.list_show import new_lines
from coordq.interfaces.text_format import format_size, json_text
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat
from coordq.work.tasks.calls.task_data import append_output
from coordq.work.tasks.queues.worker_info import read_worker
from tests.fixtures.commands import Shell, end
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, report_output, succeed

pytestmark = pytest.mark.integration


def test_list_is_separated_by_tabs_in_a_pipe(shell: Shell, client: Client) -> None:
    """So `coordq list | cut -f1` prints ids."""
    handle = client.tasks.enqueue("echo", {"text": "hi"}, priority="high")
    title, row = shell("list").stdout.splitlines()

    assert title.split("\t")[:3] == ["id", "state", "name"]
    assert row.split("\t")[:5] == [handle.id, "ready", "echo", "default", "high"]


def test_list_filters(shell: Shell, client: Client, dead_letter: Callable[..., str]) -> None:
    """By state, queue, name, age and number."""
    client.tasks.enqueue("echo", {})
    client.tasks.enqueue("echo", {}, queue="mail")
    client.tasks.enqueue("echo", {}, delay=60)
    dead = dead_letter()

    def found(*words: str) -> int:
        return len(shell.json("list", *words))

    assert found() == 4
    assert (
        found("--state", "scheduled") == found("--queue", "mail") == found("--name", "crawl") == 1
    )
    assert found("--limit", "2") == 2
    assert found("--older-than", "1h") == 0
    assert found("--older-than", "0s") == 4
    assert [task["id"] for task in shell.json("list", "--state", "failed")] == [dead]


def test_show_a_task(shell: Shell, dead_letter: Callable[..., str]) -> None:
    """It has arguments, error and traceback."""
    shown = shell("show", dead_letter()).stdout

    assert "state\tfailed" in shown
    assert '"url": "x"' in shown
    assert "error: ValueError: no such host" in shown
    assert "Traceback ..." in shown


def test_show_as_json(shell: Shell, client: Client) -> None:
    """It has the fields of `Task.to_json`."""
    handle = client.tasks.enqueue("echo", {"text": "hi"})
    end(client, handle.id, "succeeded", {"a": 1})

    shown = shell.json("show", handle.id)
    assert (shown["state"], shown["result"]) == ("succeeded", {"a": 1})
    assert shown.keys() >= client.tasks.get(handle.id).to_json().keys()


def test_result(shell: Shell, client: Client) -> None:
    """Scripts can enqueue a task now and read its result later."""
    handle = client.tasks.enqueue("echo", {})
    assert shell("result", handle.id, "--timeout", "100ms").exit_code == 1

    end(client, handle.id, "succeeded", [1, {"b": None}])
    assert json.loads(shell("result", handle.id).stdout) == [1, {"b": None}]


def test_why_is_one_sentence(shell: Shell, client: Client) -> None:
    """It names the next step."""
    handle = client.tasks.enqueue("echo", {})

    assert shell.line("why", handle.id) == "No worker is alive. Start one with `coordq worker`."
    assert shell.json("why", handle.id)["why"].startswith("No worker")


def test_logs(shell: Shell, client: Client) -> None:
    """Control characters are escaped."""
    handle = client.tasks.enqueue("echo", {})
    claim = client.tasks.claim(handle.id, me="hand")
    client.engine.run(append_output(claim.key, lines=["one", "\x1b]0;evil\x07two"]))

    assert shell("task", "logs", handle.id).stdout == "one\n\\x1b]0;evil\\x07two\n"
    assert json.loads(shell("task", "logs", handle.id, "--json").stdout.splitlines()[0]) == {
        "line": "one"
    }


def test_logs_follow_until_the_end(shell: Shell, client: Client) -> None:
    """--follow ends with the task, so scripts can use it."""
    handle = client.tasks.enqueue("echo", {})
    claim = client.tasks.claim(handle.id, me="hand")
    client.engine.run(append_output(claim.key, lines=["first"]))
    command = [sys.executable, "-u", "-m", "coordq", "task", "logs", handle.id, "-f"]
    environment = {**shell.environment, "PYTHONUNBUFFERED": "1"}

    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as follower:
        assert follower.stdout is not None
        assert follower.stdout.readline() == "first\n"
        client.engine.run(append_output(claim.key, lines=["second"]))
        assert follower.stdout.readline() == "second\n"
        client.engine.run(finish(0, [TaskOutcome("succeeded", claim.id, claim.fence, b"1")]))
        assert follower.wait(60) == 0


def test_new_lines_of_a_truncated_log() -> None:
    """Only the last 1,000 lines are kept."""
    assert new_lines(["a", "b"], ["a", "b", "c"]) == ["c"]
    assert new_lines(["a", "b", "c"], ["b", "c", "d", "e"]) == ["d", "e"]
    assert new_lines(["a"], ["x", "y"]) == ["x", "y"]
    assert new_lines([], ["x"]) == ["x"]
    assert new_lines(["a"], ["a"]) == []


def test_totals_and_queues(shell: Shell, client: Client, dead_letter: Callable[..., str]) -> None:
    """Totals, and a row for each queue."""
    client.tasks.enqueue("echo", {}, queue="mail")
    dead_letter()

    assert "1 ready, 0 scheduled, 0 running, 1 dead letter" in shell("top", "--once").stdout
    assert [queue["name"] for queue in shell.json("queue", "list")] == ["default", "mail"]
    assert shell.json("queue", "show", "mail")["ready"] == 1
    assert shell.json("top")["dead_letters"] == 1


def test_top_without_a_terminal(shell: Shell, client: Client) -> None:
    """It prints the current state once."""
    client.tasks.enqueue("echo", {})
    result = shell("top")

    assert result.exit_code == 0
    nobody, overview, *_ = result.stdout.splitlines()
    assert nobody.startswith("no supervisor runs")
    assert overview.startswith("1 ready, 0 scheduled")
    assert shell.json("top")["queues"][0]["ready"] == 1
    assert shell.json("top")["fleet"]["leader"] is None


def test_events_are_filtered(shell: Shell, client: Client, dead_letter: Callable[..., str]) -> None:
    """By kind, queue, name, id and number."""
    client.tasks.enqueue("echo", {}, queue="mail")
    dead = dead_letter()

    def found(*words: str) -> list[str]:
        lines = shell("task", "events", "--json", *words).stdout.splitlines()
        return [json.loads(line)["event"] for line in lines]

    assert found() == ["ready", "ready", "running", "failed"]
    assert found("--id", dead) == ["ready", "running", "failed"]
    assert found("--kind", "failed", "--kind", "running") == ["running", "failed"]
    assert found("--queue", "mail") == found("--name", "echo") == ["ready"]
    assert found("-n", "1") == ["failed"]
    assert found("--since", "1h") == found()
    assert found("--since", "1d") == found()
    assert found("-n", "0") == []


def test_events_follow(shell: Shell, client: Client) -> None:
    """No event is lost or printed twice."""
    first = client.tasks.enqueue("echo", {}).id
    command = [sys.executable, "-u", "-m", "coordq", "task", "events", "-f", "--json"]

    with subprocess.Popen(
        command, env=shell.environment, stdout=subprocess.PIPE, text=True
    ) as follower:
        assert follower.stdout is not None
        assert json.loads(follower.stdout.readline())["id"] == first
        more = [client.tasks.enqueue("echo", {}).id for _ in range(3)]
        assert [json.loads(follower.stdout.readline())["id"] for _ in more] == more
        follower.terminate()


def test_events_of_a_cluster_are_sorted(cluster_url: str, namespace: str) -> None:
    """Each shard has its own stream."""
    shell = Shell(f"{cluster_url}?shards=4", namespace)
    ids = [shell.line("enqueue", "echo", f"n={at}") for at in range(8)]
    command = [sys.executable, "-u", "-m", "coordq", "task", "events", "-f", "--json"]

    with subprocess.Popen(
        command, env=shell.environment, stdout=subprocess.PIPE, text=True
    ) as follower:
        assert follower.stdout is not None
        assert [json.loads(follower.stdout.readline())["id"] for _ in ids] == ids
        late = {shell.line("enqueue", "echo", f"n={at}") for at in range(8)}
        assert {json.loads(follower.stdout.readline())["id"] for _ in late} == late
        follower.terminate()


@pytest.fixture
def cluster_url(cluster: object) -> str:
    """The address of the shared cluster."""
    return str(cluster.url)  # type: ignore[attr-defined]


def test_workers_are_listed_and_controlled(shell: Shell, client: Client) -> None:
    """Commands reach the inbox of the worker."""
    info = {"state": "running", "running": 2, "slots": 8, "queues": ["default"], "agents": []}
    client.engine.run(heartbeat(0, HeartbeatRequest("web-1", info=json.dumps(info).encode())))

    assert shell.json("fleet", "workers", "list")[0]["name"] == "web-1"
    assert (
        shell("fleet", "workers", "list")
        .stdout.splitlines()[1]
        .startswith("web-1\trunning\thealthy\t2\t8")
    )
    assert shell("fleet", "workers", "drain", "web-1").exit_code == 0
    assert shell("fleet", "workers", "stop", "web-1", "--yes").exit_code == 0
    inbox = keys.inbox(keys.root(client.namespace, 0), "web-1")
    orders = client.engine.execute(0, "LRANGE", inbox, 0, -1)
    assert [json.loads(order) for order in orders] == [{"do": "drain"}, {"do": "stop"}]


def test_worker_info_of_other_versions() -> None:
    """The table works without any known field."""
    for info in ({}, {"queues": "x", "agents": 3, "running": None}, {"agents": ["a", {"x": 1}]}):
        assert (
            table(worker_columns({}), [read_worker("w", 1, json.dumps(info).encode())]).row_count
            == 1
        )


def test_a_broken_pipe_is_quiet(shell: Shell, client: Client) -> None:
    """`coordq list | head -1` prints no error."""
    client.tasks.enqueue_many([("echo", {"n": at}) for at in range(3000)])
    command = f"{sys.executable} -m coordq list --limit 3000 | head -1"
    environment = {**shell.environment, "PATH": "/usr/bin:/bin"}
    done = subprocess.run(
        ["sh", "-c", command], env=environment, capture_output=True, text=True, check=True
    )

    assert done.stdout.count("\n") == 1
    assert done.stderr == ""


def test_global_options_before_and_after_the_command(redis_url: str, namespace: str) -> None:
    """The last one wins."""
    shell = Shell("redis://127.0.0.1:1", "other")
    shell("enqueue", "echo", "--url", redis_url, "--namespace", namespace)

    assert len(shell.json("--url", redis_url, "list", "--namespace", namespace)) == 1
    assert (
        len(shell.json("--namespace", "x", "list", "--namespace", namespace, "--url", redis_url))
        == 1
    )


def test_namespace_in_the_url_overrides_the_variable(redis_url: str, namespace: str) -> None:
    """As in `coordq.connect`."""
    shell = Shell(f"{redis_url}?ns={namespace}", "other")

    assert shell.json("top")["namespace"] == namespace


@pytest.mark.parametrize("columns", [TASK_COLUMNS, QUEUE_COLUMNS, worker_columns({})])
def test_narrow_terminals_drop_columns(columns: object) -> None:
    """Ids and states are always shown."""
    kept = fitting_columns(columns, [10] * len(columns), 40)  # type: ignore[arg-type]

    assert {0, 1} <= set(kept)
    assert len(kept) <= 4


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (0, "0ms"),
        (2.44, "2.4ms"),
        (999, "999ms"),
        (12_300, "12.3s"),
        (312_000, "5m12s"),
        (11_100_000, "3h05m"),
        (352_800_000, "4d02h"),
        (-5, "-5ms"),
    ],
)
def test_durations_have_at_most_two_units(ms: int, text: str) -> None:
    """So columns are easy to read."""
    assert format_duration(ms) == text


def test_sizes_have_units() -> None:
    """Units are powers of 1024."""
    assert [format_size(n) for n in (0, 1023, 1536, 5 * 2**30)] == [
        "0 B",
        "1023 B",
        "1.5 KiB",
        "5.0 GiB",
    ]


def test_control_characters_are_escaped() -> None:
    """Including characters that change the direction of text."""
    assert printable("a\x1b\x9b\r\u202eb é 😀\u00a0") == "a\\x1b\\x9b\\r\\u202eb é 😀\u00a0"
    assert printable("a\nb", keep="\n") == "a\nb"
    assert json.loads(json_text("\x9b\u202e\ud800")) == "\x9b\u202e\ud800"
    assert printable(json_text("\x9b\u202e")) == json_text("\x9b\u202e")


def test_sparkline() -> None:
    """Small numbers are visible, zero is empty."""
    assert sparkline([0, 0.01, 4, 8]) == " ▁▄█"
    assert sparkline([0, 0]) == "  "


def test_timeout_of_wait_does_not_stop_the_task(shell: Shell, client: Client) -> None:
    """The message says so."""
    result = shell("enqueue", "echo", "--wait-timeout", "50ms")

    assert result.exit_code == 1
    assert "it was not cancelled" in result.stderr
    assert wait_until(lambda: client.tasks.list(state="ready"))


def test_show_has_the_options_that_are_set(shell: Shell, client: Client) -> None:
    """Requirements and time limits often explain why a task waits or was stopped."""
    words = "enqueue job zip=10115 --role writer --capability gpu --timeout 1m --estimate 2m"
    task_id = shell.line(*words.split(), "--header", "team=shop")
    client.tasks.claim(task_id, me="hand")
    client.tasks.cancel(task_id)

    shown = shell("show", task_id).stdout

    assert "\nrequires\twriter gpu\n" in shown
    assert "\ntime limits\trun 1m\n" in shown
    assert "\nestimate\t2m\n" in shown
    assert "\ncancel\trequested\n" in shown
    assert "\ton hand" in shell("list").stdout


def test_show_hides_the_headers_of_coordq(shell: Shell) -> None:
    """Internal headers would bury the ones that the user has set."""
    task_id = shell.line("enqueue", "job", "price=0.50", "--header", "team=shop")
    assert '\nheaders\t{"team":"shop"}\n' in shell("show", task_id).stdout


def test_a_list_takes_dates_and_an_empty_cursor(shell: Shell, client: Client) -> None:
    """A script starts its loop over the pages with an empty variable."""
    task_id = client.tasks.enqueue("job").id
    listed = shell.json("list", "--since", "2020-01-01T00:00:00Z", "--cursor", "")
    assert [task["id"] for task in listed] == [task_id]
    assert shell.json("list", "--until", "2020-01-01T00:00:00Z") == []


def test_an_approval_without_a_proposal_shows_none(shell: Shell, client: Client) -> None:
    """A proposal is optional, and an empty one would confuse the person who decides."""
    flow = Flow("f")
    flow.approval("publish")
    handle = client.flows.run(flow)
    task_id = handle.describe().node("publish").id

    approvals = shell("task", "approvals")

    assert (task_id in approvals.stdout, approvals.stderr) == (True, "")
    assert "proposal:" not in approvals.stdout + shell("show", task_id).stdout
    assert "1 suspended, 0 dead letters" in shell("top").stdout


@pytest.mark.quick
def test_following_a_log_ends_with_its_task(shell: Shell, client: Client) -> None:
    """Otherwise a script that follows a log would hang."""
    client.tasks.enqueue("job")
    held = claim_task(client)
    report_output(client, held, "one")
    succeed(client, held)
    assert shell.line("task", "logs", held.id, "--follow") == "one"


def test_a_log_that_has_dropped_lines_is_followed_without_repeats() -> None:
    """A log is capped, so the count of its lines does not say which are new."""
    assert new_lines(["a", "b", "c"], ["c", "d"]) == ["d"]


def test_events_are_selected_by_age(shell: Shell, client: Client) -> None:
    """In an incident, only the recent events are of interest."""
    client.tasks.enqueue("job")
    assert shell("task", "events", "--since", "1h").stdout
    wait_until(lambda: not shell("task", "events", "--since", "1ms").stdout, what="an old event")


@pytest.mark.parametrize("before", [1, 40])
def test_following_events_repeats_and_skips_none_on_any_shard(
    sharded_url: str, before: int
) -> None:
    """Some shards may have had no event yet."""
    with coordq.connect(sharded_url) as client:
        client.tasks.enqueue_many([("old", {})] * before)
        positions = {event.shard: events.position(event) for event in client.events()}
        newest_ms, _ = max(positions.values())
        wait_until(lambda: read_time(client.engine.execute(0, "TIME")) > newest_ms)
        new = {client.tasks.enqueue("new").id for _ in range(4)}

        followed = islice(events._new_events(client, positions), len(new))

        assert {event.subject for event in followed} == new
