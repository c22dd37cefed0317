"""Labelled texts and streams of requests, to measure semantic routing and its cache."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

from benchmarks.routes.evaluation import matched_route
from benchmarks.routes.labelled_texts import REQUESTS, LabelledSet, LabelledText, read_labelled
from coordq.fleet.routing.router import SemanticRouter

_DATA: Final = Path(__file__).with_name("data")
_PREFIXES: Final = ("", "please: ", "hi, ", "Hello, ", "quick one: ", "as said before, ")
_SUFFIXES: Final = ("", "!", " thanks", ", please", " - thank you", "?")


def tuning_set() -> LabelledSet:
    """The set by which coordq was tuned: 375 texts, 25 routes."""
    return read_labelled(_DATA / "labelled.yaml")


def development_set() -> LabelledSet:
    """More texts by which it was tuned, for the same routes; many have a negation."""
    return LabelledSet(read_labelled(_DATA / "development.yaml").texts, tuning_set().file)


def held_out() -> LabelledSet:
    """The set for measurements: other texts for the same 25 routes."""
    return LabelledSet(read_labelled(_DATA / "heldout.yaml").texts, tuning_set().file)


def request_stream(labelled: LabelledSet, length: int, seed: int = 0) -> Iterator[LabelledText]:
    """A random stream of requests: a few are frequent, each time in one of their wordings.

    Requests are drawn by Zipf's law (the k-th has `1/k` of the frequency of the first),
    wordings uniformly, and most are varied by greetings, thanks or punctuation. The same seed
    gives the same stream.
    """
    rng = Random(seed)
    asked: dict[int, list[LabelledText]] = {}
    for sample in labelled.texts:
        if sample.kind == REQUESTS:
            asked.setdefault(sample.request, []).append(sample)
    requests = list(asked.values())
    rng.shuffle(requests)
    often = [1 / rank for rank in range(1, len(requests) + 1)]
    for wordings in rng.choices(requests, often, k=length):
        sample = rng.choice(wordings)
        text = rng.choice(_PREFIXES) + sample.text.rstrip(".?!") + rng.choice(_SUFFIXES)
        yield LabelledText(text, sample.route, sample.kind, sample.request)


def each_wording(labelled: LabelledSet, seed: int = 0) -> Iterator[LabelledText]:
    """Each wording of each request once, in random order."""
    once = [sample for sample in labelled.texts if sample.kind == REQUESTS]
    Random(seed).shuffle(once)
    yield from once


@dataclass(frozen=True, slots=True)
class CacheEvaluation:
    """Results of a cache for a stream of texts."""

    texts: int
    new: int
    """Texts that occurred for the first time."""
    new_hits: int
    """Those of them that were routed like a similar text."""
    reworded: int
    """New wordings of earlier requests."""
    reworded_hits: int
    """Those of them that were routed like a similar text."""
    hits: int
    """Texts whose decision came from the cache."""
    similar: int
    """Those of them with the decision for a similar text."""
    false: int
    """Hits for similar texts with another route than without the cache; each was compared."""
    mislabelled: int
    """Hits for similar texts with a route other than the label, also by mistakes of the router."""

    @property
    def hit_rate(self) -> float:
        """The share of hits."""
        return self.hits / self.texts if self.texts else 0.0

    @property
    def reworded_hit_rate(self) -> float:
        """The share of hits among new wordings: how well the cache recognizes paraphrases."""
        return self.reworded_hits / self.reworded if self.reworded else 0.0

    @property
    def false_rate(self) -> float:
        """The share of wrong ones among the hits for similar texts."""
        return self.false / self.similar if self.similar else 0.0


def evaluate_cache(router: SemanticRouter, texts: Iterable[LabelledText]) -> CacheEvaluation:
    """Route a stream of texts, and compare each hit for a similar text with a new decision."""
    seen: set[str] = set()
    requests: set[int] = set()
    counts: Counter[str] = Counter()
    for sample in texts:
        new = sample.text not in seen
        again = sample.request in requests
        seen.add(sample.text)
        requests.add(sample.request)
        decision = router.route(sample.text)
        counts["texts"] += 1
        counts["reworded"] += new and again
        counts["hits"] += decision.cached != "no"
        if decision.cached == "similar":
            counts["similar"] += 1
            counts["new_hits"] += new
            counts["reworded_hits"] += new and again
            counts["false"] += decision.route != router.route(sample.text, fresh=True).route
            counts["mislabelled"] += matched_route(decision) != sample.route
    names = ("texts", "new_hits", "reworded", "reworded_hits", "hits", "similar", "false")
    return CacheEvaluation(
        new=len(seen), mislabelled=counts["mislabelled"], **{name: counts[name] for name in names}
    )
