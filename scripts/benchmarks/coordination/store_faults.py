"""Starts either consensus store, and lets one of its voters fail."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import coordq
from benchmarks.coordination.etcd_cluster import EtcdCluster, find_etcd
from benchmarks.coordination.voter_cluster import VoterCluster
from benchmarks.processes import wait_until

Cluster = VoterCluster | EtcdCluster
FAULTS: Final = ("kill", "stop", "cut")


def store_kinds() -> list[str]:
    """Returns both kinds of store. Ends the program without etcd: the peer belongs to the run."""
    if find_etcd() is None:
        raise SystemExit("This benchmark needs etcd on PATH; scripts/install-etcd installs it.")
    return ["quorum", "etcd"]


def start_store(kind: str, *, proxied: bool = False) -> Cluster:
    """Returns three voters for a `with` block. A cut needs `proxied`."""
    return VoterCluster(proxied=proxied) if kind == "quorum" else EtcdCluster(proxied=proxied)


def describe_store(cluster: Cluster) -> str:
    """Returns the conditions of a store, for the head of a table."""
    if isinstance(cluster, EtcdCluster):
        return f"3 members of etcd {cluster.version}, default timeouts, pre-vote, JSON gateway"
    return "3 voters, appendfsync always"


def choose_victim(cluster: Cluster, turn: int) -> int:
    """Returns the voter whose loss costs most: etcd's leader. Without a leader they take turns."""
    return cluster.leader() if isinstance(cluster, EtcdCluster) else turn % len(cluster.addresses)


@contextmanager
def failed_voter(cluster: Cluster, index: int, fault: str) -> Iterator[None]:
    """Lets a voter fail during the block, and then waits until all vote again."""
    {"kill": cluster.kill, "stop": cluster.pause, "cut": cluster.cut}[fault](index)
    yield
    {"kill": cluster.restart, "stop": cluster.resume, "cut": cluster.heal}[fault](index)
    with coordq.connect_consensus(cluster.url) as store:
        wait_until(lambda: all(one.state == "voting" for one in store.members()), "all voters vote")
