"""The examples of the documentation print what their pages show.

`REWRITE=1` records the output of each command that prints something else.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from tests.examples.console import Shell, matches, parse, server_for
from tests.pages import DOCS
from tests.servers import Server

pytestmark = pytest.mark.integration

EXAMPLES = DOCS / "examples"


def name_of(session: Path) -> str:
    return str(session.relative_to(EXAMPLES).with_suffix(""))


SESSIONS = [
    pytest.param(session, marks=() if session.parent.name == "tutorial" else pytest.mark.long)
    for session in sorted(EXAMPLES.rglob("*.console"))
]


@pytest.mark.parametrize("session", SESSIONS, ids=name_of)
def test_session(
    session: Path, redis_server: Server, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """It runs in a copy of its folder, on an empty Redis."""
    text = session.read_text()
    redis_server = server_for(text, redis_server, request)
    redis_server.ask("FLUSHALL")
    recorded = text.partition("$ ")[0]

    with Shell(shutil.copytree(session.parent, tmp_path / "project"), redis_server.url) as shell:
        for line, expected in parse(text):
            printed = shell.run(line)
            is_right = matches(expected, printed)
            recorded += f"$ {line}\n{expected if is_right else printed}"
            assert is_right or os.environ.get("REWRITE"), (
                f"$ {line}\n{printed}\nexpected:\n{expected}\n{shell.background_output()}"
            )

    if recorded != text:
        session.write_text(recorded)


@pytest.mark.parametrize(
    ("printed", "is_right"),
    [
        ("task 1karm21d500b9roj7alf99  took 1.5 s\nmore\n3 done\n", True),
        ("task 1karm21d500b9roj7alf99 took 1.5 s\n4 done\n", False),
        ("task 1karm21d500b9roj7alf99 took 1.5 s\n3 done\nTraceback\n", False),
        ("", False),
    ],
)
def test_only_ids_and_times_may_differ(printed: str, *, is_right: bool) -> None:
    """The check itself."""
    assert matches("task 1karm21d500b9roj7alf00 took 20ms\n...\n3 done\n", printed) is is_right
