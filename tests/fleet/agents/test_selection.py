"""Recommendations and load balancers select agents and respect their circuit breakers."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.errors import AgentNotFound, CoordqError
from coordq.fleet.breakers.calls import breaker_subject


def trip(client: Client, agent: str) -> None:
    """An operator opens the breaker of an agent."""
    client.breakers.open(breaker_subject(agent), by="op", reason="a test")


def test_an_agent_with_an_open_breaker_is_not_recommended(client: Client, url: str) -> None:
    """The next matching agent takes its place."""
    for name, load in (("ann", 0.1), ("bob", 0.5), ("eve", 0.9)):
        client.agents.register(name, role="reader", tasks=["read"], load=load)
    client.agents.register("far", role="writer")
    before = client.agents.recommend("read", limit=2)
    trip(client, "bob")

    with coordq.connect(url) as other:
        after = other.agents.recommend("read", limit=2)

    assert [one.agent.name for one in before] == ["ann", "bob"]
    assert [one.agent.name for one in after] == ["ann", "eve"]
    assert client.agents.recommend("paint") == []
    assert before[0].score > before[1].score


def test_a_failing_agent_is_selected_less_often(client: Client) -> None:
    """An exception that leaves the block lowers the balancer's trust in the agent."""
    for name in ("ann", "bob"):
        client.agents.register(name, role="reader")
    balancer = client.routing.load_balancer("round-robin", role="reader")
    served: Counter[str] = Counter()

    def read(name: str) -> None:
        served[name] += 1
        if name == "bob":
            raise RuntimeError("bob cannot read")

    for _ in range(40):
        with suppress(RuntimeError), balancer.next_agent() as agent:
            read(agent.name)

    assert served["bob"] < served["ann"] / 3


def test_an_interrupt_is_not_a_failure(client: Client) -> None:
    """The agent did not cause it."""
    client.agents.register("ann")
    balancer = client.routing.load_balancer("least-connections")

    with pytest.raises(KeyboardInterrupt), balancer.next_agent():
        raise KeyboardInterrupt

    seen = balancer._balancer._seen["ann"]
    assert (seen.in_flight, seen.trust) == (0, 1.0)


def test_a_balancer_skips_agents_with_open_breakers(client: Client, url: str) -> None:
    """If all breakers are open, the error says so."""
    for name in ("ann", "bob"):
        client.agents.register(name)
    trip(client, "bob")
    balancer = client.routing.load_balancer("two-choices")

    for _ in range(20):
        with balancer.next_agent() as agent:
            assert agent.name == "ann"
    trip(client, "ann")
    with coordq.connect(url) as fresh:
        nobody = fresh.routing.load_balancer("two-choices").next_agent()
        with pytest.raises(AgentNotFound, match="breakers are open"):
            nobody.__enter__()
    with (
        pytest.raises(AgentNotFound, match="matches the query"),
        client.routing.load_balancer(role="x").next_agent(),
    ):
        pass


async def test_the_async_client_balances_and_recommends(url: str) -> None:
    """It has the same methods as the sync client."""
    async with await coordq.connect_async(url) as client:
        await client.agents.register("ann", tasks=["read"])
        balancer = await client.routing.load_balancer("response-time", task="read", quantile="p99")
        async with balancer.next_agent() as agent:
            name = agent.name
        found = await client.agents.recommend("read")

    assert (name, [one.agent.name for one in found]) == ("ann", ["ann"])


@pytest.mark.parametrize(
    "given",
    [
        {"limit": 0},
        {"limit": 1001},
        {"limit": "3"},
        {"task": "a b"},
        {"preferred_capabilities": "http"},
        {"preferred_capabilities": ["a b"]},
        {"capabilities": "http"},
        {"max_load": 2},
    ],
)
def test_an_invalid_query_is_refused(client: Client, given: dict[str, Any]) -> None:
    """An empty result would hide the mistake."""
    with pytest.raises(CoordqError) as error:
        client.agents.recommend(**given)

    assert error.value.code in ("invalid-option", "invalid-name")


@pytest.mark.parametrize(
    "given", [{"kind": "random"}, {"warm_up_s": -1}, {"role": "a b"}, {"colour": "red"}]
)
def test_invalid_balancer_options_are_refused(client: Client, given: dict[str, Any]) -> None:
    """The error comes when the balancer is created, not when it is used."""
    with pytest.raises(CoordqError) as error:
        client.routing.load_balancer(**given)

    assert error.value.exit_code == 2
