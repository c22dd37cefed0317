"""Replays the console sessions of the documentation in a real shell, on a terminal.

A session is a file `*.console` in docs/examples: commands after `$ `, each followed by what it
prints. A command that ends in `&` runs until the session ends, and its output is not compared.
Ids, times and durations may differ, and `...` stands for any text. A line `#! needs NAME ...` names
Python modules or programs, and `#! replicas` gives Redis two replicas. Pages omit these lines.
"""

from __future__ import annotations

import os
import pty
import re
import select
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, Self

import pytest

from coordq.base.process_table import signal_session
from tests.coordination.consensus.stores import require_etcd
from tests.replicas import Trio
from tests.servers import Server
from tests.waiting import wait_until

PATIENCE_S: Final = 120
_END: Final = b"<end of output>"
_SERVER: Final = re.compile(r"\b(?:coordq|uvicorn|flask) ")
_READY: Final = re.compile(r"serves:|judge \S+ is ready|supervisor \S+ started|http://|etcd://")
_HINT: Final = re.compile(
    r"^coordq: waiting for .*\n(?:Task \w{22} \(\S+\): .*\n)*"  # with the tasks that it waits for
    r"|^coordq: Redis \S+, namespace .*\n",
    re.MULTILINE,
)
"""These depend on the speed of the machine, or on its settings."""
_VARYING: Final = re.compile(
    r"\b[0-9a-v]{22}\b"  # ids
    r"|\b\d{4}-\d\d-\d\d(?:[ T][\d:.+]+Z?)?|\b\d\d:\d\d:\d\d(?:\.\d+)?"
    r"|(?:\b\d+(?:\.\d+)? ?(?:ms|s|m|min|h|d)\b ?)+"
    r"|[\w.-]+\.\d+-[0-9a-f]{4}\b"  # names of workers
    r"|\b(?:redis|embedded)://[^\s,]+"
)


class Command(NamedTuple):
    """A command, with its continuation lines, and what it prints."""

    line: str
    output: str


def parse(session: str) -> list[Command]:
    """The commands of a session."""
    found = re.findall(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", session, re.MULTILINE)
    return [Command(*one) for one in found]


def matches(expected: str, printed: str) -> bool:
    """Whether the texts are equal, apart from spaces and from what differs between runs."""
    texts = (_VARYING.sub("*", _HINT.sub("", one)) for one in (expected, printed))
    expected, printed = ("".join(one.split()) for one in texts)
    return bool(re.fullmatch(".*".join(map(re.escape, expected.split("..."))), printed))


def server_for(session: str, shared: Server, request: pytest.FixtureRequest) -> Server:
    """Returns the Redis for a session, or skips the test if the session needs something missing."""
    for name in " ".join(re.findall(r"^#! needs (.*)", session, re.MULTILINE)).split():
        if name == "etcd":
            require_etcd()
        elif not shutil.which(name):
            pytest.importorskip(name, reason=f"there is no module or program {name}")
    if "#! replicas\n" in session:
        trio = Trio(shared.binary).start()
        request.addfinalizer(trio.close)
        return trio.master
    return shared


class Shell:
    """A bash in a folder. All that it has started ends with the `with` block."""

    def __init__(self, folder: Path, url: str) -> None:
        self.exit_code = 0
        """Of the last command."""
        self._logs: list[Path] = []
        self._folder = folder
        self._terminal, screen = pty.openpty()
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        settings = {"COORDQ_URL": url, "PATH": path, "TERM": "xterm", "COLUMNS": "100", "TZ": "UTC"}
        # Otherwise an example that runs pytest spends minutes deleting the files of earlier runs.
        settings["PYTEST_DEBUG_TEMPROOT"] = str(folder.parent)
        self._bash = subprocess.Popen(
            ["bash"],
            cwd=folder,
            env=os.environ | settings,
            stdin=subprocess.PIPE,
            stdout=screen,
            stderr=screen,
            bufsize=0,
            start_new_session=True,
        )
        os.close(screen)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.run("kill $(jobs -p) 2>/dev/null; wait")
        finally:
            with self._bash, suppress(ProcessLookupError):
                signal_session(self._bash.pid, signal.SIGKILL)
            os.close(self._terminal)

    def run(self, line: str) -> str:
        """Returns what a command prints. A server in the background has started by then."""
        command, in_background = re.subn(r" &(?: +#.*)?$", "", line)
        if not in_background:
            return self._send(line)
        log = self._folder.parent / f"background-{len(self._logs)}.log"
        self._logs.append(log)
        log.touch()
        self._send(f"{command} >{log} 2>&1 &")
        if _SERVER.search(command):
            wait_until(lambda: _READY.search(log.read_text()))
        return ""

    def background_output(self) -> str:
        """What the commands in the background have printed."""
        return "".join(log.read_text() for log in self._logs)

    def _send(self, line: str) -> str:
        assert self._bash.stdin
        self._bash.stdin.write(b"{ %s\n} </dev/null; printf '%%03d%s' $?\n" % (line.encode(), _END))
        printed = b""
        while _END not in printed:
            assert select.select([self._terminal], [], [], PATIENCE_S)[0], (line, printed)
            printed += os.read(self._terminal, 65536)
        text = printed.partition(_END)[0].decode()
        text, self.exit_code = text[:-3], int(text[-3:])
        return _HINT.sub("", re.sub(r" *\r", "", re.sub(r"\x1b\[[\d;?]*\w", "", text)))
