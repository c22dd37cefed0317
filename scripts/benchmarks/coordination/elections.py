"""How soon a failed leader is replaced, and whether two ever lead at once.

Three candidate processes campaign. Each round kills, stops or cuts off the leader; some rounds do
one of these to a voter at the same moment. All processes read the same monotonic clock, so their
terms can be compared. A term counts until the latest end of its lease that its holder ever saw,
also if the holder is dead by then.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import combinations, cycle, islice, product
from statistics import median
from typing import Final

import coordq
from benchmarks.coordination import store_faults
from benchmarks.coordination.etcd_cluster import EtcdCluster
from benchmarks.coordination.ports import reserve_ports
from benchmarks.coordination.store_faults import FAULTS
from benchmarks.coordination.voter_proxy import VoterProxy
from benchmarks.processes import ProcessGroup, wait_until
from coordq.base import clock

LEASE_S: Final = 1.0
CANDIDATES: Final = 3
PROBE_EVERY_S: Final = 0.1
PROBES_MAX: Final = 40
Round = tuple[str, str | None]
"""The fault of the leader, and that of a voter."""
ROUNDS: Final[tuple[Round, ...]] = (
    *islice(cycle(product(FAULTS, [None])), 73),
    *islice(cycle(product(FAULTS, FAULTS)), 27),
)


@dataclass(slots=True)
class ObservedTerm:
    """The time in which a candidate considered itself the leader, in monotonic seconds."""

    candidate: int
    epoch: int
    start: float
    end: float


def count_overlaps(terms: Iterable[ObservedTerm]) -> int:
    """Counts the pairs that share an epoch, or whose newer epoch began before the older ended."""
    pairs = combinations(sorted(terms, key=lambda term: term.epoch), 2)
    return sum(old.epoch == new.epoch or new.start < old.end for old, new in pairs)


class CandidateProcess:
    """A candidate with its own proxies to the voters. It ends with `stack`."""

    def __init__(
        self, number: int, cluster: EtcdCluster, stack: ExitStack, **options: object
    ) -> None:
        self._number = number
        targets = [int(address.rpartition(":")[2]) for address in cluster.addresses]
        ports = dict(zip(targets, reserve_ports(len(targets), stack), strict=True))
        self._proxies = [
            stack.enter_context(VoterProxy(ports[target], target)) for target in targets
        ]
        self._group = stack.enter_context(ProcessGroup())
        settings = json.dumps({"url": cluster.url, "ports": ports, **options})
        self._command = [sys.executable, "-m", f"{__package__}.election_candidate", settings]
        self._process = self._group.start("candidate", self._command)
        self._log = stack.enter_context(self._process.log.open())
        self._unread = ""
        self._terms: dict[int, ObservedTerm] = {}
        self._is_killed = False

    def is_ready(self) -> bool:
        """Whether it has reached the store."""
        self.terms()
        return "ready\n" in self._process.log.read_text()

    def terms(self) -> list[ObservedTerm]:
        """Returns its terms so far. Raises RuntimeError if it has ended by itself."""
        if not (self._process.alive or self._is_killed):
            raise RuntimeError(f"a candidate has ended: {self._process.log_tail()}")
        *lines, self._unread = (self._unread + self._log.read()).split("\n")
        for line in lines:
            if line.startswith("leads "):
                _, epoch, now, end = line.split()
                first = ObservedTerm(self._number, int(epoch), float(now), float(end))
                term = self._terms.setdefault(first.epoch, first)
                term.end = max(term.end, first.end)
        return list(self._terms.values())

    @contextmanager
    def failed(self, fault: str) -> Iterator[None]:
        """Is dead, frozen or cut off from all voters during the block."""
        if fault == "kill":
            self._is_killed = True
            self._process.kill()
            yield
            self._process = self._group.start("candidate", self._command)
            self._is_killed = False
        elif fault == "stop":
            os.kill(self._process.pid, signal.SIGSTOP)
            yield
            os.kill(self._process.pid, signal.SIGCONT)
        else:
            for proxy in self._proxies:
                proxy.cut()
            yield
            for proxy in self._proxies:
                proxy.heal()


class ElectionRun:
    """Candidates on one store, and what was measured in their rounds. It ends with `stack`."""

    def __init__(
        self, cluster: EtcdCluster, stack: ExitStack, *, ignores_lease: bool = False
    ) -> None:
        self._cluster = cluster
        self._probe = stack.enter_context(coordq.connect_consensus(cluster.url, timeout=60))
        self._candidates = [
            CandidateProcess(number, cluster, stack, lease_s=LEASE_S, ignores_lease=ignores_lease)
            for number in range(CANDIDATES)
        ]
        self._random = random.Random(0)
        self._seconds: dict[str, list[float]] = {}
        self._rounds = 0
        wait_until(
            lambda: all(candidate.is_ready() for candidate in self._candidates), "candidates start"
        )

    def terms(self) -> list[ObservedTerm]:
        """Returns the terms of all candidates, oldest first."""
        terms = [term for candidate in self._candidates for term in candidate.terms()]
        return sorted(terms, key=lambda term: term.start)

    def run_round(self, leader_fault: str, voter_fault: str | None) -> None:
        """Lets the leader fail, and perhaps a voter, until another candidate leads."""
        self._probe.set("probe", 0)
        victim = self._cluster.leader()
        time.sleep(self._random.uniform(0, LEASE_S / 2))  # at any moment between two renewals
        old = wait_until(self.terms, "a leader")[-1]
        pause = 0.0
        with ExitStack() as faults:
            failed_at = clock.monotonic()
            faults.enter_context(self._candidates[old.candidate].failed(leader_fault))
            if voter_fault:
                faults.enter_context(store_faults.failed_voter(self._cluster, victim, voter_fault))
                pause = self._first_commit() - failed_at
            new = wait_until(lambda: self._successor(old), "the next leader")
        measured = {"lease end to next epoch": new.start - old.end}
        measured["fault to next epoch"] = new.start - failed_at
        if voter_fault:
            pause = min(pause, new.start - failed_at)  # the election was a commit too
            measured["pause of the store"] = pause
            measured["fault to next epoch less that pause"] = new.start - failed_at - pause
        for name, seconds in measured.items():
            case = "a voter fails too" if voter_fault else "healthy"
            self._seconds.setdefault(f"{case}: {name}", []).append(seconds)
        self._rounds += 1

    def _first_commit(self) -> float:
        """Returns when the store commits again. Writes overlap, as one may wait for a timeout."""

        def write(number: int) -> float:
            self._probe.set(f"probe-{number}", 0)
            return clock.monotonic()

        with ThreadPoolExecutor(PROBES_MAX) as threads:
            writes = []
            for number in range(PROBES_MAX):
                writes.append(threads.submit(write, number))
                if wait(writes, PROBE_EVERY_S, FIRST_COMPLETED).done:
                    break
        return min(write.result() for write in writes)

    def _successor(self, old: ObservedTerm) -> ObservedTerm | None:
        later = (term for term in self.terms() if term.start > old.start)
        return next((term for term in later if term.candidate != old.candidate), None)

    def figures(self) -> dict[str, float]:
        """Returns the figures of the rounds so far."""
        figures = {}
        for name, values in self._seconds.items():
            figures[f"{name}, p50, ms"] = 1000 * median(values)
            figures[f"{name}, max, ms"] = 1000 * max(values)
        terms = self.terms()
        return figures | {
            "rounds": self._rounds,
            "epochs": len(terms),
            "overlapping epochs": count_overlaps(terms),
        }


def elections(rounds: tuple[Round, ...] = ROUNDS) -> dict[str, float]:
    """Runs the rounds, and returns their figures."""
    print(
        f"elections: {CANDIDATES} candidate processes, lease {LEASE_S:g} s, through proxies on "
        f"loopback; in {sum(bool(voter) for _, voter in rounds)} of "
        f"{len(rounds)} rounds the leader of etcd fails too"
    )
    with store_faults.start_store(proxied=True) as cluster, ExitStack() as stack:
        print(f"elections, etcd: {store_faults.describe_store(cluster)}")
        run = ElectionRun(cluster, stack)
        for faults in rounds:
            run.run_round(*faults)
        return {f"elections, etcd, {name}": value for name, value in run.figures().items()}
