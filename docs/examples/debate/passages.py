"""Finds passages in texts that match a question."""

from __future__ import annotations

import ast
import math
import os
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

TEXT_FILES: Final = (".md", ".rst", ".txt")
PASSAGE_MIN: Final = 40
PASSAGE_MAX: Final = 400
FILE_MAX: Final = 1_000_000
"""The maximum size of a file in bytes; larger ones are skipped."""
_WORD: Final = re.compile(r"[a-z]{3,}")
_COMMON: Final = """
    the and for that this with are not from has have was were will can may its they which should how
    what when where who why does done into than then them there their one two all any each other
    some such only also but you your our out use used using
"""
SKIPPED: Final = {
    "site-packages",
    "dist-packages",
    "node_modules",
    "__pycache__",
    "test",
    "tests",
    "idlelib",
    "lib2to3",
    "encodings",
    "turtledemo",
}


@dataclass(frozen=True, slots=True)
class Passage:
    """A paragraph of a text."""

    subject: str
    """The name of its file or top-level package."""
    source: str
    """The path, and the function or class of a docstring."""
    text: str


def words(text: str) -> list[str]:
    """The stems of the words in a text, without common words."""
    return [_stem(word) for word in _WORD.findall(text.lower()) if word not in _common()]


@cache
def _common() -> frozenset[str]:
    return frozenset(_COMMON.split())


def _stem(word: str) -> str:
    for end in ("ing", "ed", "es", "s"):
        if word.endswith(end) and len(word) - len(end) >= 3:
            return word[: -len(end)]
    return word


def read(root: Path) -> list[Passage]:
    """All passages in a folder or file: paragraphs of texts, and docstrings in Python files."""
    files = [root] if root.is_file() else sorted(_walk(root))
    return [passage for file in files for passage in _passages(file, root)]


def _walk(root: Path) -> Iterator[Path]:
    for folder, subfolders, names in os.walk(root):
        subfolders[:] = [
            name for name in subfolders if name not in SKIPPED and not name.startswith(".")
        ]
        for name in names:
            if name.endswith((".py", *TEXT_FILES)):
                yield Path(folder, name)


def _passages(file: Path, root: Path) -> Iterator[Passage]:
    shown = file.name if file == root else str(file.relative_to(root))
    subject = shown.replace("/", ".").rpartition(".")[0].removesuffix(".__init__").partition(".")[0]
    try:
        if file.stat().st_size > FILE_MAX:
            return
        text = file.read_text(encoding="utf-8")
        parts = _docstrings(text) if file.suffix == ".py" else [("", text)]
        for name, part in parts:
            source = f"{shown}:{name}" if name else shown
            for paragraph in re.split(r"\n\s*\n", part):
                line = " ".join(paragraph.split())
                if len(line) >= PASSAGE_MIN:
                    yield Passage(subject, source, line[:PASSAGE_MAX])
    except OSError, UnicodeDecodeError, SyntaxError, ValueError, RecursionError:
        return


def _docstrings(text: str) -> list[tuple[str, str]]:
    kinds = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    return [
        (getattr(node, "name", ""), docstring)
        for node in ast.walk(ast.parse(text))
        if isinstance(node, kinds) and (docstring := ast.get_docstring(node))
    ]


class Corpus:
    """Searches passages, ranked by BM25 (Robertson, 1994)."""

    def __init__(self, passages: list[Passage]) -> None:
        self.passages = passages
        self._counts = [Counter(words(passage.text)) for passage in passages]
        self._frequency: Counter[str] = Counter()
        for counts in self._counts:
            self._frequency.update(counts.keys())
        self._mean_length = sum(map(len, self._counts)) / max(1, len(passages))

    def search(self, question: str, *, limit: int = 50) -> list[tuple[float, Passage]]:
        """The best matching passages with their scores, the best first."""
        wanted = set(words(question))
        scored = [
            (self._score(wanted, counts), at)
            for at, counts in enumerate(self._counts)
            if not wanted.isdisjoint(counts)
        ]
        scored.sort(key=lambda each: (-each[0], each[1]))
        return [(round(score, 3), self.passages[at]) for score, at in scored[:limit]]

    def _score(self, wanted: set[str], counts: Counter[str]) -> float:
        b, k1 = 0.75, 1.2  # the names and usual values in the formula of BM25
        length = 1 - b + b * len(counts) / self._mean_length
        score = 0.0
        for word in wanted & counts.keys():
            rarity = math.log(1 + len(self.passages) / (0.5 + self._frequency[word]))
            score += rarity * counts[word] * (k1 + 1) / (counts[word] + k1 * length)
        return score
