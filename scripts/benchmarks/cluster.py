"""Measures whether a namespace does more work on more primaries.

On a machine with two cores the rates cannot show that: client, worker and all primaries share the
cores. So there are also figures from Redis's own counters: the time in scripts for a task, and how
many tasks a second the busiest primary could serve with a core of its own.
"""

from __future__ import annotations

import random
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import Figures, enqueue
from benchmarks.workers import RunTimesFile, drain_rate, worker
from coordq import connect
from coordq.base import clock
from coordq.engine import keys
from coordq.engine.redis_url import DEFAULT_NAMESPACE
from coordq.engine.schema import read_info

PRIMARIES = (1, 2, 3)
TASKS = 20_000
SLOTS = 16_384
JOIN_S = 30.0
_PORTS = range(11_000, 22_000)
_BUS = 10_000
"""The cluster bus of a node has a port that is so much higher."""


@contextmanager
def cluster(primaries: int) -> Iterator[list[BenchmarkServer]]:
    """Starts a Redis Cluster on loopback; shard k of the default namespace is on primary k."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(_node()) for _ in range(primaries)]
        for node in nodes[1:]:
            nodes[0].raw.command("CLUSTER", "MEET", "127.0.0.1", node.port)
        for node, slots in zip(nodes, _assign_slots(nodes), strict=True):
            node.raw.command("CLUSTER", "ADDSLOTS", *slots)
        deadline = clock.monotonic() + JOIN_S
        while not all(_is_ready(node, primaries) for node in nodes):
            if clock.monotonic() > deadline:
                raise TimeoutError("the nodes did not become a Cluster")
            time.sleep(0.05)
        yield nodes


def _node() -> BenchmarkServer:
    """Starts a node on a free port whose bus port is free as well."""
    for port in random.sample(_PORTS, len(_PORTS)):
        with suppress(OSError), socket.socket() as own, socket.socket() as bus:
            own.bind(("127.0.0.1", port))
            bus.bind(("127.0.0.1", port + _BUS))
            break
    return BenchmarkServer(
        *("--cluster-enabled", "yes", "--cluster-config-file", "nodes.conf"),
        *("--cluster-announce-ip", "127.0.0.1"),
        port=port,
    )


def _assign_slots(nodes: Sequence[BenchmarkServer]) -> list[list[int]]:
    """Returns the slots of each node: that of its shard, and an equal part of the others."""
    root = [keys.root(DEFAULT_NAMESPACE, shard) for shard in range(len(nodes))]
    shard_slots = [int(nodes[0].raw.command("CLUSTER", "KEYSLOT", key)) for key in root]
    others = [slot for slot in range(SLOTS) if slot not in shard_slots]
    return [[shard_slots[index], *others[index :: len(nodes)]] for index in range(len(nodes))]


def _is_ready(node: BenchmarkServer, primaries: int) -> bool:
    facts = read_info(node.raw.command("CLUSTER", "INFO"))
    return facts["cluster_state"] == "ok" and int(facts["cluster_size"]) == primaries


def _measure(primaries: int) -> Figures:
    slots = RunTimesFile(TASKS)
    with cluster(primaries) as nodes:
        hosts = ",".join(f"127.0.0.1:{node.port}" for node in nodes)
        url = f"redis+cluster://{hosts}?shards={primaries}"
        before = [(node.script_us(), node.snapshot().cpu_s) for node in nodes]
        with connect(url) as client:
            start = clock.monotonic()
            enqueue(client, TASKS)
            enqueued_s = clock.monotonic() - start
            try:
                with worker(url, slots):
                    records = slots.wait_for(TASKS)
                    while client.queues.get("default").succeeded < TASKS:
                        time.sleep(0.01)
            finally:
                slots.close()
        after = [(node.script_us(), node.snapshot().cpu_s) for node in nodes]
    script_us = [late - early for (late, _), (early, _) in zip(after, before, strict=True)]
    cpu_s = [late - early for (_, late), (_, early) in zip(after, before, strict=True)]
    label = "1 primary" if primaries == 1 else f"{primaries} primaries"
    return {
        f"enqueue in bulk, {label} /s": TASKS / enqueued_s,
        f"drain, {label} /s": drain_rate(records, 1),
        f"time in scripts per task, {label}, us": sum(script_us) / TASKS,
        f"busiest of {label}, % of Redis's CPU": max(cpu_s) / sum(cpu_s) * 100,
        f"Redis-bound, {label} /s": TASKS / max(cpu_s),
    }


def compare_primaries() -> Figures:
    """Runs the same tasks on 1, 2 and 3 primaries, with as many shards."""
    figures: Figures = {}
    for primaries in PRIMARIES:
        figures |= _measure(primaries)
    return figures
