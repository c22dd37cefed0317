"""Reads the text of a flow file, YAML or JSON, as plain data, and fills in its `${name}`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NoReturn

from coordq import file_reader
from coordq.config_file import substitute, variables_in
from coordq.errors import InvalidFlow

DEPTH_MAX: Final = 50


def refuse(path: Path, why: str, **facts: Any) -> NoReturn:
    """Raise InvalidFlow about a file."""
    raise InvalidFlow(f"{path}: {why}.", file=str(path), **facts)


def read_text(path: Path) -> str:
    """The text of a file. Raises InvalidFlow."""
    try:
        return file_reader.read_text(path)
    except ValueError as error:
        refuse(path, str(error))


class SizeBudget:
    """Limits the characters of all files of one flow, with their parameters filled in."""

    def __init__(self) -> None:
        self._left = file_reader.SIZE_MAX

    def spend(self, characters: int, path: Path) -> None:
        """Count characters of the file at `path`. Raises InvalidFlow above the limit."""
        self._left -= characters
        if self._left < 0:
            refuse(
                path,
                "with its parameters and included files, the flow has more than "
                f"{file_reader.SIZE_MAX:,} characters: build it in Python",
            )


def read_data(text: str, path: Path) -> dict[str, Any]:
    """Parse JSON if the file is named `.json`, else YAML. Raises InvalidFlow."""
    try:
        data = file_reader.parse(text, ".json" if path.suffix.lower() == ".json" else ".yaml")
    except ValueError as error:
        refuse(path, str(error))
    if not isinstance(data, dict):
        refuse(path, "it is not a mapping: begin with `name:` and `tasks:`")
    return data


def fill_parameters(
    data: Any,
    parameters: Mapping[str, str],
    path: Path,
    *,
    budget: SizeBudget,
    hint: Callable[[str], str],
) -> Any:
    """`data` with the values of parameters in place of each `${name}` in its texts, not in keys.

    hint: how to set a parameter, for error messages. Raises InvalidFlow for a parameter
    without a value, and for one that the file does not use.
    """
    used = Counter(_variables(data))
    budget.spend(sum(len(parameters.get(name, "")) * uses for name, uses in used.items()), path)
    try:
        filled = _fill(data, parameters)
    except KeyError as error:
        name = error.args[0]
        refuse(path, f"${{{name}}} has no value: add {hint(name)}", parameter=name)
    except ValueError as error:
        refuse(path, str(error))
    for name in parameters:
        if name not in used:
            refuse(path, f"it does not use ${{{name}}}: leave out {hint(name)}")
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
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return [name for item in items for name in _variables(item)]
