"""Tests of stand-ins, which read the mailbox of an agent that is offline."""

from __future__ import annotations

import signal
import textwrap
from pathlib import Path

import pytest
from redis import Redis

from coordq import Agent, Client, connect_async
from coordq.engine import agent_keys, keys, scripts
from coordq.fleet.agents.calls import StandIn, resolve_stand_ins
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.model import Message
from coordq.fleet.bus.stand_ins import StandInTracker
from coordq.testing import InProcessWorker
from tests.fixtures.processes import NewWorker
from tests.fleet.agents.agent_states import wait_until_hosted
from tests.proxy import LossyProxy
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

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


def write_reader(folder: Path, name: str) -> str:
    """Write the file of an agent that reads its mailbox, and return its path."""
    file = folder / f"{name}.py"
    file.write_text(textwrap.dedent(READER.format(name=name)))
    return str(file)


def start_worker(new_worker: NewWorker, folder: Path, name: str) -> WorkerProcess:
    """Start a worker whose only agent reads its mailbox."""
    return new_worker(targets=(write_reader(folder, name),), beat_s=0.2, lease_s=1.0)


def read(folder: Path) -> list[str]:
    """Return who read which message, in order."""
    file = folder / "heard"
    return file.read_text().splitlines() if file.exists() else []


@pytest.mark.long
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


def test_message_is_handled_if_the_stand_in_changes_while_it_is_received(
    new_worker: NewWorker, client: Client, proxy: LossyProxy, redis_url: str, tmp_path: Path
) -> None:
    """Both stand-ins are in one process, which asked for messages with the room of the first."""
    client.bus.add_group(ConsumerGroup("@ann"))
    client.agents.register("ann", ttl=1)
    targets = [write_reader(tmp_path, name) for name in ("bob", "eve")]
    new_worker(proxy.url, targets=tuple(targets), processes=1)
    wait_until_hosted(client, "bob", "eve")
    client.agents.set_stand_in("ann", "bob")
    assert client.bus.ask("ann", "first", timeout=60) == "bob"
    wait_until(lambda: is_empty(client, "@ann"), what="the acknowledgement")
    # A stalled reply would also hold up the checks of the stand-ins, which share its connection.
    proxy.drop_reply(scripts.load("bus/ack_and_receive").sha.encode(), times=1_000_000)
    client.bus.send("ann", "on its way")
    wait_until(lambda: proxy.dropped, what="the reply with the message")

    client.agents.set_stand_in("ann", "eve")
    wait_for_reads_of_stand_ins(redis_url, client.engine.namespace, 2)
    proxy.stop_dropping()

    wait_until(lambda: "eve on its way" in read(tmp_path), what="eve in the place of ann")
    wait_until(lambda: is_empty(client, "@ann"), what="an empty mailbox")


def wait_for_reads_of_stand_ins(url: str, namespace: str, count: int) -> None:
    """Return when a worker has begun so many checks of the stand-ins."""
    key = agent_keys.stand_ins(keys.root(namespace, 0))
    with Redis.from_url(url) as redis, redis.monitor() as monitor:
        while count:
            count -= f'"EXISTS" "{key}"'.encode() in monitor.connection.read_response()


def is_empty(client: Client, *groups: str) -> bool:
    """Return whether no message of these mailboxes waits or is being handled."""
    views = [client.bus.group(name) for name in groups]
    return not any(view.unread_streams or view.in_flight for view in views)


@pytest.mark.long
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
    report = client.bus.delivery(tea.id)
    assert report.acknowledged == ("@ann", "@bob")
    assert report.groups[0].reason.endswith("also went to its stand-in @bob")


@pytest.mark.long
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
    wait_until(lambda: is_empty(client, "@ann", "@bob"), what="empty mailboxes")
    assert read(tmp_path) == ["bob lunch"]
    assert client.bus.dead_letters.list() == []


def test_stand_in_of_a_stand_in_acts_for_both_agents() -> None:
    """Circles cannot be set, but would end as well."""

    def by(name: str) -> StandIn:
        return StandIn(name, "op", 1)

    assert resolve_stand_ins({"a": by("b"), "b": by("c")}) == {"a": "c", "b": "c"}
    assert resolve_stand_ins({"a": by("b"), "b": by("a")}).keys() == {"a", "b"}
    assert resolve_stand_ins({}) == {}


def test_a_stand_in_handles_the_messages_of_both_mailboxes_once(client: Client) -> None:
    """A broadcast is in both. Mailboxes with another stand-in are left alone."""
    bob = Agent("bob")
    heard: list[str] = []

    @bob.on()
    async def hears(body: str) -> None:
        heard.append(body)

    for name in ("ann", "bob", "cas", "eve"):
        client.bus.add_group(ConsumerGroup(f"@{name}"))
        client.agents.register(name)
        client.agents.unregister(name)
    client.agents.set_stand_in("ann", "bob")
    client.agents.set_stand_in("cas", "eve")
    client.bus.send("ann", "for ann")
    client.bus.broadcast("for all")

    with InProcessWorker(client, bob):
        wait_until(lambda: client.bus.group("@ann").lag + client.bus.group("@bob").lag == 0)

    assert sorted(heard) == ["for all", "for ann"]
    assert client.bus.group("@cas").counters["taken"] == 0


async def test_a_worker_follows_the_end_of_stand_ins_and_of_the_topology(url: str) -> None:
    """It does not stand in for an agent that it has itself."""
    others: list[list[str]] = []
    async with connect_async(url) as client:
        tracker = StandInTracker(client.engine, {"@bob", "@eve"})
        for name in ("ann", "bob", "eve"):
            await client.agents.register(name)
            await client.agents.unregister(name)
        for stand_in in ("bob", None):
            for name in ("ann", "eve"):
                await client.agents.set_stand_in(name, stand_in)
            await tracker.update()
            others.append(list(tracker.replaced))
        assert others == [["@ann"], []]

        await client.topology.set("star", ["ann", "bob", "eve"], hub="ann", in_flight="return")
        await tracker.update()
        message = Message("1", "@bob", 1, sender="eve")
        assert tracker.return_reason("@bob", message).startswith("topology-denied")
        assert tracker.return_reason("@bob", message._replace(topology_version=1)) == ""
        assert tracker.return_reason("readers", message) == ""
