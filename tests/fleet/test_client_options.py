"""The options of agents, breakers and the topology have their effect."""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq import Client

pytestmark = pytest.mark.integration


@pytest.fixture
def two_agents(client: Client) -> None:
    client.agents.register("ada", role="coder", capabilities=["lua"], zone="east", tasks=["fix"])
    client.agents.register(
        "bob", role="writer", capabilities=["prose"], zone="west", tasks=["edit"]
    )


FITS_BOB = [{"role": "writer"}, {"capabilities": ["prose"]}, {"task": "edit"}]


@pytest.mark.usefixtures("two_agents")
@pytest.mark.parametrize("wanted", [*FITS_BOB, {"zone": "west"}, {"text": "bob"}], ids=str)
def test_only_fitting_agents_are_recommended_and_picked(
    client: Client, wanted: dict[str, Any]
) -> None:
    """Each filter is enough by itself."""
    balancer = client.routing.load_balancer("round-robin", **wanted)

    assert [best.agent.name for best in client.agents.recommend(**wanted)] == ["bob"]
    for _ in range(2):
        with balancer.next_agent() as agent:
            assert agent.name == "bob"


@pytest.mark.usefixtures("two_agents")
@pytest.mark.parametrize("wanted", FITS_BOB, ids=str)
def test_only_fitting_agents_are_free(client: Client, wanted: dict[str, Any]) -> None:
    """An idle agent is no help if it cannot do the task."""
    assert [view.name for view in client.memory.free_agents(**wanted)] == ["bob"]


@pytest.mark.parametrize(("method", "forced"), [("open", "open"), ("close", "closed")])
def test_a_forced_breaker_says_who_and_why(client: Client, method: str, forced: str) -> None:
    """The next operator must know whom to ask before a reset."""
    view = getattr(client.breakers, method)("smtp", by="ada", reason="repairs")

    assert (view.forced, view.set_by, view.reason) == (forced, "ada", "forced by ada: repairs")
    assert client.breakers.states("smtp") == {"smtp": forced}
    assert not client.breakers.reset("smtp").forced


def test_clearing_and_restoring_a_topology_say_who_and_why(client: Client) -> None:
    """The history is the only record of it."""
    first = client.topology.set("star", ["a", "b"])

    cleared = client.topology.clear(by="ada", reason="moving")
    restored = client.topology.restore(first.version, by="bob")

    assert (cleared.topology, cleared.set_by, cleared.reason) == (None, "ada", "moving")
    assert (restored.topology, restored.set_by) == (first.topology, "bob")
    with pytest.raises(coordq.errors.Conflict):
        client.topology.clear(expected_version=first.version)
    with pytest.raises(coordq.errors.Conflict):
        client.topology.restore(cleared.version, expected_version=first.version)
