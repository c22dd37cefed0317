"""Tests the stores with damaged files, slow links, large values and many watchers."""

from __future__ import annotations

import asyncio
import random
import socket
from contextlib import AsyncExitStack, suppress
from typing import Any

import pytest
import redis

from benchmarks.coordination.voter_cluster import VoterCluster
from chaos.history.register_history import RegisterHistory
from coordq.consensus.store import VALUE_BYTES_MAX
from coordq.engine.consensus import etcd_store
from coordq.engine.consensus.proposer import CALLS_AT_ONCE
from coordq.engine.consensus.voter_changes import COPIES_AT_ONCE
from coordq.engine.consensus.voter_round import ROUND_TIMEOUT_MIN_S
from coordq.errors import NoMajority, OutcomeUnknown, Refused, VoterFailed
from tests.consensus.quorum.voters import script_sha
from tests.consensus.stores import (
    LONG_S,
    opened,
    put,
    start_cluster,
    wait_for_voters,
)
from tests.waiting import wait_until, wait_until_async

pytestmark = pytest.mark.long


def damage(voters: VoterCluster, old: bytes, new: bytes) -> None:
    """Changes the files of the first voter, and starts it again."""
    voters.kill(0)
    for path in voters.voters[0].directory.rglob("*.aof"):
        path.write_bytes(path.read_bytes().replace(old, new))
    voters.restart(0)


def sent(proxy: Any, request: bytes) -> int:
    return b"".join(proxy.requests).count(request)


async def test_a_flipped_bit_on_one_disk_changes_no_value() -> None:
    """Redis loads such a file without a word. The damaged voter answers first here."""
    with VoterCluster(proxied=True) as voters:
        async with opened(voters.url) as store:
            await put(store, "k", b"balance 1")
            await wait_for_voters(store, voters.addresses)
            damage(voters, b"balance 1", b"balance 9")
            await wait_for_voters(store, voters.addresses)
            for proxy in voters.proxies[1:]:
                proxy.reply_delay_s = 0.05

            for stale in (False, True):
                assert (await store.read("k", stale=stale, timeout_s=LONG_S)).value == b"balance 1"


def test_nobody_is_advised_to_repair_the_file_of_a_voter() -> None:
    """The repair that Redis suggests drops all votes after the damage, and keeps the identity."""
    with VoterCluster() as voters, pytest.raises(VoterFailed, match="Do not repair") as raised:
        damage(voters, b"$5\r\ngroup", b"?5\r\ngroup")

    assert "--fix" not in raised.value.message


def test_a_voter_without_room_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its log would stay empty, and the start would wait two minutes for it."""
    monkeypatch.setattr("coordq.engine.consensus.voter_process._FREE_BYTES_MIN", 2**70)
    with pytest.raises(VoterFailed, match="has a full disk"), VoterCluster():
        pass


def test_a_voter_keeps_a_watcher_that_awaits_large_replies() -> None:
    """By default Redis drops a subscriber at 32 MiB, which would ask for the same again."""
    with (
        VoterCluster(1, formed=False) as voters,
        redis.Redis("127.0.0.1", voters.voters[0].port) as server,
        socket.create_connection(("127.0.0.1", voters.voters[0].port)) as watcher,
    ):
        server.set("k", bytes(VALUE_BYTES_MAX))
        read = b"EVAL \"return redis.call('GET', 'k')\" 0\n"
        watcher.sendall(b"HELLO 3\nSUBSCRIBE c\n" + read * CALLS_AT_ONCE + b"SET done 1\n")

        wait_until(lambda: server.get("done"))
        assert server.publish("c", "") == 1


async def test_a_request_is_not_repeated_while_its_reply_arrives() -> None:
    """Repetitions would queue behind it, and keep a slow link full."""
    with VoterCluster(proxied=True) as voters:
        async with opened(voters.url) as store:
            await put(store, "k", bytes(VALUE_BYTES_MAX))
        async with opened(voters.url) as store:
            await wait_for_voters(store, voters.addresses)
            for proxy in voters.proxies:
                proxy.requests, proxy.reply_delay_s = [], ROUND_TIMEOUT_MIN_S / 3
            await store.read("k", stale=True, timeout_s=LONG_S)
            for proxy in voters.proxies:
                proxy.reply_delay_s = 0

            assert sent(voters.proxies[0], script_sha("read")) == 1


async def test_a_write_does_not_queue_behind_all_watchers() -> None:
    """A leader must renew its lease, however much its process watches."""
    with VoterCluster(proxied=True) as voters:
        async with opened(voters.url) as store:
            await wait_for_voters(store, voters.addresses)
            requests = voters.proxies[0].requests = list[bytes]()
            watchers = [store.wait_for_change("w", 0, timeout_s=LONG_S) for _ in range(200)]
            *changes, _, _ = await asyncio.gather(
                *watchers, put(store, "lease", b""), put(store, "w", b"")
            )

            assert set(changes) == {await store.read("w", timeout_s=LONG_S)}
        assert (
            b"".join(requests).partition(b"data/lease")[0].count(script_sha("read"))
            <= CALLS_AT_ONCE + 1
        )


@pytest.mark.long
async def test_a_change_that_makes_progress_outlasts_its_timeout() -> None:
    """A repeated copy starts over, so with one deadline a large store could never be changed."""
    with VoterCluster(proxied=True) as voters:
        async with opened(voters.url) as store:
            await asyncio.gather(*(put(store, f"k{n}", b"") for n in range(12 * COPIES_AT_ONCE)))
            new = voters.start_spare()
            for proxy in voters.proxies:
                proxy.reply_delay_s = 0.1

            await store.replace_voter(voters.addresses[0], new, timeout_s=5)


async def test_idle_watches_of_etcd_stay_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """They share one question to their member, and outlast a compaction and a restart."""
    monkeypatch.setattr(etcd_store, "WATCH_CHECK_S", 0.1)
    with start_cluster("etcd", 1, election_ms=100, proxied=True) as etcd:
        proxy = etcd.proxies[0]
        async with opened(etcd.url) as store:
            watchers = asyncio.gather(
                *(store.wait_for_change("w", 0, timeout_s=LONG_S) for _ in range(5))
            )

            async def is_quiet() -> bool:  # a stall renews them, hence the repetition
                proxy.requests = []
                await wait_until_async(lambda: sent(proxy, b'"Y29vcmRxLw=="') >= 2)  # coordq/
                return not sent(proxy, b"/v3/watch")

            await wait_until_async(is_quiet)
            for version in range(3):
                await put(store, "other", b"", version)
            assert "header" in etcd.call(0, "kv/compaction", {"revision": "4"})
            etcd.restart(0)
            written = await put(store, "w", b"")

            assert set(await watchers) == {written.register}


@pytest.mark.long
async def test_quick_requests_to_etcd_do_not_starve_a_large_one() -> None:
    """They must not shorten the timeout that the large one has just found too short."""
    with start_cluster("etcd", 1, election_ms=100, proxied=True) as etcd:
        async with opened(etcd.url) as store:
            await put(store, "large", bytes(VALUE_BYTES_MAX))
            etcd.proxies[0].reply_s_per_byte = 1 / VALUE_BYTES_MAX
            large = asyncio.create_task(store.read("large", timeout_s=LONG_S))
            while not large.done():
                await asyncio.gather(*(store.read("small", timeout_s=LONG_S) for _ in range(4)))

            assert large.result().version == 1


async def test_a_large_write_to_etcd_is_not_repeated_as_soon_as_a_small_one() -> None:
    """Each copy would go into the Raft log, and slow down the next."""
    with start_cluster("etcd", 1, election_ms=100, proxied=True) as etcd:
        async with opened(etcd.url) as store:
            await put(store, "k", b"")
            etcd.proxies[0].requests = []
            etcd.proxies[0].cut()
            asyncio.get_running_loop().call_later(0.4, etcd.proxies[0].heal)
            await put(store, "k", bytes(VALUE_BYTES_MAX), 1)

            assert sent(etcd.proxies[0], b"/v3/kv/txn") == 1


async def break_voters(voters: VoterCluster, history: RegisterHistory, draw: random.Random) -> None:
    """Breaks any two servers at a time, so that the majority is often lost."""
    faults = (voters.kill, voters.restart), (voters.pause, voters.resume), (voters.cut, voters.heal)
    while history.running:
        chosen = {index: draw.choice(faults) for index in draw.sample(range(len(voters.voters)), 2)}
        for index, (cause, _) in chosen.items():
            cause(index)
        draw.choice(voters.proxies).lose_replies(script_sha("accept"), times=2)
        await asyncio.sleep(draw.uniform(0, 0.6))
        for index, (_, repair) in chosen.items():
            await asyncio.to_thread(repair, index)
        await asyncio.sleep(draw.uniform(0, 0.3))


async def replace_with_interruptions(url: str, old: str, new: str, draw: random.Random) -> None:
    for attempt in range(1, 60):
        with suppress(TimeoutError, NoMajority, OutcomeUnknown, Refused):
            async with opened(url) as store, asyncio.timeout(draw.uniform(0, 0.1 * attempt)):
                await store.replace_voter(old, new, timeout_s=LONG_S)
                return
    pytest.fail(f"{old} was never replaced")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
async def test_histories_are_linearizable_while_operators_race_under_faults(seed: int) -> None:
    """Three operators, who are interrupted again and again, replace all voters."""
    history, draw, keys = RegisterHistory(), random.Random(seed), ["a", "b", "c"]
    with VoterCluster(proxied=True) as voters:
        pairs = [(old, voters.start_spare()) for old in voters.addresses[:3]]
        async with AsyncExitStack() as stack:
            stores = [await stack.enter_async_context(opened(voters.url)) for _ in range(4)]
            await put(stores[0], "untouched", b"")
            async with asyncio.TaskGroup() as tasks:
                for number, store in enumerate(stores, 10 * seed):
                    tasks.create_task(history.run_client(store, keys, seed=number, pause_s=0.01))
                tasks.create_task(break_voters(voters, history, draw))
                await asyncio.gather(
                    *(replace_with_interruptions(voters.url, *pair, draw) for pair in pairs)
                )
                await wait_until_async(lambda: history.written >= 50)
                history.running = False
            await wait_for_voters(store, voters.addresses[3:])
            for index in range(4):
                voters.kill(index)
            for key in keys:
                await history.read(store, key, timeout_s=LONG_S)

            assert (await put(store, "untouched", b"", 1)).written
    assert history.violations() == {}
