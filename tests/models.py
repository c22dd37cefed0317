"""Pretrained models for tests. They are downloaded once, to the cache of the Hugging Face hub."""

from __future__ import annotations

from functools import cache

import pytest

from coordq.fleet.routing.similarity.embedder import NAMES, Embedder, choose
from coordq.fleet.routing.similarity.sentence_encoder import (
    FILES,
    MODEL,
    SentenceEncoder,
    model_file,
)
from tests.levels import forbid_in_quick_tests

SMALL = "sentence-transformers/all-MiniLM-L6-v2"
"""For tests that do not depend on the default model."""
EMBEDDERS = [
    pytest.param(name, marks=pytest.mark.integration if name == SentenceEncoder.name else ())
    for name in NAMES
]
"""The names of all embedders, as parameters of a test."""


@cache  # the hub's client tries for half a minute
def _download(model: str) -> bool:
    from huggingface_hub.errors import LocalEntryNotFoundError

    try:
        for name in FILES:
            model_file(model, name)
    except LocalEntryNotFoundError:
        return False
    return True


def encoder(model: str = MODEL) -> SentenceEncoder:
    """Loads a model. Skips the test without the extra, or if the model cannot be had."""
    forbid_in_quick_tests("a model")
    pytest.importorskip("onnxruntime")
    if not _download(model):
        pytest.skip(f"{model} is not cached, and the Hugging Face hub cannot be reached")
    return SentenceEncoder(model)


def embedder_named(name: str, model: str = MODEL) -> Embedder:
    """One of coordq's embedders."""
    return encoder(model) if name == SentenceEncoder.name else choose(name)
