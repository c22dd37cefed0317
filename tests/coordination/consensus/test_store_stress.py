"""Tests etcd with slow links, large values and many watchers."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coordq.coordination.consensus.etcd import store as etcd_store
from coordq.coordination.consensus.model import VALUE_BYTES_MAX
from tests.coordination.consensus.stores import LONG_S, opened, put, start_cluster
from tests.waiting import wait_until_async

pytestmark = pytest.mark.long


def sent(proxy: Any, request: bytes) -> int:
    return b"".join(proxy.requests).count(request)


async def test_idle_watches_of_etcd_stay_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """They share one question to their member, and outlast a compaction and a restart."""
    monkeypatch.setattr(etcd_store, "WATCH_CHECK_S", 0.1)
    with start_cluster(1, election_ms=100, proxied=True) as etcd:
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
    with start_cluster(1, election_ms=100, proxied=True) as etcd:
        async with opened(etcd.url) as store:
            await put(store, "large", bytes(VALUE_BYTES_MAX))
            etcd.proxies[0].reply_s_per_byte = 1 / VALUE_BYTES_MAX
            large = asyncio.create_task(store.read("large", timeout_s=LONG_S))
            while not large.done():
                await asyncio.gather(*(store.read("small", timeout_s=LONG_S) for _ in range(4)))

            assert large.result().version == 1


async def test_a_large_write_to_etcd_is_not_repeated_as_soon_as_a_small_one() -> None:
    """Each copy would go into the Raft log, and slow down the next."""
    with start_cluster(1, election_ms=100, proxied=True) as etcd:
        async with opened(etcd.url) as store:
            await put(store, "k", b"")
            etcd.proxies[0].requests = []
            etcd.proxies[0].cut()
            asyncio.get_running_loop().call_later(0.4, etcd.proxies[0].heal)
            await put(store, "k", bytes(VALUE_BYTES_MAX), 1)

            assert sent(etcd.proxies[0], b"/v3/kv/txn") == 1
