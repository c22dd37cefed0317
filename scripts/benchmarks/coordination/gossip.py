"""Measures gossip: how soon all members know of a death and of new metadata, and false deaths.

The members are the nodes that workers run, with the same timing and with encryption, on loopback.
They share four processes. The one that is killed has a process of its own, and gets SIGKILL.
Their only metadata is the load. Progress goes to stderr.

At the default timing, a thousand members need more than two cores (see `GossipCluster.grow`). So
`large_fleet` slows them down, by COORDQ_GOSSIP_SLOWDOWN if that is set.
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
from coordq.base import clock
from coordq.coordination.gossip.keyring import new_key
from coordq.coordination.gossip.node import INTERVALS_S, kinship_version
from coordq.work.process.gossip import gossip_slowdown

SIZES = (10, 30, 100, 300)
PROCESSES = 4
SETTLE_S = 60
LARGE_FLEET_SLOWDOWN = 10
JOIN_AT_ONCE = 5
"""Their news shares packets. With 25, two idle cores were overloaded at 925 members."""
SPARE_PACKETS_PER_S = 1000
"""The next members join when all together get no more than this beyond their probes."""
IDLE_PACKETS_PER_PROBE = 3
"""Without news there are two, the probe and its answer, however slow the machine is."""
_BUSY = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(100_000))"


class GossipCluster:
    """Members in a few processes, which end with `stack`."""

    def __init__(self, stack: ExitStack, processes: int, default_slowdown: float = 1) -> None:
        self.slowdown = gossip_slowdown(default_slowdown)
        self.probe_s = INTERVALS_S["probe_interval"] * self.slowdown
        self.key = new_key()
        self.hosts = [
            stack.enter_context(MemberProcess(self.key, self.slowdown)) for _ in range(processes)
        ]
        self.seed: str = self.hosts[0].call("add", "m0", "")
        self._size = 1
        print(f"gossip: kinship {kinship_version()}, {processes} processes, loopback")
        print(f"gossip: intervals of {self.slowdown:g} times {INTERVALS_S}")

    def call_all(self, *command: Any) -> list[Any]:
        """Runs a command in all processes at once."""
        for host in self.hosts:
            host.send(*command)
        return [host.result() for host in self.hosts]

    def grow(self, size: int) -> None:
        """Adds members, and waits until all know each other and the news of that has died down.

        Joins are what costs CPU. Each member passes on each join about 16 times, and a new member
        does so with all the members that it learns of. If that keeps the shared cores busy for
        longer than a probe may take, live members are suspected. Each suspicion is more news for
        everybody, and with hundreds of members on a core this never ends. So they join in small
        batches, with pauses between them.
        """
        began = clock.monotonic()
        while self._size < size:
            self._settle(spare_packets_per_s=SPARE_PACKETS_PER_S)
            self._add_members(min(size, self._size + JOIN_AT_ONCE))
            _report(f"{self._size} of {size} members after {clock.monotonic() - began:.0f} s")
        for _ in range(10):
            self._settle()
            if all(self.call_all("complete", size, self.seed)):
                return
        raise RuntimeError(f"{size} members do not find each other: is the machine busy?")

    def grow_at_once(self, size: int) -> tuple[float, float]:
        """Adds all members without a pause, which only slowed members can stand.

        Returns the seconds until all know each other, and until that news has died down.
        """
        began = clock.monotonic()
        self._add_members(size)
        # The early ones fetch the seed's list again. Hearing of each later member by gossip would
        # make them copy their own list hundreds of times.
        if not any(all(self.call_all("complete", size, self.seed)) for _ in range(10)):
            raise RuntimeError(f"{size} members do not find each other: is the machine busy?")
        joined_s = clock.monotonic() - began
        _report(f"{size} members know each other after {joined_s:.0f} s")
        self._settle()
        return joined_s, clock.monotonic() - began

    def _add_members(self, size: int) -> None:
        numbers = range(self._size, size)
        for index, host in enumerate(self.hosts):
            names = [f"m{number}" for number in numbers if number % len(self.hosts) == index]
            host.send("add_all", names, self.seed)
        for host in self.hosts:
            host.result()
        self._size = size

    def _settle(self, *, spare_packets_per_s: float = 0) -> None:
        """Waits until there is little news, and nobody is suspected."""
        deadline = clock.monotonic() + SETTLE_S * self.slowdown
        spare = spare_packets_per_s * self.probe_s / self._size
        while True:
            packets, probes, cpu_s = self.usage(self.probe_s)
            # Members that lack CPU send few packets too, so packets alone would look like calm.
            suspects = max(self.call_all("count_suspects"))
            if not suspects and packets <= probes * (IDLE_PACKETS_PER_PROBE + spare):
                return
            if not spare_packets_per_s:
                cores = cpu_s * self._size
                _report(f"{packets:.1f} packets/s each, {suspects} suspects, {cores:.2f} cores")
            if clock.monotonic() > deadline:
                raise SystemExit(
                    f"{self._size} members do not settle: {suspects} live ones are suspected, and "
                    f"together they get {cpu_s * self._size:.1f} cores. Stop other programs, "
                    "raise COORDQ_GOSSIP_SLOWDOWN, or use a machine with more cores."
                )

    def usage(self, seconds: float = 1) -> list[float]:
        """For one member and second: packets received, probes sent, and CPU seconds."""
        before = self.call_all("usage")
        began = clock.monotonic()
        time.sleep(seconds)
        after = self.call_all("usage")
        member_s = (clock.monotonic() - began) * self._size
        return [
            (sum(x[index] for x in after) - sum(x[index] for x in before)) / member_s
            for index in range(3)
        ]


def _report(progress: str) -> None:
    print(f"gossip: {progress}", file=sys.stderr, flush=True)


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
            figures[f"{title}: idle member, % of a core"] = 100 * cluster.usage()[2]
            times = [_round(cluster, f"victim-{size}-{turn}") for turn in range(rounds)]
            _report(f"{size} members: metadata and death, in s: {times}")
            for news, durations in zip(
                ("metadata", "a death"), zip(*times, strict=True), strict=True
            ):
                figures[f"{title}: all know {news}, p50, s"] = median(durations)
                figures[f"{title}: all know {news}, max, s"] = max(durations)
    return figures


def large_fleet(
    size: int = 1000, *, quiet_probes: int = 6, processes: int = PROCESSES
) -> dict[str, float]:
    """Members join, one is killed, and the rest go on. False suspicions count from the start."""
    with ExitStack() as stack:
        cluster = GossipCluster(stack, processes, LARGE_FLEET_SLOWDOWN)
        began = clock.monotonic()
        joined_s, settled_s = cluster.grow_at_once(size - 1)
        _report(f"settled after {settled_s:.0f} s; the last member joins, and is killed")
        metadata_s, death_s = _round(cluster, "victim")
        _report(f"all know of its death after {death_s:.0f} s")
        _, _, cpu_s = cluster.usage(quiet_probes * cluster.probe_s)
        figures = {
            "all know each other, s": joined_s,
            "news of the joins has ended, s": settled_s,
            "all know metadata, s": metadata_s,
            "all know a death, s": death_s,
            "a member after that, % of a core": 100 * cpu_s,
            "false suspicions": sum(cluster.call_all("count_refutations")),
            # This finds a suspicion that its subject has not heard of.
            "live members missed at the end": size - 1 - min(cluster.call_all("fewest_alive")),
            "observed for, s": clock.monotonic() - began,
        }
    title = f"gossip, {size:,} members, slowdown {cluster.slowdown:g}"
    return {f"{title}: {name}": value for name, value in figures.items()}


def _round(cluster: GossipCluster, name: str) -> tuple[float, float]:
    """One more member joins, changes its metadata, and is killed."""
    with MemberProcess(cluster.key, cluster.slowdown) as victim:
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
