"""Records the periods whose writes both the master and its replica have. A program of its own.

Plans and memory write no events, so the tailers cannot see what a failover took from them. But
while one replication link lasts, there is one master. And once the replica has reached an offset of
the master, no failover loses what was written before.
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
LINK: Final = ("run_id", "master_replid", "sync_full", "sync_partial_ok")
"""The replication id alone would miss a replica that was master for a while, and follows again."""


def _info(port: int) -> dict[str, str]:
    return dict(line.split(":", 1) for line in execute(port, "INFO").splitlines() if ":" in line)


def confirmed_link(master_port: int, replica_port: int) -> tuple[str, ...] | None:
    """Identifies the link, if the replica soon has all that the master has now. Raises OSError."""
    before = _info(master_port)
    time.sleep(PAUSE_S)
    replica = _info(replica_port)
    after = _info(master_port)
    is_confirmed = (
        replica.get("master_link_status") == "up"
        and replica["master_replid"] == before["master_replid"]
        and int(replica["slave_repl_offset"]) >= int(before["master_repl_offset"])
        and all(before[name] == after[name] for name in LINK)
    )
    return tuple(before[name] for name in LINK) if is_confirmed else None


def main(journal: Journal, ports: list[int]) -> None:
    """Tries each server as the master in turn, until it is ended."""
    journal.write("replicated", 0, 0)  # failovers are possible, and nothing is proven yet
    since_ms: dict[tuple[str, ...], int] = {}
    while True:
        asked_ms = monotonic_ms()
        with suppress(OSError, CoordqError):
            if link := confirmed_link(*ports):
                journal.write("replicated", since_ms.setdefault(link, monotonic_ms()), asked_ms)
        ports.reverse()
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(Journal(Path(sys.argv[1])), [int(port) for port in sys.argv[2:]])
