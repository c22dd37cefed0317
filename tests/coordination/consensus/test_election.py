"""Leader election: never two valid terms, and epochs that grow."""

from __future__ import annotations

import asyncio
import math
import random
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

import coordq
from coordq import ConsensusGroup
from coordq.base import clock
from coordq.coordination.consensus.election import (
    DRIFT_MARGIN,
    Election,
    LeaderInfo,
    LeaderLease,
    LeaderObservation,
    decode_leader,
    encode_leader,
    next_epoch,
    valid_until,
)
from coordq.coordination.consensus.model import WRITE_ID_BYTES
from coordq.errors import (
    NoMajority,
    WaitTimeout,
)
from tests.coordination.consensus.unreliable_link import two_links
from tests.raising import raises_code
from tests.waiting import wait_until, wait_until_async

one_store = pytest.mark.parametrize("store_kind", ["redis"], indirect=True)


def overlaps(bug: str, seed: int) -> bool:
    """Whether a takeover comes before the leader's end, for random delays and clock rates."""
    draw = random.Random(seed)
    leader, rate = LeaderInfo("a", 1, 3.0, 0, "a"), 1 - DRIFT_MARGIN * draw.random()
    committed = draw.expovariate(100)
    confirmed, seen = committed + draw.expovariate(20), committed + draw.expovariate(100)
    start = confirmed * rate if bug == "counts from the reply" else 0.0
    until = start + leader.lease if bug == "no margin" else valid_until(start, leader.lease)
    if bug == "waits its own lease":
        leader = replace(leader, lease=2.0)
    offset = draw.uniform(-1e6, 1e6)
    wait_s = LeaderObservation(leader, 1, seen + offset).wait_s(seen + offset, "b")
    return seen + wait_s < until / rate


@pytest.mark.parametrize("bug", ["", "counts from the reply", "no margin", "waits its own lease"])
def test_each_rule_about_time_is_needed(bug: str) -> None:
    """Together they exclude an overlap for any delay and clock offset."""
    assert any(overlaps(bug, seed) for seed in range(2000)) == bool(bug)


def test_the_epoch_is_above_the_last_the_floor_and_the_time() -> None:
    """Neither a clock that steps back nor a new store repeats an epoch."""
    assert next_epoch(9, floor=1, now_us=1) == 10
    assert next_epoch(1, floor=9, now_us=1) == 10
    assert next_epoch(1, floor=1, now_us=9) == 9


def test_a_late_renewal_does_not_revive_a_lease() -> None:
    """The holder may already have acted on its end."""
    lease = LeaderLease(1, clock.lease_time() - 1)
    lease.set_end(math.inf)

    assert not lease.is_valid


def test_resigning_hands_over_without_waiting_for_the_lease(consensus: ConsensusGroup) -> None:
    """Threads with the same holder name take turns, although a lease lasts an hour."""
    terms: list[coordq.LeaderTerm] = []

    def lead(_: int) -> None:
        with consensus.lead("job", lease=3600, timeout=60) as term:
            assert not any(other.is_valid for other in terms)
            terms.append(term)
            leader = consensus.leader("job")
            assert leader is not None
            assert (leader.epoch, leader.lease) == (term.epoch, 3600)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lead, range(8)))

    assert all(a.epoch < b.epoch for a, b in pairwise(terms))
    assert consensus.leader("job") is consensus.leader("job", stale=True) is None


def test_a_candidate_waits_for_the_lease_of_the_holder(consensus: ConsensusGroup) -> None:
    """A shorter lease of its own gives it no right to take over."""
    with consensus.lead("job", lease=3600, holder="ann", epoch_floor=2**52) as term:
        with (
            pytest.raises(WaitTimeout, match="'ann'"),
            consensus.lead("job", lease=0.1, timeout=0.3),
        ):
            pass
        assert not term.wait_until_lost(0)
        term.resign()
        assert term.wait_until_lost()
        with consensus.lead("job", timeout=0) as second:
            assert (term.epoch, second.epoch) == (2**52 + 1, 2**52 + 2)


@one_store
async def test_a_short_try_is_told_how_long_it_takes_to_replace_a_dead_leader(
    store_url: str | None, namespace: str
) -> None:
    """Each run of a job is a new client, so trying again would never help. The advice does."""
    async with two_links(store_url, namespace) as (a, _):
        for name, lease_s in (("slow", 3600), ("fast", 0.1)):
            await a.scope.write(
                f"leader/{name}", encode_leader(LeaderInfo("ann", 1, lease_s, 0, "a")), 0
            )
        slow, fast = (Election(a.scope, one, holder="bob", lease_s=60) for one in ("slow", "fast"))

        with pytest.raises(WaitTimeout, match=r"lease .* timeout of more than 3600 s") as caught:
            await slow.campaign(timeout_s=0)
        assert caught.value.facts["lease"] == 3600
        assert (await fast.campaign(timeout_s=60)).is_valid
        await fast.resign()


async def test_a_renewal_does_not_grow_with_the_age_of_the_election(
    store_url: str | None, namespace: str
) -> None:
    """Each of them stays in etcd until it compacts."""
    async with two_links(store_url, namespace) as (a, b):
        for version in range(10):
            await a.scope.write("leader/job", None, version)
        ann = Election(a.scope, "job", holder="ann", lease_s=1.5)
        await ann.campaign()
        renewed = await wait_until_async(lambda: b.scope.wait_for_change("leader/job", 11, 60))
        await ann.resign()

        assert len(renewed.write_ids) == 2 * WRITE_ID_BYTES


async def test_a_leader_without_replies_ends_before_the_next_begins(
    store_url: str | None, namespace: str
) -> None:
    """Its last renewal is committed, but unconfirmed. Its late resignation harms nobody."""
    async with two_links(store_url, namespace) as (a, b):
        ann = Election(a.scope, "job", holder="ann", lease_s=0.5)
        bob = Election(b.scope, "job", holder="bob", lease_s=3600)
        old = await ann.campaign()
        a.passes_replies.clear()
        new = await bob.campaign()
        assert not old.is_valid
        a.passes_replies.set()
        await ann.wait_until_lost()
        await ann.resign()

        assert new.epoch > old.epoch
        assert decode_leader(await b.scope.read("leader/job"), key="").epoch == new.epoch
        await bob.resign()


async def test_a_lease_counts_from_before_the_request(
    store_url: str | None, namespace: str
) -> None:
    """Others start to wait when the write is committed, however late the reply is."""
    async with two_links(store_url, namespace) as (a, _):
        ann = Election(a.scope, "job", holder="ann", lease_s=3600)
        a.passes_replies.clear()
        campaign = asyncio.create_task(ann.campaign())
        await wait_until_async(lambda: a.writes_done)
        committed_by = clock.lease_time()
        a.passes_replies.set()
        lease = await campaign

        assert clock.lease_time() + lease.remaining_s < valid_until(committed_by, 3600)
        await ann.resign()


async def test_a_candidate_back_from_a_cut_does_not_unseat_the_leader(
    store_url: str | None, namespace: str
) -> None:
    """Raft needs pre-vote for this. Here its takeover names an old version, and so fails."""
    async with two_links(store_url, namespace) as (a, b):
        ann = Election(a.scope, "job", holder="ann", lease_s=3)
        bob = Election(b.scope, "job", holder="bob", lease_s=3)
        lease = await ann.campaign()
        a.unconfirmed_writes = 1  # a renewal with an unknown outcome does not end the term either
        b.sees_changes = False
        campaign = asyncio.create_task(bob.campaign())
        await wait_until_async(lambda: b.writes_done)

        assert lease.is_valid
        assert decode_leader(await a.scope.read("leader/job"), key="").epoch == lease.epoch
        assert campaign.cancel()
        await ann.resign()


async def test_a_candidate_asks_again_when_a_renewal_is_overdue(
    store_url: str | None, namespace: str
) -> None:
    """A leader that dies within a renewal announces nothing; the wait starts when it is seen."""
    async with two_links(store_url, namespace) as (a, b):
        await a.scope.write("leader/job", encode_leader(LeaderInfo("ann", 1, 60.0, 0, "a")), 0)
        campaign = asyncio.create_task(Election(b.scope, "job", holder="bob", lease_s=3).campaign())
        await wait_until_async(lambda: b.waits_s)

        assert b.waits_s[0] < 21
        assert campaign.cancel()
        await asyncio.wait([campaign])


async def test_an_unconfirmed_win_is_recognized(store_url: str | None, namespace: str) -> None:
    """The candidate does not wait an hour for itself; nor when it needs a higher epoch."""
    async with two_links(store_url, namespace) as (a, _):
        ann = Election(a.scope, "job", holder="ann", lease_s=3600)
        a.unconfirmed_writes = 2
        first = await ann.campaign(timeout_s=60)
        second = await ann.campaign(epoch_floor=2**52, timeout_s=60)

        assert (first.is_valid, second.is_valid, second.epoch) == (False, True, 2**52 + 1)
        await ann.resign()


async def test_a_cancelled_campaign_gives_back_what_it_won(
    store_url: str | None, namespace: str
) -> None:
    """Otherwise the others would wait a lease for a leader that never knew of its term."""
    async with two_links(store_url, namespace) as (a, _):
        ann = Election(a.scope, "job", holder="ann", lease_s=3600)
        a.passes_replies.clear()
        campaign = asyncio.create_task(ann.campaign())
        await wait_until_async(lambda: a.writes_done)
        campaign.cancel()
        a.passes_replies.set()
        await ann.resign()

        assert decode_leader(await a.scope.read("leader/job"), key="").holder == ""


LEADER = """
import sys, coordq
with coordq.connect_consensus(sys.argv[1] or None, namespace=sys.argv[2]) as consensus:
    with consensus.lead("job", lease=0.5) as term:
        print(term.epoch, flush=True)
        input()
        print(term.is_valid)
"""


@one_store
def test_a_frozen_leader_is_replaced_and_knows_it(
    consensus: ConsensusGroup, store_url: str | None, namespace: str
) -> None:
    """Its first look after the freeze says so. What a client saw in earlier calls counts."""
    command = [sys.executable, "-c", LEADER, store_url or "", namespace]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as old:
        try:
            assert old.stdout
            epoch = int(old.stdout.readline())
            old.send_signal(signal.SIGSTOP)
            wait_until(lambda: consensus.leader("job") is None)
            with consensus.lead("job", lease=3600, timeout=0) as term:
                old.send_signal(signal.SIGCONT)

                assert old.communicate(b"\n", timeout=60)[0] == b"False\n"
                assert term.epoch > epoch
        finally:
            old.kill()


@pytest.mark.parametrize("store_kind", ["redis"], indirect=True)
async def test_a_candidate_that_is_always_confirmed_too_late_gives_way(
    store_url: str | None, namespace: str
) -> None:
    """Its repeated wins would look like renewals to the others, so that nobody ever leads."""
    async with two_links(store_url, namespace) as (slow, _):
        slow.reply_delay_s = 0.08
        election = Election(slow.scope, "e", holder="slow", lease_s=0.1)
        campaign = asyncio.ensure_future(election.campaign())
        while len(slow.values) < 3:
            await slow.scope.wait_for_change("unused", 0, 0.02)
        campaign.cancel()
        await asyncio.wait([campaign])

        assert [b"slow" in value for value in slow.values[:3]] == [True, True, False]


@pytest.mark.parametrize("holder", [7, "", "two\nlines"])
def test_a_holder_must_be_printable_text(holder: Any) -> None:
    """It is shown to operators as it is."""
    with (
        coordq.connect_consensus("etcd://a") as consensus,
        raises_code("invalid-name", match="printable"),
        consensus.lead("job", holder=holder, timeout=0),
    ):
        pass


def test_a_lease_is_not_valid_in_another_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a fork, parent and child would both lead."""
    lease = LeaderLease(1, math.inf)
    with monkeypatch.context() as forked:
        forked.setattr("os.getpid", lambda: 0)
        assert not lease.is_valid


@one_store
def test_a_stale_read_names_the_leader(consensus: ConsensusGroup) -> None:
    """That is all that a client without a majority can learn."""
    with consensus.lead("job", lease=3600, holder="ann"):
        leader = consensus.leader("job", stale=True)

    assert leader
    assert leader.holder == "ann"


@one_store
async def test_a_campaign_without_its_store_ends_with_its_timeout(
    store_url: str | None, namespace: str
) -> None:
    """The error blames the store, and not another leader."""
    async with two_links(store_url, namespace) as (link, _):
        link.writes_max = 0
        ann = Election(link.scope, "job", holder="ann", lease_s=60)

        with pytest.raises(NoMajority, match="Not elected as 'job'"):
            await ann.campaign(timeout_s=0)
        await ann.wait_until_lost()


@one_store
@pytest.mark.parametrize("winner", ["bob", ""])
async def test_the_loser_of_a_race_is_told_to_try_again(
    store_url: str | None, namespace: str, winner: str
) -> None:
    """The advice about dead leaders does not fit one that has just written."""
    async with two_links(store_url, namespace) as (a, b):
        a.passes_writes.clear()
        campaign = asyncio.create_task(
            Election(a.scope, "job", holder="ann", lease_s=60).campaign(timeout_s=0)
        )
        await wait_until_async(lambda: "write" in a.calls)
        await b.scope.write("leader/job", encode_leader(LeaderInfo(winner, 1, 60.0, 0, "b")), 0)
        a.passes_writes.set()

        with pytest.raises(WaitTimeout, match="Try again, or wait longer"):
            await campaign


@one_store
async def test_a_leader_that_finds_a_successor_stops_and_says_so(
    store_url: str | None,
    namespace: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It does not use up its lease, as after a restore of the store from a backup."""
    monkeypatch.setattr("coordq.coordination.consensus.election.RENEWALS_PER_LEASE", 100_000)
    async with two_links(store_url, namespace) as (a, b):
        ann = Election(a.scope, "job", holder="ann", lease_s=3600)
        lease = await ann.campaign()
        a.passes_writes.clear()

        async def take_over() -> bool:
            version = (await b.scope.read("leader/job")).version
            bob = encode_leader(LeaderInfo("bob", lease.epoch + 1, 60.0, 0, "b"))
            return (await b.scope.write("leader/job", bob, version)).written

        await wait_until_async(take_over)
        a.passes_writes.set()
        await ann.wait_until_lost()

        assert not lease.is_valid
        await wait_until_async(lambda: "'ann' no longer leads 'job'" in caplog.text)
