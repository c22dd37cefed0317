"""How often a search of the memory has the right entry first, and among its first five results.

The entries and questions in data/memory were written by somebody who did not know the ranking.
Tune on `tuning` only: the benchmark asks `heldout`.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np

import coordq
from coordq.coordination.memory.stores.model import MemoryRow
from coordq.coordination.memory.stores.terms import indexed_terms, query_terms
from coordq.fleet.routing.similarity.sentence_encoder import SentenceEncoder, installed

DATA = Path(__file__).parents[1] / "data" / "memory"
TOP = 5
SETS = {"hard": DATA / "hard", "easy": DATA}


def memory_quality(url: str) -> dict[str, float]:
    """Asks the held-out questions of both sets; with the model where [semantic] is installed."""
    encoder = SentenceEncoder() if installed() else None
    return {
        f"memory, {name} set, {title}": value
        for name in SETS
        for title, value in measure(url, name, "heldout", encoder).items()
    }


def measure(url: str, name: str, half: str, encoder: SentenceEncoder | None) -> dict[str, float]:
    """Returns the shares of right answers for our rankings and for the plain ones."""
    entries = _read(name, "entries")
    labelled = _read(name, half)
    questions = [row["question"] for row in labelled]
    answers = {
        "plain FTS5": _plain(entries, [_terms(question).split() for question in questions]),
        "FTS5 without stop words": _plain(
            entries, [query_terms(question) for question in questions]
        ),
        "by words": _ours(url, entries, questions, "none"),
    }
    if encoder is not None:
        answers["plain cosine"] = _cosine(entries, questions, encoder)
        answers["by words and meaning"] = _ours(url, entries, questions, encoder)
    figures = {f"{half} questions on {len(entries)} entries": float(len(labelled))}
    for title, top in (("first", 1), ("top five", TOP)):
        for ranking, results in answers.items():
            pairs = zip(labelled, results, strict=True)
            right = sum(row["entry"] in hits[:top] for row, hits in pairs)
            figures[f"{title}, {ranking}, %"] = 100 * right / len(labelled)
    return figures


def read_questions(half: str) -> list[str]:
    """The texts of the labelled questions of the easy set."""
    return [row["question"] for row in _read("easy", half)]


def _read(name: str, part: str) -> list[Any]:
    return [json.loads(line) for line in (SETS[name] / f"{part}.jsonl").read_bytes().splitlines()]


def _cosine(entries: list[Any], questions: list[str], encoder: SentenceEncoder) -> list[list[str]]:
    """The order of the model's own vectors, without a threshold."""
    matrix = np.array([encoder.encode(entry["content"]) for entry in entries])
    orders = (np.argsort(-matrix @ encoder.encode(question, query=True)) for question in questions)
    return [[entries[index]["id"] for index in order[:TOP]] for order in orders]


def _terms(text: str, tags: Sequence[str] = ()) -> str:
    return indexed_terms(MemoryRow("", 0, text, "", "", tags=tuple(tags)))


def _plain(entries: list[Any], questions: list[list[str]]) -> list[list[str]]:
    """FTS5's own order for any of the terms, with the tokenizer and the text of our index."""
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute(
            "CREATE VIRTUAL TABLE t USING fts5(id UNINDEXED, terms, tokenize='porter ascii')"
        )
        rows = [(entry["id"], _terms(entry["content"], entry["tags"])) for entry in entries]
        db.executemany("INSERT INTO t VALUES (?, ?)", rows)
        select = "SELECT id FROM t WHERE t MATCH ? ORDER BY rank LIMIT ?"
        queries = [" OR ".join(f'"{term}"' for term in terms) for terms in questions]
        return [[entry_id for (entry_id,) in db.execute(select, [query, TOP])] for query in queries]


def _ours(
    url: str, entries: list[Any], questions: list[str], embedder: SentenceEncoder | str
) -> list[list[str]]:
    with coordq.connect(url, namespace=f"quality-{coordq.new_id()}") as client:
        memory = client.memory.using(embedder=embedder)
        labels = {
            memory.add(
                entry["content"], entry["type"], entry["importance"], entry["tags"]
            ).id: entry["id"]
            for entry in entries
        }
        memory.embed()
        return [
            [labels[hit.id] for hit in memory.search(question, limit=TOP)] for question in questions
        ]
