"""The agent and the producer of the benchmark `startup`.

It uses only public names, so that it also runs with other versions of coordq. As a program it takes
the name of a measurement and the URL of a Redis, and prints its figures as JSON.
"""

from __future__ import annotations

import json
import sys
import time

import coordq

ENQUEUES = 3_000
DRAIN = 10_000
TRIPS = 500
WARM = 200

agent = coordq.Agent("bench")


@agent.task
async def now() -> float:
    """Returns when it ran, by a clock that all processes of the machine share."""
    return time.monotonic()


def _enqueue(client: coordq.Client) -> dict[str, float]:
    for _ in range(WARM):
        client.tasks.enqueue("now")
    start = time.monotonic()
    for _ in range(ENQUEUES):
        client.tasks.enqueue("now")
    return {"enqueue one /s": ENQUEUES / (time.monotonic() - start)}


def _drain(client: coordq.Client) -> dict[str, float]:
    """Fills the queue, says so, and waits for the worker that is started then."""
    handles = client.tasks.enqueue_many([("now", {})] * DRAIN)
    print("enqueued", flush=True)
    last = handles[-1].result(timeout=120)
    first = handles[0].result(timeout=120)
    return {"first task at": first, "drain /s": (DRAIN - 1) / (last - first)}


def _round_trip(client: coordq.Client) -> dict[str, float]:
    spent = []
    for _ in range(WARM + TRIPS):
        start = time.monotonic()
        client.tasks.run("now", wait_timeout=30)
        spent.append(time.monotonic() - start)
    return {"round trip p50, ms": sorted(spent[WARM:])[TRIPS // 2] * 1000}


if __name__ == "__main__":
    measure = {"enqueue": _enqueue, "drain": _drain, "round-trip": _round_trip}[sys.argv[1]]
    with coordq.connect(sys.argv[2]) as connected:
        print(json.dumps(measure(connected)))
