"""Chapter 39. A leader election, a versioned register and a log.

A Redis failover can lose the last writes. What must never be lost or decided twice goes to a
consensus store, where a majority of voters has it on disk. `coordq consensus dev` starts three on
your machine, and prints the address that is `voters` here.
"""

from __future__ import annotations

import pytest

import coordq
from coordq.errors import Conflict, WaitTimeout

pytestmark = pytest.mark.integration


def test_ten_lines(url: str, voters: str) -> None:
    """With COORDQ_CONSENSUS set to the address, `coordq.connect()` needs no arguments."""
    with coordq.connect(url, consensus=voters) as client:
        log = client.consensus.log("releases")
        with client.consensus.lead("releaser") as term:  # waits until elected
            old = client.consensus.get("model")
            client.consensus.set("model", "v7", if_version=old.version)
            log.append([{"ship": "v7", "epoch": term.epoch}, {"ship": "docs"}])

        assert client.consensus.get("model").version == 1
        assert [(e.index, e.value["ship"]) for e in log.read()] == [(1, "v7"), (2, "docs")]


def test_one_leads_at_a_time(voters: str) -> None:
    """Send the epoch with your writes: their receiver can then refuse a former leader."""
    with coordq.connect_consensus(voters) as ann, coordq.connect_consensus(voters) as bob:
        with ann.lead("indexer", holder="ann") as first:
            assert first.is_valid  # ask before each piece of work
            with pytest.raises(WaitTimeout, match="ann"), bob.lead("indexer", timeout=0):
                pass

        with bob.lead("indexer") as second:
            assert second.epoch > first.epoch
            assert not first.is_valid


def test_the_slower_writer_gets_a_conflict(voters: str) -> None:
    """`update` reads again and repeats by itself."""
    with coordq.connect_consensus(voters) as consensus:
        seen = consensus.set("replicas", 3)
        consensus.set("replicas", 4, if_version=seen.version)

        with pytest.raises(Conflict):
            consensus.set("replicas", 9, if_version=seen.version)
        assert consensus.update("replicas", lambda count: count + 1).value == 5
