"""What a Redis accepts once a consensus store has elected its leader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from coordq import Client, connect
from coordq.base import clock
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.errors import (
    ReadOnly,
    Refused,
    StaleEpoch,
    UnrecognizedData,
    WrongConsensusStore,
)
from coordq.fleet.spawner.leader_fallback import LeaderFallback
from coordq.fleet.supervisor.calls import LeaderCandidate, acquire_leadership, publish_epoch
from coordq.fleet.supervisor.election_mode import report_majority
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.stored_settings import StoredSettings, copy_overrides, copy_settings
from tests import replicas
from tests.coordination.consensus.fleet.binding import URL, confirmation, expire_leader
from tests.lua_keys import lua_key
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

AHEAD = 3 * 10**15
"""An epoch far ahead of the clock, so that no test passes thanks to the clock."""
BY_LEASE = acquire_leadership(LeaderCandidate("b", 60_000))
NO_MAJORITY = report_majority(0, "s", reached=False, by="w")
MAJORITY = report_majority(0, "s", reached=True, by="v")
CHANGES: dict[str, Callable[[Client], object]] = {
    "topology": lambda client: client.topology.set("ring", ["a", "b", "c"]),
    "clear": lambda client: client.topology.clear(),
    "size": lambda client: client.fleet.set_expected_size(3),
    "override": lambda client: client.agents.update("ann", weight=3),
    "forget": lambda client: client.agents.unregister("ann", forget=True),
}


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client without a store, of two shards that are bound to one."""
    with connect(f"{redis_url}?shards=2", namespace=namespace) as client:
        client.agents.register("ann")
        client.agents.update("ann", weight=2)
        for shard in (0, 1):
            client.engine.run(confirmation(client, AHEAD, shard=shard))
        yield client


@pytest.mark.quick
@pytest.mark.parametrize("shard", [0, 1])
def test_no_other_leader_is_accepted(client: Client, shard: int) -> None:
    """Not with a higher epoch, not from another store, and not when the leader is gone."""
    expire_leader(client)

    with pytest.raises(WrongConsensusStore, match=URL):
        client.engine.run(BY_LEASE)
    with pytest.raises(StaleEpoch):
        client.engine.run(publish_epoch(shard, AHEAD + 5))
    with pytest.raises(WrongConsensusStore):
        client.engine.run(confirmation(client, AHEAD + 5, shard=shard, store_id="other"))


def test_of_racing_leaders_the_latest_remains(client: Client) -> None:
    """Their calls may arrive in any order."""

    def confirm(number: int) -> None:
        with suppress(StaleEpoch):
            client.engine.run(confirmation(client, AHEAD + number))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(confirm, [3, 1, 8, 5, 2, 7, 4, 6]))

    assert client.fleet.status().to_json()["leader"]["epoch"] == AHEAD + 8


@pytest.mark.quick
def test_a_promoted_replica_refuses_leaders_that_it_has_missed(server_binary: Path) -> None:
    """Their delayed calls have higher epochs than any that it knows, and than its clock."""
    with replicas.Pair(server_binary) as pair, connect(pair.master.url) as old:
        old.engine.run(confirmation(old, AHEAD))
        wait_until(lambda: pair.replica.ask("KEYS", "*store-binding"), what="the binding")
        delayed = confirmation(old, AHEAD + 2)
        pair.replica.ask("REPLICAOF", "NO", "ONE")

        with connect(pair.replica.url) as new:
            with pytest.raises(StaleEpoch):
                new.engine.run(delayed)
            for call in (publish_epoch(0, AHEAD + number) for number in range(3)):
                with pytest.raises(StaleEpoch):
                    new.engine.run(call)
            new.engine.run(confirmation(new, AHEAD + 3))


@pytest.mark.parametrize("change", CHANGES)
def test_settings_cannot_bypass_the_store(client: Client, change: str) -> None:
    """The leader would undo such a change."""
    with pytest.raises(WrongConsensusStore, match=f"{URL} elects .* --consensus") as refused:
        CHANGES[change](client)

    assert refused.value.code == "wrong-consensus-store"


def test_a_late_copy_changes_nothing(client: Client) -> None:
    """Its writer was stopped between the store and Redis."""
    old, new = StoredSettings(expected_size=1), StoredSettings(expected_size=2)
    client.engine.run(copy_settings("s", 2, new))

    assert not client.engine.run(copy_settings("s", 1, old))
    assert not client.engine.run(copy_overrides(1, old, ["ann"], last=True))
    assert client.fleet.status().quorum.known == 2


def test_one_process_with_a_majority_outweighs_those_without(client: Client) -> None:
    """A supervisor that alone is cut off from the voters must not stop the fleet."""
    assert not client.engine.run(NO_MAJORITY)
    expire_leader(client)
    assert client.engine.run(NO_MAJORITY)
    assert client.engine.run(report_majority(1, "s", reached=False, by="w"))
    with pytest.raises(ReadOnly, match="set by w: no majority of the voters"):
        client.tasks.enqueue("job")

    client.engine.run(MAJORITY)

    assert client.fleet.status().read_only is None
    assert not client.engine.run(NO_MAJORITY)


def test_a_spawner_replaces_no_leader_without_a_majority(client: Client, redis_url: str) -> None:
    """The other side of a partition may have one, before this side is read-only."""

    async def run_fallback() -> None:
        async with await open_async_engine(redis_url, namespace=client.namespace) as engine:
            for shard in (0, 1):
                await LeaderFallback().run_on_shard(
                    LeadershipTerm(engine, name="f", epoch=0), shard
                )

    expire_leader(client)
    task, due_ms = client.tasks.enqueue("job", delay=0.01), clock.now_ms() + 20
    wait_until(lambda: clock.now_ms() > due_ms)

    asyncio.run(run_fallback())

    assert client.tasks.get(task.id).state != "ready"


def test_the_read_only_mode_expires(client: Client) -> None:
    """Its processes may be stopped before the voters are back."""
    expire_leader(client)
    client.engine.run(NO_MAJORITY)

    assert client.engine.execute(0, "PTTL", keys.read_only(keys.root(client.namespace, 0))) > 0


def test_operators_overrule_the_voters(client: Client) -> None:
    """Their `off` lasts for this outage, their `on` beyond it, and `continue` for all."""
    expire_leader(client)
    client.fleet.set_read_only(on=False)
    assert not client.engine.run(NO_MAJORITY)
    client.engine.run(MAJORITY)
    expire_leader(client)
    assert client.engine.run(NO_MAJORITY)

    client.engine.run(confirmation(client, AHEAD, on_minority="continue"))
    expire_leader(client)
    assert not client.engine.run(NO_MAJORITY)

    client.fleet.set_read_only(on=True)
    client.engine.run(MAJORITY)
    assert client.fleet.status().read_only is not None


def test_an_operator_returns_to_lease_mode(client: Client) -> None:
    """It works without the store, and the store's last leader cannot undo it."""
    with pytest.raises(Refused, match="Stop all supervisors that use the store"):
        client.fleet.use_lease_mode()
    expire_leader(client)
    client.engine.run(NO_MAJORITY)

    assert client.fleet.use_lease_mode()

    with pytest.raises(StaleEpoch):
        client.engine.run(confirmation(client, AHEAD))
    client.engine.run(publish_epoch(1, client.engine.run(BY_LEASE).leader.epoch))
    status = client.fleet.status()
    assert (status.consensus, status.read_only) == (None, None)


def test_an_interrupted_return_to_lease_mode_elects_nobody(client: Client) -> None:
    """The shard that is still bound would depose each leader at once, again and again."""
    expire_leader(client)
    client.engine.execute(
        1, "SET", lua_key(keys.root(client.namespace, 1), "store-binding"), "no hash"
    )
    with pytest.raises(UnrecognizedData):
        client.fleet.use_lease_mode()

    with pytest.raises(WrongConsensusStore, match="coordq fleet lease-mode"):
        client.engine.run(BY_LEASE)
