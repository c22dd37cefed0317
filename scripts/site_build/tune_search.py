"""Adjusts the search index of the built site so that guides come first; `scripts/docs` runs it.

The site's search finds the sections that contain all words of a query, and prefers matches in
titles. It has no setting for synonyms or for the weight of a page.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

INDEX: Final = Path(__file__).resolve().parents[2] / "build" / "site" / "search.json"
FOR_MAINTAINERS: Final = ("internals/decisions", "reference/redis-keys", "source/")
SYNONYMS: Final = {
    "task": "job jobs",
    "tenant": "customers fairness",
    "new code": "versioning changed",
    "10,000 steps": "history size limit",
    "idempoten": "side effects",
    "cron": "periodic multiple",
}
"""A page that has the key is also found by the other words."""


def tuned(sections: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Each guide is also indexed as a whole, and each page of the API only as a whole."""
    pages: dict[str, dict[str, Any]] = {}
    kept = []
    for section in sections:
        path = section["location"].partition("#")[0]
        if path.startswith(FOR_MAINTAINERS):
            continue
        page = pages.setdefault(path, section)
        is_api = path.startswith("reference/api/")
        if page is not section and (is_api or not path.startswith("reference/")):
            page["text"] += f" <p>{section['title']}</p> {'' if is_api else section['text']}"
        if page is section or not is_api:
            kept.append(section)
    for path, page in pages.items():
        if not path.startswith("reference/"):
            others = (words for word, words in SYNONYMS.items() if word in page["text"])
            page["text"] += f" <p>Also: {' '.join(others)}</p>"
    return kept


if __name__ == "__main__":
    index = json.loads(INDEX.read_text())
    INDEX.write_text(json.dumps(index | {"items": tuned(index["items"])}))
