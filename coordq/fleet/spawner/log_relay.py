"""Copies the output of a spawned process to stderr, and marks each line with its origin."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from contextlib import suppress
from typing import Final

from coordq.base.json_fields import read_json
from coordq.base.terminal import printable_json, write_lines
from coordq.work.process.logs import Format

READ_MAX: Final = 65_536
LINE_MAX: Final = 65_536
"""Output lines longer than this many bytes are relayed in pieces."""
_ERROR_LINE: Final = re.compile(r"[\d:]+ \w+ \S+ error: (.+)")
"""Matches an error line from `TextFormatter`: `<time> <role> <process> error: <message>`."""


class LogRelay:
    """Copies a process's output from a pipe to stderr. Takes ownership of the file descriptor."""

    def __init__(self, fd: int, *, mark: str, form: Format) -> None:
        self._fd = fd
        self._mark = mark
        self._form = form
        self._incomplete = b""
        self.last_error = ""
        os.set_blocking(fd, False)
        asyncio.get_running_loop().add_reader(fd, self._on_readable)

    def _on_readable(self) -> None:
        try:
            if not self._read():
                asyncio.get_running_loop().remove_reader(self._fd)
        except BlockingIOError:
            return  # A spurious wakeup.

    def _read(self) -> bool:
        """Relays the output that is available in the pipe.

        Returns False when all writers have closed. Raises BlockingIOError.
        """
        chunk = os.read(self._fd, READ_MAX)
        *lines, self._incomplete = (self._incomplete + chunk).split(b"\n")
        if len(self._incomplete) > LINE_MAX:
            lines = [*lines, self._incomplete]
            self._incomplete = b""
        if lines:
            _write([self._marked(line) for line in lines])
        return bool(chunk)

    def _marked(self, line: bytes) -> str:
        """Formats an output line for the spawner's log, and records it if it is an error.

        With JSON logging, a plain line is wrapped in a JSON object.
        """
        text = line.decode(errors="backslashreplace")
        if self._form == "text":
            if error := _ERROR_LINE.match(text):
                self.last_error = error[1]
            return f"{self._mark} | {text}"
        entry = {"worker": self._mark, "message": text}
        if text.startswith("{"):
            with suppress(ValueError, RecursionError):
                entry = read_json(text)
        if entry.get("level") == "error":
            self.last_error = str(entry.get("message", ""))
        return printable_json(json.dumps(entry, ensure_ascii=False))

    def close(self) -> None:
        """Relays any remaining output, and closes the pipe."""
        asyncio.get_running_loop().remove_reader(self._fd)
        with suppress(BlockingIOError):
            while self._read():
                pass
        if self._incomplete:
            _write([self._marked(self._incomplete)])
        os.close(self._fd)


def _write(lines: list[str]) -> None:
    """Writes lines to stderr. Ignores errors, so that a closed stderr cannot stop the fleet."""
    with suppress(OSError, ValueError):
        write_lines(lines, sys.stderr)
