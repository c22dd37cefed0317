"""Builds the error messages for arguments that do not match a task's type hints."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from coordq.base.masking import ALL_NAMES, find_secrets, is_secret_name, mask_texts, secret_texts
from coordq.errors import InvalidArguments
from coordq.work.values.type_codec import short_repr

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails


def explain_problems(
    task: str,
    parameters: Collection[str],
    problems: Sequence[ErrorDetails],
    secret_names: Collection[str],
) -> InvalidArguments:
    """Converts pydantic's validation errors to an InvalidArguments that describes one of them."""
    # Report an unknown argument first. A misspelled name causes both an "unknown" and a "missing"
    # error, and only the "unknown" error shows the typo.
    first = next(filter(_is_unknown_argument, problems), problems[0])
    more = len(problems) - 1
    path = ".".join(str(part) for part in first["loc"])
    name = str(first["loc"][0]) if first["loc"] else ""
    problem = _describe(first, parameters, secret_names)
    if more:
        problem += f" (and {more} more problem{'s' if more > 1 else ''})"
    return invalid_argument(task, name, problem, path=path)


def _is_unknown_argument(error: ErrorDetails) -> bool:
    return len(error["loc"]) == 1 and error["type"] == "extra_forbidden"


def _describe(error: ErrorDetails, parameters: Iterable[str], secret_names: Collection[str]) -> str:
    nested = len(error["loc"]) > 1
    if not nested and error["type"] == "missing":
        return "it is required, but was not given"
    if _is_unknown_argument(error):
        return no_such_parameter(parameters)
    if not nested and error["type"] == "json_invalid":
        return error["msg"]
    given = error["input"]
    is_secret = any(is_secret_name(part, secret_names) for part in error["loc"])
    # Leave the invalid value out of the message if it may be a secret. In a task that takes
    # secrets, any value may be one, since the caller may have mixed up the arguments.
    if is_secret or secret_names or any(find_secrets(given)):
        secrets = secret_texts({"input": given}, [ALL_NAMES] if is_secret else secret_names)
        return str(mask_texts(error["msg"], secrets))  # a validator may quote its input
    return f"{error['msg']}, but it is {short_repr(given)}"


def no_such_parameter(parameters: Iterable[str]) -> str:
    """Describes an argument that is not one of `parameters`."""
    return f"there is no such parameter. It takes: {', '.join(parameters) or 'none'}"


def invalid_argument(task: str, name: str, problem: str, *, path: str = "") -> InvalidArguments:
    """Returns the error for one argument, or for all of them if `name` is empty."""
    shown = short_repr(path or name)
    where = f"argument {shown}" if shown != "''" else "arguments"
    return InvalidArguments(
        f"task {task!r}, {where}: {problem}.", task=task, parameter=name, problem=problem
    )
