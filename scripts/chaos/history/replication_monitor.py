"""Records the periods whose writes both the master and its replica have. A program of its own.

Plans and memory write no events, so the tailers cannot see what a failover took from them. But a
promotion changes the replication id: while both servers have the same, there is one master. And
once the replica has reached an offset of the master, no failover loses what was written before.
"""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from chaos.history.journal import Journal, monotonic_ms
from chaos.system.redis_servers import execute
from coordq.errors import CoordqError

PAUSE_S: Final = 0.05


def _info(port: int) -> dict[str, str]:
    lines = execute(port, "INFO", "replication").splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


def main(journal: Journal, ports: list[int]) -> None:
    """Asks both servers until it is ended."""
    journal.write("replicated", 0, 0)  # failovers are possible, and nothing is proven yet
    since_ms: dict[str, int] = {}
    while True:
        with suppress(OSError, CoordqError):
            asked_ms, master = monotonic_ms(), _info(ports[0])
            time.sleep(PAUSE_S)
            replica = _info(ports[1])
            if master["role"] != "master":
                ports.reverse()
            elif (
                replica.get("master_link_status") == "up"
                and replica["master_replid"] == master["master_replid"]
                and int(replica["slave_repl_offset"]) >= int(master["master_repl_offset"])
            ):
                since = since_ms.setdefault(master["master_replid"], monotonic_ms())
                journal.write("replicated", since, asked_ms)
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(Journal(Path(sys.argv[1])), [int(port) for port in sys.argv[2:]])
