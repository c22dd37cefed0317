"""A default that a docstring states is the real one."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import testing
from coordq.base import features
from coordq.work.tasks.options.table import TaskOptions

pytestmark = pytest.mark.integration

STATED = re.compile(r"Defaults to `?(-?\d[\d,_]*(?:\.\d+)?|True|False|None|\"[^\"]*\")")
ARGUMENT = re.compile(r"^    (\w+): (.*(?:\n        .*)*)", re.MULTILINE)


def stated_default(text: str) -> list[Any]:
    """The value after "Defaults to", if it is a literal."""
    found = STATED.search(" ".join(text.split()))
    return [ast.literal_eval(found[1].replace(",", ""))] if found else []


def defaults_of(function: Any) -> Iterator[tuple[str, Any, Any]]:
    """Name, stated default and real default. None stands for a default that is chosen later."""
    for name, text in ARGUMENT.findall(inspect.getdoc(function) or ""):
        for stated in stated_default(text):
            parameter = inspect.signature(function).parameters.get(name)
            if parameter and parameter.default is not None:
                yield f"{function.__qualname__}({name})", stated, parameter.default


def test_defaults_of_parameters(client: coordq.Client) -> None:
    """Of all public functions, classes and methods."""
    public = [getattr(module, name) for module in (coordq, testing) for name in module.__all__]
    public += [type(getattr(client, name)) for name in features.CLIENT_ATTRIBUTES]
    methods = [
        method
        for one in filter(inspect.isclass, public)
        for name, method in inspect.getmembers(one, inspect.isroutine)
        if name[0] != "_"
    ]

    found = [
        one for function in filter(callable, public + methods) for one in defaults_of(function)
    ]

    assert len(found) > 50
    assert [one for one in found if one[1] != one[2]] == []


def test_the_default_number_of_attempts(client: coordq.Client) -> None:
    """The option defaults to None, so only a stored task shows the number."""
    source = inspect.getsource(TaskOptions).partition("max_attempts:")[2]

    assert stated_default(source) == [client.tasks.get(client.tasks.enqueue("a").id).max_attempts]


@pytest.mark.parametrize(("written", "real"), [("1,000 tasks", 1000), ("2.5", 2.5), ("3", 30)])
def test_a_wrong_default_is_found(written: str, real: float) -> None:
    """The check itself."""

    def fetch(limit: float = real) -> None: ...

    fetch.__doc__ = f"Fetches.\n\nArgs:\n    limit: How many. Defaults\n        to {written}.\n"
    ((_, stated, default),) = defaults_of(fetch)

    assert (stated == default) is (written != "3")
