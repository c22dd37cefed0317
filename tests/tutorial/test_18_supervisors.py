"""Chapter 18. Supervisors.

Supervisors elect one leader, which runs schedules, watches workers and requeues tasks whose leases
have expired. If the leader dies, another supervisor takes over.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from coordq import Client
from tests.coordination.consensus.stores import start_cluster
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

AGENTS = """
from coordq import Agent

agent = Agent("greeter")


@agent.task
async def greet(name: str) -> str:
    return f"Hello, {name}!"
"""
Supervise = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def supervise(shell: Shell, client: Client) -> Iterator[Supervise]:
    """Gives a function that starts `coordq supervisor` and waits until it has registered."""
    with ExitStack() as running:

        def start(*flags: str) -> subprocess.Popen[str]:
            known = len(client.fleet.status().supervisors)
            process = running.enter_context(shell.start("supervisor", *flags))
            running.callback(process.terminate)
            wait_until(lambda: len(client.fleet.status().supervisors) > known, within=60)
            return process

        yield start
    wait_until(lambda: not client.fleet.status().supervisors, within=60)


def leader_pid(client: Client) -> int | None:
    """Returns the process id of the leader, if there is one."""
    status = client.fleet.status()
    pids = {one.name: one.info["pid"] for one in status.supervisors}
    return None if status.leader is None else pids.get(status.leader.name)


def test_supervisors_elect_one_leader(client: Client, supervise: Supervise) -> None:
    """Run two or three supervisors on separate machines. One leads, and the others stand by."""
    first, second = supervise("--leader-lease", "1m"), supervise("--leader-lease", "1m")

    status = client.fleet.status()

    assert leader_pid(client) == first.pid
    assert {one.info["pid"] for one in status.supervisors} == {first.pid, second.pid}


def test_a_terminated_leader_hands_over_at_once(client: Client, supervise: Supervise) -> None:
    """The successor need not wait for the lease to expire, so you can upgrade them one by one."""
    first, second = supervise("--leader-lease", "1m"), supervise("--leader-lease", "1m")

    first.terminate()

    wait_until(lambda: leader_pid(client) == second.pid, within=60)
    assert first.wait(60) == 0


def test_a_killed_leader_is_replaced_when_its_lease_expires(
    client: Client, shell: Shell, supervise: Supervise
) -> None:
    """`--leader-lease` is 3 s by default. `coordq task events` shows why the leader changed."""
    first, second = supervise("--leader-lease", "1s"), supervise("--leader-lease", "1s")

    first.kill()

    wait_until(lambda: leader_pid(client) == second.pid, within=60)
    assert "went silent" in shell("task", "events", "--kind", "leader-elected")


def test_a_consensus_store_can_elect_the_leader(
    client: Client, shell: Shell, supervise: Supervise
) -> None:
    """Then there is one leader even with two Redis primaries, and the settings outlive Redis."""
    with start_cluster() as voters:  # three etcd members, as `coordq consensus dev` starts them
        supervisor = supervise("--consensus", voters.url)
        wait_until(lambda: leader_pid(client) == supervisor.pid, within=60)

        assert client.fleet.status().consensus == voters.url

        supervisor.terminate()
        supervisor.wait(60)
    shell("fleet", "lease-mode", "--yes")  # until then, Redis accepts no other leader
    assert client.fleet.status().consensus is None


def test_the_leader_makes_tasks_ready_when_they_are_due(
    client: Client, supervise: Supervise
) -> None:
    """Delayed tasks become ready on time even while no worker is running."""
    handle = client.tasks.enqueue("greet", {"name": "Ada"}, delay=0.2)

    supervise()

    wait_until(lambda: client.tasks.get(handle.id).state == "ready", within=60)


@pytest.mark.usefixtures("worker")
def test_tasks_run_without_a_supervisor(client: Client) -> None:
    """Workers also recover expired leases and start delayed tasks. A supervisor does it sooner."""
    assert client.fleet.status().leader is None

    handle = client.tasks.enqueue("greet", {"name": "Eve"}, delay=0.2)

    assert handle.result(timeout=60) == "Hello, Eve!"
