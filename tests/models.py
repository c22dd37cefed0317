"""Pretrained models for tests. They are downloaded once, to the cache of the Hugging Face hub."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from coordq.fleet.routing.similarity.embedder import NAMES, Embedder, choose
from coordq.fleet.routing.similarity.sentence_encoder import MODEL, SentenceEncoder
from tests.levels import forbid_in_quick_tests

EMBEDDERS = [
    pytest.param(name, marks=pytest.mark.integration if name == SentenceEncoder.name else ())
    for name in NAMES
]
"""The names of all embedders, as parameters of a test."""


FILES = ("tokenizer.json", "tokenizer_config.json", "onnx/model.onnx")
"""The files without which the model cannot be loaded."""


@cache  # the hub's client tries for half a minute
def model_folder() -> Path | None:
    """Where the files of the default model are; None if they cannot be had."""
    from huggingface_hub import hf_hub_download, try_to_load_from_cache
    from huggingface_hub.errors import LocalEntryNotFoundError

    try:
        paths = [try_to_load_from_cache(MODEL, one) or hf_hub_download(MODEL, one) for one in FILES]
    except LocalEntryNotFoundError:
        return None
    return Path(paths[0]).parent


def encoder() -> SentenceEncoder:
    """Loads the default model. Skips the test without the extra, or if the model cannot be had."""
    forbid_in_quick_tests("a model")
    pytest.importorskip("fastembed")
    if model_folder() is None:
        pytest.skip(f"{MODEL} is not cached, and the Hugging Face hub cannot be reached")
    return SentenceEncoder(MODEL)


def embedder_named(name: str) -> Embedder:
    """One of coordq's embedders."""
    return encoder() if name == SentenceEncoder.name else choose(name)
