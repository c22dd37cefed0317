"""`client.routing` keeps agents and declared routes in one index that follows the registry."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from threading import current_thread, main_thread
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.errors import InvalidArguments, RedisUnreachable
from coordq.fleet.agents.calls import register_agent
from coordq.fleet.agents.model import make_profile
from coordq.fleet.routing import registry_router
from coordq.fleet.routing.cache import RouteCacheOptions
from coordq.fleet.routing.similarity.lexical import LexicalEmbedder
from tests.raising import raises_code

pytestmark = pytest.mark.integration


@pytest.fixture
def fleet(client: Client, monkeypatch: pytest.MonkeyPatch) -> Client:
    """Three agents, and a registry that is asked at each call."""
    monkeypatch.setattr(registry_router, "MAX_AGE_S", 0.0)
    client.agents.register("ann", interests="Refunds and invoices. Wrong charges on a card")
    client.agents.register("bob", capabilities=["parcel-tracking"], persona={"domain": "delivery"})
    client.agents.register("eve")
    return client


def test_a_text_is_routed_to_the_most_similar_agent(fleet: Client) -> None:
    """Interests, capabilities and the domain of the persona all count."""
    decision = fleet.routing.route("there is a wrong charge on my card")

    assert (decision.route, decision.candidates[0].phrase) == ("ann", "Wrong charges on a card")
    assert fleet.routing.route("the tracking of my parcel").route == "bob"
    assert fleet.routing.route("late delivery").route == "bob"
    assert fleet.routing.route("sing a song").route is None


def test_an_agent_without_a_description_has_no_route(fleet: Client) -> None:
    """No text could match it."""
    routes = fleet.routing.routes()

    assert set(routes) == {"ann", "bob"}
    assert routes["ann"].texts == ("Refunds and invoices", "Wrong charges on a card")
    assert routes["bob"].texts == ("delivery", "parcel tracking")


def test_the_index_follows_the_registry(fleet: Client) -> None:
    """Routes change when agents are registered, updated and unregistered."""
    text = "sing a song"
    assert fleet.routing.route(text).route is None

    fleet.agents.register("zoe", interests="songs to sing")
    assert fleet.routing.route(text).route == "zoe"
    fleet.agents.update("zoe", interests="dances")
    assert fleet.routing.route(text).route is None
    fleet.agents.update("zoe", interests=None)
    assert fleet.routing.route(text).route == "zoe"
    fleet.agents.unregister("zoe")
    assert fleet.routing.route(text).route is None


def test_an_offline_agent_with_a_stand_in_has_a_route(fleet: Client) -> None:
    """The stand-in reads its mailbox."""
    fleet.agents.unregister("ann")
    assert fleet.routing.route("a refund of the invoice").route is None

    fleet.agents.set_stand_in("ann", "bob")

    assert fleet.routing.route("a refund of the invoice").route == "ann"


@pytest.mark.usefixtures("fleet")
def test_another_client_sees_registered_agents(url: str) -> None:
    """The registry is shared, and each client builds its own index."""
    with coordq.connect(url) as other:
        assert other.routing.route("a refund of the invoice").route == "ann"


def test_the_index_is_refreshed_at_intervals(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between refreshes a decision needs no call to Redis."""
    monkeypatch.setattr(registry_router, "MAX_AGE_S", 3600.0)
    client.agents.register("ann", interests="refunds of invoices")
    assert client.routing.route("a refund").route == "ann"
    profile = make_profile("zoe", ttl=60, interests="songs to sing")
    client.engine.run(register_agent("zoe", profile))  # as another process

    assert client.routing.route("sing songs").route is None
    monkeypatch.setattr(registry_router, "MAX_AGE_S", 0.0)
    assert client.routing.route("sing songs").route == "zoe"


def test_routes_can_be_declared(fleet: Client) -> None:
    """They come from a file or from code, in addition to the agents or instead of them."""
    songs = {"choir.songs": ["songs to sing"]}

    fleet.routing.configure(routes=songs | {"task:bake": ["bake bread"]}, fallback="support")
    asked = ("sing a song", "bake bread", "refund an invoice", "fly to the moon")
    assert [fleet.routing.route(text).route for text in asked] == [
        "choir.songs",
        "task:bake",
        "ann",
        "support",
    ]
    fleet.routing.configure(routes=songs, fallback="support", agents=False)
    assert [fleet.routing.route(text).route for text in asked] == [
        "choir.songs",
        "support",
        "support",
        "support",
    ]


def test_configuring_one_option_keeps_the_others(fleet: Client) -> None:
    """The guide sets the fallback first, and the threshold later."""
    fleet.routing.configure(routes={"choir": ["songs to sing"]}, fallback="support")
    fleet.routing.configure(threshold=0.3)

    assert fleet.routing.route("songs to sing").route == "choir"
    assert fleet.routing.route("fly to the moon").route == "support"
    fleet.routing.configure(fallback=None)
    assert fleet.routing.route("fly to the moon").route is None


def test_invalid_input_changes_nothing(fleet: Client) -> None:
    """The routes, the embedder and the cache are kept."""
    fleet.routing.configure(routes={"choir": ["songs to sing"]})
    fleet.routing.route("sing songs")

    with raises_code("invalid-routes"):
        fleet.routing.configure(routes={"choir": []})
    with pytest.raises(InvalidArguments):
        fleet.routing.route("")

    assert fleet.routing.route("sing songs").cached == "exact"


def test_among_limits_the_candidates(fleet: Client) -> None:
    """A caller can first select agents by role, capability or load."""
    found = [view.name for view in fleet.agents.find(capabilities=["parcel-tracking"])]

    decision = fleet.routing.route("refund the delivery", top=5, among=found)

    assert decision.routes == ("bob",)


def test_the_cache_counts_hits_and_misses(fleet: Client) -> None:
    """Exact and similar hits are counted separately."""
    fleet.routing.configure(cache=RouteCacheOptions(similarity=1.5))
    for _ in range(3):
        fleet.routing.route("refund the invoice")

    report = fleet.routing.cache_stats()

    assert (report.exact, report.similar, report.misses) == (2, 0, 1)


def test_a_failed_refresh_is_retried(new_server: Any) -> None:
    """An outage of Redis must not be cached as an empty registry."""
    server = new_server()
    with coordq.connect(server.url, redis_timeout=0.0) as client:
        client.agents.register("ann", interests="refunds of invoices")
        server.stop()
        for _ in range(2):
            with pytest.raises(RedisUnreachable):
                client.routing.route("a refund")
        server.start()
        client.agents.register("ann", interests="refunds of invoices")

        assert client.routing.route("a refund").route == "ann"


@pytest.mark.usefixtures("fleet")
async def test_the_async_client_routes_like_the_sync_one(url: str) -> None:
    """Concurrent calls work, and a custom embedder runs in a thread because it may be slow."""
    text = "there is a wrong charge on my card"
    threads: list[Any] = []

    def embed(texts: Sequence[str]) -> Any:
        threads.append(current_thread())
        return LexicalEmbedder().embed(texts)

    async with coordq.connect_async(url) as client:
        decisions = await asyncio.gather(*(client.routing.route(text) for _ in range(20)))
        assert {one.route for one in decisions} == {"ann"}
        assert set(await client.routing.routes()) == {"ann", "bob"}
        assert (await client.routing.cache_stats()).exact >= 1

        await client.routing.configure(embedder=embed, threshold=0.2, fallback="support")
        assert (await client.routing.route(text)).route == "ann"
        assert main_thread() not in threads
        assert (await client.routing.route("sing")).route == "support"
