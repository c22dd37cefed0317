"""The embedder of the extra `[semantic]`: a model from the Hugging Face hub or from a folder."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from coordq.base import settings
from coordq.base.json_fields import read_json
from coordq.base.tokenizer import words
from coordq.errors import InvalidSetting
from coordq.fleet.routing.similarity.vector_search import normalize

if TYPE_CHECKING:
    from coordq.fleet.routing.similarity.embedder import Matrix
    from coordq.fleet.routing.similarity.transformer import Transformer

MODEL: Final = "sentence-transformers/all-mpnet-base-v2@e8c3b32edf5434bc2275fc9bab85f82640a19130"
"""The default, at one revision, so that all machines of a fleet have the same."""
TOKENS_MAX: Final = 128
"""Tokens of a text that are read, about 100 words. This bounds the time for a text."""
PROMPT: Final = "I need help with this: "
"""Put before each text, so that the model reads descriptions and requests alike as requests."""
FILES: Final = ("config.json", "tokenizer.json", "model.safetensors")
_PACKAGES: Final = ("huggingface_hub", "onnx", "onnxruntime", "safetensors", "tokenizers")


def installed() -> bool:
    """Whether the extra is installed."""
    return all(find_spec(name) for name in _PACKAGES)


class SentenceEncoder:
    """Embeds the meaning of texts: the mean of the vectors that a model gives their tokens.

    model: a BERT or MPNet model, as a folder or as `owner/name[@revision]` on the hub. Default:
    COORDQ_SEMANTIC_MODEL, else `MODEL`. It is downloaded once, and shared within a process.

    Raises InvalidSetting when the extra is not installed, or the model cannot be loaded.
    """

    name = "semantic"
    threshold = 0.28

    def __init__(self, model: str | None = None) -> None:
        if not installed():
            raise InvalidSetting(
                "The embedder semantic is not installed. Install coordq[semantic], or choose "
                "lexical.",
                embedder=self.name,
            )
        self.model = model = model or settings.get("SEMANTIC_MODEL") or MODEL
        try:
            self._tokenizer, self._transformer = _load(model)
        except Exception as error:  # the errors of these libraries have no other common class
            reason = str(error).strip().partition("\n")[0]
            raise InvalidSetting(
                f"The model {model} cannot be loaded ({type(error).__name__}: {reason}). Its first "
                "use needs the Hugging Face hub. Or set COORDQ_SEMANTIC_MODEL to a folder with "
                f"{', '.join(FILES)} of a BERT or MPNet model, or choose the embedder lexical.",
                embedder=self.name,
                model=model,
            ) from error
        self._prompt = self.encode(PROMPT)

    def embed(self, texts: Sequence[str]) -> Matrix:
        """A vector for each text; zeros for a text without words, which is similar to nothing."""
        import numpy as np

        matrix = np.zeros((len(texts), len(self._prompt)), dtype=np.float32)
        for row, text in zip(matrix, texts, strict=True):
            if words(text):
                vector = self.encode(PROMPT + text)
                # The prompt would make all texts similar, so its direction is taken out.
                row[:] = vector - (vector @ self._prompt) * self._prompt
        return matrix

    def encode(self, text: str) -> Matrix:
        """The model's own vector for a text, of length 1."""
        valid = text.encode(errors="replace").decode()  # without lone surrogates
        return normalize(self._transformer.encode(self._tokenizer.encode(valid).ids).mean(axis=0))


def model_file(model: str, name: str) -> Path:
    """Returns a file of a model. The hub is asked only for what is not in its local cache."""
    folder = Path(model).expanduser()
    if folder.is_dir() or folder.is_absolute() or model.startswith("."):
        return (folder / name).resolve(strict=True)
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    repository, _, revision = model.partition("@")
    cached = try_to_load_from_cache(repository, name, revision=revision or None)
    if isinstance(cached, str):
        return Path(cached)
    return Path(hf_hub_download(repository, name, revision=revision or None))


@lru_cache(maxsize=2)
def _load(model: str) -> tuple[Any, Transformer]:
    from tokenizers import Tokenizer

    from coordq.fleet.routing.similarity.transformer import Transformer

    config, vocabulary, weights = (model_file(model, name) for name in FILES)
    tokenizer = Tokenizer.from_file(str(vocabulary))
    tokenizer.no_padding()
    tokenizer.enable_truncation(TOKENS_MAX)
    return tokenizer, Transformer(read_json(config.read_bytes()), weights)
