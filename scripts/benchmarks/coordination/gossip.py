"""Measures gossip: how soon all members know of a death and of new metadata, and false deaths.

The members are the nodes that workers run, with the same timing and with encryption, on loopback.
They share four processes. The one that is killed has a process of its own, and gets SIGKILL.
Their only metadata is the load. Starting 1,000 needs an idle machine: see `GossipCluster.grow`.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from statistics import median
from typing import Any

from benchmarks.coordination.gossip_members import MemberProcess
from coordq import clock
from coordq.engine.gossip.gossip_node import TIMING, kinship_version
from coordq.fleet.gossip.keyring import new_key

SIZES = (10, 30, 100, 300, 1000)
PROCESSES = 4
SETTLE_S = 300
JOIN_AT_ONCE = 50
SPARE_PACKETS_PER_S = 1500
IDLE_PACKETS_PER_S = 2 / TIMING["probe_interval"]
"""Without news a member gets two packets in an interval: a probe and an answer."""
_BUSY = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(100_000))"


class GossipCluster:
    """Members in a few processes, which end with `stack`."""

    def __init__(self, stack: ExitStack, processes: int) -> None:
        self.key, self.seed, self._size = new_key(), "", 0
        self.hosts = [stack.enter_context(MemberProcess(self.key)) for _ in range(processes)]
        print(f"gossip: kinship {kinship_version()}, {processes} processes, loopback, {TIMING}")

    def call_all(self, *command: Any) -> list[Any]:
        """Runs a command in all processes at once."""
        for host in self.hosts:
            host.send(*command)
        return [host.result() for host in self.hosts]

    def grow(self, size: int) -> None:
        """Adds members, and waits until all know each other and the news of that has died down.

        Each member passes on each join about 16 times. One machine cannot do that for 1,000 joins
        in a row. So a batch first forms a group of its own, whose news then shares packets.
        """
        while self._size < size:
            numbers = range(self._size, min(size, self._size + JOIN_AT_ONCE))
            batch = [(self.hosts[number % len(self.hosts)], f"m{number}") for number in numbers]
            first = batch[0][0].call("add", batch[0][1], "")
            for host, name in batch[1:]:
                host.call("add", name, first)
            self._size = numbers.stop
            for part in (batch[:1], batch[1:]) if self.seed else ():
                for host, name in part:
                    host.call("join", name, self.seed)
                self._settle(spare_packets_per_s=SPARE_PACKETS_PER_S)
            self.seed = self.seed or first
        for _ in range(10):
            self._settle()
            if all(self.call_all("complete", size, self.seed)):
                return
        raise RuntimeError(f"{size} members do not find each other: is the machine busy?")

    def _settle(self, *, spare_packets_per_s: float = 0) -> None:
        deadline = clock.monotonic() + SETTLE_S
        most = 1.5 * IDLE_PACKETS_PER_S + spare_packets_per_s / self._size
        while not 0.9 * IDLE_PACKETS_PER_S <= self.usage()[0] <= most:  # fewer: they lack CPU
            if clock.monotonic() > deadline:
                raise RuntimeError(f"{self._size} members do not settle: is the machine busy?")

    def usage(self) -> tuple[float, float]:
        """The packets that a member gets in the next second, and the share of a core it uses."""
        before, began = self.call_all("usage"), clock.monotonic()
        time.sleep(1)
        after, member_s = self.call_all("usage"), (clock.monotonic() - began) * self._size
        packets, cpu_s = (sum(x[at] for x in after) - sum(x[at] for x in before) for at in (0, 1))
        return packets / member_s, cpu_s / member_s


def convergence(
    sizes: Sequence[int] = SIZES, *, rounds: int = 3, processes: int = PROCESSES
) -> dict[str, float]:
    """For each number of members: the time until the last one knows, over some rounds."""
    figures = {}
    with ExitStack() as stack:
        cluster = GossipCluster(stack, processes)
        for size in sizes:
            cluster.grow(size - 1)
            title = f"gossip, {size:,} members"
            figures[f"{title}: idle member, % of a core"] = 100 * cluster.usage()[1]
            times = [_round(cluster, f"victim-{size}-{turn}") for turn in range(rounds)]
            for what, each in zip(("metadata", "a death"), zip(*times, strict=True), strict=True):
                figures[f"{title}: all know {what}, p50, s"] = median(each)
                figures[f"{title}: all know {what}, max, s"] = max(each)
    return figures


def _round(cluster: GossipCluster, name: str) -> tuple[float, float]:
    """One more member joins, changes its metadata, and is killed."""
    with MemberProcess(cluster.key) as victim:
        victim.call("add", name, cluster.seed)
        cluster.call_all("wait_for", name, "alive")
        changed = victim.call("set_load", "0.50")
        metadata_s = max(cluster.call_all("wait_for", name, "0.50")) - changed
        killed = clock.monotonic()
        victim.kill()
        return metadata_s, max(cluster.call_all("wait_for", name, "dead")) - killed


def false_deaths(
    size: int = 1000, *, seconds: float = 600, processes: int = PROCESSES
) -> dict[str, float]:
    """Counts what all members report while nobody dies, and a busy loop runs for each core."""
    with ExitStack() as stack:
        cluster = GossipCluster(stack, processes)
        cluster.grow(size)
        with _full_load():
            counts = sum(map(Counter, cluster.call_all("count_events", seconds)), Counter[str]())
    title = f"gossip, {size:,} members, {seconds:g} s at full load"
    return {
        f"{title}: false deaths": counts["member-dead"],
        f"{title}: suspicions heard by a member": counts["member-suspect"] / size,
        f"{title}: gaps in the count": counts["events-lost"],
    }


@contextmanager
def _full_load() -> Iterator[None]:
    with ExitStack() as stack:
        for _ in range(os.cpu_count() or 1):
            process = subprocess.Popen([sys.executable, "-c", _BUSY], start_new_session=True)
            stack.enter_context(process)
            stack.callback(process.kill)
        yield
