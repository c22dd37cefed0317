"""Tests of `coordq consensus advise`."""

from __future__ import annotations

import re
import shlex

import click
import pytest

from coordq.coordination.consensus.store_url import parse_store_url
from coordq.interfaces.cli.root import cli
from tests.fixtures.commands import Shell


def test_advice_has_strategy_sizes_and_reasons(shell: Shell) -> None:
    """It also says what the strategy does not guarantee."""
    said = shell(*shlex.split("consensus advise --agents 40 --faults crash --consistency strong"))

    assert said.exit_code == 0
    for line in ("strategy\thybrid", "rule\tlarge", "voters\t5", "quorum\t3"):
        assert line in said.stdout.splitlines()
    assert "reasons:\n  - beyond 30 agents" in said.stdout
    assert "not guaranteed:\n  - An agent that lies" in said.stdout
    assert "\n  coordq consensus status" in said.stdout


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("--agents 10 --faults byzantine --tolerate 2", "tolerates\t2 false or missing judges"),
        ("--agents 500", "groups\t32 of up to 16 agents, 5 voters, shared or their own"),
        ("--agents 2", "strategy\tnone needed"),
        ("--agents 9 --one-machine", "strategy\tnone needed"),
        ("--agents 9 --fixed-sequence", "strategy\tnone needed"),
        ("--agents 9 --static-group", "strategy\tnone needed"),
        ("--agents 64 --consistency eventual", "tolerates\t63 crashed members"),
    ],
)
def test_sizes_are_printed(shell: Shell, words: str, line: str) -> None:
    """Each has its own line."""
    assert line in shell("consensus", "advise", *shlex.split(words)).stdout.splitlines()


def parse(words: list[str]) -> click.Context:
    """Lets the command read its arguments, without running it. Raises what is wrong with them."""
    command: click.Command | None = cli
    while isinstance(command, click.Group):
        command, words = command.get_command(click.Context(cli), words[0]), words[1:]
    assert command is not None
    return command.make_context(command.name, words)


@pytest.mark.parametrize(
    "needs",
    ["2", "5", "40", "500", "12 --independent", "64 --consistency eventual",
     "4 --faults byzantine", "99 --faults byzantine"],
)  # fmt: skip
def test_the_printed_commands_exist(shell: Shell, needs: str) -> None:
    """Each is parsed by the command itself, and each address names as many voters as advised."""
    advice = shell.json("consensus", "advise", "--agents", *needs.split())
    text = "\n".join(advice["setup"])
    commands = re.findall(r"(?:^|\$\()coordq ([^)>|\n]+)", text, re.MULTILINE)

    assert commands
    for command in commands:
        parse(shlex.split(command, comments=True))
    for url in re.findall(r'etcd://[^\s"]+', text):
        assert len(parse_store_url(url).addresses) == advice["voters"]


def test_advice_as_json(shell: Shell) -> None:
    """The fields have the same values."""
    said = shell.json("consensus", "advise", "--agents", "7", "--faults", "byzantine")

    assert (said["strategy"], said["voters"], said["quorum"], said["tolerates"]) == (
        "byzantine", 7, 5, 2,
    )  # fmt: skip
    assert said["limitations"]


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ("--agents 3 --faults byzantine", "Possible: 4 agents, of which one may lie"),
        ("--agents 9 --on-partition available", "only the side with a majority decides"),
        ("--agents 5 --one-machine --tolerate 1", "fail together"),
        ("--agents 0", "whole number from 1"),
        ("--agents many", "many"),
        ("--agents 5 --faults lies", "lies"),
        ("", "--agents"),
    ],
)
def test_impossible_requirements_are_refused(shell: Shell, words: str, says: str) -> None:
    """The exit code is 2, and Redis is not used."""
    result = shell("consensus", "advise", *shlex.split(words), COORDQ_URL="redis://127.0.0.1:1")

    assert result.exit_code == 2
    assert says in result.stderr
    assert "Traceback" not in result.stderr
