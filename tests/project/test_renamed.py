"""scripts/renamed.tsv turns a program with the old names into one that works."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

TABLE = Path(__file__).resolve().parents[2] / "scripts" / "renamed.tsv"
Rows = list[tuple[re.Pattern[str], str]]

OLD_PROGRAM = """
import sys
import coordq
from coordq.fleet import election
from coordq.fleet.election import (
    Candidate,
    inaugurate as announce,
)

with coordq.connect(sys.argv[1], patience=30) as client:
    client.work.enqueue("greet", {})
    client.work.limit("default", high=7)
    answer = client.engine.run(election.campaign(Candidate("ada"), floor=1))
    client.engine.run(announce(0, answer.leader.epoch))
    print(len(client.work.ls()), client.work.queue("default").high, answer.leads)
"""

UNRELATED_PROGRAM = """
class Room:
    def __init__(self):
        self.people = {"strikes": 1}

print(Room().people["strikes"], asyncio.gather(), session.say("news.other"), ["ls", "dead"])
"""


def lines() -> list[str]:
    """The lines that are read as rows: a comment with a tab in it would be one."""
    text = TABLE.read_text(encoding="utf-8")
    return [line for line in text.splitlines() if "\t" in line or line[:1] not in ("", "#")]


@pytest.fixture(scope="module")
def rows() -> Rows:
    """The table, compiled."""
    return [(re.compile(old), new) for old, new in (line.split("\t") for line in lines())]


def translate(rows: Rows, program: str) -> str:
    """The program with the new names."""
    for old, new in rows:
        program = old.sub(new, program)
    return program


def test_each_row_has_two_columns() -> None:
    """The runner of the cases would ignore a row with one column, and a third column."""
    assert [line for line in lines() if not re.fullmatch(r"[^\t#][^\t]*\t[^\t]+", line)] == []


def test_each_row_compiles(rows: Rows) -> None:
    """Patterns and replacements are valid, and none adds text to an empty program."""
    assert translate(rows, "") == ""


def test_a_programs_own_names_stay(rows: Rows) -> None:
    """Words that only look like old names are not renamed, and no mark is left behind."""
    assert translate(rows, UNRELATED_PROGRAM) == UNRELATED_PROGRAM


def test_an_old_program_works_after_translation(rows: Rows, tmp_path: Path) -> None:
    """Its imports, methods, arguments and attributes are found under their new names."""
    done = subprocess.run(
        [sys.executable, "-c", translate(rows, OLD_PROGRAM), f"embedded://{tmp_path}"],
        env={**os.environ, "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.stdout == "1 7 True\n", done.stderr
