"""The overview and `coordq doctor` tell an operator what has happened to the fleet."""

from __future__ import annotations

import signal

import pytest

from coordq import Client, ConsumerGroup
from coordq.base.clock import redis_now_ms
from coordq.engine import keys
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.interfaces.dashboard.browsing import Tab, expect
from tests.interfaces.dashboard.test_dashboard_fleet import add_worker
from tests.interfaces.test_cli_doctor_fleet import checks
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.mark.long
def test_the_overview_names_the_leader_a_partition_and_a_crash(
    client: Client, shell: Shell, tab: Tab, new_supervisor: NewSupervisor
) -> None:
    """A real supervisor judges prepared heartbeats, so the machine's load changes no finding."""
    tab.open("/")
    expect(tab.page.locator("#leader")).to_contain_text("No supervisor is running")
    for number in range(4):
        add_worker(client, f"steady-{number}", zone="north")
    silent = {"north-1": "north", "south-1": "south", "south-2": "south"}
    heartbeats = keys.workers(keys.root(client.namespace, 0))
    last_beat_ms = redis_now_ms()
    for name, zone in silent.items():
        add_worker(client, name, zone=zone, beat_ms=500)
        client.engine.execute(0, "ZADD", heartbeats, last_beat_ms, name)

    new_supervisor(name="chief")
    wait_until(lambda: client.fleet.status().partitions)

    findings = tab.page.locator(".attention")
    expect(tab.page.locator("#leader")).to_contain_text("chief")
    expect(findings).to_contain_text("Partition: the zone south is cut off")
    expect(findings).to_contain_text("2 workers still missing: south-1")
    expect(findings).to_contain_text("1 worker process crashed in the last 15 minutes: north-1")
    expect(findings).not_to_contain_text("missing heartbeats")
    expect(tab.link("Live workers 4")).to_be_visible()
    tab.check_all_looks()
    partition = checks(shell)["partition"]
    assert (partition["grade"], partition["zone"]) == ("bad", "south")

    def have_all_returned() -> bool:
        for name, zone in silent.items():
            add_worker(client, name, zone=zone)
        return sum(event.kind == "worker-rejoined" for event in client.events()) >= len(silent)

    wait_until(have_all_returned)
    expect(tab.content).not_to_contain_text("Partition")
    expect(tab.content).not_to_contain_text("crashed")


def test_a_crash_is_reported_after_the_restart(
    client: Client, shell: Shell, new_worker: NewWorker
) -> None:
    """The report does not depend on the events, which a busy fleet soon overwrites."""
    worker = new_worker(processes=1)
    worker.signal(signal.SIGKILL, pid=worker.children()[0])
    worker.wait_for("serves:", times=2)
    (crash,) = wait_until(lambda: [one for one in client.events() if one.kind == "child-crashed"])
    client.engine.execute(0, "DEL", keys.events(keys.root(client.namespace, 0)))

    assert crash.subject in checks(shell)["crashes"]["processes"]


def test_tasks_whose_workers_have_died_are_an_error(client: Client, shell: Shell) -> None:
    """No supervisor is needed for that. An old crash is no longer reported as recent."""
    add_worker(client, "recent", silent_ms=60_000, beat_ms=1000, queues=["default"])
    add_worker(client, "old", silent_ms=3_600_000, beat_ms=1000, queues=["default"])
    client.tasks.enqueue("job")

    found = checks(shell)

    assert found["crashes"]["processes"] == ["recent"]
    assert found["queues"]["grade"] == "bad"
    assert shell("doctor").exit_code == 1


def test_a_group_without_a_consumer_is_a_warning(client: Client, shell: Shell) -> None:
    """The warning begins with the first unread message."""
    client.bus.add_group(ConsumerGroup("renamed", ("orders",)))
    assert "consumers" not in checks(shell)

    client.bus.publish("orders", 1)

    found = checks(shell)["consumers"]
    assert (found["grade"], found["lags"]) == ("warn", {"renamed": 1})
