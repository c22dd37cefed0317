"""The replicated registry, and groups."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import ConsensusGroup
from coordq.errors import (
    Conflict,
    NoMajority,
    UnrecognizedData,
)
from tests.coordination.consensus.unreliable_link import two_links

one_store = pytest.mark.parametrize("store_kind", ["redis"], indirect=True)


def test_versions_guard_writes_and_never_come_back(consensus: ConsensusGroup) -> None:
    """A writer that slept through a deletion and a new value is refused."""
    assert not consensus.get("k")
    assert consensus.set("k", "a", if_version=0).version == 1
    assert consensus.delete("k", if_version=1)
    assert not consensus.delete("k")
    assert consensus.set("k", "b", if_version=0).version == 3
    for version in (0, 1, 4):
        with pytest.raises(Conflict, match=f"has version 3, not {version}"):
            consensus.set("k", "c", if_version=version)
        with pytest.raises(Conflict):
            consensus.delete("k", if_version=version)

    assert consensus.get("k") == coordq.RegistryEntry("k", "b", 3, exists=True)


def test_values_read_back_as_written(consensus: ConsensusGroup) -> None:
    """None is a value, and the largest that is allowed fits both stores."""
    for value in (None, [False, 1.0, -0.0, 2**70, {"é\0": "😀"}, {}], "x" * 999_998):
        consensus.set("k", value)
        entry = consensus.get("k")

        assert entry.exists
        assert repr(entry.value) == repr(value)


def test_concurrent_updates_lose_nothing(consensus: ConsensusGroup) -> None:
    """A function may change its argument, and may use the client itself."""

    def add(number: int) -> None:
        def appended(numbers: list[int]) -> list[int]:
            numbers.append(number + consensus.get("other").version)
            return numbers

        consensus.update("k", appended, default=[])

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(add, range(12)))

    assert sorted(consensus.get("k").value) == list(range(12))


def test_watch_yields_the_present_then_changes(consensus: ConsensusGroup) -> None:
    """A change between two steps of the iterator is not missed."""
    entries = consensus.watch("k", timeout=60)
    assert not next(entries)
    consensus.set("k", 1)
    assert next(entries).value == 1
    consensus.delete("k")

    assert next(entries) == coordq.RegistryEntry("k", None, 2, exists=False)
    assert list(consensus.watch("k", after=2, timeout=0.05)) == []


async def test_list_leaves_out_deleted_and_damaged_keys(
    consensus: ConsensusGroup, store_url: str | None, namespace: str
) -> None:
    """One bad record harms itself only."""
    for key in ("a/2", "a/1", "a/3", "b"):
        consensus.set(key, key)
    consensus.delete("a/3")
    async with two_links(store_url, namespace) as (link, _):
        for key in ("value/a/bad", "leader/bad", "log/bad/0"):
            await link.scope.write(key, b"{\xff", 0)

    assert [entry.value for entry in consensus.list("a/")] == ["a/1", "a/2"]
    for call in (
        lambda: consensus.get("a/bad"),
        lambda: consensus.leader("bad"),
        lambda: consensus.log("bad").append([1]),
    ):
        with pytest.raises(UnrecognizedData):
            call()
    assert consensus.set("a/bad", "repaired").version == 2


def test_namespaces_groups_and_coordq_have_their_own_keys(
    store_url: str | None, namespace: str
) -> None:
    """No key of one reaches into another."""
    with (
        coordq.connect_consensus(store_url, namespace=namespace) as top,
        coordq.connect_consensus(store_url, namespace=f"{namespace}-2") as other,
    ):
        scopes = [top, other, top.group("value"), top.group("value").group("k")]
        scopes += [top._internal] if store_url else []
        for number, scope in enumerate(scopes):
            scope.set("k", number, if_version=0)
            scope.log("k").append([number], if_last_index=0)

        assert [entry.value for scope in scopes for entry in scope.list()] == [*range(len(scopes))]


@one_store
def test_a_group_without_a_majority_only_reads_and_recovers(
    consensus: ConsensusGroup, new_cluster: Callable[..., Any]
) -> None:
    """Its leader steps down, the top group goes on, and a watcher and a follower carry on later."""
    cluster = new_cluster()
    group = consensus.group("eu", consensus=cluster.url)
    hasty = group.with_timeout(0.2)
    group.set("k", 1)
    group.log("l").append([1])
    changes = group.watch("k", timeout=120)
    entries = group.log("l").read(follow=True, timeout=120)
    assert next(changes).value == next(entries).value == 1
    with ThreadPoolExecutor(2) as threads:
        waiting = threads.submit(lambda: next(changes)), threads.submit(lambda: next(entries))
        with group.lead("job", lease=0.5) as term:
            cluster.kill(1)
            cluster.kill(2)
            assert term.wait_until_lost(60)
            with pytest.raises(NoMajority):
                hasty.get("k")
            with pytest.raises(NoMajority):
                hasty.log("l").append(["never"])
            with pytest.raises(NoMajority), hasty.lead("other", timeout=0):
                pass
            assert group.get("k", stale=True).value == 1
            assert consensus.set("k", "top").version == 1
            cluster.restart(1)
            group.set("k", 2)
        group.log("l").append([2])

        assert [one.result().value for one in waiting] == [2, 2]


@pytest.mark.long
@one_store
def test_voters_are_changed_through_the_client(
    consensus: ConsensusGroup, new_cluster: Callable[..., Any]
) -> None:
    """The data stays, and repeating a part of the change does nothing."""
    cluster = new_cluster()
    group = consensus.group("eu", consensus=cluster.url)
    group.set("k", 1)
    group.replace_voter(cluster.addresses[0], cluster.start_spare())
    group.add_voter(cluster.addresses[-1])
    group.remove_voters(cluster.addresses[0])

    assert {voter.address for voter in group.members()} == set(cluster.addresses[1:])
    assert group.get("k").value == 1
