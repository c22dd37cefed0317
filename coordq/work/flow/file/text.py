"""Reads the text of a flow file, YAML or JSON, as plain data, and fills in its `${name}`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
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


def check_size(characters: int, path: Path) -> None:
    """Raise InvalidFlow if a flow has too many characters."""
    if characters > file_reader.SIZE_MAX:
        refuse(
            path,
            f"with its parameters, the flow has more than {file_reader.SIZE_MAX:,} characters: "
            "build it in Python",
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


def fill_parameters(data: Any, parameters: Mapping[str, str], path: Path, *, size: int) -> Any:
    """`data` with the values of parameters in place of each `${name}` in its texts, not in keys.

    size: of the file, in characters. Raises InvalidFlow for a parameter
    without a value, and for one that the file does not use.
    """
    used = Counter(_variables(data))
    added = sum(len(parameters.get(name, "")) * uses for name, uses in used.items())
    check_size(size + added, path)
    try:
        filled = _fill(data, parameters)
    except KeyError as error:
        name = error.args[0]
        refuse(path, f"${{{name}}} has no value: add --set {name}=...", parameter=name)
    except ValueError as error:
        refuse(path, str(error))
    for name in parameters:
        if name not in used:
            refuse(path, f"it does not use ${{{name}}}: leave out --set {name}=...")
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
