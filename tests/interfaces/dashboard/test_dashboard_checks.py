"""The overview agrees with both commands, and leads to pages on which an operator can act."""

from __future__ import annotations

import html
import json
import re
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

import pytest

import coordq
from coordq import Client
from coordq.errors import RedisFull
from coordq.interfaces.dashboard import app
from coordq.interfaces.dashboard.cache import ReadCache
from coordq.interfaces.dashboard.pages.selection import ask_about
from tests.fixtures.commands import Shell, end
from tests.fixtures.processes import NewWorker
from tests.interfaces.dashboard.test_dashboard_decisions import Site
from tests.interfaces.dashboard.test_dashboard_page_contents import load
from tests.interfaces.test_cli_bus import make_dead_letter
from tests.interfaces.test_cli_fleet_state import add_worker
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task
from tests.work.schedules.schedule_client import ScheduleClient
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

OF_ONE_COMMAND = {"latency", "clock", "agents", "size"}
DEPEND_ON_TIME = {"heartbeats", "claims"}


@pytest.fixture(autouse=True)
def _waits_for_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "FIRST_BYTE_S", 3600)


def read(client: Client, path: str) -> str:
    answer = Site(client).send("GET", path)
    assert answer.status_code == 200
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", answer.text)).split())


def agreed_faults(client: Client, shell: Shell) -> dict[str, str]:
    """Returns the grades of all problems and warnings, which must be the same in all three."""
    groups = load(client, "/")["attention"].values()
    reports = [[found.to_json() for group in groups for found in group]]
    for command in ("doctor", "fleet check --agents 0 --timeout 10ms"):
        result = shell(*command.split(), "--json")
        assert result.exit_code == 1
        reports.append(json.loads(result.stdout)["checks"])
    ignored = OF_ONE_COMMAND | DEPEND_ON_TIME
    page, doctor, fleet_check = (
        sorted(
            (one["check"], one["grade"])
            for one in report
            if one["grade"] in {"bad", "warn"} and one["check"] not in ignored
        )
        for report in reports
    )
    assert page == doctor == fleet_check
    return dict(page)


def test_all_three_report_the_same_faults(client: Client, shell: Shell) -> None:
    end(client, client.tasks.enqueue("job", max_attempts=1).id, "failed")
    make_dead_letter(client)
    client.tasks.enqueue("job", queue="forgotten")
    client.schedules.add("nightly", "unknown", every="1d")
    client.topology.set("mesh", ["ann", "bob"])
    shell("fleet", "breaker", "open", "openai")
    client.fleet.set_read_only(on=True)

    faults = agreed_faults(client, shell)

    assert {name for name, grade in faults.items() if grade == "bad"} == {
        "read-only",
        "topology",
        "queues",
    }
    assert {"dead-letters", "messages", "tasks", "schedules", "breakers"} < faults.keys()


@pytest.mark.parametrize(
    ("rights", "memory"),
    [("+@all", "of 8.0 MiB"), ("+@all -info -config", "Redis memory Not reported")],
)
def test_all_three_name_a_full_redis(
    new_server: Callable[..., Server], namespace: str, rights: str, memory: str
) -> None:
    """No other check fails for lack of memory, on any shard."""
    server = new_server(maxmemory="12mb", user=f"app on >one ~* &* {rights}")
    url = server.url.replace("://", "://app:one@") + "?shards=2"
    with coordq.connect(url, namespace=namespace) as client:
        with suppress(RedisFull):
            while True:
                client.tasks.enqueue("remind", {"text": "x" * 200_000}, delay="1d")
        server.ask("CONFIG", "SET", "maxmemory", "8mb")  # so that freed buffers make no room

        faults = agreed_faults(client, Shell(url, namespace))
        text = read(client, "/")

    assert [name for name, grade in faults.items() if grade == "bad"] == ["memory"]
    assert "Redis is full" in text
    assert memory in text


def test_a_slow_search_does_not_hold_up_the_page() -> None:
    """The page keeps what was found last, and a search that runs is not started again."""
    cache, may_end = ReadCache(), threading.Event()
    assert cache.latest("key", lambda: False, wait_s=3600) is False
    cache.clear()

    shown = [cache.latest("key", may_end.wait, wait_s=wait_s) for wait_s in (0, 3600)]
    may_end.set()

    assert shown == [False, False]
    wait_until(lambda: cache.latest("key", may_end.wait, wait_s=0))


def test_a_worker_has_a_page_with_only_its_own_tasks(client: Client) -> None:
    """One name may be the beginning of another, and a worker may report no memory."""
    task = client.tasks.enqueue("job")
    claim_task(client)
    for name in ("manual", "man"):
        add_worker(client, name)

    assert task.id in read(client, "/workers/show?name=manual")
    assert "runs no task" in read(client, "/workers/show?name=man")
    assert Site(client).send("GET", "/workers/show?name=gone").status_code == 404


@pytest.mark.skipif(sys.platform != "linux", reason="a parent reads the memory from /proc")
def test_a_real_worker_reports_its_memory(client: Client, new_worker: NewWorker) -> None:
    """It needs no health port for that."""
    new_worker(lease_s=60, beat_s=0.2)
    (worker,) = wait_until(lambda: [one for one in client.workers.list() if one.info["children"]])

    page = f"/workers/show?name={worker.name}"
    wait_until(lambda: re.search(r"Memory [\d.]+ MiB.*Child 0.* MiB", read(client, page)))


def test_a_failed_message_is_requeued_once(client: Client) -> None:
    """Neither other filters nor a question from before its failure touch it."""
    letter = make_dead_letter(client)
    site = Site(client)
    assert f"orders.created for keeper {letter} no use" in read(client, "/dead-letters/messages")
    assert site.do("delete-messages", group="other") == "Deleted 0 messages."
    nothing = ask_about("Delete", "message", [], "").params
    assert site.do("delete-messages", **nothing) == "Deleted 0 messages."
    assert site.do("requeue-messages", **nothing) == "Requeued 0 messages."
    assert site.ask("requeue-messages").startswith("Requeue 1 message?")

    assert site.do("requeue-messages", group="keeper") == "Requeued 1 message."

    assert "Skipped 1" in site.do("requeue-messages", id=letter)
    assert client.bus.group("keeper").lag == 1


def test_lists_say_what_is_due_and_overdue(client: Client, shell: Shell) -> None:
    """A schedule that nobody fires must not look like any other."""
    client.tasks.enqueue("remind", delay="50h")
    schedules = ScheduleClient(ShardClient(client.engine))
    schedules.add("late")
    schedules.make_due("late", ago_ms=60_000)

    assert "due in 2d" in shell("list").stdout
    assert "due in 2d" in read(client, "/tasks?state=scheduled")
    assert shell("schedule", "list").stdout.endswith("overdue\n")
    assert "overdue due" in read(client, "/schedules")
