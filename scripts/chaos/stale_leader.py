"""Writes to Redis as a former leader, and prints the result.

A supervisor normally stops by itself when its term is over. What it had sent before may still be on
its way for any length of time.
"""

from __future__ import annotations

import sys

from coordq.engine import keys
from coordq.engine.sync_engine import open_engine
from coordq.errors import CoordqError, StaleEpoch
from coordq.fleet.supervisor.calls import add_leader_events


def write_as_stale_leader(url: str, namespace: str) -> str:
    """Writes under the epoch before the last: "refused", "accepted", or why neither."""
    try:
        with open_engine(
            url, namespace=namespace, redis_timeout_s=5.0, name="stale-leader"
        ) as engine:
            epoch = int(engine.execute(0, "GET", f"{keys.root(namespace, 0)}epoch") or 0)
            if not epoch:
                return "no leader was ever known"
            engine.run(
                add_leader_events(0, epoch - 1, [("worker-healthy", "nobody", "written too late")])
            )
    except StaleEpoch:
        return "refused"
    except CoordqError as error:
        return error.code
    return "accepted"


if __name__ == "__main__":
    sys.stdout.write(write_as_stale_leader(sys.argv[1], sys.argv[2]) + "\n")
