"""The contract of `ConsensusStoreProtocol`. Tests that need no members run on both stores."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from typing import Any

import pytest

from chaos.history.register_history import RegisterHistory
from coordq.coordination.consensus.etcd.store import EtcdStore
from coordq.coordination.consensus.model import VALUE_BYTES_MAX, ConsensusStoreProtocol, Register
from coordq.errors import (
    InvalidInput,
    NoMajority,
    NotFound,
    OutcomeUnknown,
    PayloadTooLarge,
    Refused,
)
from tests.coordination.consensus.stores import (
    LONG_S,
    SHORT_S,
    new_write,
    opened,
    put,
    start_cluster,
    wait_for_voters,
)
from tests.forms import FULL
from tests.waiting import wait_until_async

pytestmark = pytest.mark.integration

REPAIRS = {"kill": "restart", "pause": "resume", "cut": "heal"}


@pytest.fixture(scope="module")
def proxied_cluster() -> Iterator[Any]:
    with start_cluster(proxied=True) as cluster:
        yield cluster


@pytest.fixture
def voters(proxied_cluster: Any) -> Any:
    """Three members behind proxies. Each test repairs them, but the last, which replaces one."""
    asyncio.run(all_answer(proxied_cluster))
    return proxied_cluster


async def all_answer(voters: Any) -> None:
    async with opened(voters.url) as store:
        await wait_for_voters(store, voters.addresses)


@contextmanager
def broken(voters: Any, fault: str, *indexes: int) -> Iterator[None]:
    with ExitStack() as repairs:
        for index in indexes:
            getattr(voters, fault)(index)
            repairs.callback(getattr(voters, REPAIRS[fault]), index)
        yield


@contextmanager
def losing_replies(voters: Any, *, times: int) -> Iterator[None]:
    """Each voter loses replies from the request on that stores a value."""
    with ExitStack() as repairs:
        for proxy in voters.proxies:
            proxy.lose_replies(b"request_put", times=times, then_any=True)
            repairs.callback(proxy.lose_replies, times=0)
        yield


async def state(store: ConsensusStoreProtocol, key: str, *, stale: bool = False) -> object:
    register = await store.read(key, stale=stale, timeout_s=LONG_S)
    return register.version, register.value


# -- a healthy store -------------------------------------------------------------------------------


async def test_what_is_written_is_read_back(store_url: str | None, namespace: str) -> None:
    """Also no bytes, all bytes and the largest value. A deletion counts as a version."""
    key = f"{namespace}/ü {{a}}*"
    values = [b"", bytes(range(256)), b"x" * VALUE_BYTES_MAX, None, b"again"]
    async with opened(store_url) as writer, opened(store_url) as reader:
        assert await reader.read(key, timeout_s=LONG_S) == Register()
        for version, value in enumerate(values):
            assert (await put(writer, key, value, version)).written
            assert await state(reader, key) == (version + 1, value)
        with pytest.raises(PayloadTooLarge, match="the limit is 1048576"):
            await put(writer, key, bytes(VALUE_BYTES_MAX + 1), len(values))


async def test_a_write_for_another_version_has_no_effect(
    store_url: str | None, namespace: str
) -> None:
    """It returns the present state, whatever its client saw last."""
    async with opened(store_url) as first, opened(store_url) as second:
        await put(first, namespace, b"a")
        await put(second, namespace, b"b", 1)

        for version in (1, 0, 3):
            written, register = await put(first, namespace, b"c", version)
            assert (written, register.version, register.value) == (False, 2, b"b")


async def test_one_of_many_concurrent_writes_wins(store_url: str | None, namespace: str) -> None:
    """Calls overlap within a client and between clients, and equal values confuse nobody."""
    async with opened(store_url) as first, opened(store_url) as second:
        for version in range(3):
            writes = (put(store, namespace, b"same", version) for store in [first, second] * 4)

            assert sum(result.written for result in await asyncio.gather(*writes)) == 1


async def test_a_repeated_write_is_recognized(store_url: str | None, namespace: str) -> None:
    """Also by another client, and after a later write."""
    write = new_write(b"a")
    async with opened(store_url) as first, opened(store_url) as second:
        await first.compare_and_set(namespace, write, timeout_s=LONG_S)
        await put(first, namespace, b"b", 1)

        written, register = await second.compare_and_set(namespace, write, timeout_s=LONG_S)
        assert (written, register.version, register.value) == (True, 2, b"b")


async def test_keys_are_listed_by_a_literal_prefix(store_url: str | None, namespace: str) -> None:
    """They come sorted, and no character of the prefix is a pattern."""
    async with opened(store_url) as store:
        for name in ("a*/ü", "a*/2", "a*/10", "ab/1", "a*0"):
            await put(store, namespace + name, b"x")

        keys = await store.list_keys(f"{namespace}a*/", timeout_s=LONG_S)
        assert keys == [f"{namespace}a*/{name}" for name in ("10", "2", "ü")]
        assert await store.list_keys(f"{namespace}z", timeout_s=LONG_S) == []


async def test_a_wait_ends_with_a_newer_version(store_url: str | None, namespace: str) -> None:
    """It does not matter whether that comes before or during the wait."""
    async with opened(store_url) as writer, opened(store_url) as watcher:
        waiting = asyncio.create_task(watcher.wait_for_change(namespace, 1, timeout_s=LONG_S))
        await put(writer, namespace, b"a")
        assert await watcher.wait_for_change(namespace, 1, timeout_s=SHORT_S) is None
        _, deleted = await put(writer, namespace, None, 1)

        assert await waiting == deleted
        assert await watcher.wait_for_change(namespace, 1, timeout_s=LONG_S) == deleted


async def test_cancelled_calls_do_not_harm_later_ones(
    store_url: str | None, namespace: str
) -> None:
    """No reply reaches the wrong call, wherever a call is interrupted."""
    async with opened(store_url) as store:
        await put(store, namespace, b"a")
        for steps in range(1, 25):
            call = asyncio.create_task(put(store, f"{namespace}/{steps}", b"other"))
            for _ in range(steps):
                await asyncio.sleep(0)
            call.cancel()
            with suppress(asyncio.CancelledError):
                await call

            assert await state(store, namespace) == (1, b"a")


# -- the members of etcd ---------------------------------------------------------------------------


async def test_the_status_names_all_voters(voters: Any) -> None:
    """The address of one voter is enough to find them."""
    async with opened(f"etcd://{voters.addresses[1]}") as store:
        status = await wait_for_voters(store, voters.addresses)

    assert (status.kind, status.quorum, len({v.id for v in status.voters})) == ("etcd", 2, 3)
    assert all(v.version and v.round_trip_ms and v.address in status.url for v in status.voters)


async def test_removing_a_mistyped_address_is_an_error(voters: Any) -> None:
    """The operator would go on to switch off a server that still votes."""
    async with opened(voters.url) as store:
        with pytest.raises(NotFound, match=":1 is not a voter"):
            await store.change_voters(remove=["127.0.0.1:1"], timeout_s=LONG_S)


async def test_the_last_voters_cannot_be_removed(voters: Any) -> None:
    """The refusal comes before any of them is gone."""
    async with opened(voters.url) as store:
        with pytest.raises((InvalidInput, Refused)):
            await store.change_voters(remove=voters.addresses, timeout_s=LONG_S)

        await wait_for_voters(store, voters.addresses)


# -- faults ----------------------------------------------------------------------------------------


async def test_a_write_whose_replies_are_lost_counts_once(voters: Any, namespace: str) -> None:
    """The writer does not take its own write for that of a rival."""
    for proxy in voters.proxies:
        proxy.lost_replies = 0
    async with opened(voters.url) as store:
        with losing_replies(voters, times=1):
            assert (await put(store, namespace, b"precious")).written

        assert any(proxy.lost_replies for proxy in voters.proxies)
        assert await state(store, namespace) == (1, b"precious")


async def test_a_write_that_took_effect_is_never_a_conflict(voters: Any, namespace: str) -> None:
    """If it was never confirmed, its outcome is unknown."""
    async with opened(voters.url) as store, opened(voters.url) as other:

        async def unconfirmed_write() -> object:
            write = new_write(b"precious")
            key = f"{namespace}/{write.id.hex()}"
            with (
                losing_replies(voters, times=10**6),
                pytest.raises((NoMajority, OutcomeUnknown)) as caught,
            ):
                await store.compare_and_set(key, write, timeout_s=SHORT_S)
            return await state(other, key) == (1, b"precious") and caught.type

        assert await wait_until_async(unconfirmed_write) is OutcomeUnknown


@pytest.mark.has_long_form
@pytest.mark.parametrize("fault", REPAIRS if FULL else ["pause"])
async def test_calls_go_on_without_the_first_voter(voters: Any, namespace: str, fault: str) -> None:
    """That holds for a connected client, a new client, and a wait that began before."""
    async with opened(voters.url) as old, opened(voters.url) as new:
        await put(old, namespace, b"a")
        waiting = asyncio.create_task(old.wait_for_change(namespace, 1, timeout_s=LONG_S))
        await state(old, namespace)

        with broken(voters, fault, 0):
            written, register = await put(new, namespace, b"b", 1)
            assert written
            assert await waiting == register == await old.read(namespace, timeout_s=LONG_S)


async def test_a_stale_read_does_not_wait_for_silent_voters(voters: Any, namespace: str) -> None:
    """That holds after a long partition too, when each request may take longer than the call."""
    async with opened(voters.url) as store:
        await state(store, namespace)
        assert isinstance(store, EtcdStore)
        store._endpoints.current = voters.addresses[0]
        store._endpoints.request_timeout.measured_s = 2 * LONG_S

        with broken(voters, "pause", 0, 1):
            assert await state(store, namespace, stale=True) == (0, None)


async def test_a_minority_serves_only_stale_reads(voters: Any, namespace: str) -> None:
    """These never show an unconfirmed write, which is safe to repeat once the majority is back."""
    write, url = new_write(b"b", 1), voters.url
    async with opened(url) as store, opened(url) as new:
        await put(store, namespace, b"a")
        assert await store.wait_for_change(namespace, 0, timeout_s=LONG_S)

        with broken(voters, "kill", 1, 2):
            with pytest.raises((NoMajority, OutcomeUnknown)):
                await store.compare_and_set(namespace, write, timeout_s=SHORT_S)
            for call in (store.read, store.list_keys):
                with pytest.raises(NoMajority):
                    await call(namespace, timeout_s=SHORT_S)
            assert await new.wait_for_change(namespace, 1, timeout_s=SHORT_S) is None
            assert await state(new, namespace, stale=True) in {(0, None), (1, b"a")}
            status = await store.status(timeout_s=1)
            assert (status.has_majority, status.quorum, len(status.voters)) == (False, 2, 3)

        assert (await store.compare_and_set(namespace, write, timeout_s=LONG_S)).written
        assert await state(new, namespace) == (2, b"b")


# -- histories -------------------------------------------------------------------------------------


@asynccontextmanager
async def checked_clients(voters: Any, namespace: str) -> AsyncIterator[RegisterHistory]:
    """Four clients, which prefer different voters, use two keys. Then their history is checked."""
    history, keys = RegisterHistory(), [f"{namespace}/a", f"{namespace}/b"]
    async with AsyncExitStack() as stores:
        async with asyncio.TaskGroup() as clients:
            for seed in range(4):
                addresses = voters.addresses[seed:] + voters.addresses[:seed]
                store = await stores.enter_async_context(opened(f"etcd://{','.join(addresses)}"))
                clients.create_task(history.run_client(store, keys, seed=seed, pause_s=0.03))
            await more_writes(history)
            yield history
            await more_writes(history)
            history.running = False
        for key in keys:
            await history.read(store, key, timeout_s=LONG_S)
    assert history.violations() == {}


async def more_writes(history: RegisterHistory) -> None:
    goal = history.written + 10
    await wait_until_async(lambda: history.written >= goal, what="the clients write")


@pytest.mark.has_long_form
async def test_histories_are_linearizable_under_faults(voters: Any, namespace: str) -> None:
    """Kills, stops, cuts and lost replies hit voters and etcd's leader; at last all are killed."""
    choices = random.Random(1)
    async with checked_clients(voters, namespace) as history:
        for number in range(6 if FULL else 1):
            for fault, index in zip(REPAIRS, choices.sample(range(3), 3), strict=True):
                with broken(voters, fault, voters.leader() if number % 2 == 0 else index):
                    if fault == "cut":  # clients still reach the isolated member
                        for proxy in voters.proxies:
                            proxy.heal()
                    await more_writes(history)
                choices.choice(voters.proxies).lose_replies(times=2)
                await all_answer(voters)
        with broken(voters, "kill", 0, 1, 2):
            pass
    assert history.conflicts


async def test_the_checker_catches_stale_reads(voters: Any, namespace: str) -> None:
    """The planted bug: a client takes the answer of a voter that has missed a write for fresh."""
    history = RegisterHistory()
    async with opened(voters.url) as writer, opened(voters.url) as reader:
        with broken(voters, "cut", 0):
            await history.write(writer, namespace, 0, timeout_s=LONG_S)
            await writer.close()
            voters.cut(1)
            voters.cut(2)
            voters.proxies[0].heal()
            try:
                assert history.violations() == {}
                await history.read(reader, namespace, stale=True, timeout_s=LONG_S)
            finally:
                voters.heal(1)
                voters.heal(2)

    assert history.violations()[namespace].call == ("read", 0, None)


# -- changes of voters -----------------------------------------------------------------------------


@pytest.mark.long
async def test_four_of_seven_become_a_group_of_four(new_cluster: Any, namespace: str) -> None:
    """Its quorum is three, so it survives one more loss. Three of seven can never do that."""
    seven = new_cluster(7)
    async with opened(seven.url) as store:
        await put(store, namespace, b"a")
        for index in (4, 5, 6):
            seven.kill(index)
        with broken(seven, "pause", 3), pytest.raises(NoMajority):
            await store.change_voters(remove=seven.addresses[3:], timeout_s=SHORT_S)

        for _ in range(2):
            await store.change_voters(remove=seven.addresses[4:], timeout_s=LONG_S)
        status = await wait_for_voters(store, seven.addresses[:4])
        assert (len(status.voters), status.quorum) == (4, 3)
        seven.kill(3)
        assert (await put(store, namespace, b"b", 1)).written


@pytest.mark.long
@pytest.mark.has_long_form
async def test_voters_come_and_go_under_writes(new_cluster: Any, namespace: str) -> None:
    """A lost voter is replaced. In the long form one is added, and a running one removed."""
    group = new_cluster()
    async with checked_clients(group, namespace), opened(group.url) as store:
        group.kill(0)
        await store.change_voters(
            add=group.start_spare(), remove=[group.addresses[0]], timeout_s=LONG_S
        )
        if FULL:  # etcd wants 5 s between changes
            await store.change_voters(add=group.start_spare(), timeout_s=LONG_S)
            await store.change_voters(remove=[group.addresses[1]], timeout_s=LONG_S)

        assert (await wait_for_voters(store, group.addresses[-3:])).quorum == 2


@pytest.mark.long
async def test_a_voter_is_replaced_under_writes(voters: Any, namespace: str) -> None:
    """The change is safe to repeat, and the new voter is then part of the only majority."""
    async with checked_clients(voters, namespace), opened(voters.url) as store:
        await put(store, namespace, b"untouched")
        new = voters.start_spare()
        for _ in range(2):
            await store.change_voters(add=new, remove=[voters.addresses[0]], timeout_s=LONG_S)
        await store.change_voters(add=new, timeout_s=LONG_S)

        assert len((await wait_for_voters(store, voters.addresses[1:])).voters) == 3
        voters.kill(0)
        voters.kill(1)
        assert await state(store, namespace) == (1, b"untouched")
