"""`coordq fleet check` passes for a working fleet, and each check can fail by itself."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq import Agent, Client, Flow
from coordq.fleet.supervisor.spawner_registry import register_spawner
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.interfaces.test_cli_fleet_state import add_worker
from tests.waiting import wait_until

PATIENT = ("--max-latency", "1m", "--timeout", "1m")


def new_agent(name: str) -> Agent:
    async def greet() -> None: ...

    agent = Agent(name)
    agent.task(name=f"greet-{name}")(greet)
    return agent


@pytest.fixture
def fleet(client: Client) -> Iterator[Client]:
    with InProcessWorker(client, new_agent("ann"), new_agent("bob")):
        wait_until(lambda: len(client.topology.available_agents()) == 2)
        yield client


def failures(shell: Shell, *words: str) -> dict[str, str]:
    """The messages of the checks that failed, by name."""
    result = shell("fleet", "check", "--json", *PATIENT, *words)
    report = json.loads(result.stdout)
    names = [one["check"] for one in report["checks"]]
    assert {"read-only", "topology", "agents", "latency", "topics", "deadlocks", "size"} < {*names}
    assert result.exit_code == (0 if report["ok"] else 1)
    return {one["check"]: one["message"] for one in report["checks"] if not one["ok"]}


def test_a_working_fleet_passes(fleet: Client, shell: Shell) -> None:
    """The check leaves no consumer group behind, since it may run every minute."""
    fleet.topology.set("mesh")
    groups = fleet.bus.groups()

    result = shell("fleet", "check", "--agents", "2", *PATIENT)

    assert result.exit_code == 0
    assert "ok   size\t2 agents online" in result.stdout
    assert [one.name for one in fleet.bus.groups()] == [one.name for one in groups]


@pytest.mark.integration
def test_each_check_fails_alone(fleet: Client, shell: Shell) -> None:
    """The message says what is wrong."""
    assert failures(shell, "--agents", "3") == {"size": "2 agents online, 3 expected"}
    assert list(failures(shell, "--max-latency", "0s")) == ["latency"]

    fleet.fleet.set_read_only(on=True, reason="moving", by="ada")
    assert failures(shell) == {
        "read-only": "an operator, ada, has made the fleet read-only (moving): "
        "no task is enqueued or started. Run `coordq fleet read-only off`"
    }
    fleet.fleet.set_read_only(on=False)

    fleet.topology.set("mesh", ["ann", "bob", "eve"])
    assert failures(shell) == {"topology": "members that are not registered: eve"}

    with InProcessWorker(fleet, new_agent("eve")):
        wait_until(lambda: len(fleet.agents.list()) == 3)
    assert failures(shell) == {
        "agents": "no answer from eve; see `coordq fleet ping`. "
        "If one will not return, run `coordq agent unregister --forget NAME`"
    }

    assert shell("agent", "unregister", "--forget", "eve", "--yes").exit_code == 0
    assert "agents" not in failures(shell)


def test_an_empty_fleet_fails(shell: Shell) -> None:
    """A deploy that started nothing must not pass."""
    assert list(failures(shell)) == ["size"]


def test_a_blocked_event_loop_fails_the_check(
    client: Client, shell: Shell, new_worker: NewWorker, tmp_path: Path
) -> None:
    """Its agents do not answer either."""
    new_worker(stall_after_s=0.5, beat_s=0.2, lease_s=60)
    client.tasks.enqueue("rude", {"path": str(tmp_path / "never"), "seconds": 300})
    wait_until(lambda: client.workers.list()[0].info["state"] == "stalled")

    found = failures(shell, "--timeout", "0.5s")

    assert "is blocked" in found["workers"]
    assert "tester" in found["agents"]


@pytest.mark.long
def test_a_stuck_flow_is_a_deadlock(
    fleet: Client, shell: Shell, new_supervisor: NewSupervisor
) -> None:
    """No worker knows its step, so it would wait for ever."""
    new_supervisor(stuck_after_s=1)
    flow = Flow("lost")
    flow.task("unknown")
    handle = fleet.flows.run(flow)
    wait_until(lambda: handle.summary().stuck_reason)

    assert handle.id in failures(shell)["deadlocks"]


def test_repeated_checks_make_no_new_channels(client: Client, shell: Shell) -> None:
    """As a probe it would give Prometheus new series every minute."""
    for _ in range(3):
        assert "latency" not in failures(shell)

    assert len(client.bus.channels()) <= 1


def test_external_agents_and_those_scaled_to_zero_count(client: Client, shell: Shell) -> None:
    """Neither kind answers a ping."""
    with InProcessWorker(client, new_agent("ann")):
        wait_until(client.agents.list)
    client.agents.register("eve", ttl=600)
    for name, groups in {"shop": [{"agents_on_demand": ["ann"]}], "old": [{}]}.items():
        client.engine.run(
            register_spawner(
                name, {"name": name, "instance": name, "groups": groups}, instance=name
            )
        )

    assert failures(shell, "--agents", "3") == {
        "size": "1 agent online, 1 scaled to zero, 3 expected"
    }


def test_a_stalled_worker_fails_the_check(client: Client, shell: Shell) -> None:
    """Its heartbeats still arrive, so it looks alive while it does no work."""
    add_worker(client, "w1", state="stalled")
    client.fleet.set_read_only(on=True, by="ada")

    result = shell("fleet", "check", "--timeout", "10ms").stdout

    assert "FAIL workers\t1 worker running; stalled: w1, whose event loop is blocked" in result
    assert "ok   topology" in result
    assert "has made the fleet read-only: no task" in result
