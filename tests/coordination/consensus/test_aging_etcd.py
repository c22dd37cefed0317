"""Tests an etcd that has run for a long time: it fills up, is compacted, restored or replaced."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from benchmarks.coordination.etcd_cluster import EtcdCluster
from coordq.coordination.consensus.log.rows import LogRows
from coordq.errors import OutcomeUnknown, StoreFull
from coordq.interfaces.checks.consensus_checks import check_consensus
from tests.coordination.consensus.stores import LONG_S, fill_etcd, start_cluster
from tests.coordination.consensus.unreliable_link import two_links
from tests.fixtures.processes import NewSupervisor
from tests.raising import raises_code
from tests.scraping import scrape
from tests.waiting import wait_until, wait_until_async

pytestmark = pytest.mark.integration


@pytest.fixture
def etcd() -> Iterator[EtcdCluster]:
    words = ["--quota-backend-bytes=2000000", "--backend-batch-limit=1"]
    with start_cluster(1, election_ms=100, words=words, proxied=True) as cluster:
        yield cluster


def compact(etcd: EtcdCluster) -> None:
    revision = wait_until(lambda: etcd.status(0))["header"]["revision"]
    assert "header" in etcd.call(0, "kv/compaction", {"revision": revision, "physical": True})
    etcd.call(0, "maintenance/defragment", {})


def doctor(etcd: EtcdCluster) -> dict[str, str]:
    return {one.check: f"{one.grade} {one.message}" for one in check_consensus(etcd.url)}


def test_doctor_warns_early_and_fails_while_writes_are_refused(etcd: EtcdCluster) -> None:
    """The alarm of a full etcd outlasts a compaction, after which it looks healthy to readers."""
    assert doctor(etcd)["etcd-space"].startswith("ok")
    fill_etcd(etcd, 250_000)
    assert doctor(etcd)["etcd-space"].startswith("warn")
    assert "never compacted" in doctor(etcd)["etcd-space"]
    compact(etcd)
    assert doctor(etcd)["etcd-space"].startswith("ok")
    fill_etcd(etcd, 1_100_000)
    assert doctor(etcd)["etcd-space"].startswith("warn")
    assert "etcd-writes" not in doctor(etcd)

    with coordq.connect_consensus(etcd.url, timeout=LONG_S) as store:
        with pytest.raises(StoreFull):
            wait_until(lambda: not store.set("large", "x" * 100_000))
        assert any(said.startswith("bad") for said in doctor(etcd).values())
        compact(etcd)
        assert doctor(etcd)["etcd-writes"].startswith("bad")
        with pytest.raises(StoreFull, match="alarm disarm"), store.lead("job"):
            pass


@pytest.mark.long
def test_a_supervisor_says_once_that_etcd_is_full(
    etcd: EtcdCluster, new_supervisor: NewSupervisor
) -> None:
    """It goes on campaigning, and each refused campaign is an entry in etcd's Raft log."""
    supervisor = new_supervisor(consensus=etcd.url, lease_s=3)
    with coordq.connect_consensus(etcd.url, timeout=LONG_S) as store, pytest.raises(StoreFull):
        wait_until(lambda: not store.set("large", "x" * 100_000))
    supervisor.wait_for("cannot lead: etcd")

    def entries() -> int:
        return int(wait_until(lambda: etcd.status(0))["raftIndex"])

    enough = entries() + 20
    wait_until(lambda: entries() > enough, what="more campaigns")
    # If its lease ended first, the line about that gives the same reason.
    (refusal,) = (line for line in supervisor.log().splitlines() if "cannot lead" in line)
    assert "database space exceeded" in refusal
    assert supervisor.log().count("database space exceeded") <= 2


@pytest.mark.long
def test_the_leader_warns_of_missing_compaction(
    etcd: EtcdCluster, new_supervisor: NewSupervisor
) -> None:
    """It does so in its log and in its metrics."""
    fill_etcd(etcd, 250_000)
    supervisor = new_supervisor(consensus=etcd.url, health_port=0)

    supervisor.wait_for("has never compacted its history")
    assert scrape(supervisor)("coordq_etcd_compaction_missing") == 1
    assert 0.1 < scrape(supervisor)("coordq_etcd_quota_used_ratio") < 0.5


@pytest.mark.long
async def test_a_trim_leaves_no_keys_and_a_late_writer_does_not_refill_them(
    etcd: EtcdCluster,
) -> None:
    """A compaction frees only what is deleted. A batch in a deleted row would be lost."""
    async with two_links(etcd.url, "main") as (a, b):
        log, late, first = (LogRows(link.scope, "l") for link in (a, b, b))
        b.passes_writes.clear()
        delayed = asyncio.create_task(first.append([b"[1]"], 1, None))
        await wait_until_async(lambda: "write" in b.calls)
        await log.append([b"[1]"], 1, None)
        await late.find_end()
        for _ in range(19):
            await log.append([b"[1]"], 1, None)
        await log.trim(19)
        b.passes_writes.set()

        assert await delayed == 20
        assert await late.append([b"[1]"], 1, None) == 21
        keys = await a._store.list_keys(a.scope.prefix, timeout_s=LONG_S)
        assert [key.rpartition("/")[2] for key in keys] == ["19", "20", "21", "bounds"]


async def test_an_unconfirmed_batch_that_was_trimmed_is_not_appended_again(
    etcd: EtcdCluster,
) -> None:
    """Its row is gone, and with it the id that would tell its writer that it has won."""
    direct = f"etcd://127.0.0.1:{etcd.proxies[0]._target}"
    async with two_links(etcd.url, "main") as (a, _), two_links(direct, "main") as (b, _):
        log, other = LogRows(a.scope, "l"), LogRows(b.scope, "l")
        await log.append([b"[1]"], 1, None)
        etcd.proxies[0].lose_replies(b"request_put", times=10**6, then_any=True)
        appending = asyncio.create_task(log.append([b"[2]"], 1, None))
        await wait_until_async(lambda: other.wait_until_filled(1, LONG_S))
        await other.append([b"[3]"], 1, None)
        await other.trim(2)
        etcd.proxies[0].lose_replies(times=0)

        with pytest.raises(OutcomeUnknown):
            await appending
        assert (await other.find_end()).last_index == 3


def move_data(etcd: EtcdCluster, source: str, target: str) -> None:
    """Makes a backup, or restores one, while the member is stopped."""
    etcd.kill(0)
    shutil.rmtree(etcd.folder / target, ignore_errors=True)
    shutil.copytree(etcd.folder / source, etcd.folder / target)
    etcd.restart(0)


@pytest.mark.long
def test_a_reader_notices_a_log_that_has_grown_back_with_other_entries(etcd: EtcdCluster) -> None:
    """Its state would otherwise be made of two histories."""
    with coordq.connect_consensus(etcd.url, timeout=LONG_S) as store:
        log = store.log("orders")
        log.append(["kept"])
        move_data(etcd, "m0", "backup")
        log.append(["lost"])
        reader = log.read(follow=True, timeout=LONG_S)
        assert [next(reader).value for _ in range(2)] == ["kept", "lost"]
        move_data(etcd, "backup", "m0")
        with coordq.connect_consensus(etcd.url, timeout=LONG_S) as new:
            assert [new.log("orders").append([value]) for value in ("second", "third")] == [2, 3]

        with raises_code("store-replaced"):
            next(reader)


@pytest.mark.long
def test_nobody_goes_on_silently_after_a_restore(
    etcd: EtcdCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Readers that have seen what is lost get an error, and a writer leaves no gap in its log."""
    monkeypatch.setattr("coordq.coordination.consensus.prefixed_store.WAIT_MAX_S", 0.2)
    with (
        coordq.connect_consensus(etcd.url, timeout=LONG_S) as store,
        coordq.connect_consensus(etcd.url, timeout=LONG_S) as writer,
    ):
        writer.log("l").append([1])
        move_data(etcd, "m0", "backup")
        for number in (2, 3, 4):
            writer.log("l").append([number])
        readers: list[Iterator[Any]] = [store.log("l").read(after=3, follow=True, timeout=LONG_S)]
        for key in ("lost", "rewritten"):
            writer.set(key, "before")
            readers.append(store.watch(key, timeout=LONG_S))
        for reader in readers:
            next(reader)
        move_data(etcd, "backup", "m0")
        assert writer.set("rewritten", "after").version == 1

        assert writer.log("l").append(["new"]) == 2
        for reader in readers:
            with raises_code("store-replaced"):
                next(reader)
        assert [entry.value for entry in store.log("l").read()] == [1, "new"]
        assert "was it restored from a backup?" in caplog.text


def test_a_watch_ends_when_another_cluster_takes_the_address(etcd: EtcdCluster) -> None:
    """Its client never uses that cluster, so it would wait for ever."""
    with (
        start_cluster(1, election_ms=100) as other,
        coordq.connect_consensus(etcd.url, timeout=LONG_S) as store,
    ):
        changes = store.watch("model", timeout=LONG_S)
        next(changes)
        etcd.kill(0)
        etcd.proxies[0]._target = int(other.addresses[0].rpartition(":")[2])

        with raises_code("store-replaced", match="another etcd cluster"):
            next(changes)
