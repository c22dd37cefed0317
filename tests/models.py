"""Pretrained models for tests. They are downloaded once, to the cache of the Hugging Face hub."""

from __future__ import annotations

import pytest
from huggingface_hub.errors import LocalEntryNotFoundError

from coordq.similarity.embedder import Embedder, choose
from coordq.similarity.sentence_encoder import FILES, MODEL, SentenceEncoder, model_file

SMALL = "sentence-transformers/all-MiniLM-L6-v2"
"""For tests that do not depend on the default model."""


def encoder(model: str = MODEL) -> SentenceEncoder:
    """Loads a model. Skips the test only if it is not cached and the hub cannot be reached."""
    try:
        for name in FILES:
            model_file(model, name)
    except LocalEntryNotFoundError:
        pytest.skip(f"{model} is not cached, and the Hugging Face hub cannot be reached")
    return SentenceEncoder(model)


def embedder_named(name: str, model: str = MODEL) -> Embedder:
    """One of coordq's embedders."""
    return encoder(model) if name == SentenceEncoder.name else choose(name)
