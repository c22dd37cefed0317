"""Measure how many labelled texts a semantic router routes correctly, and suggest thresholds.

LABELLED is a file with texts and their expected routes: see labelled_texts.py.
The routes are those of --routes, or else those in LABELLED. The first suggestion is for the
router's threshold, the second for the similarity at which its cache reuses a decision.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.routes.calibration import Calibration, similarity_for, threshold_for
from benchmarks.routes.clinc150 import read_clinc150
from benchmarks.routes.evaluation import RouterEvaluation, evaluate_router
from benchmarks.routes.labelled_texts import LabelledSet, read_labelled, unknown
from benchmarks.routes.routes_file import read_routes
from coordq import CoordqError, SemanticRouter


def main(words: Sequence[str] | None = None) -> int:
    """Print the evaluation. Returns 1 if the accuracy is below --min-accuracy."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("labelled", type=Path, metavar="LABELLED")
    parser.add_argument("--routes", type=Path, help="a file with routes")
    parser.add_argument(
        "--clinc150",
        type=int,
        metavar="ROUTES",
        help="LABELLED is data_full.json of CLINC150; use so many of its intents as routes",
    )
    parser.add_argument("--embedder", help="semantic (the default) or lexical")
    parser.add_argument("--threshold", type=float, help="the minimum similarity")
    parser.add_argument("--min-accuracy", type=float, default=0, help="fail below this share")
    parser.add_argument(
        "--calibrate",
        type=float,
        metavar="SHARE",
        help="suggest thresholds that keep wrong matches below this share, such as 0.01",
    )
    options = parser.parse_args(words)
    try:
        if options.clinc150 is None:
            texts = read_labelled(options.labelled)
        else:
            texts = read_clinc150(options.labelled, routes=options.clinc150)
        router = make_router(texts, options)
        evaluation = evaluate_router(router, texts.texts)
        print(*evaluation_lines(router, evaluation), sep="\n")
        if (rate := options.calibrate) is not None:
            threshold = threshold_for(router, texts.texts, false_rate=rate)
            similarity = similarity_for(texts.pairs(), embedder=router.embedder, false_rate=rate)
            print(f"suggested threshold: {describe(threshold, 'texts')}")
            print(f"suggested similarity: {describe(similarity, 'pairs')}")
    except CoordqError as error:
        parser.error(str(error))
    return int(evaluation.accuracy < options.min_accuracy)


def make_router(texts: LabelledSet, options: argparse.Namespace) -> SemanticRouter:
    """The router to evaluate; options override the file. Raises InvalidInput (invalid-routes)."""
    file = texts.file if options.routes is None else read_routes(options.routes)
    if problem := unknown(texts, set(file.routes)):
        raise problem
    return SemanticRouter(
        file.routes,
        embedder=options.embedder or file.embedder,
        threshold=file.threshold if options.threshold is None else options.threshold,
        fallback=file.fallback,
    )


def evaluation_lines(router: SemanticRouter, evaluation: RouterEvaluation) -> Iterator[str]:
    """The texts that were routed wrongly, then the totals."""
    for miss in evaluation.misses:
        yield f"{miss.text!r}: expected {miss.wanted}, got {miss.got} at {miss.score:.2f}"
    yield f"embedder: {router.embedder.name}, threshold {router.threshold:g}"
    yield f"correct: {evaluation.right} of {evaluation.texts} ({evaluation.accuracy:.1%})"
    yield from (f"correct, {kind}: {share:.1%}" for kind, share in evaluation.by_kind.items())
    yield f"wrong: {evaluation.wrong} of {evaluation.taken} matches ({evaluation.false_rate:.1%})"
    yield f"in the best three: {evaluation.among_three:.1%}"


def describe(result: Calibration, subject: str) -> str:
    """A suggested threshold with its rate of errors."""
    if result.threshold is None:
        return f"none has at most {result.target:.1%} errors in {result.considered:,} {subject}"
    return (
        f"{result.threshold:.4f}; {result.wrong} of {result.taken:,} matching {subject} are wrong "
        f"(at most {result.false_rate_at_most:.1%} with 95 % confidence)"
    )
