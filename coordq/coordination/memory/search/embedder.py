"""Embeds search queries and memory entries. Long text is split into passages, one vector each."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from coordq.base import settings
from coordq.base.clock import lease_time
from coordq.base.names import check_choice
from coordq.coordination.memory.stores.model import (
    PASSAGES_MAX,
    MemoryRow,
    pack_vector,
    rank_by_cosine,
)
from coordq.engine.call import chunks
from coordq.errors import CoordqError, InvalidSetting
from coordq.fleet.routing.similarity.embedder import NAMES, Embedding, choose, embedded
from coordq.fleet.routing.similarity.sentence_encoder import MODEL, SentenceEncoder, installed

if TYPE_CHECKING:
    from coordq.fleet.routing.similarity.embedder import Matrix

RETRY_S: Final = 600.0
"""How long searches wait before they retry loading a model that failed to load."""
THRESHOLD: Final = 0.18
"""The minimum similarity of a result when the embedder is a model or a function.

The value was tuned on 326 sample queries. For 323 queries, the correct entry scored at least this
high. Routing uses a higher threshold, because a wrong route costs more than a wrong search result.
"""
SAME_MODEL: Final = 0.95
"""Two vectors of the same text with at least this cosine are assumed to come from one model."""
EMBED_S: Final = 0.25
"""The time budget of one `embed_rows` call, in seconds."""
BATCH: Final = 4
LONG_TEXT: Final = 2000
"""If any row has more characters than this, `embed_rows` uses batches of one row.

The time budget is checked only between batches, so a batch of long rows could far exceed it.
"""
BYTES_MAX: Final = 1_000_000
"""`embed_rows` stops once its vectors reach this size, to keep the call to Redis small."""
PROBES: Final = ("The deploy failed on Friday.", "Who pays for lunch?", "Invoice 42")
"""Texts whose vectors identify a model, and show whether an embedder works at all."""
_PASSAGE: Final = re.compile(
    rb"(?s).{1,500}\Z|.{250,498}(?:[.!?]\s|\n)|.{250,499}\s|.{1,500}(?![\x80-\xbf])"
)
"""Matches one passage of a long text, for embedding.

A passage has up to 500 bytes, so it fits into 512 tokens in any writing system. The text is cut
after a sentence if possible, or else after a word, or else after a character.
"""
_NOT_LATIN: Final = re.compile(r"[^\W\x00-\u024f]")
_log = logging.getLogger("coordq")


class MemoryEmbedder:
    """Turns queries and entries into packed vectors. All methods block.

    Args:
        choice: Any value that `choose` accepts, or "none". Defaults to COORDQ_MEMORY_EMBEDDER, or
            else to "semantic" if that extra is installed.

    Raises:
        InvalidOption, InvalidSetting: If `choice` is anything else.
    """

    def __init__(self, choice: Embedding = None) -> None:
        if choice is None:
            choice = settings.get("MEMORY_EMBEDDER") or ("semantic" if installed() else "none")
        if not isinstance(choice, str):
            chosen = choose(choice)
            # A plain function has no similarity threshold of its own. If `choose` has wrapped such
            # a function, give the wrapper the default threshold.
            if chosen is not choice:
                chosen.threshold = THRESHOLD
            choice = chosen
        elif "/" not in choice:
            check_choice("embedder", choice, ("none", *NAMES))
        self._choice = choice
        self._dimensions: int | None = None
        self._retry_at = 0.0
        self.name = ""
        """The name stored with each vector, as `<name>#<fingerprint>`. Set by `load`."""
        self.is_checked = False
        """Whether `check_stored` has run."""
        self.threshold = 0.0
        """The minimum similarity of a search result. Set by `load`."""
        self.enabled = choice != "none"
        self._is_behind = False
        self.ranking = "words and meaning" if self.enabled else "words"
        """A human-readable description of how results are ranked."""

    def load(self) -> None:
        """Loads and fingerprints the model.

        Raises InvalidSetting or CoordqError (invalid-embedding).
        """
        if not self.name:
            loaded = self._choice = choose(self._choice)
            name = loaded.name
            self.threshold = loaded.threshold
            if isinstance(loaded, SentenceEncoder):
                name = loaded.model
                self.threshold = THRESHOLD
            probes = self._run(PROBES)
            self._dimensions = probes.shape[1]
            self.name = f"{name}#{_fingerprint(probes)}"
            self.report_backlog(is_behind=False)

    def try_load(self) -> bool:
        """Tries to load the embedder, and returns whether it is loaded. Errors are only logged."""
        if self.enabled and lease_time() >= self._retry_at:
            try:
                self.load()
            except CoordqError as error:
                if isinstance(error, InvalidSetting):
                    self._retry_at = lease_time() + RETRY_S
                self._report(error)
        return bool(self.name)

    def check_stored(self, rows: Sequence[MemoryRow]) -> None:
        """Checks that the vectors stored under this embedder's `name` came from the same model.

        The name contains a fingerprint of the model, but two models can have the same fingerprint.
        This method therefore embeds a few stored rows again. If the vectors differ, it appends `+`
        to `name`, so that the stored vectors no longer count as this embedder's.

        Raises CoordqError (invalid-embedding) if the embedder fails for every input.
        """
        base = self.name.rstrip("+")
        own = [row for row in rows if row.embedder.rstrip("+") == base and any(row.vector)]
        if own:
            name = max(row.embedder for row in own)
            different = {row.vector: row for row in own if row.embedder == name}
            own = sorted(different.values(), key=lambda row: len(row.text))[:BATCH]
            vectors = self._embed_batch(own)
            hits = (
                hit
                for row in own
                if any(vectors[row.id])
                for hit in rank_by_cosine([row], vectors[row.id])
            )
            is_other_model = any(cosine < SAME_MODEL for _, cosine in hits)
            self.name = f"{name}+" if is_other_model else name
        self.is_checked = True

    def embed_query(self, text: str) -> bytes:
        """Returns a query's packed vectors.

        If the embedder fails, logs the error and returns b"".
        """
        if not self.try_load():
            return b""
        try:
            vector = pack_vector(self._run(_passages(text), query=True))
        except CoordqError as error:
            self._report(error)
            return b""
        self.report_backlog(is_behind=self._is_behind)
        return vector if any(vector) else b""

    def report_backlog(self, *, is_behind: bool) -> None:
        """Records whether some entries have not been embedded yet.

        Updates the status message in `ranking`, and logs a warning when `is_behind` becomes true.
        """
        self.ranking = f"words and meaning ({self.name})"
        if is_behind:
            self.ranking += "; some entries are found by their words only, until embed() is called"
        if is_behind and not self._is_behind:
            _log.warning("memory is searched by %s", self.ranking)
        self._is_behind = is_behind

    def embed_rows(self, rows: Sequence[MemoryRow]) -> dict[str, bytes]:
        """Embeds as many rows as EMBED_S allows, and returns their vectors by ID.

        Call `load` first. Raises CoordqError (invalid-embedding) if the embedder fails for every
        input.
        """
        deadline = lease_time() + EMBED_S
        vectors = dict[str, bytes]()
        has_long = any(len(row.text) > LONG_TEXT for row in rows)
        for batch in chunks(rows, 1 if has_long else BATCH):
            vectors |= self._embed_batch(batch)
            if lease_time() >= deadline or sum(map(len, vectors.values())) >= BYTES_MAX:
                break
        return vectors

    def _embed_batch(self, rows: Sequence[MemoryRow], *, again: bool = False) -> dict[str, bytes]:
        """Returns the vectors of rows by id. If the batch fails, each row is tried alone.

        A row that still fails gets a vector of zeros, so that it is not tried again.
        """
        passages = {row.id: _passages(row.text) for row in rows}
        try:
            vectors = iter(self._run(list(chain(*passages.values()))))
        except CoordqError as error:
            # Embed known-good texts. If that raises too, the embedder is at fault and not the rows.
            zeros = pack_vector(0 * self._run(PROBES))
            if again:
                _log.warning("memory entry %s is found by its words only: %s", rows[0].id, error)
                return {rows[0].id: zeros}
            return {row.id: self._embed_batch([row], again=True)[row.id] for row in rows}
        return {key: pack_vector(list(islice(vectors, len(own)))) for key, own in passages.items()}

    def _run(self, texts: Sequence[str], *, query: bool = False) -> Matrix:
        import numpy as np

        embedder = choose(self._choice)
        try:
            if not isinstance(embedder, SentenceEncoder):
                return embedded(embedder, texts, self._dimensions)
            matrix = np.array([embedder.encode(text, query=query) for text in texts])
        except Exception as error:  # A user's function may raise any exception.
            raise CoordqError(
                f"The embedder {embedder.name} failed ({type(error).__name__}: {error}). Check "
                "it, or choose another.",
                code="invalid-embedding",
                embedder=embedder.name,
            ) from error
        # Zero the vectors of mostly non-Latin texts, because the default model cannot tell such
        # texts apart.
        if embedder.model == MODEL:
            matrix[[_is_mostly_not_latin(text) for text in texts]] = 0
        return matrix

    def _report(self, error: CoordqError) -> None:
        self.ranking = f"words, because the embedder failed: {error}"
        _log.warning("memory is searched by %s", self.ranking)


def _is_mostly_not_latin(text: str) -> bool:
    letters = sum(map(str.isalpha, text))
    return len(_NOT_LATIN.findall(text)) > letters / 2


def _passages(text: str) -> list[str]:
    """Splits text into passages.

    If there are over PASSAGES_MAX, returns an evenly spaced sample.
    """
    passages = [passage for passage in _PASSAGE.findall(text.encode()) if passage.strip()] or [b" "]
    count = min(len(passages), PASSAGES_MAX)
    return [
        passages[index * (len(passages) - 1) // max(1, count - 1)].decode()
        for index in range(count)
    ]


def _fingerprint(probes: Matrix) -> str:
    """Identifies a model by the vectors that it produces for the fixed texts in PROBES.

    The fingerprint consists of the vectors' dimension and a 24-bit SimHash (Charikar, 2002). Unlike
    an ordinary hash, a SimHash rarely changes when another machine rounds slightly differently.
    """
    import numpy as np

    planes = np.sin(np.arange(1.0, 24 * probes.size + 1) ** 2).reshape(24, -1)
    return f"{probes.shape[1]}-{np.packbits(planes @ probes.ravel() > 0).tobytes().hex()}"
