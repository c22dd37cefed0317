"""Every command that a message, a help text or a page tells people to run exists."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from coordq.interfaces.cli.click_base import all_commands
from coordq.interfaces.cli.root import cli

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
FILES = (
    "*.md",
    "*.yml",
    *(f"{folder}/**/*.md" for folder in ("coordq", "docs", "lua", "scripts", "tests", "workers")),
    *(f"{folder}/**/*.py" for folder in ("coordq", "docs", "workers")),
    "docs/**/*.console",
    "lua/**/*.lua",
    "scripts/deploy/**/*.*",
)
COMMANDS: dict[str, click.Command] = {"": cli, **dict(all_commands(cli))}
MENTION = re.compile(
    r"`coordq\s([^`]+)`"  # in a sentence
    r"|(?:^  +|^\$ |\$\(|/bin/|(?:Run|See|Try|them): )coordq ([^\n#|)]+)",  # in an example or hint
    re.MULTILINE,
)


def texts(path: Path) -> Iterator[str]:
    """The strings of a Python file, or the text of another one with its shell blocks indented."""
    text = path.read_text()
    if path.suffix != ".py":
        yield re.sub(r"(?s)```sh\n.*?```", lambda block: block[0].replace("\n", "\n  "), text)
        return
    parts: set[ast.AST] = set()
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.JoinedStr):
            parts.update(node.values)
            yield "".join(
                str(one.value) if isinstance(one, ast.Constant) else "VALUE" for one in node.values
            )
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in parts:
            yield node.value


def exists(words: str) -> bool:
    """Whether the words name a command, and only long options that it has."""
    path, rest = "", words.split()
    while (
        isinstance(COMMANDS[path], click.Group)
        and rest
        and re.fullmatch(r"[a-z][a-z0-9-]*", rest[0])
    ):
        path = f"{path} {rest.pop(0)}".strip()
        if path not in COMMANDS:
            return False
    command = COMMANDS[path]
    known = {"--help", *(flag for one in command.params for flag in one.opts + one.secondary_opts)}
    return known.issuperset(re.findall(r"(?<!\S)--[a-z][a-z-]*", words))


def test_every_named_command_exists() -> None:
    """Advice that ends in "There is no command" is worse than none."""
    named = {
        (str(path.relative_to(ROOT)), found[1] or found[2])
        for pattern in FILES
        for path in ROOT.glob(pattern)
        for text in texts(path)
        for found in MENTION.finditer(text)
    }

    assert len(named) > 300
    assert sorted(one for one in named if not exists(one[1])) == []


@pytest.mark.parametrize("words", ["logs ID", "queue limit rm x", "task logs ID --tail"])
def test_a_wrong_command_is_found(words: str) -> None:
    """The check itself looks at every level, and at the options."""
    assert not exists(words)
