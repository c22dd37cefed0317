"""Rehearses applications whose source says which lines must be reported.

A line that ends in `# fault: TEXT` must have a fault whose message contains the text. No other line
may have a fault.
"""

from __future__ import annotations

import re
from pathlib import Path
from textwrap import dedent
from typing import Any

from coordq.testing import Rehearsal, rehearse

HEADER = """\
import asyncio, json, logging, os, subprocess, sys, time, urllib.request
from pathlib import Path
import coordq
agent = coordq.Agent("app")
SERVICE = os.environ.get("SERVICE")

def post(path):
    urllib.request.urlopen(f"{SERVICE}/{path}", b"{}").close()
"""
POST_LINE = len(HEADER.splitlines())


def write_application(source: str) -> None:
    """Writes app.py into the current folder."""
    Path("app.py").write_text(HEADER + dedent(source))


def rehearse_source(source: str, task: str = "main", /, **options: Any) -> Rehearsal:
    """Rehearses a task, and asserts that exactly the marked lines have faults."""
    write_application(source)
    report = rehearse("app.py", task, options.pop("args", None), **options)
    assert_marked_lines_are_reported(report)
    return report


def assert_marked_lines_are_reported(report: Rehearsal) -> None:
    """Compares the faults with the comments in app.py. A call of `post` stands for its effect."""
    lines = enumerate(Path("app.py").read_text().splitlines(), 1)
    expected = {number: text for number, line in lines if (text := line.partition("# fault: ")[2])}
    found: dict[int, str] = {}
    for fault in report.faults:
        assert fault.file == "app.py", report
        caller = re.search(r"called from app.py:(\d+)", fault.message)
        number = int(caller[1]) if caller and fault.line == POST_LINE else fault.line
        found[number] = found.get(number, "") + fault.message
    assert found.keys() == expected.keys(), report
    for number, text in expected.items():
        assert text in found[number], report
