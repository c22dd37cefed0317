"""The semantic router: rules, explanations, and changes of routes."""

from __future__ import annotations

import json
from collections.abc import Sequence
from threading import Event, Thread
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordq.fleet.routing.cache import RouteCacheOptions
from coordq.fleet.routing.model import RouteCandidate, RouteDecision
from coordq.fleet.routing.router import SemanticRouter
from coordq.fleet.routing.similarity.embedder import CallableEmbedder
from coordq.fleet.routing.similarity.lexical import LexicalEmbedder

ROUTES = {
    "billing": ["invoices and payments", "refund a charge"],
    "shipping": ["where is my parcel", "delivery of an order"],
    "legal": {"texts": ["review a contract"], "threshold": 0.9},
}
WORDS = ["refund", "charge", "invoice", "parcel", "order", "review", "the", "not", "17", "where"]

requests = st.lists(st.sampled_from(WORDS), min_size=1, max_size=5).map(" ".join)
described = st.dictionaries(
    st.sampled_from(["a", "b", "c", "d"]), st.lists(requests, min_size=1, max_size=3), max_size=4
)


class RecordingEmbedder(LexicalEmbedder):
    """An embedder that records its texts."""

    def __init__(self) -> None:
        super().__init__(256)
        self.asked: list[str] = []

    def embed(self, texts: Sequence[str]) -> Any:
        self.asked += texts
        return super().embed(texts)


def test_the_most_similar_route_gets_a_text() -> None:
    """With its score and its phrase."""
    decision = SemanticRouter(ROUTES).route("please refund the charge on my card")

    assert (decision.route, decision.rule, decision.cached) == ("billing", "nearest", "no")
    best = decision.candidates[0]
    assert (best.route, best.phrase) == ("billing", "refund a charge")
    assert decision.score == best.score > best.threshold
    assert decision.margin == pytest.approx(best.score - decision.candidates[1].score)


def test_a_phrase_belongs_to_its_route() -> None:
    """Whatever its case and spaces, and however high the threshold is."""
    decision = SemanticRouter(ROUTES).route("  Review a CONTRACT ")

    assert (decision.route, decision.rule, decision.score) == ("legal", "phrase", 1.0)


def test_the_default_threshold_follows_the_number_of_routes() -> None:
    """Among many routes, one is similar to any text by chance."""
    many = {f"route-{number}": [f"subject {number}"] for number in range(300)}
    router = SemanticRouter({**ROUTES, **many})
    vague = "put the planets in order by size and distance from the sun"

    assert (router.threshold, router.route(vague).route) == (0.36, None)
    router.update(dict(list(many.items())[:50]), 1)
    assert router.threshold == 0.264
    router.update(ROUTES, 2)
    assert (router.threshold, router.route(vague).route) == (0.2, "shipping")


def test_neither_a_given_threshold_nor_copies_of_a_route_raise_the_threshold() -> None:
    """A fleet may register a hundred agents with the same interests."""
    names = [f"route-{number}" for number in range(100)]

    assert SemanticRouter({name: [name] for name in names}, threshold=0.1).threshold == 0.1
    assert SemanticRouter({name: ["invoices"] for name in names}).threshold == 0.2


def test_a_route_can_have_its_own_threshold() -> None:
    """A text below it goes to the next route."""
    router = SemanticRouter({**ROUTES, "office": ["the papers of a contract are somewhere"]})

    decision = router.route("contract")

    assert decision.candidates[0].route == "legal"
    assert not decision.candidates[0].near
    assert decision.route == "office"


def test_other_texts_go_to_the_fallback() -> None:
    """Or to no route, if there is none."""
    text = "sing a song"

    decision = SemanticRouter(ROUTES, fallback="support").route(text)
    assert (decision.route, decision.routes, decision.rule) == ("support", ("support",), "fallback")
    decision = SemanticRouter(ROUTES).route(text)
    assert (decision.route, decision.routes, decision.rule) == (None, (), "none")
    assert SemanticRouter().route(text).score == 0.0


def test_several_routes_can_be_named() -> None:
    """Best first, and only those above their threshold."""
    router = SemanticRouter({name: ["refund the order"] for name in "abcd"} | {"z": ["a song"]})

    assert router.route("refund my order").routes == ("a",)
    assert router.route("refund my order", top=3).routes == ("a", "b", "c")
    assert router.route("refund my order", top=16).routes == ("a", "b", "c", "d")


def test_routes_can_be_restricted() -> None:
    """Such as to agents with a role; these decisions are not cached."""
    router = SemanticRouter(ROUTES, fallback="support")
    text = "refund the charge"

    assert router.route(text, among={"shipping"}).route == "support"
    assert router.route(text, among=[]).rule == "fallback"
    assert router.route(text).cached == "no"


def test_a_decision_explains_itself() -> None:
    """With the rule, and all candidates."""
    lines = (
        SemanticRouter({**ROUTES, "returns": ["refund or return"]})
        .route("refund the charge")
        .explain()
    )

    assert lines[0] == "billing: it is the most similar route, and reaches its threshold"
    assert any(line.startswith("returns 0.") and line.endswith("behind") for line in lines)
    assert any(
        line.startswith("legal 0.") and line.endswith("below its threshold 0.9") for line in lines
    )
    assert lines[-1] == "embedder lexical, version 0 of the routes"


def test_a_decision_is_valid_json() -> None:
    """It can be read back."""
    told = SemanticRouter(ROUTES).route("where is the parcel").to_json()

    assert json.loads(json.dumps(told)) == told
    assert (told["route"], told["cached"], told["similarity"]) == ("shipping", "no", None)


# -- routes that change ----------------------------------------------------------------------------


@pytest.mark.integration
@settings(max_examples=60)
@given(st.lists(described, max_size=5), requests)
def test_an_updated_router_decides_like_a_new_one(
    history: list[dict[str, list[str]]], text: str
) -> None:
    """Whatever its routes were before."""
    router = SemanticRouter(fallback="support")
    for version, routes in enumerate(history, 1):
        router.update(routes, version)
        router.route(text)
    last = history[-1] if history else {}

    found = router.route(text)
    new = SemanticRouter(last, fallback="support", version=len(history)).route(text)
    assert found.candidates == new.candidates
    assert (found.routes, found.rule) == (new.routes, new.rule)


def test_only_changed_routes_are_embedded() -> None:
    """One changed agent does not cost a thousand."""
    embedder = RecordingEmbedder()
    router = SemanticRouter(ROUTES, embedder=embedder)
    embedder.asked.clear()

    router.update({**ROUTES, "legal": ["sue somebody"], "new": ["be new"]}, 1)

    assert sorted(embedder.asked) == ["be new", "sue somebody"]
    assert router.version == 1
    assert router.route("sue").route == "legal"


def test_the_present_version_is_not_compared() -> None:
    """So an update without changes costs nothing."""
    router = SemanticRouter(ROUTES, version=7)

    assert router.update({"other": ["words"]}, 7) is False
    assert set(router.routes) == set(ROUTES)
    assert router.update(ROUTES, 8) is False
    assert router.version == 8


def test_routes_can_be_added_and_removed() -> None:
    """Together with their cached decisions."""
    router = SemanticRouter(ROUTES)
    assert router.route("sing a song").route is None

    router.put("choir", ["sing songs"])
    assert (router.route("sing a song").route, len(router)) == ("choir", 4)
    assert router.drop("choir")
    assert router.drop("choir") is False
    assert (router.route("sing a song").route, len(router)) == (None, 3)


def test_a_failed_change_changes_nothing() -> None:
    """An embedder may fail."""
    broken = [False]

    def function(texts: Sequence[str]) -> Any:
        if broken[0]:
            raise ConnectionError("the service is away")
        return LexicalEmbedder(32).embed(texts)

    router = SemanticRouter(ROUTES, embedder=CallableEmbedder(function, name="mine", threshold=0.2))
    broken[0] = True
    with pytest.raises(ConnectionError):
        router.update({"other": ["words"]}, 9)
    broken[0] = False

    assert (set(router.routes), router.version) == (set(ROUTES), 0)
    assert router.route("refund a charge please").route == "billing"


@pytest.mark.integration
def test_threads_share_a_router() -> None:
    """Each decision is that of one version of the routes."""
    router = SemanticRouter(ROUTES, caching=RouteCacheOptions(size=8))
    wrong: list[object] = []

    def ask() -> None:
        for number in range(200):
            decision = router.route(f"refund charge {number}")
            if decision.route != ("billing" if decision.version % 2 == 0 else "payments"):
                wrong.append(decision)

    threads = [Thread(target=ask) for _ in range(3)]
    for thread in threads:
        thread.start()
    for version in range(1, 41):
        name = "billing" if version % 2 == 0 else "payments"
        router.update({name: ROUTES["billing"], "legal": ["review"]}, version)
    for thread in threads:
        thread.join()

    assert wrong == []


def test_a_slow_embedder_blocks_nobody() -> None:
    """While new routes are embedded, texts are routed as before."""
    asked, answer = Event(), Event()

    def function(texts: Sequence[str]) -> Any:
        if "sing songs" in texts:
            asked.set()
            assert answer.wait(60)
        return LexicalEmbedder().embed(texts)

    router = SemanticRouter(ROUTES, embedder=CallableEmbedder(function, threshold=0.2))
    change = Thread(target=router.put, args=("choir", ["sing songs"]))
    change.start()
    assert asked.wait(60)

    assert router.route("refund a charge please").route == "billing"
    assert "choir" not in router.routes
    answer.set()
    change.join()
    assert router.route("sing a song").route == "choir"


def test_an_explanation_names_ties_and_the_cache() -> None:
    """Neither shows in the scores."""
    tied = tuple(RouteCandidate(name, 0.5, "a phrase", 0.3) for name in "ab")
    decision = RouteDecision("a", ("a",), "nearest", tied, "lexical", 1, cached="exact")

    assert decision.explain()[2:4] == [
        'b 0.5000 for "a phrase": the same score, later by name',
        "from the cache: the same text was routed before",
    ]
