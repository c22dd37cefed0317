"""Chapter 33. Semantic routing.

The router finds the agent whose interests are most similar to a text. It can also send that agent a
message on the bus (chapter 34).
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

import coordq
from coordq import Client, RouteCacheOptions
from coordq.errors import NoRoute
from tests.models import encoder
from tests.raising import raises_code
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

AGENTS = """
from coordq import Agent

ann = Agent("ann", interests="Refunds and invoices. Wrong charges on a card")
bob = Agent("bob", capabilities=["parcel-tracking"], persona={"domain": "late deliveries"})


@ann.task
async def refund(order: str) -> str:
    return order


@ann.on()
async def on_message(body: dict[str, int]) -> None:
    assert body["order"] == 17


@bob.task
async def track(parcel: str) -> str:
    return parcel
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker", "routes_ready")]


@pytest.fixture
def routes_ready(client: Client) -> None:
    """Waits until both agents are routes. A client reads the registry once a second."""
    wait_until(lambda: {"ann", "bob"} <= set(client.routing.routes()))


def test_a_text_is_routed_to_the_most_similar_agent(client: Client) -> None:
    """The router compares the text with each agent's interests, capabilities and persona."""
    assert client.routing.route("there is a wrong charge on my card").route == "ann"
    assert client.routing.route("my delivery is late").route == "bob"


def test_a_decision_has_an_explanation(client: Client) -> None:
    """It names the rule, the closest phrase and the runner-up."""
    decision = client.routing.route("a wrong charge for the delivery")

    assert decision.rule == "nearest"
    assert [one.route for one in decision.candidates] == ["ann", "bob"]
    assert decision.candidates[0].phrase == "Wrong charges on a card"
    assert decision.margin > 0
    assert decision.explain()[0] == "ann: it is the most similar route, and reaches its threshold"


def test_an_unmatched_text_goes_to_the_fallback(client: Client) -> None:
    """Without a fallback, the route is None."""
    assert client.routing.route("sing a song").route is None

    client.routing.configure(fallback="support")

    assert client.routing.route("sing a song").route == "support"


def test_routes_to_topics_and_tasks_can_be_added(client: Client, tmp_path: Path) -> None:
    """Routes from code or from a file are used in addition to those of the agents."""
    file = tmp_path / "routes.yaml"
    file.write_text("routes: {choir.songs: [sing a song, rehearsals of the choir]}")
    client.routing.configure(file=file, routes={"bake": ["bread and cake"]})

    assert client.routing.route("when does the choir sing").route == "choir.songs"
    assert client.routing.route("a cake for Sunday").route == "bake"
    assert client.routing.route("refund the invoice").route == "ann"


def test_the_default_embedder_compares_only_spelling(client: Client) -> None:
    """To match synonyms, configure an embedding model or a function of your own as `embedder`."""
    assert client.routing.route("my money back").route is None

    def embed(texts: Sequence[str]) -> list[list[float]]:
        money = ("refund", "charge", "money")
        return [[float(any(word in text.lower() for word in money)), 0.1] for text in texts]

    client.routing.configure(embedder=embed, threshold=0.9)

    assert client.routing.route("my money back").route == "ann"


def test_the_semantic_embedder_compares_meaning(client: Client) -> None:
    """It needs `pip install coordq[semantic]`, and downloads its model on first use."""
    encoder()  # skips this test where the model cannot be downloaded
    client.routing.configure(embedder="semantic")

    assert client.routing.route("I want my money back").route == "ann"
    assert client.routing.route("the package has not come").route == "bob"


def test_what_is_not_wanted_is_not_routed(client: Client) -> None:
    """Such a text goes to the fallback, if there is one."""
    decision = client.routing.route("do not refund the invoice")

    assert (decision.route, decision.negated) == (None, True)


def test_decisions_are_cached(client: Client) -> None:
    """A similar text reuses a cached decision only if its numbers, names and negations match."""
    client.routing.configure(cache=RouteCacheOptions(similarity=0.85, check_every=10))
    first = "please refund the wrong charge on my card"

    cached = [client.routing.route(text).cached for text in (first, first, f"Hello, {first}!")]
    other = client.routing.route("please refund the wrong charge on my card 17").cached

    assert cached == ["no", "exact", "similar"]
    assert other == "no"
    report = client.routing.cache_stats()
    assert (report.exact, report.similar, report.guarded) == (1, 1, {"numbers": 1})
    assert report.false_rate == 0.0


def test_a_message_is_sent_to_the_matching_agent(client: Client) -> None:
    """`client.bus.route` selects an agent by the text, and sends the body to its mailbox."""
    routed = client.bus.route("there is a wrong charge on my card", {"order": 17})

    assert [one.to for one in routed.sent] == ["ann"]
    assert "Wrong charges on a card" in routed.explain()[0]
    wait_until(lambda: client.bus.group("@ann").counters["handled"] == 1)


def test_an_unmatched_message_goes_to_the_fallback(client: Client) -> None:
    """The fallback is an agent or a topic. Without one, `NoRoute` is raised and nothing is sent."""
    with pytest.raises(NoRoute) as caught:
        client.bus.route("sing a song", {"verse": 1})
    assert caught.value.skipped == {}

    with client.bus.subscribe("lost.found") as lost:
        routed = client.bus.route("sing a song", {"verse": 1}, fallback="lost.found")
        delivery = lost.receive(60)

    assert (routed.fallback, routed.sent[0].to) == (True, "lost.found")
    assert delivery is not None


def test_unavailable_agents_are_skipped(client: Client, url: str) -> None:
    """`skipped` gives the reason for each agent.

    It is an open breaker, the topology, a full mailbox, or that the agent is offline without a
    stand-in.
    """
    client.breakers.open("agent:ann", reason="drill")

    with client.bus.subscribe("lost.found"), coordq.connect(url) as other:  # has no cached state
        routed = other.bus.route("a wrong charge on my card", {"order": 1}, fallback="lost.found")

    assert routed.skipped == {"ann": "its breaker, agent:ann, is open"}
    client.breakers.reset("agent:ann")


def test_the_command_line_explains_a_route(shell: Shell) -> None:
    """`coordq agent route` only decides; it sends nothing."""
    assert "ann: it is the most similar route" in shell(
        "agent", "route", "a wrong charge", "--explain"
    )


def test_a_router_works_without_redis() -> None:
    """Use `SemanticRouter` directly in unit tests, or for routes that are not agents."""
    router = coordq.SemanticRouter(
        {"a": ["green apples"], "b": ["blue berries"]}, fallback="nobody"
    )

    assert router.route("the green ones").route == "a"
    with raises_code("invalid-routes"):
        coordq.SemanticRouter({"a": []})
