"""Copies the output of a process to stderr, line by line, each marked with its origin."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from contextlib import suppress
from typing import Final

from coordq.json_fields import read_json
from coordq.runtime.logs import Format
from coordq.terminal import printable_json, write_lines

READ_MAX: Final = 65_536
LINE_MAX: Final = 65_536
"""A longer line is passed on in pieces."""


class LogRelay:
    """Copies from a pipe to our stderr. It takes over the file descriptor."""

    def __init__(self, fd: int, *, mark: str, form: Format) -> None:
        self._fd = fd
        self._mark = mark
        self._form = form
        self._incomplete = b""
        os.set_blocking(fd, False)
        asyncio.get_running_loop().add_reader(fd, self._on_readable)

    def _on_readable(self) -> None:
        try:
            if not self._read():
                asyncio.get_running_loop().remove_reader(self._fd)
        except BlockingIOError:
            return  # a false alarm of the event loop

    def _read(self) -> bool:
        """Copy what is there; false when all writers have closed. Raises BlockingIOError."""
        found = os.read(self._fd, READ_MAX)
        *lines, self._incomplete = (self._incomplete + found).split(b"\n")
        if len(self._incomplete) > LINE_MAX:
            lines, self._incomplete = [*lines, self._incomplete], b""
        if lines:
            _write([self._marked(line) for line in lines])
        return bool(found)

    def _marked(self, line: bytes) -> str:
        """The line as it is shown; among JSON objects a plain line becomes one as well."""
        text = line.decode(errors="backslashreplace")
        if self._form == "text":
            return f"{self._mark} | {text}"
        entry = {"worker": self._mark, "message": text}
        if text.startswith("{"):
            with suppress(ValueError, RecursionError):
                return printable_json(json.dumps(read_json(text), ensure_ascii=False))
        return printable_json(json.dumps(entry, ensure_ascii=False))

    def close(self) -> None:
        """Copy the rest, and close the pipe."""
        asyncio.get_running_loop().remove_reader(self._fd)
        with suppress(BlockingIOError):
            while self._read():
                pass
        if self._incomplete:
            _write([self._marked(self._incomplete)])
        os.close(self._fd)


def _write(lines: list[str]) -> None:
    """Write to stderr, unless it is closed: that is no reason to stop."""
    with suppress(OSError, ValueError):
        write_lines(lines, sys.stderr)
