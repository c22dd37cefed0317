"""Reads CLINC150 (Larson et al., 2019): requests of 150 intents, and texts that fit none.

The file is data/data_full.json of https://github.com/clinc/oos-eval. Routes are made of its
training texts, and evaluated with its test texts. Tune only with its validation texts.
"""

from __future__ import annotations

import random
from collections import defaultdict
from pathlib import Path
from typing import Final

from benchmarks.routes.labelled_texts import REQUESTS, UNMATCHED, LabelledSet, LabelledText
from benchmarks.routes.routes_file import file_of, read_table, refuse

PHRASES_PER_ROUTE: Final = 10
_PARTS: Final = ("train", "test", "oos_test")


def read_clinc150(path: Path, *, routes: int) -> LabelledSet:
    """Returns a sample of the intents as routes, the same each time, with their texts.

    Raises InvalidInput (invalid-routes).
    """
    data = read_table(path)
    for part in _PARTS:
        if part not in data:
            raise refuse(path, part, "it is missing: give data_full.json of CLINC150")
    examples = defaultdict(list)
    for text, intent in data["train"]:
        examples[intent].append(text)
    rng = random.Random(1)
    intents = rng.sample(sorted(examples), len(examples))[:routes]
    phrases = {intent: rng.sample(examples[intent], PHRASES_PER_ROUTE) for intent in intents}

    requests = [(text, intent, REQUESTS) for text, intent in data["test"] if intent in phrases]
    unmatched = [(text, None, UNMATCHED) for text, _ in data["oos_test"]]
    texts = (
        LabelledText(text, route, kind, number)
        for number, (text, route, kind) in enumerate([*requests, *unmatched])
    )
    return LabelledSet(tuple(texts), file_of({"routes": phrases}, path))
