"""Reads a file with the routes that an evaluation measures.

    embedder: lexical           # or semantic; all keys but `routes` are optional
    threshold: 0.25
    fallback: desk
    routes:
      billing:                  # an agent, a topic, a task
        - invoices, payments and refunds
        - a customer was charged twice
      legal: {texts: [review a contract], threshold: 0.4}

The suffix of its name decides between YAML, JSON and TOML.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from coordq.base.file_reader import as_text, parse, read_text, unknown_key
from coordq.base.names import check_name
from coordq.errors import CoordqError, InvalidInput
from coordq.fleet.routing.model import Route, check_threshold, checked
from coordq.fleet.routing.similarity.embedder import NAMES

_KEYS: Final = ("routes", "threshold", "fallback", "embedder")


@dataclass(frozen=True, slots=True)
class RoutesFile:
    """The content of a file; missing values are None."""

    routes: Mapping[str, Route] = field(default_factory=dict)
    threshold: float | None = None
    fallback: str | None = None
    embedder: str | None = None


def read_routes(path: Path) -> RoutesFile:
    """Read the routes of a file.

    Raises InvalidInput (invalid-routes) with the place and what to write.
    """
    parsed = file_of(read_table(path), path)
    if not parsed.routes:
        raise refuse(path, "routes", "write at least one route, with texts that describe it")
    return parsed


def file_of(data: Mapping[str, Any], path: Path, also: Iterable[str] = ()) -> RoutesFile:
    """Validate the data of a file. `also` names other allowed keys."""
    known = (*_KEYS, *also)
    for key in data:
        if key not in known:
            raise refuse(path, "", unknown_key(str(key), known))
    embedder = data.get("embedder")
    if (
        embedder is not None
        and embedder not in NAMES
        and not (isinstance(embedder, str) and "/" in embedder)
    ):
        raise refuse(path, "embedder", f"write {' or '.join(NAMES)}, or name a fastembed model")
    try:
        return RoutesFile(
            routes=checked(data.get("routes") or {}),
            threshold=None if data.get("threshold") is None else check_threshold(data["threshold"]),
            fallback=None
            if data.get("fallback") is None
            else check_name("route", data["fallback"]),
            embedder=embedder,
        )
    except CoordqError as error:
        raise InvalidInput(f"{path}: {error}", code="invalid-routes", file=str(path)) from error


def read_table(path: Path) -> dict[str, Any]:
    """Read a file as plain data. Raises InvalidInput (invalid-routes)."""
    try:
        data = as_text(parse(read_text(path), path.suffix), except_keys={"threshold"})
    except ValueError as error:
        raise refuse(path, "", str(error)) from error
    if not isinstance(data, dict):
        raise refuse(path, "", "write keys with values, such as routes: {billing: [invoices]}")
    return data


def refuse(path: Path, place: str, problem: str) -> InvalidInput:
    """The error for a place in a file."""
    where = f"{path}: {place}" if place else str(path)
    return InvalidInput(f"{where}: {problem}.", code="invalid-routes", file=str(path), place=place)
