"""A client reads what it has just changed, whatever it has cached."""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.base.clock import monotonic
from coordq.errors import BreakerOpen
from coordq.fleet.topology.current import TopologyCache
from tests.stepping import stepped


def test_each_change_of_the_topology_is_seen(client: Client) -> None:
    """Who forbids a link must not use it afterwards."""

    def may_send() -> bool:
        return bool(client.topology.view(max_age=3600).can_send("b", "c"))

    assert may_send()
    star = client.topology.set("star", ["a", "b", "c"])
    assert not may_send()
    client.topology.clear()
    assert may_send()
    client.topology.restore(star.version)
    assert not may_send()


def test_a_read_that_a_change_overtakes_is_not_trusted(client: Client) -> None:
    """Its reply comes after the change, and holds what was before."""
    cache = TopologyCache(stepped(client.engine))
    reading = cache.compare(monotonic())
    reply = client.engine.run(reading.send(None))

    client.topology.set("mesh", ["a", "b"])
    with pytest.raises(StopIteration):
        reading.send(reply)

    assert not cache.fresh(monotonic(), 3600)


def test_a_guard_follows_its_breaker(client: Client) -> None:
    """After `open` no further call gets through, and after `reset` none is refused."""
    for _ in range(2):
        with client.breakers.guard("api"):
            pass
        client.breakers.open("api")
        with pytest.raises(BreakerOpen), client.breakers.guard("api"):
            pass
        client.breakers.reset("api")


def test_routes_and_balancers_follow_agents_and_their_breakers(client: Client) -> None:
    """An agent that was just added is used, and one that was just removed is not."""
    client.agents.register("a", interests="invoices")
    balancer = client.routing.load_balancer("round-robin", warm_up_s=0)

    def pick() -> str:
        with balancer.next_agent() as agent:
            return agent.name

    def picked() -> set[str]:
        return {pick() for _ in range(4)}

    assert picked() == set(client.routing.routes()) == {"a"}
    client.agents.register("b", interests="contracts")
    assert picked() == set(client.routing.routes()) == {"a", "b"}
    client.breakers.open("agent:b")
    assert picked() == {"a"}
    client.breakers.reset("agent:b")
    client.agents.unregister("a", forget=True)
    assert picked() == set(client.routing.routes()) == {"b"}
