"""The table of task options holds for everything that is derived from it."""

from __future__ import annotations

import json
from dataclasses import fields
from pathlib import Path
from typing import Any, get_args, get_type_hints

import click
import pytest

from coordq import Backoff
from coordq.engine.codes import OPTION
from coordq.errors import InvalidInput
from coordq.interfaces.cli.task_options import enqueue_options, execution_options, to_options
from coordq.interfaces.policy.options import check_options
from coordq.interfaces.policy.tokens import Caller
from coordq.work.flows.file.values import FieldReader, read_data
from coordq.work.tasks.catalog.declared_options import TOO_LATE, with_declared_options
from coordq.work.tasks.catalog.late_declarations import make_declaration
from coordq.work.tasks.options.builtin_names import check_not_reserved
from coordq.work.tasks.options.model import DEFAULTS, make_template, merge_options
from coordq.work.tasks.options.spec import LETTERS, TaskSpec, read_spec, write_spec
from coordq.work.tasks.options.table import (
    NAMES,
    NOT_IN_FLOWS,
    OPTIONS,
    STORED,
    Option,
    TaskOptions,
)
from tests.raising import raises_code

EXAMPLES: dict[str, tuple[Any, str]] = {
    "queue": ("7", "7"),
    "priority": ("high", "high"),
    "delay": (60, "1m"),
    "at": (2_000_000_000, "2000000000"),
    "unique": ("key", "key"),
    "unique_for": (120, "2m"),
    "on_duplicate": ("reject", "reject"),
    "max_attempts": (2, "2"),
    "backoff": (Backoff.sequence([3], jitter="none"), "3s"),
    "timeout": (180, "3m"),
    "expires": (240, "4m"),
    "total_timeout": (300, "5m"),
    "estimate": (360, "6m"),
    "result_ttl": (420, "7m"),
    "role": ("clerk", "clerk"),
    "capabilities": (("smtp",), "smtp"),
    "assignee": ("ada", "ada"),
    "on_full": ("shed", "shed"),
    "on_full_timeout": (480, "8m"),
    "id": ("0" * 22, "0" * 22),
    "headers": ({"team": "post"}, "team=post"),
    "force": (True, ""),
    "limits": (("smtp:eu",), "smtp:eu"),
    "cost": (2.5, "2.5"),
    "tenant": ("acme", "acme"),
    "budget": (500, "500"),
}
"""For each option a value that is not its default, and the same on the command line."""
VALUES = {name: value for name, (value, _) in EXAMPLES.items()}
ALL_STORED = {name: VALUES[name] for name in STORED}


def test_the_table_is_complete() -> None:
    """The columns are given as keywords, whose values no type checker sees."""
    assert set(EXAMPLES) == set(NAMES)
    assert {row.caller for row in OPTIONS.values()} <= set(
        get_args(get_type_hints(Option)["caller"])
    )
    assert {one.field for one in STORED.values()} <= {one.name for one in fields(TaskSpec)}
    assert len(set(LETTERS)) == len(LETTERS)


@pytest.mark.parametrize("name", NAMES)
def test_each_option_is_checked(name: str) -> None:
    """A row without a check would let any value into a record."""
    with pytest.raises(InvalidInput):
        DEFAULTS.merge(**{name: object()})


def test_the_words_of_a_line_keep_their_letters_and_order() -> None:
    """Both are part of the stored format, and the order comes from the class OPTION."""
    line = (
        "7 job p=1 r=clerk+smtp m=2 t=420 x=240000 d=300000 y=180000 g=360000 b=e:1000:2:600000:f "
        "u=DIGEST U=120000 h=%7B%22team%22%3A%22post%22%7D T=acme l=smtp:eu C=2.5 M=500"
    )
    spec = read_spec(line.encode())

    assert write_spec(spec) == line


def test_each_stored_option_is_written_and_read() -> None:
    """A field that `make_template` or `spec.py` forgets would be dropped without a word."""
    template = make_template("job", TaskOptions(**ALL_STORED))
    plain = make_template("job", DEFAULTS).spec

    assert read_spec(template.spec_line.encode()) == template.spec
    for name, stored in STORED.items():
        assert getattr(template.spec, stored.field) != getattr(plain, stored.field), name
        assert name == "queue" or f" {stored.code}=" in template.spec_line


def test_a_late_declaration_has_each_stored_option() -> None:
    """Python and Lua both add declared options to a task that was enqueued without them."""
    declared = {name: value for name, value in ALL_STORED.items() if name not in TOO_LATE}
    wanted = make_template("job", TaskOptions(**declared))
    marked = make_template("job", DEFAULTS, given_options=()).spec
    for_lua = json.loads(make_declaration("job", declared, agent="office").options_json)
    words = [word for word in wanted.spec_line.split()[2:] if word[0] != OPTION.REQUIREMENT]

    assert with_declared_options(marked, declared) == wanted.spec
    assert [f"{letter}={value}" for _, letter, value in for_lua["words"]] == words


@pytest.mark.parametrize("name", NAMES)
def test_each_option_has_a_flag(name: str) -> None:
    """The command line must pass the value on under the option's name, and with its type."""
    command = click.command()(execution_options(enqueue_options(lambda **chosen: chosen)))
    value, text = EXAMPLES[name]
    words = [OPTIONS[name].flag[0].split()[0], *text.split()]

    assert to_options(command.main(words, standalone_mode=False)) == {name: value}


def test_a_flow_file_has_each_option_of_a_node() -> None:
    """Durations are parsed, and a queue named 7 stays text."""
    names = [name for name in NAMES if name not in NOT_IN_FLOWS and name != "backoff"]
    written = {name: VALUES[name] for name in names}
    written |= {name: EXAMPLES[name][1] for name in names if OPTIONS[name].type == "Duration"}
    path = Path("flow.yaml")
    data = read_data(json.dumps(written).replace('"7"', "7"), path)

    assert FieldReader(path).options("job", data, NAMES) == {name: VALUES[name] for name in names}


@pytest.mark.parametrize(
    ("declared", "refused"),
    [
        ({}, "on_full on_full_timeout id force limits cost tenant"),
        (
            {
                **dict.fromkeys(("queue", "unique", "role"), "own"),
                **dict.fromkeys(("delay", "expires", "estimate", "max_attempts", "budget"), 1),
                **dict.fromkeys(("timeout", "total_timeout", "result_ttl"), 1),
                "priority": "low",
                "backoff": Backoff.fixed(1),
                "capabilities": ("own",),
                "headers": {"team": "own"},
            },
            (
                "queue unique unique_for on_duplicate max_attempts backoff timeout total_timeout "
                "result_ttl role capabilities on_full on_full_timeout id headers force limits "
                "cost tenant budget"
            ),
        ),
    ],
)
def test_a_caller_gets_no_more_than_a_task_declares(declared: dict[str, Any], refused: str) -> None:
    """The names are written out, so that one changed word in the table cannot open an option."""
    caller = Caller("ada", can_write=True)
    for name, value in VALUES.items():
        if name in refused.split():
            with raises_code("permission-denied", match=f"'{name}'"):
                check_options(caller, "job", {name: value}, declared)
        else:
            check_options(caller, "job", {name: value}, declared)


@pytest.mark.parametrize(
    ("given", "merged"),
    [
        ({"at": 1}, {"at": 1, "unique": "k", "unique_for": 9}),
        ({"at": 1, "delay": 2}, {"at": 1, "delay": 2, "unique": "k", "unique_for": 9}),
        ({"unique": None}, {"delay": 5, "unique": None}),
        ({"unique": None, "unique_for": 2}, {"delay": 5, "unique": None, "unique_for": 2}),
    ],
    ids=str,
)
def test_a_call_drops_the_declared_options_that_contradict_it(
    given: dict[str, Any], merged: dict[str, Any]
) -> None:
    """Its own contradictions stay, so that the check of the options reports them."""
    assert merge_options({"delay": 5, "unique": "k", "unique_for": 9}, given) == merged


def test_only_names_of_coordq_itself_are_reserved() -> None:
    """A user's task could pose as a node that only waits."""
    check_not_reserved("coordq_job")

    with raises_code("invalid-name", match="coordq's own"):
        check_not_reserved("coordq.approval")


def test_a_declared_none_does_not_replace_the_option_of_a_late_task() -> None:
    """It counts as left out, so the default of a flow or a server stays."""
    spec = make_template("job", DEFAULTS.merge(max_attempts=3), given_options=()).spec

    assert with_declared_options(spec, {"max_attempts": None}).max_attempts == 3
