"""Chapter 39. A leader election, a versioned register and a log.

On one machine they need no setting: the embedded server keeps them. A Redis with replicas is
refused, because its failover can lose the last writes. Then set COORDQ_CONSENSUS to an etcd
cluster, as the last example shows; the code stays the same.
"""

from __future__ import annotations

import pytest

import coordq
from coordq.errors import Conflict, WaitTimeout

pytestmark = pytest.mark.integration


def test_ten_lines(embedded: str) -> None:
    """The leader changes a key that nobody else has changed, and notes that in the log."""
    with coordq.connect(embedded) as client:
        log = client.consensus.log("releases")
        with client.consensus.lead("releaser") as term:  # waits until elected
            old = client.consensus.get("model")
            client.consensus.set("model", "v7", if_version=old.version)
            log.append([{"ship": "v7", "epoch": term.epoch}, {"ship": "docs"}])

        assert client.consensus.get("model").version == 1
        assert [(e.index, e.value["ship"]) for e in log.read()] == [(1, "v7"), (2, "docs")]


def test_one_leads_at_a_time(embedded: str) -> None:
    """Send the epoch with your writes: their receiver can then refuse a former leader."""
    with coordq.connect(embedded) as ann, coordq.connect(embedded) as bob:
        with ann.consensus.lead("indexer", holder="ann") as first:
            assert first.is_valid  # ask before each piece of work
            with pytest.raises(WaitTimeout, match="ann"), bob.consensus.lead("indexer", timeout=0):
                pass

        with bob.consensus.lead("indexer") as second:
            assert second.epoch > first.epoch
            assert not first.is_valid


def test_the_slower_writer_gets_a_conflict(embedded: str) -> None:
    """`update` reads again and repeats by itself."""
    with coordq.connect(embedded) as client:
        consensus = client.consensus
        seen = consensus.set("replicas", 3)
        consensus.set("replicas", 4, if_version=seen.version)

        with pytest.raises(Conflict):
            consensus.set("replicas", 9, if_version=seen.version)
        assert consensus.update("replicas", lambda count: count + 1).value == 5


def test_the_same_on_etcd(url: str, voters: str) -> None:
    """`coordq consensus dev` starts three members, and prints the address that is `voters` here."""
    with coordq.connect(url, consensus=voters) as client:
        assert client.consensus.set("model", "v7").version == 1
        assert client.consensus.status().quorum == 2
