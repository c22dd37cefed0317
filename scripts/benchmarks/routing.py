"""Benchmarks semantic routing: speed, accuracy, and the effect of the cache."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from itertools import islice
from statistics import median, quantiles
from time import thread_time
from typing import Final

from benchmarks.redis_server import BenchmarkServer
from benchmarks.routes.evaluation import evaluate_router
from benchmarks.routes.labelled_texts import (
    HARD,
    NEGATED,
    REQUESTS,
    UNMATCHED,
    LabelledSet,
    LabelledText,
)
from benchmarks.routing_data import (
    CacheEvaluation,
    each_wording,
    evaluate_cache,
    held_out,
    request_stream,
    tuning_set,
)
from benchmarks.tasks import Figures
from coordq.base import clock
from coordq.fleet.routing.cache import RouteCacheOptions
from coordq.fleet.routing.model import RouteDecision
from coordq.fleet.routing.router import SemanticRouter
from coordq.fleet.routing.similarity.embedder import Embedder, available, choose
from coordq.fleet.routing.similarity.sentence_encoder import SentenceEncoder

ROUTES: Final = 1_000
PHRASES: Final = 3
STREAM: Final = 3_000
STREAMS: Final = 3
_TEXTS: Final = 300
_WARM: Final = 50


def many(labelled: LabelledSet, count: int) -> dict[str, list[str]]:
    """Returns so many routes of three phrases each, made from the routes that ship with coordq."""
    texts = [text for route in labelled.file.routes.values() for text in route.texts]
    return {
        f"route-{number}": [
            f"{texts[(number * PHRASES + index) % len(texts)]} in district {number}"
            for index in range(PHRASES)
        ]
        for number in range(count)
    }


def routing(_server: BenchmarkServer) -> Figures:
    """Measures labelled texts, streams, and 1,000 routes, for each embedder that is installed.

    All figures but one use texts that nothing was tuned with.
    """
    tuned = tuning_set()
    held = held_out()
    figures: Figures = {}
    for name in available():
        embedder = remembering(choose(name))
        by_tuned = evaluate_router(
            SemanticRouter(tuned.file.routes, embedder=embedder), tuned.texts
        )
        measured = {
            "right of the 375 texts it was tuned by, %": by_tuned.accuracy * 100,
            **_accuracy(embedder, held),
            **_stream(embedder, held),
            **_speed(name, tuned),
        }
        figures |= {f"routing, {name}: {figure}": value for figure, value in measured.items()}
    return figures


def remembering(embedder: Embedder) -> Embedder:
    """Lets the model of an embedder read each text once, for figures that are not times."""
    if isinstance(embedder, SentenceEncoder):
        vars(embedder)["encode"] = cache(embedder.encode)
    return embedder


def _accuracy(embedder: Embedder, held: LabelledSet) -> Figures:
    evaluation = evaluate_router(SemanticRouter(held.file.routes, embedder=embedder), held.texts)
    kinds = evaluation.by_kind
    return {
        "held out: right of all, %": evaluation.accuracy * 100,
        "held out: right of plain requests, %": kinds[REQUESTS] * 100,
        "held out: right of hard ones, %": kinds[HARD] * 100,
        "held out: left alone of those that belong nowhere, %": kinds[UNMATCHED] * 100,
        "held out: left alone of negated ones, %": kinds[NEGATED] * 100,
        "held out: right among the nearest three, %": evaluation.among_three * 100,
        "held out: wrong of those taken, %": evaluation.false_rate * 100,
    }


def _stream(embedder: Embedder, held: LabelledSet) -> Figures:
    """Routes streams of texts, each from an empty cache; checks every similar hit."""
    figures: Figures = {}
    for similarity in (0.85, 0.95):
        caching = RouteCacheOptions(similarity=similarity, check_every=0)

        def evaluate(
            texts: Iterable[LabelledText], caching: RouteCacheOptions = caching
        ) -> CacheEvaluation:
            routes = held.file.routes
            return evaluate_cache(
                SemanticRouter(routes, embedder=embedder, fallback="desk", caching=caching), texts
            )

        streams = [evaluate(request_stream(held, STREAM, seed)) for seed in range(STREAMS)]
        rewordings = [evaluate(each_wording(held, seed)) for seed in range(STREAMS)]
        suffix = f"at {similarity}"
        figures |= {
            f"held out: hits {suffix}, %": _share(streams, "hits", "texts"),
            f"held out: hits {suffix} of new texts, %": _share(streams, "new_hits", "new"),
            f"held out: hits {suffix} of other wordings alone, %": _share(
                rewordings, "reworded_hits", "reworded"
            ),
            f"held out: false routes {suffix} of similar hits, %": _share(
                [*streams, *rewordings], "false", "similar"
            ),
        }
    return figures


def _share(results: Sequence[CacheEvaluation], part: str, whole: str) -> float:
    """The share over all streams together, in %."""
    parts, wholes = (
        sum(int(getattr(result, name)) for result in results) for name in (part, whole)
    )
    return 100.0 * parts / max(1, wholes)


def _speed(name: str, labelled: LabelledSet) -> Figures:
    start = clock.monotonic()
    routes = many(labelled, ROUTES)
    router = SemanticRouter(
        routes, embedder=name, caching=RouteCacheOptions(check_every=0, margin=0)
    )
    built_s = clock.monotonic() - start
    texts = [request.text for request in islice(request_stream(labelled, STREAM, seed=5), _TEXTS)]
    uncached = _timed(texts, lambda text: router.route(text, fresh=True))
    for text in texts:
        router.route(text)
    exact = _timed([*texts, *texts], router.route, partial(_was, "exact"))
    similar = _timed(
        [f"{text} thanks a lot" for text in texts], router.route, partial(_was, "similar")
    )
    changed = _timed([f"about matter {n}" for n in range(_TEXTS)], partial(_put, router))
    (width,) = choose(name).embed(["how wide"])[0].shape
    return {
        "index of 1,000 routes, s": built_s,
        **_middle("one route described anew", changed),
        **_middle("decision, not cached", uncached),
        **_middle("decision, same text", exact),
        **_middle("decision, similar text", similar),
        **_middle(f"bare numpy dot, {ROUTES * PHRASES} x {width}", _dot(ROUTES * PHRASES, width)),
        **_middle(f"bare numpy dot, {len(texts)} x {width}", _dot(len(texts), width)),
    }


def _dot(rows: int, width: int) -> list[tuple[float, float]]:
    """Measures a bare comparison of one vector with so many others, as a reference."""
    import numpy as np

    matrix = np.ones((rows, width), dtype=np.float32)
    vector = np.ones(width, dtype=np.float32)
    return _timed([""] * _TEXTS, lambda _: np.vecdot(matrix, vector))


def _put(router: SemanticRouter, text: str) -> None:
    router.put("route-0", [text])


def _was(cached: str, decision: object) -> bool:
    return isinstance(decision, RouteDecision) and decision.cached == cached


def _timed(
    texts: Iterable[str],
    function: Callable[[str], object],
    is_counted: Callable[[object], bool] = lambda _: True,
) -> list[tuple[float, float]]:
    """Returns the ms that each call took, by the clock and by the CPU, without the first few."""
    spent = []
    for text in texts:
        start = clock.monotonic()
        busy = thread_time()
        result = function(text)
        took = (clock.monotonic() - start) * 1000, (thread_time() - busy) * 1000
        if is_counted(result):
            spent.append(took)
    return spent[min(_WARM, len(spent) // 2) :]


def _middle(name: str, times: Iterable[tuple[float, float]]) -> Figures:
    wall_ms, cpu_ms = zip(*times, strict=True)
    return {
        f"{name}, p50, ms": median(wall_ms),
        f"{name}, p99, ms": quantiles(wall_ms, n=100)[98],
        f"{name}, p50, ms of processor": median(cpu_ms),
    }
