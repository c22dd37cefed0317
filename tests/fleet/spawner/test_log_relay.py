"""Tests that the output of workers reaches the terminal, each line with the worker's name."""

from __future__ import annotations

import asyncio
import json
import logging
import os
from typing import Literal

import pytest

from coordq.fleet.spawner.log_relay import LINE_MAX, LogRelay
from coordq.work.process.logs import Format, JSONFormatter, TextFormatter

Capture = pytest.CaptureFixture[str]


def relayed(*pieces: bytes, form: Literal["text", "json"] = "text") -> None:
    """Write the pieces to a relay, and close it."""
    reading, writing = os.pipe()

    async def write() -> None:
        relay = LogRelay(reading, mark="web.1", form=form)
        for piece in pieces:
            await asyncio.to_thread(os.write, writing, piece)
            await asyncio.sleep(0)
        os.close(writing)
        relay.close()

    asyncio.run(write())


def write_all(fd: int, text: bytes) -> None:
    """Write all bytes, also if a signal interrupts a write."""
    while text:
        text = text[os.write(fd, text) :]


def test_each_line_has_a_prefix(capfd: Capture) -> None:
    """Also a line that arrives in pieces, and a last line without a newline."""
    relayed(b"one\ntw", b"o\n\nla", b"st")

    assert capfd.readouterr().err == "web.1 | one\nweb.1 | two\nweb.1 | \nweb.1 | last\n"


def test_very_long_line_is_relayed_in_pieces(capfd: Capture) -> None:
    """Output without newlines must not fill the memory."""
    relayed(*[b"x" * 50_000] * 3)
    lines = capfd.readouterr().err.splitlines()

    assert "".join(line.removeprefix("web.1 | ") for line in lines) == "x" * 150_000
    assert max(map(len, lines)) < LINE_MAX + 65_536 + 20


def test_spurious_wakeup_does_not_end_the_relay(capfd: Capture) -> None:
    """Writers would block as soon as the pipe is full."""
    reading, writing = os.pipe()

    async def write() -> None:
        relay = LogRelay(reading, mark="web.1", form="text")
        relay._on_readable()
        await asyncio.to_thread(write_all, writing, b"x\n" * 100_000)
        os.close(writing)
        relay.close()

    asyncio.run(write())
    assert capfd.readouterr().err.count("web.1 | x\n") == 100_000


def test_all_lines_are_json_with_the_json_format(capfd: Capture) -> None:
    """Objects are passed through; other output becomes the message of an object."""
    relayed(b'{"level": "info"}\nsaid by a handler\n\xff\n', form="json")
    entries = [json.loads(line) for line in capfd.readouterr().err.splitlines()]

    assert entries == [
        {"level": "info"},
        {"worker": "web.1", "message": "said by a handler"},
        {"worker": "web.1", "message": "\\xff"},
    ]


@pytest.mark.integration
def test_closed_terminal_does_not_stop_the_relay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise workers would block when they print."""
    reading, writing = os.pipe()
    closed = os.fdopen(os.dup(2), "w")
    closed.close()
    monkeypatch.setattr("sys.stderr", closed)

    async def write() -> None:
        relay = LogRelay(reading, mark="web.1", form="text")
        await asyncio.to_thread(write_all, writing, b"x\n" * 200_000)
        os.close(writing)
        relay.close()

    asyncio.run(write())


def test_printed_control_characters_are_escaped(capfd: Capture) -> None:
    """A carriage return would overwrite the worker's name; a brace does not make a line JSON."""
    relayed(b"a\r\x1b[2J\n")
    relayed(b"{\x1b\n", form="json")
    text, entry = capfd.readouterr().err.splitlines()

    assert text == "web.1 | a\\r\\x1b[2J"
    assert json.loads(entry)["message"] == "{\x1b"


async def test_all_output_is_copied_when_a_process_has_ended(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its last lines say why, and may be more than one read takes."""
    monkeypatch.setattr("coordq.fleet.spawner.log_relay.READ_MAX", 4)
    reader, writer = os.pipe()
    os.write(writer, b"one\ntwo\nthree\n")
    os.close(writer)

    LogRelay(reader, mark="web.1", form="text").close()

    assert capfd.readouterr().err.splitlines()[-1] == "web.1 | three"


@pytest.mark.parametrize("form", ["text", "json"])
def test_the_last_error_is_remembered(form: Format) -> None:
    """The lines come from the real formatters, so that a change of their format is noticed."""
    formatter = TextFormatter("web.1") if form == "text" else JSONFormatter("web.1")
    logged = [("ERROR", "first"), ("ERROR", "cannot load"), ("INFO", "no error: ended")]

    async def relay_records() -> str:
        reading, writing = os.pipe()
        relay = LogRelay(reading, mark="web.1", form=form)
        for level, message in logged:
            record = logging.makeLogRecord({"name": "coordq", "levelname": level, "msg": message})
            os.write(writing, f"{formatter.format(record)}\n".encode())
        os.close(writing)
        relay.close()
        return relay.last_error

    assert asyncio.run(relay_records()) == "cannot load"
