"""Splits text into full-text search terms, in the same way for all stores.

A term consists of letters, combining marks and digits, or is a single symbol such as an emoji. User
input can therefore never be interpreted as query syntax.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from coordq.base.tokenizer import STOP_WORDS
from coordq.coordination.memory.stores.model import MemoryRow

TERM_MAX: Final = 100
"""The maximum number of characters in a term. A longer word is split into several terms."""
_TERM: Final = re.compile(rf"\S{{1,{TERM_MAX}}}")
_ASCII_TERMS: Final = bytes(byte if chr(byte).isalnum() else 32 for byte in range(256)).lower()
"""A `bytes.translate` table that lowercases letters and maps non-alphanumerics to spaces."""
_ACCENTS: Final = re.compile(
    r"[\xad\u0300-\u036f\u0640\u064b-\u065f\u0670\u200d\ufe00-\ufe0f]|(?=[\u0591-\u05c7])[^\u05be]"
)
"""Matches the marks that searches ignore, such as the accent in a decomposed "é".

It also matches the optional vowel signs of Arabic and Hebrew, and invisible characters such as the
soft hyphen.
"""
_VARIANTS: Final = str.maketrans(
    dict(zip("\u0131łøđðħŧæœþ", [*"iloddht", "ae", "oe", "th"], strict=True))
    | dict.fromkeys("\u06cc\u0649\u06d2", "\u064a")  # Variants of the Arabic letter yeh.
    | dict.fromkeys("\u0629\u06c1\u06d5", "\u0647")  # Variants of the Arabic letter heh.
    | {"\u06a9": "\u0643", "\u0671": "\u0627"}  # Variants of the Arabic letters kaf and alef.
    | {chr(zero + digit): str(digit) for zero in (0x660, 0x6F0) for digit in range(10)}
)
"""Maps characters to the plain forms that people often type instead, such as "ø" to "o".

It covers Latin, Arabic and Persian characters that Unicode normalization (NFKD) leaves unchanged.
"""
_ARTICLE: Final = re.compile(
    r"(?<!\S)(?:(?:[\u0648\u0628\u0643\u0641]?\u0627\u0644|\u0644\u0644)(?=\S\S))+"
)
"""Matches the Arabic article and its compounds: al-, wal-, bal-, kal-, fal- and lil-.

The list is from Larkey, Ballesteros and Connell (2007).
"""
_NAME: Final = re.compile(r"\b(?:[A-Z]{2,}|[Mm]ay|(?<=[\w,] )(?!I\b)[A-Z][a-z]*)\b")
"""Matches names that could be mistaken for stop words.

Examples are "US", "May", and the "Will" in "ask Will".
"""
_SYLLABLES: Final = r"\u3005-\u3007\u3400-\u9fff\uac00-\ud7af\U00020000-\U0003ffff"
_SYLLABLE: Final = re.compile(f"[{_SYLLABLES}]")
"""A Chinese character or a Korean syllable, which may be a word on its own."""
_KANA: Final = re.compile(r"[\u3040-\u30ff]")
"""Matches one Japanese kana. Each kana is also indexed alone, so one-character queries match."""
_UNSPACED: Final = re.compile(rf"[\u0e00-\u109f\u1780-\u17ff\u3040-\u30ff{_SYLLABLES}]+")
"""Matches text in scripts that are not split into words at spaces, such as Chinese.

This text is indexed as pairs of characters, as in Lucene. The pattern also covers Korean, kana,
Thai, Lao, Tibetan, Burmese and Khmer.
"""


def indexed_terms(row: MemoryRow) -> str:
    """The terms of a row's tags and text, separated by spaces."""
    terms = " ".join(split_terms(" ".join((*row.tags, row.text))))
    return terms if terms.isascii() else " ".join((terms, *sorted(set(_KANA.findall(terms)))))


def query_terms(text: str) -> list[str]:
    """Returns the distinct terms of a query.

    Stop words are dropped, unless they look like names or the query contains nothing else.
    """
    terms = list(dict.fromkeys(split_terms(text)))
    ignored = STOP_WORDS.difference(map(str.lower, _NAME.findall(text)))
    return [term for term in terms if term not in ignored] or terms


def split_terms(text: str) -> list[str]:
    """Splits text into lowercase terms."""
    if text.isascii():  # This fast path matters, because a search splits every candidate.
        return _TERM.findall(text.encode().translate(_ASCII_TERMS).decode())
    text = fold(text)
    kinds = {char: unicodedata.category(char) for char in set(text)}
    gaps = {ord(char): " " for char, kind in kinds.items() if kind[0] not in "LMN"}
    gaps |= {ord(char): f" {char} " for char, kind in kinds.items() if kind == "So"}
    return _TERM.findall(_UNSPACED.sub(_pairs, _ARTICLE.sub("", text.translate(gaps))))


def fold(text: str) -> str:
    """Normalizes the case, width, accents and letter variants of a string."""
    if text.isascii():
        return text.lower()
    text = unicodedata.normalize("NFC", _ACCENTS.sub("", unicodedata.normalize("NFKD", text)))
    return text.casefold().translate(_VARIANTS)


def _pairs(match: re.Match[str]) -> str:
    run = match.group()
    pairs = (run[start : start + 2] for start in range(len(run) - 1))
    return f" {' '.join((*pairs, *_SYLLABLE.findall(run))) or run} "
