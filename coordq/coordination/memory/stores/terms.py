"""Splits texts into the terms of full-text search, in the same way for all stores.

A term has only letters, their marks and digits, or is one symbol such as an emoji. So no text is
read as the syntax of a query.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from coordq.base.tokenizer import STOP_WORDS
from coordq.coordination.memory.stores.model import MemoryRow

TERM_MAX: Final = 100
"""Characters of a term. A longer word is several terms."""
_TERM: Final = re.compile(rf"\S{{1,{TERM_MAX}}}")
_ASCII_TERMS: Final = bytes(byte if chr(byte).isalnum() else 32 for byte in range(256)).lower()
"""For `bytes.translate`: lower case, and a space for all but letters and digits."""
_ACCENTS: Final = re.compile(
    r"[\u0300-\u036f\u0640\u064b-\u065f\u0670\ufe00-\ufe0f]|(?=[\u0591-\u05c7])[^\u05be]"
)
"""Accents, the optional vowel signs of Arabic and Hebrew, and variation selectors."""
_SYLLABLES: Final = r"\u3005-\u3007\u3400-\u9fff\uac00-\ud7af\U00020000-\U0003ffff"
_SYLLABLE: Final = re.compile(f"[{_SYLLABLES}]")
"""A Chinese character or a Korean syllable, which may be a word on its own."""
_KANA: Final = re.compile(r"[\u3040-\u30ff]")
"""Rows have these singly too, for a question in which one stands alone."""
_UNSPACED: Final = re.compile(rf"[\u0e00-\u109f\u1780-\u17ff\u3040-\u30ff{_SYLLABLES}]+")
"""These, and Thai, Lao, Tibetan, Burmese, Khmer and kana are indexed in pairs, as by Lucene."""


def indexed_terms(row: MemoryRow) -> str:
    """The terms of a row's tags and text, separated by spaces."""
    terms = " ".join(split_terms(" ".join((*row.tags, row.text))))
    return terms if terms.isascii() else " ".join((terms, *sorted(set(_KANA.findall(terms)))))


def query_terms(text: str) -> list[str]:
    """The different terms of a question; stop words only if it has no others."""
    terms = list(dict.fromkeys(split_terms(text)))
    return [term for term in terms if term not in STOP_WORDS] or terms


def split_terms(text: str) -> list[str]:
    """All terms of a text in lower case."""
    if text.isascii():  # quicker than the rest, and a search splits each candidate
        return _TERM.findall(text.encode().translate(_ASCII_TERMS).decode())
    text = fold(text)
    kinds = {one: unicodedata.category(one) for one in set(text)}
    gaps = {ord(one): " " for one, kind in kinds.items() if kind[0] not in "LMN"}
    gaps |= {ord(one): f" {one} " for one, kind in kinds.items() if kind == "So"}
    return _TERM.findall(_UNSPACED.sub(_pairs, text.translate(gaps)))


def fold(text: str) -> str:
    """A text without differences in case, width and accents."""
    if not text.isascii():
        text = unicodedata.normalize("NFC", _ACCENTS.sub("", unicodedata.normalize("NFKD", text)))
    return text.casefold()


def _pairs(found: re.Match[str]) -> str:
    run = found.group()
    pairs = (run[at : at + 2] for at in range(len(run) - 1))
    return f" {' '.join((*pairs, *_SYLLABLE.findall(run))) or run} "
