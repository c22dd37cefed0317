"""How often a search of the memory has the right entry among its first five results.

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

import coordq
from coordq.coordination.memory.stores.model import MemoryRow
from coordq.coordination.memory.stores.terms import indexed_terms, query_terms
from coordq.fleet.routing.similarity.embedder import Embedder, choose
from coordq.fleet.routing.similarity.sentence_encoder import installed

DATA = Path(__file__).parents[1] / "data" / "memory"
TOP = 5
PLAIN = "plain full text"


def memory_quality(url: str) -> dict[str, float]:
    """Asks the held-out questions; with the default model where [semantic] is installed."""
    return measure(url, "heldout", choose("semantic") if installed() else None)


def measure(url: str, half: str, embedder: Embedder | None) -> dict[str, float]:
    """Returns the shares of right answers for each ranking, and how far ours are ahead."""
    entries, labelled = _read("entries"), _read(half)
    questions = read_questions(half)
    answers = {
        PLAIN: _plain(entries, [_terms(question).split() for question in questions]),
        "plain without stop words": _plain(entries, [query_terms(one) for one in questions]),
        "by words": _ours(url, entries, questions, "none"),
    }
    if embedder is not None:
        answers["with the embedder"] = _ours(url, entries, questions, embedder)

    def percent(name: str, top: int) -> float:
        pairs = zip(labelled, answers[name], strict=True)
        return 100 * sum(one["entry"] in found[:top] for one, found in pairs) / len(labelled)

    figures = {f"memory quality: {half} questions on {len(entries)} entries": float(len(labelled))}
    for title, top in (("top five", TOP), ("first", 1)):
        figures |= {f"memory {title}, {name}, %": percent(name, top) for name in answers}
    for name in list(answers)[2:]:
        figures[f"memory top five, {name} - plain, points"] = percent(name, TOP) - percent(
            PLAIN, TOP
        )
    return figures


def read_questions(half: str) -> list[str]:
    """The texts of the labelled questions."""
    return [one["question"] for one in _read(half)]


def _read(name: str) -> list[Any]:
    return [json.loads(line) for line in (DATA / f"{name}.jsonl").read_bytes().splitlines()]


def _terms(text: str, tags: Sequence[str] = ()) -> str:
    return indexed_terms(MemoryRow("", 0, text, "", "", tags=tuple(tags)))


def _plain(entries: list[Any], questions: list[list[str]]) -> list[list[str]]:
    """FTS5's own order for any of the terms, with the tokenizer and the text of our index."""
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute(
            "CREATE VIRTUAL TABLE t USING fts5(id UNINDEXED, terms, tokenize='porter ascii')"
        )
        rows = [(one["id"], _terms(one["content"], one["tags"])) for one in entries]
        db.executemany("INSERT INTO t VALUES (?, ?)", rows)
        select = "SELECT id FROM t WHERE t MATCH ? ORDER BY rank LIMIT ?"
        queries = [" OR ".join(f'"{term}"' for term in terms) for terms in questions]
        return [[found for (found,) in db.execute(select, [query, TOP])] for query in queries]


def _ours(
    url: str, entries: list[Any], questions: list[str], embedder: Embedder | str
) -> list[list[str]]:
    with coordq.connect(url, namespace=f"quality-{coordq.new_id()}") as client:
        memory = client.memory.using(embedder=embedder)
        labels = {
            memory.add(one["content"], one["type"], one["importance"], one["tags"]).id: one["id"]
            for one in entries
        }
        memory.embed()
        return [[labels[hit.id] for hit in memory.search(one, limit=TOP)] for one in questions]
