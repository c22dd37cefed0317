"""The console sessions in the docs of the last release still work on the present code.

Programs must print what those docs show. Logs, tables and messages may have other words, but
their commands must have the exit code that they have in the last release.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.examples.console import Command, Shell, matches, parse, server_for
from tests.servers import Server
from tests.upgrade.releases import COMMITS, LAST_RELEASE
from tests.upgrade.versions import MARKER, PRESENT, changed_copy, check_out, git

pytestmark = pytest.mark.long

EXAMPLES: Final = "docs/examples"
_COORDQ: Final = re.compile(r"(?:\w+=\S+ )*coordq ")
_PRINTS_VALUES: Final = re.compile(r"coordq (?:enqueue|result|worker|metrics) |--json")
_LOG_LINE: Final = re.compile(r"^\d\d:\d\d:\d\d (?:worker|supervisor|fleet) .*\n", re.MULTILINE)


class IncompatibleChange(NamedTuple):
    """An entry of the changelog. Its sessions are not skipped: they take the step that it gives."""

    entry: str
    """Words from the entry."""
    sessions: str
    """A pattern for the paths of the sessions."""
    step: str
    """A command that runs before those sessions, in their folder."""


INCOMPATIBLE_CHANGES: Final = {
    "0.5.0": [
        IncompatibleChange(
            entry="or set `COORDQ_ROUTING_EMBEDDER=lexical`",
            sessions="*.console",  # as for all tests, so that none downloads a model
            step="export COORDQ_ROUTING_EMBEDDER=lexical",
        ),
        IncompatibleChange(
            entry="`bus.recent` also returns an agent's answers",
            sessions="agents/messages.console",
            step="""sed -i~ 's/recent(.*")/& if copy.message.kind != "reply"/' warehouse.py""",
        ),
    ],
}.get(LAST_RELEASE, [])


class Outcome(NamedTuple):
    printed: str
    exit_code: int


def old_sessions() -> list[str]:
    try:
        paths = git("ls-tree", "-r", "--name-only", f"{COMMITS[LAST_RELEASE]}:{EXAMPLES}")
    except OSError, subprocess.CalledProcessError:
        return ["unknown"]  # Its test fails, but the tests of other levels can be collected.
    return [path for path in paths.decode().splitlines() if path.endswith(".console")]


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The package and the examples of the last release."""
    folder = tmp_path_factory.mktemp("old")
    return check_out(LAST_RELEASE, folder, "coordq", "lua", MARKER, EXAMPLES)


def run_session(
    session: Path, version: Path, server: Server, folder: Path, steps: list[str]
) -> list[Outcome]:
    """Runs a session in a copy of its folder, on an empty Redis."""
    server.ask("FLUSHALL")
    with Shell(shutil.copytree(session.parent, folder / "project"), server.url) as shell:
        if version != PRESENT:  # It is installed, and its workers/ would hide the tutorial's.
            shell.run(f"export PYTHONPATH={version}")
        for step in steps:
            shell.run(step)
        commands = parse(session.read_text())
        return [Outcome(shell.run(command.line), shell.exit_code) for command in commands]


def differs_only_in_wording(command: Command, outcome: Outcome) -> bool:
    if _COORDQ.match(command.line):
        is_for_people = outcome.exit_code != 0 or not _PRINTS_VALUES.search(command.line)
        if is_for_people:
            return "Traceback" not in outcome.printed or "Traceback" in command.output
    return matches(_LOG_LINE.sub("", command.output), _LOG_LINE.sub("", outcome.printed))


def check_session(name: str, old: Path, new: Path, server: Server, folder: Path) -> None:
    session = old / EXAMPLES / name
    steps = [change.step for change in INCOMPATIBLE_CHANGES if session.match(change.sessions)]
    outcomes = run_session(session, new, server, folder / "new", steps)

    old_outcomes: list[Outcome] = []
    for index, command in enumerate(parse(session.read_text())):
        outcome = outcomes[index]
        if matches(command.output, outcome.printed):
            continue
        report = f"$ {command.line}\n{outcome.printed}\nexpected:\n{command.output}"
        assert differs_only_in_wording(command, outcome), report
        # Sessions do not show exit codes, so the last release has to run too.
        old_outcomes = old_outcomes or run_session(session, old, server, folder / "old", [])
        assert outcome.exit_code == old_outcomes[index].exit_code, report


@pytest.mark.parametrize("name", old_sessions())
def test_old_session(
    name: str, old: Path, redis_server: Server, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """Fix the code if it fails, or list the change in the changelog and in this file."""
    server = server_for((old / EXAMPLES / name).read_text(), redis_server, request)

    check_session(name, old, PRESENT, server, tmp_path)


def test_each_exception_is_in_the_changelog() -> None:
    changelog = (PRESENT / "CHANGELOG.md").read_text()
    newer_sections = changelog.partition(f"\n## {LAST_RELEASE} ")[0]

    for change in INCOMPATIBLE_CHANGES:
        assert change.entry in " ".join(newer_sections.split())


def test_a_renamed_command_is_caught(old: Path, redis_server: Server, tmp_path: Path) -> None:
    """The check itself: only the exit code shows that this is more than other wording."""
    planted = changed_copy(tmp_path / "planted", '"why"', '"explain"')

    with pytest.raises(AssertionError, match=r"\$ coordq why"):
        check_session("guides/why.console", old, planted, redis_server, tmp_path)
