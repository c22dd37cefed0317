"""Labelled texts, evaluations with them, and calibrated thresholds."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.routes.calibration import similarity_for, threshold_for
from benchmarks.routes.evaluation import evaluate_router
from benchmarks.routes.labelled_texts import (
    HARD,
    NEGATED,
    REQUESTS,
    UNMATCHED,
    read_labelled,
    unknown,
)
from benchmarks.routes.routes_file import read_routes
from benchmarks.routing_data import (
    development_set,
    each_wording,
    evaluate_cache,
    held_out,
    request_stream,
    tuning_set,
)
from coordq.base.tokenizer import folded
from coordq.fleet.routing.cache import RouteCacheOptions
from coordq.fleet.routing.router import SemanticRouter
from tests.models import encoder

pytestmark = pytest.mark.integration


def test_the_tuning_set_has_375_texts() -> None:
    """None occurs twice, and none is a phrase of a route."""
    labelled = tuning_set()
    texts = [folded(one.text) for one in labelled.texts]
    said = {folded(text) for route in labelled.file.routes.values() for text in route.texts}
    kinds = Counter(one.kind for one in labelled.texts)

    assert (len(texts), len(labelled.file.routes)) == (375, 25)
    assert kinds == {REQUESTS: 301, HARD: 50, UNMATCHED: 24}
    assert len(set(texts)) == len(texts)
    assert not said & set(texts)
    assert unknown(labelled, set(labelled.file.routes)) is None


def test_the_held_out_set_was_not_used_for_tuning() -> None:
    """Each route has two requests in four wordings, and a hard text."""
    held, tuned = held_out(), tuning_set()
    texts = {folded(one.text) for one in held.texts}
    requests = Counter((one.route, one.request) for one in held.texts if one.kind == REQUESTS)
    said = {folded(text) for route in tuned.file.routes.values() for text in route.texts}

    assert len(texts) == len(held.texts) == 285
    assert Counter(requests.values()) == {4: 50}
    assert Counter(route for route, _ in requests) == dict.fromkeys(tuned.file.routes, 2)
    assert Counter(one.kind for one in held.texts) == {
        REQUESTS: 200,
        HARD: 30,
        UNMATCHED: 30,
        NEGATED: 25,
    }
    assert not texts & (said | {folded(one.text) for one in tuned.texts + development_set().texts})


def test_the_file_of_routes_has_those_of_the_tuning_set() -> None:
    """So the command line measures what the benchmark does."""
    file = read_routes(Path(__file__).parents[3] / "scripts/benchmarks/data/routes.yaml")

    assert file.routes == tuning_set().file.routes


def test_each_wording_comes_once() -> None:
    """So no hit comes from a repeated text."""
    held = development_set()
    texts = [one.text for one in each_wording(held, seed=1)]

    assert len(set(texts)) == len(texts) == 325
    assert texts != [one.text for one in each_wording(held, seed=2)]


def test_paraphrases_are_counted_separately(tmp_path: Path) -> None:
    """Hits for repeated texts say nothing about them."""
    path = tmp_path / "mine.yaml"
    path.write_text(
        "routes: {pay: [pay a bill], ship: [send a parcel]}\n"
        "requests: {pay: [[pay the bill, the bill I pay, settle what we owe]], ship: [send it]}\n"
    )
    labelled = read_labelled(path)
    one, other, owe, ship = labelled.texts
    caching = RouteCacheOptions(similarity=0.6, margin=0, check_every=0)
    router = SemanticRouter(labelled.file.routes, caching=caching)

    evaluation = evaluate_cache(router, [one, one, other, owe, ship])

    assert (evaluation.texts, evaluation.new, evaluation.hits) == (5, 4, 2)
    assert (evaluation.reworded, evaluation.reworded_hits, evaluation.reworded_hit_rate) == (
        2,
        1,
        0.5,
    )


def test_the_lexical_embedder_reaches_its_documented_accuracy() -> None:
    """It finds texts that have the words of their route."""
    labelled = tuning_set()
    router = SemanticRouter(labelled.file.routes)
    evaluation = evaluate_router(router, labelled.texts)

    assert evaluation.accuracy > 0.70
    assert evaluation.right + len(evaluation.misses) == evaluation.texts == 375
    assert evaluation.wrong <= evaluation.taken
    assert evaluation.by_kind[HARD] < 0.5, "they would not be hard"
    assert evaluate_router(router, development_set().texts).accuracy > 0.35


@pytest.mark.long
def test_routing_by_meaning_is_right_most_of_the_time_or_abstains() -> None:
    """On every second development text: a test of the held-out ones would tune by them."""
    labelled = development_set()
    router = SemanticRouter(labelled.file.routes, embedder=encoder())

    evaluation = evaluate_router(router, labelled.texts[::2])

    assert evaluation.accuracy > 0.75
    assert evaluation.by_kind[UNMATCHED] > 0.8
    assert evaluation.false_rate < 0.2


def test_an_evaluation_lists_wrong_routes(tmp_path: Path) -> None:
    """So that somebody can add a phrase."""
    path = tmp_path / "mine.yaml"
    path.write_text(
        "routes: {pay: [pay a bill], ship: [send a parcel]}\n"
        "requests: {pay: [[pay the bill, the bill I pay]], ship: [pay for a parcel bill]}\n"
        "unmatched: [sing]\n"
    )
    labelled = read_labelled(path)

    evaluation = evaluate_router(SemanticRouter(labelled.file.routes), labelled.texts)

    assert (evaluation.texts, evaluation.right, evaluation.taken, evaluation.wrong) == (4, 3, 3, 1)
    (miss,) = evaluation.misses
    assert (miss.text, miss.wanted, miss.got) == ("pay for a parcel bill", "ship", "pay")
    assert evaluation.false_rate == pytest.approx(1 / 3)


def test_a_stream_is_repeatable_and_has_frequent_requests() -> None:
    """So its results can be reproduced."""
    stream = list(request_stream(tuning_set(), 2000, seed=3))

    assert stream == list(request_stream(tuning_set(), 2000, seed=3))
    assert stream != list(request_stream(tuning_set(), 2000, seed=4))
    asked = Counter(one.request for one in stream)
    assert asked.most_common(1)[0][1] > 10 * min(asked.values())
    assert len({one.text for one in stream}) > 1000


# -- thresholds ------------------------------------------------------------------------------------


@pytest.mark.long
@given(st.sampled_from([0.0, 0.01, 0.05, 0.2]))
def test_a_calibrated_threshold_keeps_its_error_rate(false_rate: float) -> None:
    """For the texts it was calculated from."""
    labelled = tuning_set()
    router = SemanticRouter(labelled.file.routes)
    found = threshold_for(router, labelled.texts, false_rate=false_rate)
    assert found.threshold is not None

    strict = SemanticRouter(labelled.file.routes, threshold=found.threshold)
    evaluation = evaluate_router(strict, labelled.texts)

    assert evaluation.false_rate == found.false_rate <= false_rate
    assert (evaluation.taken, evaluation.wrong) == (found.taken, found.wrong)
    assert found.false_rate_at_most is not None
    assert found.false_rate_at_most > found.false_rate


def test_a_higher_error_rate_lowers_the_threshold() -> None:
    """And accepts more texts."""
    labelled = tuning_set()
    router = SemanticRouter(labelled.file.routes)
    found = [threshold_for(router, labelled.texts, false_rate=rate) for rate in (0.0, 0.05, 0.2)]

    assert [one.taken for one in found] == sorted(one.taken for one in found)
    assert [one.threshold for one in found] == sorted(
        (one.threshold for one in found if one.threshold is not None), reverse=True
    )


def test_separated_pairs_cannot_be_wrong() -> None:
    """Guards and threshold are measured together."""
    pairs = [
        ("enable the alarm of gate 4", "disable the alarm of gate 4", False),
        ("refund order 17 to my card", "refund order 71 to my card", False),
        ("where is the parcel", "where is my parcel", True),
    ]

    guarded = similarity_for(pairs, false_rate=0)
    bare = similarity_for(pairs, false_rate=0, guards=())

    assert (guarded.taken, guarded.wrong, guarded.considered) == (1, 0, 3)
    assert guarded.threshold is not None
    assert bare.threshold is None or bare.threshold > 0.9


def test_there_may_be_no_threshold() -> None:
    """When the most similar pair is wrong already."""
    found = similarity_for([("the same text", "the same, text", False)], false_rate=0.5)

    assert (found.threshold, found.taken, found.false_rate) == (None, 0, 0.0)
    assert found.false_rate_at_most is None
    assert similarity_for([]).threshold is None


def test_every_two_texts_are_a_pair() -> None:
    """With whether they share a route."""
    labelled = tuning_set()

    first = list(islice(labelled.pairs(), 20))

    assert all(same for _, _, same in first[:12])
    assert sum(1 for _ in labelled.pairs()) == 375 * 374 // 2
