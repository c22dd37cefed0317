"""Count the acknowledged writes that a failover of Redis loses, with and without durability.

A producer enqueues tasks one by one, at most 200 a second, on a primary with two replicas and a
Sentinel. After the failover, each task for which `enqueue` has returned is looked up. A call that
raises has promised nothing, and is counted as failed.

  crash     the primary is killed while its replicas keep up
  cut       the replicas are cut off from the primary, which is killed two seconds later
  planned   SENTINEL FAILOVER while all servers are healthy, as for an upgrade

Each failover has new servers. The exit code is 1 if a write is lost unless durability is off.
"""

from __future__ import annotations

import argparse
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from typing import Final

import coordq
from benchmarks.processes import end_on_signals, wait_until
from benchmarks.report import describe_machine, markdown_table
from chaos.fault_schedule import Fault
from chaos.replication_faults import STAGES
from chaos.system.replicated_redis import REPLICAS, SentinelSetup
from coordq.base import clock
from coordq.engine._sync.durability_setting import turn_off
from coordq.engine.embedded.redis_binary import find_binary
from coordq.errors import NotFound, RedisUnreachable

FAULTS: Final = {"crash": "redis-failover", "cut": "cut-failover", "planned": "planned-failover"}
"""The name that each failover has in the chaos tests."""
SETTINGS: Final = ("off", "default", "durability=replicas")
PAUSE_S: Final = 0.005
CUT_S: Final = 2.0
WRITES_AROUND: Final = 200
"""So many writes are acknowledged before the fault, and again after the servers have recovered."""


@dataclass(slots=True)
class WriteCounts:
    """What became of the writes around some failovers."""

    acknowledged: int = 0
    lost: int = 0
    failed: int = 0
    longest_s: float = 0.0


def produce(url: str, ids: list[str], counts: WriteCounts, stop: Event) -> None:
    """Enqueues tasks until `stop` is set, and notes the id of each that is acknowledged."""
    with coordq.connect(url) as client:
        client.tasks.enqueue("first")  # turns the setting on, which takes two seconds
        while not stop.wait(PAUSE_S):
            began = clock.monotonic()
            try:
                ids.append(client.tasks.enqueue("noop").id)
            except RedisUnreachable:
                counts.failed += 1
            counts.longest_s = max(counts.longest_s, clock.monotonic() - began)


def fail_over(redis: SentinelSetup, fault: str) -> None:
    """Injects a fault, and waits until all servers follow a new primary."""
    of_all_replicas = Fault(0, FAULTS[fault], "redis", at_s=0, hold_s=0, amount=REPLICAS)
    stages = STAGES[of_all_replicas.kind](redis, redis.master(), of_all_replicas)
    next(stages)
    if fault == "cut":
        time.sleep(CUT_S)
    wait_until(lambda: next(stages, "ended"), "a replica is promoted")
    wait_until(lambda: redis.count_failovers() and redis.is_settled(), "the servers agree")


def count_missing(url: str, ids: list[str]) -> int:
    """Returns how many of these tasks do not exist."""
    missing = 0
    with coordq.connect(url) as client:
        for task_id in ids:
            try:
                client.tasks.get(task_id)
            except NotFound:
                missing += 1
    return missing


def measure(fault: str, setting: str, counts: WriteCounts) -> None:
    """Writes through one failover, and adds to `counts`."""
    ids: list[str] = []
    stop = Event()
    with TemporaryDirectory() as folder, closing(SentinelSetup(Path(folder))) as redis:
        query = f"?{setting}" if "=" in setting else ""
        if setting == "off":
            with coordq.connect(redis.url) as client:
                turn_off(client.engine)
        with ThreadPoolExecutor(1) as pool:
            producer = pool.submit(produce, redis.url + query, ids, counts, stop)

            def wait_for_writes() -> None:
                wanted = len(ids) + WRITES_AROUND
                wait_until(lambda: len(ids) >= wanted or producer.done(), "writes succeed")

            try:
                wait_for_writes()
                fail_over(redis, fault)
                wait_for_writes()
            finally:
                stop.set()
            producer.result()
        counts.acknowledged += len(ids)
        counts.lost += count_missing(redis.url, ids)


def main() -> int:
    """Prints the table, and returns the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--rounds", type=int, default=3, help="failovers in each row; default: 3")
    options = parser.parse_args()
    end_on_signals()
    version = ".".join(map(str, find_binary().version))
    facts = describe_machine(version) | {
        "redis": f"{version}, loopback, a primary with {REPLICAS} replicas and a Sentinel",
        "failovers in each row": options.rounds,
    }
    rows = [["failover", "setting", "acknowledged", "lost", "failed calls", "longest call, s"]]
    lost_with_setting = 0
    for fault in options.only:
        for setting in SETTINGS:
            counts = WriteCounts()
            for _ in range(options.rounds):
                measure(fault, setting, counts)
            numbers = (
                f"{number:,}" for number in (counts.acknowledged, counts.lost, counts.failed)
            )
            rows.append([fault, setting, *numbers, f"{counts.longest_s:.1f}"])
            if setting != "off":
                lost_with_setting += counts.lost
    print(*(f"{key}: {value}" for key, value in facts.items()), "", sep="\n")
    print(*markdown_table(rows), sep="\n")
    return 1 if lost_with_setting else 0
