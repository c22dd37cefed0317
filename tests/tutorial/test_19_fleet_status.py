"""Chapter 19. Fleet status."""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.errors import ReadOnly, Refused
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


@pytest.mark.usefixtures("worker")
def test_the_fleet_has_a_status(client: Client, shell: Shell) -> None:
    """The status shows the health and reachability of all workers. It needs no supervisor."""
    status = client.fleet.status()

    assert [one.health.value for one in status.workers] == ["healthy"]
    assert (status.quorum.known, status.quorum.reachable) == (1, 1)
    assert "no leader" in shell("fleet", "status")


@pytest.mark.usefixtures("worker")
def test_a_live_worker_cannot_be_forgotten(client: Client) -> None:
    """`forget` is for workers that will not come back: it requeues their tasks at once."""
    (name,) = [one.name for one in client.fleet.status().workers]

    with pytest.raises(Refused, match="sent a heartbeat"):
        client.fleet.forget(name)


@pytest.mark.usefixtures("worker")
def test_read_only_mode_stops_new_work(client: Client, shell: Shell) -> None:
    """Use it for maintenance. Running tasks finish, and `enqueue` raises with your reason."""
    shell("fleet", "read-only", "on", "--reason", "Redis is moved")

    with pytest.raises(ReadOnly, match="Redis is moved"):
        client.tasks.enqueue("greet", {"name": "Ada"})
    waiting = client.tasks.enqueue("greet", {"name": "Bob"}, force=True)
    assert "read-only" in client.tasks.why(waiting.id)

    shell("fleet", "read-only", "off")
    assert waiting.result(timeout=60) == "Hello, Bob!"


def test_the_expected_size_sets_the_quorum(client: Client) -> None:
    """With an expected size, coordq can tell that only a minority of the workers is reachable.

    `coordq supervisor --on-minority` sets what happens then.
    """
    client.fleet.set_expected_size(5)
    quorum = client.fleet.status().quorum
    client.fleet.set_expected_size(None)

    assert quorum.minority
    assert (quorum.known, quorum.quorum) == (5, 3)


def test_operator_actions_are_recorded_as_events(shell: Shell) -> None:
    """The event names the operator and the reason."""
    shell("fleet", "read-only", "on", "--reason", "a drill")
    shell("fleet", "read-only", "off")

    wait_until(lambda: "a drill" in shell("task", "events", "--kind", "read-only"))
