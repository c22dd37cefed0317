"""Loads the embedder of the memory on first use. If that fails, searches use only words."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from coordq.base import settings
from coordq.base.clock import lease_time
from coordq.base.names import check_choice
from coordq.coordination.memory.stores.model import MemoryRow, pack_vector
from coordq.engine.call import chunks
from coordq.errors import InvalidSetting
from coordq.fleet.routing.similarity.embedder import NAMES, Embedder, Embedding, choose, embedded
from coordq.fleet.routing.similarity.sentence_encoder import SentenceEncoder, installed

TEXT_MAX: Final = 2000
"""Characters of a text that are embedded."""
RETRY_S: Final = 600.0
"""After so long a model that could not be loaded is tried again."""
MODEL_THRESHOLD: Final = 0.18
"""Minimum similarity with the model of `[semantic]`; the right entry reaches it for 220 of the 221
tuning questions. Routing needs more, because a wrong route costs more than a wrong result."""
BATCH: Final = 4
_log = logging.getLogger("coordq")


class MemoryEmbedder:
    """Makes packed vectors. Its methods block.

    choice: an embedder, its name, or "none". Default: COORDQ_MEMORY_EMBEDDER, else "semantic" where
    that extra is installed. Raises InvalidOption and InvalidSetting for anything else.
    """

    def __init__(self, choice: Embedding = None) -> None:
        if choice is None:
            choice = settings.get("MEMORY_EMBEDDER")
        if isinstance(choice, str):
            check_choice("embedder", choice, ("none", *NAMES))
        elif choice is not None:
            choice = choose(choice)
        elif installed():
            choice = "semantic"
        self._choice = choice
        self._embedder: Embedder | None = None
        self._retry_at = 0.0
        self.name = ""
        """What vectors are stored under; known after `load`."""
        self.threshold = 0.0
        """The least similarity of a result; known after `load`."""
        self.enabled = choice not in (None, "none")
        self.ranking = "words and meaning" if self.enabled else "words"
        """How results are ranked, for people."""

    def load(self) -> bool:
        """Returns whether there is an embedder. If its model cannot be loaded, that is logged."""
        if self._embedder is None and self.enabled and lease_time() >= self._retry_at:
            try:
                loaded = choose(self._choice)
            except InvalidSetting as error:
                self._retry_at = lease_time() + RETRY_S
                self.ranking = f"words, because the embedder failed: {error}"
                _log.warning("memory is searched by %s", self.ranking)
            else:
                self.name, self.threshold = loaded.name, loaded.threshold
                if isinstance(loaded, SentenceEncoder):
                    self.name, self.threshold = loaded.model, MODEL_THRESHOLD
                self.ranking = f"words and meaning ({self.name})"
                self._embedder = loaded
        return self._embedder is not None

    def embed(self, texts: Sequence[str]) -> list[bytes]:
        """A vector for each text, after `load` has returned True.

        Raises CoordqError (invalid-embedding).
        """
        matrix = embedded(choose(self._embedder), [text[:TEXT_MAX] for text in texts])
        return [pack_vector(vector) for vector in matrix]

    def embed_rows(self, rows: Sequence[MemoryRow], seconds: float) -> dict[str, bytes]:
        """Vectors by id for the first rows, as many as are begun within `seconds`."""
        deadline, vectors = lease_time() + seconds, dict[str, bytes]()
        for batch in chunks(rows, BATCH):
            made = self.embed([row.text for row in batch])
            vectors.update(zip((row.id for row in batch), made, strict=True))
            if lease_time() >= deadline:
                break
        return vectors
