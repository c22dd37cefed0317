"""How fast coordq commits through etcd, and how long it pauses when the leader of etcd fails."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from statistics import median, quantiles
from typing import Final

import coordq
from benchmarks.coordination import store_faults
from benchmarks.coordination.etcd_cluster import EtcdCluster
from benchmarks.coordination.store_faults import FAULTS
from benchmarks.processes import wait_until
from coordq.base import clock
from coordq.errors import OutcomeUnknown

VALUE: Final = "x" * 100
BATCH: Final = 100
WRITERS: Final = 3
THINK_S: Final = 0.01
"""Between two writes of a writer, so that a pause is the store's and not that of a full CPU."""


def measure_speed(url: str, calls: int) -> dict[str, float]:
    """One client writes a register, and then appends batches, one call after the other."""
    with coordq.connect_consensus(url, timeout=60) as store:
        store.set("single", VALUE)
        times = [clock.monotonic()]
        for version in range(1, calls + 1):
            store.set("single", VALUE, if_version=version)
            times.append(clock.monotonic())
        log = store.log("benchmark")
        for _ in range(calls):
            log.append([VALUE] * BATCH)
        seconds = clock.monotonic() - times[-1]
    commits_ms = [1000 * (end - start) for start, end in pairwise(times)]
    return {
        "single commit, p50, ms": median(commits_ms),
        "single commit, p99, ms": quantiles(commits_ms, n=100, method="inclusive")[-1],
        "log entries /s": calls * BATCH / seconds,
    }


def measure_pauses(cluster: EtcdCluster, faults: Sequence[str], fault_s: float) -> dict[str, float]:
    """Writers count up one register while one voter at a time fails and returns.

    A pause is a time in which no write was acknowledged. A fault, and the time after it, each last
    `fault_s` and then until writes go on.
    """
    acknowledged: list[tuple[float, int]] = []
    done = threading.Event()
    windows = []

    def write() -> None:
        with coordq.connect_consensus(cluster.url, timeout=60) as store:
            while not done.wait(THINK_S):
                with suppress(OutcomeUnknown):
                    count = store.update("counter", lambda count: count + 1, default=0).value
                    acknowledged.append((clock.monotonic(), count))

    def keep_writing() -> None:
        time.sleep(fault_s)
        under_way = len(acknowledged) + WRITERS
        wait_until(lambda: len(acknowledged) > under_way, "writes go on")

    with ThreadPoolExecutor(WRITERS) as threads:
        try:
            writers = [threads.submit(write) for _ in range(WRITERS)]
            keep_writing()
            for fault in faults:
                start = clock.monotonic()
                with store_faults.failed_voter(cluster, cluster.leader(), fault):
                    keep_writing()
                keep_writing()
                windows.append((fault, start, clock.monotonic()))
        finally:
            done.set()
    for writer in writers:
        writer.result()
    figures = _longest_pauses([moment for moment, _ in acknowledged], windows)
    with coordq.connect_consensus(cluster.url, timeout=60) as store:
        lost = count_lost([count for _, count in acknowledged], store.get("counter").value)
    return figures | {"acknowledged writes": len(acknowledged), "lost writes": lost}


def _longest_pauses(
    times: list[float], windows: list[tuple[str, float, float]]
) -> dict[str, float]:
    figures: dict[str, float] = {}
    gaps = list(pairwise(sorted(times)))
    for fault, start, end in windows:
        longest_ms = 1000 * max(to - since for since, to in gaps if start < to <= end)
        for name in ("longest pause, ms", f"longest pause at a {fault}, ms"):
            figures[name] = max(figures.get(name, 0), longest_ms)
    return figures


def count_lost(counts: Sequence[int], final: int) -> int:
    """Counts acknowledged increments whose result came twice, or is above the final value."""
    return len(counts) - len({count for count in counts if count <= final})


def consensus(
    *, calls: int = 300, faults: Sequence[str] = FAULTS * 2, fault_s: float = 1.0
) -> dict[str, float]:
    """Measures the speed, and then the pauses."""
    print(
        f"consensus: sync client on loopback, values of {len(VALUE)} B, {calls} compare-and-sets "
        f"and {calls} batches of {BATCH} in a row; then {WRITERS} writers on one register through "
        f"proxies, with {len(faults)} faults of the leader of etcd; a pause "
        "includes the retries of coordq's client"
    )
    with store_faults.start_store() as cluster:
        print(f"consensus, etcd: {store_faults.describe_store(cluster)}")
        measured = measure_speed(cluster.url, calls)
    with store_faults.start_store(proxied=True) as cluster:
        measured |= measure_pauses(cluster, faults, fault_s)
    return {f"consensus, etcd: {name}": value for name, value in measured.items()}
