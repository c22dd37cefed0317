"""Checks the values of a flow file."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NoReturn

from coordq.config_file import read_duration, unknown_key
from coordq.errors import CoordqError
from coordq.file_reader import as_text, as_value
from coordq.work.flow.file.text import refuse as refuse_file
from coordq.work.flow.flow_base import as_list
from coordq.work.options import NAMES

DURATIONS: Final = ("delay", "timeout", "expires", "total_timeout", "estimate", "result_ttl")
"""Options whose values are durations."""
_TEXT_OPTIONS: Final = ("queue", "role", "capabilities", "headers", "limits", "tenant")


class FieldReader:
    """Reads the values of one file. All errors name the file and the place in it."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def check_choice(self, place: str, value: Any, choices: Iterable[str]) -> None:
        """Refuse `value` unless it is one of `choices`, or None."""
        if value is not None and value not in choices:
            self.refuse(place, f"write one of {', '.join(choices)}")

    def check_keys(self, place: str, table: Mapping[str, Any], known: Iterable[str]) -> None:
        """Refuse keys that are not known."""
        for key in table:
            if key not in known:
                self.refuse(place, unknown_key(key, known))

    def options(self, place: str, task: Mapping[str, Any], known: Iterable[str]) -> dict[str, Any]:
        """The options of a task, as `enqueue` takes them. known: all keys that it may have."""
        self.check_keys(place, task, known)
        found: dict[str, Any] = {}
        for name in NAMES:
            value = as_text(task.get(name)) if name in _TEXT_OPTIONS else as_value(task.get(name))
            if value is None:
                continue
            if name in DURATIONS:
                value = self.duration(f"{place}.{name}", value)
            elif name == "backoff":
                value = self._backoff(f"{place}.{name}", value)
            found[name] = tuple(value) if isinstance(value, list) else value
        return found

    def _backoff(self, place: str, value: Any) -> Any:
        from coordq.work.handlers.backoff import Backoff

        with self.errors_at(place):
            return Backoff.steps([self.duration(place, one) for one in as_list(value)])

    def duration(self, place: str, value: Any) -> float:
        """`value` as seconds."""
        seconds = read_duration(as_value(value))
        if seconds is None:
            self.refuse(place, 'write a length of time, such as 90, "90s" or "5m"')
        return seconds

    def mapping(self, place: str, value: Any) -> dict[str, Any]:
        """Return `value` if it is a mapping."""
        if not isinstance(value, dict):
            self.refuse(place, f"write a mapping, not {as_value(value)!r:.40}")
        return value

    def sequence(self, place: str, value: Any) -> list[Any]:
        """Return `value` if it is a list."""
        if not isinstance(value, list):
            self.refuse(place, f"write a list, not {as_value(value)!r:.40}")
        return value

    @contextmanager
    def errors_at(self, place: str) -> Iterator[None]:
        """Add the file and a place in it to errors that do not name a file."""
        try:
            yield
        except CoordqError as error:
            if "file" in error.facts:
                raise
            where = ": ".join(filter(None, (str(self.path), place)))
            facts = {**error.facts, "file": str(self.path)}
            raise type(error)(f"{where}: {error.message}", code=error.code, **facts) from error

    def refuse(self, place: str, why: str) -> NoReturn:
        """Raise InvalidFlow about a place in the file."""
        refuse_file(self.path, f"{place}: {why}" if place else why, place=place)
