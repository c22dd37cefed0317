"""Tests of stand-ins, which read the mailbox of an agent that is offline."""

from __future__ import annotations

import signal
import textwrap
from pathlib import Path

import pytest

from coordq.bus.consumer_group import ConsumerGroup
from coordq.client.client import Client
from coordq.fleet.agents.registry import StandIn, resolve_stand_ins
from tests.runtime.agent_states import wait_until_hosted
from tests.runtime.conftest import NewWorker
from tests.runtime.worker_process import WorkerProcess
from tests.waiting import wait_until

pytestmark = pytest.mark.live

READER = """
    from pathlib import Path
    from coordq import Agent, Context

    agent = Agent("{name}")

    @agent.on()
    async def read(ctx: Context, body: str) -> str:
        with (Path(__file__).parent / "heard").open("a") as file:
            file.write("{name} " + body + "\\n")
        return "{name}"
"""


def start_worker(new_worker: NewWorker, folder: Path, name: str) -> WorkerProcess:
    """Start a worker whose only agent reads its mailbox."""
    file = folder / f"{name}.py"
    file.write_text(textwrap.dedent(READER.format(name=name)))
    return new_worker(targets=(str(file),), beat_s=0.2, lease_s=1.0)


def read(folder: Path) -> list[str]:
    """Return who read which message, in order."""
    file = folder / "heard"
    return file.read_text().splitlines() if file.exists() else []


def test_stand_in_reads_the_mailbox_of_an_offline_agent(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Also messages that were sent before; it stops when the agent is back."""
    ann = start_worker(new_worker, tmp_path, "ann")
    start_worker(new_worker, tmp_path, "bob")
    wait_until_hosted(client, "ann", "bob")
    client.bus.send("ann", "one")
    wait_until(lambda: read(tmp_path) == ["ann one"], what="ann")
    ann.signal_all(signal.SIGKILL)
    client.bus.send("ann", "two")

    client.agents.set_stand_in("ann", "bob")

    wait_until(lambda: "bob two" in read(tmp_path), what="bob in the place of ann")
    assert client.bus.ask("ann", "three", timeout=60) == "bob"
    wait_until(lambda: client.agents.get("ann").state == "offline", what="ann to be away")
    start_worker(new_worker, tmp_path, "ann")
    wait_until(lambda: client.agents.stand_ins() == {}, what="the end of the stand-in")


def is_empty(client: Client, *groups: str) -> bool:
    """Return whether no message of these mailboxes waits or is being handled."""
    views = [client.bus.group(name) for name in groups]
    return not any(view.unread_streams or view.in_flight for view in views)


def test_stand_in_reads_a_broadcast_once(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It reads its own copy; the copy for the agent that is offline is dropped."""
    client.bus.add_group(ConsumerGroup("@ann"))
    client.agents.register("ann", ttl=1)
    start_worker(new_worker, tmp_path, "bob")
    wait_until_hosted(client, "bob")
    client.agents.set_stand_in("ann", "bob")
    client.bus.broadcast("lunch")
    client.bus.send("ann", "mail")

    wait_until(lambda: "bob mail" in read(tmp_path), what="bob in the place of ann")
    tea = client.bus.broadcast("tea")

    wait_until(lambda: "bob tea" in read(tmp_path), what="bob for himself")
    wait_until(lambda: is_empty(client, "@ann", "@bob"), what="empty mailboxes")
    assert sorted(read(tmp_path)) == ["bob lunch", "bob mail", "bob tea"]
    assert client.bus.delivery(tea.id).acknowledged == ("@bob",)


def test_stand_in_reads_a_broadcast_that_only_the_other_agent_may_receive(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The topology links the sender to the agent that is offline, not to its stand-in."""
    client.bus.add_group(ConsumerGroup("@ann"))
    client.agents.register("ann", ttl=1)
    client.topology.set("graph", ["ann", "bob", "eve"], links=[("ann", "bob"), ("ann", "eve")])
    start_worker(new_worker, tmp_path, "bob")
    wait_until_hosted(client, "bob")
    client.agents.set_stand_in("ann", "bob")

    client.bus.broadcast("lunch", sender="eve")

    wait_until(lambda: read(tmp_path) == ["bob lunch"], what="bob in the place of ann")
    wait_until(
        lambda: client.bus.dead_letters.list(group="@bob"), what="that it was not for bob himself"
    )
    wait_until(lambda: is_empty(client, "@ann", "@bob"), what="empty mailboxes")
    assert read(tmp_path) == ["bob lunch"]


def test_stand_in_of_a_stand_in_acts_for_both_agents() -> None:
    """Circles cannot be set, but would end as well."""

    def by(name: str) -> StandIn:
        return StandIn(name, "op", 1)

    assert resolve_stand_ins({"a": by("b"), "b": by("c")}) == {"a": "c", "b": "c"}
    assert resolve_stand_ins({"a": by("b"), "b": by("a")}).keys() == {"a", "b"}
    assert resolve_stand_ins({}) == {}
