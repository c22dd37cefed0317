"""What a text does not want is not routed; a problem that it reports with a negation is."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq import RouteCacheOptions, SemanticRouter
from coordq.fleet.routing.negation import split_negated
from tests.models import EMBEDDERS, embedder_named

ROUTES = {
    "refunds": ["refund an order"],
    "accounts": ["log in to an account", "reset a password"],
    "shipping": ["track a parcel"],
    "opt-out": ["do not send me the newsletter"],
}


@pytest.fixture(scope="module", params=EMBEDDERS)
def router(request: pytest.FixtureRequest) -> SemanticRouter:
    """A router with each embedder."""
    return SemanticRouter(ROUTES, embedder=embedder_named(request.param), fallback="desk")


@pytest.mark.parametrize(
    "text",
    [
        "Do not refund my order",
        "Hi, please DON\u2019T refund my order, thanks",
        "Do not, I repeat, refund my order",
        "Do not refund, track or open the parcel",
        "Do not refund my order, the parcel has come",
        "My order should not be refunded",
        "I never asked for a refund",
        "No refund, please",
        "no need to reset my password",
        "Leave my password as it is",
        "My password works fine",
    ],
)
def test_an_unwanted_thing_goes_to_the_fallback(router: SemanticRouter, text: str) -> None:
    """Not to its route, and not to the next best one."""
    decision = router.route(text, top=4)

    assert (decision.routes, decision.negated) == (("desk",), True)
    assert decision.explain()[0] == "desk: the text says what is not wanted"


@pytest.mark.parametrize(
    ("text", "route"),
    [
        ("I cannot log in", "accounts"),
        ("Don't remember my password", "accounts"),
        ("Never received my parcel", "shipping"),
        ("Don't forget to refund my order", "refunds"),
        ("Why don't you refund my order?", "refunds"),
        ("refund the order that I do not need", "refunds"),
        ("Do not refund my order, track the parcel", "shipping"),
        ("please don't send the newsletter", "opt-out"),
    ],
)
def test_other_negations_are_routed(router: SemanticRouter, text: str, route: str) -> None:
    """Problems, what is wanted instead, and texts for a route with such a phrase."""
    assert router.route(text).route == route


@given(
    st.permutations(["refund my order", "do not refund my order", "you did not refund my order"])
)
def test_the_cache_does_not_undo_a_negation(texts: list[str]) -> None:
    """In any order, and without guards."""
    caching = RouteCacheOptions(similarity=0.1, margin=0, guards=(), check_every=0)
    router = SemanticRouter(ROUTES, caching=caching)

    for text in texts * 2:
        assert router.route(text).route == (None if text.startswith("do not") else "refunds")


@pytest.mark.integration
@given(st.text(max_size=200))
def test_nothing_that_follows_hides_a_negation(more: str) -> None:
    """Whatever the next sentence is."""
    assert split_negated(f"Do not refund it. {more}") is not None


def test_a_question_with_a_negation_does_not_say_what_is_unwanted() -> None:
    """It asks for help with that."""
    assert split_negated("should I say I do not want a refund") is None
    assert split_negated("I say I do not want a refund") is not None
