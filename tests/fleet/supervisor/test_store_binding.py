"""What Redis decides about the consensus store of a fleet. None of it needs the store itself."""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.errors import Refused, WrongConsensusStore
from coordq.fleet.supervisor.calls import LeaderCandidate, acquire_leadership
from coordq.fleet.supervisor.election_mode import get_binding, report_majority, unbind
from coordq.fleet.supervisor.stored_settings import (
    NO_OVERRIDES,
    StoredSettings,
    StoredTopology,
    copy_overrides,
    copy_settings,
)
from coordq.fleet.topology.factory import make_topology
from coordq.fleet.topology.model import encode_topology
from tests.raising import raises_code
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

HEAVY = '{"weight":2}'


def bind(shard: ShardClient) -> None:
    """Binds the shard to the store "s"."""
    shard.execute("HSET", shard.key("store-binding"), "id", "s", "url", "etcd://s")


def test_choosing_lease_mode_again_changes_nothing(client: Client, shard: ShardClient) -> None:
    """A leader that Redis has elected is no obstacle."""
    shard.run(acquire_leadership(LeaderCandidate("a", 60_000)))

    assert not client.fleet.use_lease_mode()
    chosen_us = shard.run(get_binding()).unbound_us
    assert not client.fleet.use_lease_mode()

    assert shard.run(get_binding()).unbound_us == chosen_us > 0


def test_a_shard_stays_bound_while_a_supervisor_leads(shard: ShardClient) -> None:
    """That one may have been elected after the operator has looked."""
    shard.run(unbind(0))
    shard.run(acquire_leadership(LeaderCandidate("a", 60_000)))
    bind(shard)

    with pytest.raises(Refused, match="Supervisor a leads"):
        shard.run(unbind(0))
    shard.execute("DEL", shard.key("leader"))
    assert shard.run(unbind(0))


def test_only_the_voters_of_its_own_store_stop_a_shard(client: Client, shard: ShardClient) -> None:
    """They do not replace an operator's read-only mode, which must not expire."""
    bind(shard)
    assert not shard.run(report_majority(0, "another", reached=False, by="a"))

    client.fleet.set_read_only(on=True)

    assert not shard.run(report_majority(0, "s", reached=False, by="a"))
    assert shard.execute("PTTL", shard.key("read-only")) == -1


def test_settings_of_another_store_or_from_before_lease_mode_are_not_copied(
    shard: ShardClient,
) -> None:
    """They would undo what an operator has set since."""
    shard.run(unbind(0))
    bind(shard)
    unbound_us = shard.run(get_binding()).unbound_us

    with pytest.raises(WrongConsensusStore):
        shard.run(copy_settings("another", 1, StoredSettings(unbound_us=unbound_us)))
    assert not shard.run(copy_settings("s", 1, StoredSettings(unbound_us=unbound_us - 1)))
    assert shard.run(copy_settings("s", 1, StoredSettings(unbound_us=unbound_us)))


def test_the_topology_of_the_store_replaces_another_of_the_same_version(
    client: Client, shard: ShardClient
) -> None:
    """Redis may have counted on its own after it had lost its data."""
    client.topology.set("star", ["a", "b"])
    bind(shard)
    mesh = StoredTopology(1, 1, encode_topology(make_topology("mesh", ["a", "b", "c"])), "ada")

    shard.run(copy_settings("s", 1, StoredSettings(mesh)))

    assert "c" in client.topology.view(max_age=0)


def test_overrides_are_kept_for_an_agent_that_redis_does_not_know(
    client: Client, shard: ShardClient
) -> None:
    """It can be forgotten only through the store. A copy is complete with its last page."""
    bind(shard)
    settings = StoredSettings(overrides={"ann": HEAVY})
    shard.run(copy_settings("s", 1, settings))

    shard.run(copy_overrides(1, settings, ["ann", "bob"], last=False))

    assert shard.run(get_binding()).copied == 0
    with pytest.raises(WrongConsensusStore):
        client.agents.unregister("ann", forget=True)
    for name, forget in (("ann", False), ("bob", True)):
        with raises_code("agent-not-found"):
            client.agents.unregister(name, forget=forget)
    assert client.agents.register("ann").weight == 2


def test_settings_change_only_with_other_overrides() -> None:
    """An agent without any is left out."""
    settings = StoredSettings().with_overrides("ann", HEAVY, by="ada")

    assert (settings.overrides, settings.overrides_by) == ({"ann": HEAVY}, "ada")
    assert settings.with_overrides("ann", HEAVY, by="bob") == settings
    assert settings.with_overrides("ann", NO_OVERRIDES, by="bob").overrides == {}
