"""Starts the three voters of the partition drill: one on side A, two on side B."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from benchmarks.coordination.etcd_cluster import find_etcd
from benchmarks.processes import ProcessGroup, wait_until
from benchmarks.sentinel import ServerPlacement
from chaos.drills.split_network import SplitNetwork

Places = dict[int, ServerPlacement]
"""By port. The network is private, so all ports are free."""


def start_voters(network: SplitNetwork, processes: ProcessGroup) -> str:
    """Starts a store that all later processes of the group use; returns its address."""
    places = {7380: network.a, 7382: network.b, 7384: network.b}
    url = "etcd://" + ",".join(f"{place.host}:{port}" for port, place in places.items())
    processes.env["COORDQ_CONSENSUS"] = url
    _start_etcd(places, processes)
    return url


def _start_etcd(places: Places, processes: ProcessGroup) -> None:
    peers = {port: f"http://{place.host}:{port + 1}" for port, place in places.items()}
    for port, place in places.items():
        words = [
            *(f"--name=m{port}", f"--data-dir={processes.folder}/voter-{port}", "--pre-vote=true"),
            "--auto-compaction-retention=1h",
            f"--advertise-client-urls=http://{place.host}:{port}",
            f"--listen-client-urls=http://0.0.0.0:{port}",
            f"--initial-advertise-peer-urls={peers[port]}",
            f"--listen-peer-urls={peers[port]}",
            "--initial-cluster=" + ",".join(f"m{member}={url}" for member, url in peers.items()),
        ]
        processes.start(f"voter-{port}", [str(find_etcd()), *words], prefix=place.prefix)
    _move_raft_leader([f"http://{place.seen_at}:{port}" for port, place in places.items()])


def _move_raft_leader(urls: list[str]) -> None:
    """Makes the first member lead, so that the cut also costs etcd its leader."""
    import httpx

    def call(url: str, name: str, **body: str) -> Any:
        return http.post(f"{url}/v3/maintenance/{name}", json=body).json()

    def leads() -> bool:
        with suppress(httpx.HTTPError, KeyError, ValueError):
            status = call(urls[0], "status")
            if status["leader"] == status["header"]["member_id"]:
                return True
            for url in urls[1:]:
                call(url, "transfer-leadership", targetID=status["header"]["member_id"])
        return False

    with httpx.Client(trust_env=False) as http:
        wait_until(leads, "the etcd member at A leads")
