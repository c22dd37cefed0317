"""public_api.txt lists what users may rely on, so that a reviewer sees each change to it.

After a change that you intend, run this file with REWRITE=1:

    REWRITE=1 ./scripts/test --level all tests/lint/test_public_api.py
"""

from __future__ import annotations

import difflib
import inspect
import os
import pkgutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, is_typeddict

import click

import coordq
import coordq.testing
from coordq import errors
from coordq.base.settings import SETTINGS
from coordq.interfaces.cli.click_base import all_commands
from coordq.interfaces.cli.global_options import OPTIONS
from coordq.interfaces.cli.root import cli
from coordq.work.tasks.events.model import EVENTS
from generators.public_names import HIDDEN_MEMBER, api_pages

LIST = Path(__file__).with_name("public_api.txt")


class Default(str):
    """A default in a signature. Only simple values are shown, since others have no stable text."""

    __slots__ = ()

    def __repr__(self) -> str:
        return self


def parameters(function: Any) -> str:
    """Returns the parameters of a function with their defaults, but without hints."""

    def plain(parameter: inspect.Parameter) -> inspect.Parameter:
        default = parameter.default
        is_simple = default is None or type(default) in {bool, int, float, str}
        if default is not parameter.empty and not is_simple:
            default = Default("...")
        return parameter.replace(annotation=parameter.empty, default=default)

    found = inspect.signature(function).parameters.values()
    return str(inspect.Signature([plain(one) for one in found if one.name != "self"]))


def is_public(member: str) -> bool:
    """Returns whether the list has a member. It leaves out special methods."""
    return not member.startswith("_") and not HIDDEN_MEMBER.match(member)


def members_of(kind: type) -> set[str]:
    """Returns the public members that coordq gives a class."""
    ours = [base for base in kind.__mro__ if base.__module__.startswith("coordq")]
    members = {one for base in ours for one in [*vars(base), *inspect.get_annotations(base)]}
    return {member for member in members if is_public(member)}


def member_line(kind: type, member: str) -> str:
    """Returns the name of a member, with its parameters if it is a method."""
    found = getattr(kind, member, None)
    is_method = inspect.isfunction(found) or inspect.ismethod(found)
    return member + (parameters(found) if is_method else "")


def describe(name: str, value: Any, public: Mapping[Any, str]) -> Iterator[str]:
    """Yields a line for a name, and one for each member that no public base class has listed."""
    if not inspect.isclass(value) or value.__name__.startswith("Async"):
        # tests/client/test_parity.py compares the async classes with the sync ones.
        yield name + (parameters(value) if inspect.isfunction(value) else "")
        return
    if public[value] != name:
        yield f"{name} is {public[value]}"
        return
    if is_typeddict(value):
        yield f"{name}({', '.join(sorted(value.__annotations__))})"
        return
    lines = {member_line(value, member) for member in members_of(value)}
    base = next((one for one in value.__mro__[1:] if one in public), None)
    if base is None:
        yield name
    else:
        yield f"{name} extends {public[base]}"
        lines -= {member_line(base, member) for member in members_of(base)}
    yield from (f"{name}.{line}" for line in lines)
    if name in {"coordq.Agent", "coordq.Backoff", "coordq.Batch", "coordq.Flow"}:
        yield name + parameters(value.__init__)


def python_names() -> Iterator[str]:
    """The exported names, and what else the reference shows."""
    named = {
        f"{module.__name__}.{name}": getattr(module, name)
        for module in (coordq, coordq.testing)
        for name in module.__all__
    }
    entries = [entry for page in api_pages().values() for entry in page.entries]
    for entry in entries:
        if not entry.path and entry.definition.path.startswith("coordq."):
            named[entry.definition.name] = pkgutil.resolve_name(entry.definition.path)
    # A class with two names is described under the first one.
    public = {value: name for name, value in reversed(named.items()) if inspect.isclass(value)}
    for name, value in named.items():
        yield from describe(name, value, public)
    for entry in entries:
        is_of_a_package = entry.path.startswith(("coordq.integrations.", "coordq.interfaces."))
        if is_of_a_package and not entry.definition.is_module:
            yield entry.path


def error_codes(kind: type[errors.CoordqError]) -> Iterator[str]:
    for code in (kind.code, *errors.CODES.get(kind, {})):
        yield f"error {kind.__name__} {code}"
    for child in kind.__subclasses__():
        if child.__module__ == errors.__name__:
            yield from error_codes(child)


def command_line() -> Iterator[str]:
    for option in OPTIONS:
        yield f"command coordq {' '.join(option.opts)}"
    for words, command in all_commands(cli):
        if isinstance(command, click.Group):
            continue
        path = f"coordq {words}"
        yield f"command {path}"
        for own in command.params:
            if isinstance(own, click.Option) and own not in OPTIONS:
                yield f"command {path} {' '.join([*own.opts, *own.secondary_opts])}"


def test_the_list_of_the_public_api_is_up_to_date() -> None:
    """A line that is removed or changed may break an application, and belongs in the changelog."""
    settings = (f"setting COORDQ_{name}" for name in SETTINGS)
    events = (f"event {kind}" for kind in EVENTS)
    found = sorted(
        {*python_names(), *error_codes(errors.CoordqError), *command_line(), *settings, *events}
    )
    if os.environ.get("REWRITE"):
        LIST.write_text("\n".join(found) + "\n")

    changes = difflib.unified_diff(LIST.read_text().splitlines(), found, n=0, lineterm="")

    assert "\n".join(changes) == "", __doc__
