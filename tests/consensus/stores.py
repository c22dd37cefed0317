"""Starts the servers of either store for a test."""

from __future__ import annotations

import os
from typing import Any

import pytest

from benchmarks.coordination.etcd_cluster import EtcdCluster, find_etcd


def require_etcd() -> None:
    """Skips the test if there is no etcd; with REQUIRE_ETCD=1, as in .ci/run, fails it."""
    if find_etcd() is None:
        end = pytest.fail if os.environ.get("REQUIRE_ETCD") else pytest.skip
        end("no etcd on PATH or in .venv; scripts/install-etcd installs Debian's")


def start_cluster(kind: str, size: int = 3, **options: Any) -> Any:
    """Returns a VoterCluster or an EtcdCluster, for a `with` block."""
    if kind == "quorum":
        from benchmarks.coordination.voter_cluster import VoterCluster

        return VoterCluster(size, **options)
    require_etcd()
    return EtcdCluster(size, **{"election_ms": 500, **options})
