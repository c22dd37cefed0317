"""Splits texts into the terms of full-text search, in the same way for all stores.

A term has only letters and digits, so that no text is ever read as the syntax of a query.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from coordq.base.tokenizer import STOP_WORDS
from coordq.coordination.memory.stores.model import MemoryRow

INDEXED_MAX: Final = 150_000
"""Characters of different terms that are indexed for a row: a tsvector has at most 1 MB."""
QUERY_TERMS_MAX: Final = 32
TERM_MAX: Final = 100
"""Characters of a term. A longer word is several terms."""
_TERM: Final = re.compile(rf"[^\W_]{{1,{TERM_MAX}}}")
_ASCII_TERMS: Final = bytes(byte if chr(byte).isalnum() else 32 for byte in range(256)).lower()
"""For `bytes.translate`: lower case, and a space for all but letters and digits."""
_ACCENTS: Final = re.compile(r"[\u0300-\u036f]")
_UNSPACED: Final = re.compile(r"[\u0e00-\u0e7f\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af]+")
"""Thai, Japanese, Chinese and Korean are indexed as pairs of characters, as by Lucene."""


def indexed_terms(row: MemoryRow) -> str:
    """The terms of a row's tags and text, separated by spaces."""
    terms = _split(" ".join((*row.tags, row.text)))
    joined = " ".join(terms)
    return joined if len(joined) <= INDEXED_MAX else " ".join(dict.fromkeys(terms))[:INDEXED_MAX]


def query_terms(text: str) -> list[str]:
    """The different terms of a question; stop words only if it has no others."""
    terms = list(dict.fromkeys(_split(text)))
    return ([term for term in terms if term not in STOP_WORDS] or terms)[:QUERY_TERMS_MAX]


def _split(text: str) -> list[str]:
    if text.isascii():  # quicker than the expression, and a search splits each candidate
        terms = text.encode().translate(_ASCII_TERMS).decode().split()
        if max(map(len, terms), default=0) <= TERM_MAX:
            return terms
    else:
        plain = _ACCENTS.sub("", unicodedata.normalize("NFKD", text))
        text = _UNSPACED.sub(_pairs, unicodedata.normalize("NFC", plain))
    return _TERM.findall(text.casefold())


def _pairs(found: re.Match[str]) -> str:
    run = found.group()
    return f" {' '.join(run[at : at + 2] for at in range(max(1, len(run) - 1)))} "
