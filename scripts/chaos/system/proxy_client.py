"""Sends commands to the proxy program, which stands between the processes and Redis."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from chaos.system import process_tree
from coordq.errors import CoordqError


class ProxyClient:
    """Starts the proxy program. A command has been executed when its method returns."""

    def __init__(self, folder: Path) -> None:
        self._process = process_tree.spawn(
            [sys.executable, "-P", "-m", "chaos.system.proxy"],
            output=folder / "proxy.log",
            env=process_tree.environment(),
            pipes=True,
        )

    def open(self, name: str, ports: list[int], *, engine: str = "single") -> list[int]:
        """Opens routes from one process to the servers on these ports; returns their own ports.

        With Sentinel, the replies of the first server name the others. In a Cluster, all do.
        """
        answer = self._execute(do="open", name=name, ports=ports, engine=engine)
        return [int(port) for port in answer["ports"]]

    def cut(self, name: str) -> None:
        """Lets nothing pass."""
        self._execute(do="cut", name=name)

    def restore(self, name: str) -> None:
        """Lets everything pass again, beginning with what was sent meanwhile."""
        self._execute(do="restore", name=name)

    def delay_replies(self, name: str, seconds: float) -> None:
        """Passes replies on so much later."""
        self._execute(do="delay", name=name, amount=seconds)

    def drop_replies(self, name: str, amount: int) -> None:
        """Drops the replies to the next script calls, after Redis has run the scripts."""
        self._execute(do="drop", name=name, amount=amount)

    def reset(self, name: str) -> None:
        """Breaks all connections."""
        self._execute(do="reset", name=name)

    def dropped_replies(self, name: str) -> int:
        """How many replies were dropped so far."""
        return int(self._execute(do="count", name=name)["dropped"])

    def round_trips(self, name: str) -> int:
        """How many round trips the process has made so far."""
        return int(self._execute(do="count", name=name)["round_trips"])

    def _execute(self, **command: Any) -> dict[str, Any]:
        stdin = self._process.stdin
        stdout = self._process.stdout
        assert stdin is not None
        assert stdout is not None
        stdin.write(json.dumps(command).encode() + b"\n")
        stdin.flush()
        line = stdout.readline()
        if not line:
            raise CoordqError("the proxy program has ended: see proxy.log.")
        answer: dict[str, Any] = json.loads(line)
        return answer

    def close(self) -> None:
        """Ends the proxy program, and with it all connections."""
        process_tree.end(self._process)
