"""Text of others is shown as data, and cannot push other text off the screen."""

from __future__ import annotations

import io
import json
from dataclasses import replace
from operator import itemgetter
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from rich.cells import cell_len

from coordq import Client
from coordq.base.terminal import write_lines
from coordq.interfaces.cli.views.table import Columns, print_rich, table
from coordq.interfaces.cli.views.tasks import TASK_COLUMNS
from coordq.interfaces.text_format import json_text
from tests.fixtures.commands import Shell, end

pytestmark = pytest.mark.integration

Capture = pytest.CaptureFixture[str]
HOSTILE = "x\x1b]0;title\x07\x9b2J\u202e\r\nFORGED\t[/bold]"
ROW = ("0" * 22, "failed", "charge_cards", "default", "normal", "1/1", "2s", "no")
_COLUMNS: Columns[Any] = TASK_COLUMNS
ROW_COLUMNS = [replace(one, value=itemgetter(at)) for at, one in enumerate(_COLUMNS)]


@pytest.mark.quick
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.text())
def test_any_text_is_one_line_one_cell_and_valid_json(text: str) -> None:
    """Programs split the output at line breaks and tabs, or parse it."""
    stream = io.StringIO()
    write_lines([text + HOSTILE, (text, HOSTILE), json_text(text)], stream)
    _, cells, document = stream.getvalue().splitlines()

    assert "".join(stream.getvalue().split()).isprintable()
    assert cells.count("\t") == 1
    assert json.loads(document) == text


@pytest.mark.parametrize("encoding", ["ascii", "latin-1"])
def test_json_is_valid_in_an_encoding_that_lacks_characters(encoding: str) -> None:
    """Python's own escapes for such characters are not JSON."""
    written = io.BytesIO()
    stream = io.TextIOWrapper(written, encoding)
    write_lines([json_text("é漢😀")], stream)

    assert json.loads(written.getvalue().decode(encoding)) == "é漢😀"


def test_rich_reads_no_markup_and_passes_no_escape(capsys: Capture) -> None:
    """Even a plain string, which rich would take for markup: a stray closing tag raises there."""
    print_rich("[/bold] [link=x]y :smile: \x1b[2J")

    assert capsys.readouterr().out == "[/bold] [link=x]y :smile: \\x1b[2J\n"


@pytest.mark.parametrize(
    "command", ["task events", "dead-letter list", "top", "show ID", "why ID", "result ID"]
)
def test_an_error_forges_no_line(shell: Shell, client: Client, command: str) -> None:
    """The message of an exception often quotes what a stranger sent."""
    task_id = client.tasks.enqueue("crawl", {"url": HOSTILE}).id
    end(client, task_id, "failed", HOSTILE)
    lines = shell(*command.replace("ID", task_id).split()).output.split("\n")

    assert "".join(lines).replace("\t", "").isprintable()
    assert not [line for line in lines if line.lstrip().startswith("FORGED")]


@pytest.mark.parametrize("width", [60, 80, 120])
@pytest.mark.parametrize("text", ["because " * 500, "漢字" * 60], ids=["words", "wide"])
@pytest.mark.parametrize("at", [2, 7], ids=["name", "note"])
def test_a_long_text_costs_no_column(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch, width: int, text: str, at: int
) -> None:
    """The header and the other rows say what they say without it. A note gets 40 characters."""
    monkeypatch.setenv("COLUMNS", str(width))
    others = [(*ROW[:-1], "n" * 40)] if ROW_COLUMNS[at].truncate else []
    print_rich(table(ROW_COLUMNS, [ROW, *others]))
    before = " ".join(capsys.readouterr().out.splitlines()[:2])
    print_rich(table(ROW_COLUMNS, [ROW, (*ROW[:at], text, *ROW[at + 1 :])]))
    lines = capsys.readouterr().out.splitlines()

    assert " ".join(lines[:2]).split() == before.split()
    assert lines[1].split()[:3] == list(ROW[:3])
    assert max(map(cell_len, lines)) <= width


def test_a_long_name_is_shown_in_full(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    """Names often differ only at their end."""
    monkeypatch.setenv("COLUMNS", "80")
    print_rich(table(ROW_COLUMNS, [(*ROW[:2], "z" * 100, *ROW[3:])]))

    assert capsys.readouterr().out.count("z") == 100


def test_an_error_can_be_recognized_in_100_columns(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It matters more than the priority and the attempt."""
    monkeypatch.setenv("COLUMNS", "100")
    error = "ConnectionError: the payment gateway did not answer within 30 seconds"

    print_rich(table(ROW_COLUMNS, [(*ROW[:-1], error)]))

    assert error[:39] in capsys.readouterr().out
