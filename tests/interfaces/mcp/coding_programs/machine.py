"""A user's home folder with one coding program set up, and the processes that run there."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path

from coordq.base.process_table import signal_each
from tests.interfaces.mcp.coding_programs.programs import Program
from tests.waiting import wait_until

INSTALLED = Path(sys.prefix) / "coding-programs/node_modules/.bin"
_CLOSED_PORT = "http://127.0.0.1:9"


class Machine:
    """Runs lines of shell without any variable of the person who runs the tests."""

    def __init__(self, program: Program, folder: Path, model_url: str) -> None:
        self.folder = folder
        self._home = folder / "home"
        self._home.mkdir()
        (self._home / ".gitconfig").write_text("[user]\nname = Agent\nemail = agent@example.org\n")
        self._numbers = count(1)
        self._processes: list[subprocess.Popen[bytes]] = []
        self._environment = {
            "HOME": str(self._home),
            "PATH": f"{INSTALLED}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            # Whatever a program still wants to report or download does not leave this machine.
            "HTTP_PROXY": _CLOSED_PORT,
            "HTTPS_PROXY": _CLOSED_PORT,
            "NO_PROXY": "127.0.0.1,localhost",
            **program.set_up(self._home, model_url),
        }

    def run(self, line: str, folder: Path) -> str:
        """Returns what a line prints. It must succeed."""
        command = ["sh", "-ec", line]
        return subprocess.check_output(
            command, cwd=folder, env=self._environment, text=True
        ).strip()

    def start(self, line: str, folder: Path, **variables: str) -> subprocess.Popen[bytes]:
        with (self.folder / f"{next(self._numbers)}-{folder.name}.log").open("wb") as log:
            process = subprocess.Popen(
                ["sh", "-c", line],
                cwd=folder,
                env=self._environment | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._processes.append(process)
        return process

    def close(self) -> None:
        """Ends the programs, their commands and the embedded Redis, and prints the logs."""
        wait_until(self._kill_all)
        for process in self._processes:
            process.wait()
        for log in sorted(self.folder.glob("*.log")):
            sys.stdout.write(f"--- {log.name}\n{log.read_text(errors='replace')}")

    def _kill_all(self) -> bool:
        """Returns whether none was left. Their home identifies them, whatever their session."""
        variable = f"HOME={self._home}".encode()
        ours = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # It has exited, or belongs to another user.
                if variable in (process / "environ").read_bytes().split(b"\0"):
                    ours.append(int(process.name))
        signal_each(ours, signal.SIGKILL)
        return not ours
