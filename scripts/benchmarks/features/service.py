"""A worker, server or peer that starts when a selected row first needs it."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from benchmarks.processes import wait_until
from chaos.system import process_tree

SETTLE_S: Final = 0.5
"""A process that is ready still has some of its start-up work to do."""


@dataclass
class Service:
    """A process with pipes. `command` is called at the start, so it may install the program."""

    command: Callable[[], Sequence[object]]
    is_ready: Callable[[Service], object]
    log: Path
    env: dict[str, str] = field(default_factory=dict)
    port: int = 0
    _process: subprocess.Popen[bytes] | None = None

    def start(self) -> subprocess.Popen[bytes]:
        """Returns the process once it is ready. Raises RuntimeError if it has ended."""
        if self._process is None:
            words = [str(word) for word in self.command()]
            env = process_tree.environment(**self.env)
            self._process = process_tree.spawn(words, output=self.log, env=env, pipes=True)
            wait_until(lambda: self.start() and self.is_ready(self), f"{words} is ready")
            time.sleep(SETTLE_S)
        if self._process.poll() is not None:
            raise self._has_ended()
        return self._process

    def send(self, message: object) -> None:
        """Writes a line of JSON to its stdin."""
        stdin = self.start().stdin
        assert stdin
        stdin.write(f"{json.dumps(message)}\n".encode())
        stdin.flush()

    def receive(self) -> Any:
        """Reads a line of JSON from its stdout."""
        stdout = self.start().stdout
        assert stdout
        if line := stdout.readline():
            return json.loads(line)
        raise self._has_ended()

    def ask(self, function: str, *args: object) -> bool:
        """Calls a function of a program that runs `link.serve`, and waits until it has returned."""
        self.send([function, *args])
        return bool(self.receive())

    def stop(self) -> None:
        """Kills it with its children, if it has started."""
        if self._process:
            process_tree.end(self._process)

    def _has_ended(self) -> RuntimeError:
        return RuntimeError(f"A process has ended. Its log:\n{self.log.read_text()[-2000:]}")
