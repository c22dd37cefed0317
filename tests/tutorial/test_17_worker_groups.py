"""Chapter 17. Worker groups.

The fleet is all of your workers. `coordq fleet up` starts the groups of workers that `fleet.toml`
describes, scales them, and replaces workers that crash.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from coordq import Client
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

AGENTS = """
from coordq import Agent

agent = Agent("echo")


@agent.task
async def echo(text: str) -> str:
    return text
"""
FLEET = """
name = "shop"

[groups.web]
targets = ["./agents.py"]
workers = 1
restart = { max_restarts = 5, window = "1m", initial_delay = "100ms" }

[groups.nightly]
targets = ["./agents.py"]
queues = ["night"]
min = 0
max = 2
"""


@pytest.fixture(scope="module", autouse=True)
def fleet(client: Client, shell: Shell) -> Iterator[None]:
    """`coordq fleet up` runs ./fleet.toml. `coordq fleet down` drains and stops its workers."""
    (shell.folder / "fleet.toml").write_text(FLEET)
    with shell.start("fleet", "up") as process:
        wait_until(lambda: client.workers.list() or process.poll() is not None)
        assert process.poll() is None, process.communicate()[0]
        yield
        assert shell("fleet", "down").endswith("fleet shop: down")
        process.communicate(timeout=60)
        assert process.returncode == 0


def names(client: Client, group: str) -> list[str]:
    """Returns the names of a group's workers, which start with `<fleet>.<group>.`."""
    return [one.name for one in client.workers.list() if one.name.startswith(f"shop.{group}.")]


def test_an_invalid_fleet_file_is_refused_with_a_hint(shell: Shell) -> None:
    """`--check` validates the file without starting anything."""
    (shell.folder / "wrong.toml").write_text(FLEET.replace("workers", "wrokers"))

    assert "web\t1\t-" in shell("fleet", "up", "--check")
    output = shell("fleet", "up", "wrong.toml", "--check", code=2)
    assert "[groups.web] wrokers is not known; did you mean 'workers'?" in output


def test_a_group_can_be_scaled(client: Client, shell: Shell) -> None:
    """The command returns when the new workers are ready, or the surplus ones have finished."""
    assert shell("fleet", "scale", "web=2").endswith("fleet shop: web has 2")
    assert len(names(client, "web")) == 2

    shell("fleet", "scale", "web=1")
    assert len(names(client, "web")) == 1


def test_a_rolling_restart_has_no_downtime(client: Client, shell: Shell) -> None:
    """Each new worker is ready before the old one that it replaces is stopped."""
    before = names(client, "web")
    handles = client.tasks.enqueue_many([("echo", {"text": str(n)}) for n in range(50)])
    shell("fleet", "restart", "web", "--rolling")

    assert set(before).isdisjoint(names(client, "web"))
    assert [handle.result(timeout=60) for handle in handles] == [str(n) for n in range(50)]


def test_a_worker_that_dies_is_replaced(client: Client) -> None:
    """The first restart is immediate. Later ones back off, and stop at `max_restarts`."""
    (old,) = [one for one in client.workers.list() if one.name in names(client, "web")]
    os.killpg(old.info["pid"], signal.SIGKILL)

    wait_until(lambda: [one for one in names(client, "web") if one != old.name])
    wait_until(lambda: any(event.kind == "process-exited" for event in client.events()))


def test_a_group_can_scale_from_zero(client: Client, shell: Shell) -> None:
    """With `min = 0` the group has no worker until a task arrives."""
    assert names(client, "nightly") == []
    handle = client.tasks.enqueue("echo", {"text": "hi"}, queue="night")

    assert handle.result(timeout=60) == "hi"
    assert "nightly" in shell("fleet", "status")
