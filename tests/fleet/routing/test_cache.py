"""The cache of routing decisions: exact hits, similar hits, guards, and its error rate."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.routing import remembering
from benchmarks.routing_data import (
    development_set,
    evaluate_cache,
    request_stream,
)
from coordq.base.confidence_interval import wilson_interval
from coordq.fleet.routing.cache import RouteCacheOptions, needed_clearance
from coordq.fleet.routing.router import SemanticRouter
from tests.models import EMBEDDERS, embedder_named

ROUTES = {
    "billing": ["invoices and payments", "refund a charge"],
    "shipping": ["where is my parcel", "delivery of an order"],
}
WORDS = ["refund", "charge", "invoice", "parcel", "not", "17", "71", "enable", "disable"]
requests = st.lists(st.sampled_from(WORDS), min_size=1, max_size=4).map(" ".join)


@pytest.mark.integration
@settings(max_examples=60)
@given(st.lists(requests, min_size=1, max_size=30), st.integers(0, 5))
def test_hits_for_the_same_text_change_no_result(texts: list[str], size: int) -> None:
    """Whatever was routed before, and however small the cache is."""
    router = SemanticRouter(
        ROUTES, fallback="support", caching=RouteCacheOptions(size=size, similarity=1.5)
    )

    for text in texts:
        found, fresh = router.route(text), router.route(text, fresh=True)

        assert (found.routes, found.rule, found.candidates) == (
            fresh.routes,
            fresh.rule,
            fresh.candidates,
        )
    assert router.report().entries <= size


@pytest.mark.integration
@settings(max_examples=60)
@given(st.lists(requests, min_size=1, max_size=30))
def test_hits_for_the_same_text_return_its_own_decision(texts: list[str]) -> None:
    """Also when similar texts are in the cache."""
    router = SemanticRouter(
        ROUTES, fallback="support", caching=RouteCacheOptions(similarity=0.6, margin=0)
    )

    for text in texts:
        found = router.route(text)

        if found.cached == "exact":
            assert found.routes == router.route(text, fresh=True).routes


@pytest.mark.long
@given(st.lists(requests, min_size=1, max_size=20))
def test_the_same_texts_get_the_same_decisions(texts: list[str]) -> None:
    """Nothing is random, not even which hits are compared."""
    caching = RouteCacheOptions(size=4, similarity=0.7, check_every=2)
    one, other = (SemanticRouter(ROUTES, fallback="support", caching=caching) for _ in range(2))

    assert [one.route(text) for text in texts] == [other.route(text) for text in texts]
    assert one.report() == other.report()


def test_a_similar_text_gets_the_same_route() -> None:
    """The decision has the similarity."""
    router = SemanticRouter(ROUTES, caching=RouteCacheOptions(check_every=0))
    first = router.route("please refund the charge on my invoice")

    found = router.route("Please, refund the charge on my invoice!")

    assert (found.cached, found.route) == ("similar", first.route)
    assert found.similarity is not None
    assert found.similarity >= 0.85
    assert "similarity" in found.explain()[-2]
    assert router.route("please refund the charge on my invoice").cached == "exact"
    report = router.report()
    assert (report.exact, report.similar, report.misses, report.hit_rate) == (1, 1, 1, 2 / 3)


@pytest.mark.parametrize(
    ("guard", "one", "other"),
    [
        ("numbers", "refund the charge of invoice 17", "refund the charge of invoice 71"),
        ("negation", "refund the charge of the invoice", "cannot refund the charge of the invoice"),
        ("opposites", "enable the charge for this order", "disable the charge for this order"),
    ],
)
def test_guards_separate_similar_texts(guard: str, one: str, other: str) -> None:
    """Without the guard the second one would be a hit."""
    guarded = SemanticRouter(ROUTES, caching=RouteCacheOptions(similarity=0.6, margin=0))
    bare = SemanticRouter(
        ROUTES, caching=RouteCacheOptions(similarity=0.6, margin=0, guards=(), check_every=0)
    )
    for router in (guarded, bare):
        router.route(one)

    assert guarded.route(other).cached == "no"
    assert guarded.report().guarded == {guard: 1}
    assert bare.route(other).cached == "similar"


def test_an_unclear_decision_is_not_used_for_similar_texts() -> None:
    """A small difference may lead to another route."""
    routes = {"a": ["refund the order"], "b": ["refund the parcel"]}
    router = SemanticRouter(routes, caching=RouteCacheOptions(margin=0.05))
    router.route("refund the order and the parcel today")

    assert router.route("refund the order and the parcel today, thanks").cached == "no"
    assert router.report().guarded == {"margin": 1}
    assert router.route("Refund the order, and the parcel, today!").cached == "similar"


def test_more_similar_texts_need_less_margin() -> None:
    """They have less that may be similar to something else."""
    caching = RouteCacheOptions(margin=0.15)

    needed = [needed_clearance(caching, similarity) for similarity in (0.85, 0.95, 0.99, 1.0)]

    assert needed == pytest.approx([0.15, 0.0889, 0.0402, 0.0], abs=1e-4)
    assert needed_clearance(RouteCacheOptions(margin=0.15, similarity=0.5), 0.5) > 0.15


@pytest.mark.parametrize("size", [1, 8])
def test_wrong_hits_are_found_and_corrected(size: int) -> None:
    """A sample is compared with new decisions, and a misleading entry is removed."""
    routes = {"a": ["alpha beta gamma delta"], "b": ["alpha beta gamma omega"]}
    caching = RouteCacheOptions(size=size, similarity=0.5, margin=0, check_every=1)
    router = SemanticRouter(routes, caching=caching)
    assert router.route("alpha beta gamma delta").route == "a"

    found = router.route("alpha beta gamma omega")

    assert (found.route, found.cached) == ("b", "no")
    report = router.report()
    assert (report.checked, report.wrong, report.false_rate) == (1, 1, 1.0)
    assert router.report().entries == 1
    assert router.route("alpha beta gamma delta").cached == "no"


def test_unmeasured_rates_are_none() -> None:
    """Not 0."""
    report = SemanticRouter(ROUTES).report()

    assert (report.hit_rate, report.false_rate, report.false_rate_at_most) == (None, None, None)


def test_few_comparisons_prove_little() -> None:
    """None wrong of ten may still be a quarter; of a thousand it is not."""
    assert wilson_interval(0, 10)[1] == pytest.approx(0.278, abs=0.001)
    assert wilson_interval(0, 1000)[1] == pytest.approx(0.0038, abs=0.0001)
    assert wilson_interval(1000, 1000)[1] == 1.0


def test_the_least_recently_used_entry_is_dropped() -> None:
    """The cache has a limited size."""
    router = SemanticRouter(ROUTES, caching=RouteCacheOptions(size=2, similarity=1.5))
    for text in ("one", "two", "one", "three"):
        router.route(text)

    assert [router.route(text).cached for text in ("one", "three")] == ["exact", "exact"]
    assert router.report().entries == 2
    assert router.route("two").cached == "no"


def test_changed_routes_clear_the_cache() -> None:
    """The counts go on."""
    router = SemanticRouter(ROUTES)
    router.route("refund the charge")
    router.update({**ROUTES, "refunds": ["refund the charge now"]}, 1)

    assert router.route("refund the charge").cached == "no"
    assert router.report().misses == 2


@pytest.mark.long
@pytest.mark.parametrize("embedder", EMBEDDERS)
def test_many_texts_of_a_stream_are_hits_and_few_are_wrong(embedder: str) -> None:
    """For texts by which the cache was not tuned, at similarity 0.85."""
    held = development_set()
    caching = RouteCacheOptions(check_every=0)
    router = SemanticRouter(
        held.file.routes,
        embedder=remembering(embedder_named(embedder)),
        fallback="support",
        caching=caching,
    )

    evaluation = evaluate_cache(router, request_stream(held, 1500, seed=7))

    assert evaluation.hit_rate > 0.4
    assert 0.2 < evaluation.reworded_hit_rate < evaluation.hit_rate
    assert evaluation.false_rate < 0.02
