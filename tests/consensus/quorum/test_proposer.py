"""Tests reads and writes on voters that are slow, stopped, damaged or contended."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from coordq.consensus.caspaxos import Ballot
from coordq.consensus.register import KEPT_WRITE_IDS, Register, RegisterWrite
from coordq.engine.consensus import quorum_store, voter_keys
from coordq.engine.consensus.proposer import CALLS_AT_ONCE, PAGE_SIZE
from coordq.engine.consensus.quorum_store import QuorumStore
from coordq.engine.consensus.voter_connection import PENDING_MAX_IF_OVERDUE
from coordq.engine.consensus.voter_round import ROUND_TIMEOUT_MIN_S
from coordq.errors import NoMajority, OutcomeUnknown, StoreFull, UnrecognizedData
from tests.consensus.quorum.voters import LONG_S, SHORT_S, Voters, record_key, script_sha, write
from tests.waiting import wait_until_async


def abandon_write(voters: Voters, key: str, before: Register, *indexes: int) -> None:
    """Leaves what a writer leaves that dies after these voters have accepted."""
    state = RegisterWrite(b"abandoned", before.version, b"12345678").apply(before).encode()
    ballot, name = Ballot(1, 1000), voter_keys.register_name(key)
    for index in indexes:
        voters.ask(index, "accept", name, ballot.encode(), ballot.successor().encode(), state)


def test_a_lost_reply_of_any_script_has_no_second_effect(voters: Voters) -> None:
    """Every voter carries each script out, and its reply is lost."""
    voters.start(3, proxied=True)

    def lose(*names: str) -> None:
        for proxy in voters.proxies:
            for name in names:
                proxy.drop_reply(script_sha(name))

    lose("identify", "configure")
    voters.form(0, 1, 2)
    store = voters.store(0, 1, 2)
    lose("read", "prepare", "accept", "commit", "mark_contended", "list_registers")

    assert voters.run(write(store, "k")).written
    assert not voters.run(write(store, "k", 7)).written
    assert voters.run(store.list_keys("", timeout_s=LONG_S)) == ["k"]
    assert voters.read(store, "k").version == 1
    assert sum(proxy.dropped for proxy in voters.proxies) >= 14


def test_repeated_writes_skip_the_first_phase_beside_readers_and_watchers(voters: Voters) -> None:
    """Each prepare, of the writer or of a reader, would bring a ballot with a new nonce."""
    store, other, writes = voters.group(), voters.store(0, 1, 2), 100
    nonces = set()

    async def write_all() -> None:
        for version in range(writes):
            assert (await write(store, "k", version)).written
            nonces.add(store._proposer._promises[b"data/k"].ballot.nonce)

    async def read_all() -> None:
        while (await other.read("k", timeout_s=LONG_S)).version < writes:
            pass

    voters.together(
        write_all(), read_all(), other.wait_for_change("k", writes - 1, timeout_s=LONG_S)
    )

    assert len(nonces) < writes / 2  # 1, unless the machine stalls


def test_who_cannot_win_raises_no_ballot(voters: Voters) -> None:
    """The pre-vote: a client that is outdated or reaches a minority disturbs no writer."""
    store, other = voters.group(), voters.store(0, 1, 2)
    voters.run(write(store, "k"))
    voters.states(store)
    promised = voters.field(0, "k", "promised")

    assert voters.read(other, "k").version == 1
    assert not voters.run(write(other, "k", 0)).written
    voters.kill(1, 2)
    with pytest.raises(NoMajority):
        voters.run(write(other, "k", 1, SHORT_S))
    assert voters.field(0, "k", "promised") == promised


def test_requests_are_pipelined_on_one_connection(voters: Voters) -> None:
    """They reach the voter while not one reply has come back; a burst waits in the client."""
    store, server = voters.group(proxied=True), voters.servers[0]
    server.ask("CONFIG", "RESETSTAT")
    for proxy in voters.proxies:
        proxy.stall()

    def scripts_run() -> int:
        return int(
            server.ask("INFO", "commandstats").partition(b"evalsha:calls=")[2].split(b",")[0] or 0
        )

    async def resume() -> None:
        await wait_until_async(lambda: scripts_run() >= CALLS_AT_ONCE)
        assert store._proposer._slots.locked()
        assert server.ask("CLIENT", "LIST").count(b"coordq-consensus") == 1
        for proxy in voters.proxies:
            proxy.resume()

    *results, _ = voters.together(
        *(write(store, f"k{n}") for n in range(2 * CALLS_AT_ONCE)), resume()
    )

    assert all(result.written for result in results)


def test_a_stopped_voter_piles_nothing_up_and_votes_again(voters: Voters) -> None:
    """Requests to it are dropped, and none has a task."""
    store = voters.group()
    voters.servers[0].pause()

    async def write_many() -> None:
        for version in range(PENDING_MAX_IF_OVERDUE):
            assert (await write(store, "k", version)).written
        assert len(asyncio.all_tasks()) <= 2

    stopped = store._group.connection(voters.addresses[0])
    voters.read(store, "k")
    voters.run(wait_until_async(lambda: not stopped.is_responsive))
    voters.run(write_many())

    assert stopped.pending <= PENDING_MAX_IF_OVERDUE + 20  # and the set-up of a connection
    voters.servers[0].resume()
    voters.kill(1)
    assert voters.run(write(store, "k", PENDING_MAX_IF_OVERDUE)).written


def test_timeouts_grow_when_the_voters_become_slow(voters: Voters) -> None:
    """With a fixed time-out, each round would be given up before its replies come."""
    store = voters.group(proxied=True)
    for proxy in voters.proxies:
        proxy.delay(1.1 * ROUND_TIMEOUT_MIN_S)

    assert voters.read(store, "k").version == 0


def test_no_writer_starves(voters: Voters) -> None:
    """All go on at full speed until the last has had its turns; no version is won twice."""
    voters.group()
    won: list[list[int]] = [[] for _ in range(5)]

    async def contend(store: QuorumStore, own: list[int]) -> None:
        version = 0
        while min(map(len, won)) < 5:
            written, register = await write(store, "k", version)
            if written:
                own.append(version)
            version = register.version
            assert version < 1000, list(map(len, won))

    voters.together(*(contend(voters.store(0, 1, 2), own) for own in won))

    versions = sorted(version for own in won for version in own)
    assert versions == list(range(len(versions)))


def test_a_stale_read_of_the_last_voter_shows_only_commits(voters: Voters) -> None:
    """What one voter has accepted may never be committed. Commits survive kill -9."""
    store = voters.group()
    first = voters.run(write(store, "k")).register
    voters.states(store)
    abandon_write(voters, "k", first, 0)
    voters.kill(0, 1, 2)
    voters.servers[0].restart()

    assert voters.read(voters.store(0, 1, 2), "k", stale=True) == first
    assert voters.run(store.wait_for_change("k", 1, timeout_s=SHORT_S)) is None


def test_readers_and_watchers_finish_an_abandoned_write(voters: Voters) -> None:
    """It may be committed, but only a dead voter could prove that."""
    store = voters.group()
    for key in ("read", "watched"):
        abandon_write(voters, key, Register(), 0, 1)
    voters.kill(0)

    assert voters.read(store, "read").value == b"abandoned"
    assert voters.run(store.wait_for_change("watched", 0, timeout_s=LONG_S))
    assert voters.field(2, "read", "state") == voters.field(1, "read", "state")
    voters.states(store)
    assert voters.servers[1].ask("PUBSUB", "CHANNELS") == []


def test_a_commit_wakes_a_watcher(voters: Voters, monkeypatch: pytest.MonkeyPatch) -> None:
    """Polling is only for lost messages."""
    monkeypatch.setattr(quorum_store, "WATCH_POLL_S", 2 * LONG_S)
    store = voters.group()

    async def write_later() -> None:
        await wait_until_async(
            lambda: all(each.ask("PUBSUB", "CHANNELS") for each in voters.servers)
        )
        await write(voters.store(0, 1, 2), "k")

    seen, _ = voters.together(store.wait_for_change("k", 0, timeout_s=LONG_S), write_later())

    assert seen.version == 1


def test_an_unconfirmed_write_is_never_called_a_conflict(voters: Voters) -> None:
    """It took effect; once its id has left the register, only "unknown" is true."""
    store, change = voters.group(proxied=True), RegisterWrite(b"v", 0, b"12345678")

    async def cancel_after_accept() -> None:
        for proxy in voters.proxies:
            proxy.drop_reply(script_sha("accept"))
        call = asyncio.create_task(store.compare_and_set("k", change, timeout_s=LONG_S))
        while not any(proxy.dropped for proxy in voters.proxies):  # noqa: ASYNC110 - at once
            await asyncio.sleep(0)
        call.cancel()
        with suppress(asyncio.CancelledError):
            await call

    voters.run(cancel_after_accept())

    assert voters.run(store.compare_and_set("k", change, timeout_s=LONG_S)).written
    for version in range(1, KEPT_WRITE_IDS + 1):
        voters.run(write(store, "k", version))
    with pytest.raises(OutcomeUnknown, match="Too many writes"):
        voters.run(store.compare_and_set("k", change, timeout_s=LONG_S))
    assert not voters.run(write(store, "k", 0)).written


def test_pages_of_voters_with_different_keys_miss_none(voters: Voters) -> None:
    """A key that the list missed would not be copied when the voters change."""
    store, keys = voters.group(), [f"k{n:04}" for n in range(4 * PAGE_SIZE)]
    for index, own in enumerate((keys[::3], set(keys) - set(keys[::3]))):
        members = [word for key in own for word in ("0", f"data/{key}")]
        voters.servers[index].ask("ZADD", f"{voter_keys.ROOT}registers", *members)
    voters.kill(2)

    assert voters.run(store.list_keys("k", timeout_s=LONG_S)) == keys


def test_a_damaged_register_harms_only_itself(voters: Voters) -> None:
    """One voter with a damaged record is outvoted; lost scripts are loaded again."""
    store = voters.group()
    voters.run(write(store, "k"))
    voters.states(store)

    voters.servers[0].ask("SET", record_key("k"), "junk")
    voters.servers[1].ask("SCRIPT", "FLUSH")
    assert voters.read(store, "k").version == 1
    voters.servers[1].ask("HSET", record_key("k"), "state", "junk")
    with pytest.raises(UnrecognizedData):
        voters.read(store, "k")
    assert voters.run(write(store, "other")).written


def test_full_voters_refuse_writes_and_serve_reads(voters: Voters) -> None:
    """The error names the cause, and not a missing majority."""
    store = voters.group()
    voters.run(write(store, "k"))
    for server in voters.servers:
        server.ask("CONFIG", "SET", "maxmemory", 1)

    with pytest.raises(StoreFull, match="maxmemory"):
        voters.run(write(store, "other"))
    assert voters.read(voters.store(0, 1, 2), "k").version == 1
