"""Reads a flow file, YAML or JSON, as plain data, fills in its parameters and checks its values."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NoReturn

from coordq.base import file_reader
from coordq.base.file_reader import (
    as_text,
    as_value,
    read_duration,
    substitute,
    unknown_key,
    variables_in,
)
from coordq.errors import CoordqError, InvalidFlow
from coordq.work.flows.flow import as_list
from coordq.work.tasks.options.table import DURATION_OPTIONS, NAMES, NOT_IN_FLOWS, OPTIONS

_DURATIONS: Final = DURATION_OPTIONS - NOT_IN_FLOWS.keys()
_TEXT_OPTIONS: Final = {
    name for name, row in OPTIONS.items() if "str" in row.type and not row.choices
} - NOT_IN_FLOWS.keys()
"""The options whose values stay strings, even if they look like numbers."""

DEPTH_MAX: Final = 50


class FieldReader:
    """Validates the values of one file. Each error names the file and the value's location."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def check_choice(self, place: str, value: Any, choices: Iterable[str]) -> None:
        """Raises InvalidFlow unless `value` is None or one of `choices`."""
        if value is not None and value not in choices:
            self.refuse(place, f"write one of {', '.join(choices)}")

    def check_keys(self, place: str, table: Mapping[str, Any], known: Iterable[str]) -> None:
        """Raises InvalidFlow if `table` contains a key that is not in `known`."""
        for key in table:
            if key not in known:
                self.refuse(place, unknown_key(key, known))

    def options(self, place: str, task: Mapping[str, Any], known: Iterable[str]) -> dict[str, Any]:
        """Returns the options of a task, as `enqueue` takes them.

        Args:
            known: All keys that the task's mapping may contain.
        """
        self.check_keys(place, task, known)
        parsed: dict[str, Any] = {}
        for name in NAMES:
            value = as_text(task.get(name)) if name in _TEXT_OPTIONS else as_value(task.get(name))
            if value is None:
                continue
            if name in _DURATIONS:
                value = self.duration(f"{place}.{name}", value)
            elif name == "backoff":
                value = self._backoff(f"{place}.{name}", value)
            parsed[name] = tuple(value) if isinstance(value, list) else value
        return parsed

    def _backoff(self, place: str, value: Any) -> Any:
        from coordq.work.tasks.options.backoff import Backoff

        with self.errors_at(place):
            return Backoff.sequence([self.duration(place, delay) for delay in as_list(value)])

    def duration(self, place: str, value: Any) -> float:
        """Parses a duration, such as 90 or "5m", into seconds."""
        seconds = read_duration(as_value(value))
        if seconds is None:
            self.refuse(place, 'write a length of time, such as 90, "90s" or "5m"')
        return seconds

    def mapping(self, place: str, value: Any) -> dict[str, Any]:
        """Returns `value` if it is a mapping."""
        if not isinstance(value, dict):
            self.refuse(place, f"write a mapping, not {as_value(value)!r:.40}")
        return value

    @contextmanager
    def errors_at(self, place: str) -> Iterator[None]:
        """Prefixes errors with the file name and `place`, the value's location in the file.

        An error that already names a file is left unchanged.
        """
        try:
            yield
        except CoordqError as error:
            if "file" in error.facts:
                raise
            where = ": ".join(filter(None, (str(self.path), place)))
            facts = {**error.facts, "file": str(self.path)}
            raise type(error)(f"{where}: {error.message}", code=error.code, **facts) from error

    def refuse(self, place: str, why: str) -> NoReturn:
        """Raises InvalidFlow about a place in the file."""
        refuse(self.path, f"{place}: {why}" if place else why, place=place)


def refuse(path: Path, why: str, **facts: Any) -> NoReturn:
    """Raises InvalidFlow about a file."""
    raise InvalidFlow(f"{path}: {why}.", file=str(path), **facts)


def read_text(path: Path) -> str:
    """Returns the text of a file. Raises InvalidFlow."""
    try:
        return file_reader.read_text(path)
    except ValueError as error:
        refuse(path, str(error))


def read_data(text: str, path: Path) -> dict[str, Any]:
    """Parses JSON if the file is named `.json`, else YAML. Raises InvalidFlow."""
    try:
        data = file_reader.parse(text, ".json" if path.suffix.lower() == ".json" else ".yaml")
    except ValueError as error:
        refuse(path, str(error))
    if not isinstance(data, dict):
        refuse(path, "it is not a mapping: begin with `name:` and `tasks:`")
    return data


def fill_parameters(data: Any, parameters: Mapping[str, str], path: Path, *, size: int) -> Any:
    """Replaces each `${name}` in the string values of `data`. Mapping keys are left alone.

    Raises InvalidFlow for a parameter without a value, and for one that the file does not use.

    Args:
        size: The size of the file, in characters.
    """
    used = Counter(_variables(data))
    added = sum(len(parameters.get(name, "")) * uses for name, uses in used.items())
    if size + added > file_reader.SIZE_MAX:
        refuse(
            path,
            f"with its parameters, the flow has more than {file_reader.SIZE_MAX:,} characters: "
            "build it in Python",
        )
    try:
        filled = _fill(data, parameters)
    except KeyError as error:
        name = error.args[0]
        refuse(path, f"${{{name}}} has no value: add --set {name}=...", parameter=name)
    except ValueError as error:
        refuse(path, str(error))
    for name in parameters:
        if name not in used:
            refuse(
                path, f"it does not use ${{{name}}}: leave out --set {name}=..., and any default"
            )
    return filled


def _fill(value: Any, parameters: Mapping[str, str], depth: int = 0) -> Any:
    if depth > DEPTH_MAX:
        raise ValueError(f"it is nested more than {DEPTH_MAX} levels deep")
    if isinstance(value, dict):
        return {key: _fill(item, parameters, depth + 1) for key, item in value.items()}
    if isinstance(value, list):
        return [_fill(item, parameters, depth + 1) for item in value]
    return substitute(value, parameters) if isinstance(value, str) and "$" in value else value


def _variables(value: Any) -> list[str]:
    if isinstance(value, str):
        return variables_in(value)
    if not isinstance(value, dict | list):
        return []
    items = value.values() if isinstance(value, dict) else value
    return [name for item in items for name in _variables(item)]
