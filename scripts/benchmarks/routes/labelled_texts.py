"""Labelled texts: texts with their expected route, to evaluate routers.

The files are YAML, JSON or TOML. They may contain what a file of routes does (see
`routes_file.py`), and

    requests:                   # by route; an inner list is one request in several wordings
      billing:
        - [I was charged twice, You charged me two times]
        - where is my invoice
    hard:                       # the same, but their words suggest another route
      billing: [you keep taking money from my card]
    unmatched: [sing me a song] # texts without a route
    negated: [do not refund it] # the same, because they say what is not wanted
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Any, Final

from benchmarks.routes.routes_file import RoutesFile, file_of, read_table, refuse
from coordq.base.wording import did_you_mean, join_names
from coordq.errors import InvalidInput
from coordq.fleet.routing.model import TEXT_MAX

REQUESTS = "requests"
HARD = "hard"
UNMATCHED = "unmatched"
NEGATED = "negated"
KINDS: Final = (REQUESTS, HARD, UNMATCHED, NEGATED)


@dataclass(frozen=True, slots=True)
class LabelledText:
    """A text with its expected route."""

    text: str
    route: str | None
    """None: no route."""
    kind: str
    """One of `KINDS`."""
    request: int
    """The number of its request; wordings of one request share it."""


@dataclass(frozen=True, slots=True)
class LabelledSet:
    """Labelled texts, and the routes of their file, if any."""

    texts: tuple[LabelledText, ...]
    file: RoutesFile

    def pairs(self) -> Iterator[tuple[str, str, bool]]:
        """All pairs of texts, and whether they belong to the same route."""
        for first, other in combinations(self.texts, 2):
            yield first.text, other.text, first.route == other.route


def read_labelled(path: Path) -> LabelledSet:
    """Read a file of labelled texts.

    Raises InvalidInput (invalid-routes) with the place and what to write.
    """
    data = read_table(path)
    parts = {kind: data.pop(kind, None) for kind in KINDS}
    routes = file_of(data, path, also=KINDS)
    texts: list[LabelledText] = []
    for kind in (REQUESTS, HARD):
        for route, requests in _texts_by_route(path, kind, parts[kind]).items():
            _add(path, texts, kind, str(route), requests)
    for kind in (UNMATCHED, NEGATED):
        _add(path, texts, kind, None, parts[kind] or [])
    if not texts:
        raise refuse(path, REQUESTS, "write texts by route, such as billing: [I was charged twice]")
    return LabelledSet(tuple(texts), routes)


def _add(
    path: Path, texts: list[LabelledText], kind: str, route: str | None, requests: Any
) -> None:
    place = f"{kind}.{route}" if route else kind
    if not isinstance(requests, list):
        raise refuse(path, place, "write a list of texts")
    for request in requests:
        number = texts[-1].request + 1 if texts else 0
        wordings = request if isinstance(request, list) else [request]
        for text in wordings:
            if not isinstance(text, str) or not text.strip() or len(text) > TEXT_MAX:
                raise refuse(path, place, f"{str(text)[:40]!r} cannot be routed: write text")
            texts.append(LabelledText(text, route, kind, number))


def _texts_by_route(path: Path, place: str, value: Any) -> dict[str, Any]:
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise refuse(path, place, "write lists of texts by route")
    return value


def unknown(labelled: LabelledSet, names: set[str]) -> InvalidInput | None:
    """The error when a text belongs to an unknown route; None when none does."""
    for sample in labelled.texts:
        if sample.route is not None and sample.route not in names:
            return InvalidInput(
                f"A text belongs to route {sample.route!r}, which does not exist; there are: "
                f"{join_names(sorted(names), 8) or 'none'}{did_you_mean(sample.route, names)}",
                code="invalid-routes",
                route=sample.route,
            )
    return None
