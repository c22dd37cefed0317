"""Tests adding, replacing and removing voters."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Coroutine
from typing import Any

import pytest

from coordq.consensus.register import RegisterWrite
from coordq.consensus.store import VALUE_BYTES_MAX
from coordq.engine.consensus.proposer import PAGE_SIZE
from coordq.engine.consensus.voter_group import form_store
from coordq.errors import CoordqError, NoMajority, Refused
from tests.consensus.quorum.voters import LONG_S, SHORT_S, Voters, script_sha, write
from tests.waiting import wait_until, wait_until_async

OPERATOR = """
import asyncio, sys
from coordq.engine.consensus.open_store import open_store
asyncio.run(open_store(sys.argv[1]).replace_voter(*sys.argv[2:], timeout_s=60))
"""


def test_all_voters_are_replaced_while_a_client_writes(voters: Voters) -> None:
    """No first voter is left, so each register is there only if it was copied."""
    operator, client, at = voters.group(spares=3), voters.store(0, 1, 2), voters.addresses
    keys = [f"old{n}" for n in range(PAGE_SIZE + 10)]
    voters.together(*(write(client, key) for key in keys))
    done = asyncio.Event()

    async def replace_all() -> None:
        for index in range(3):
            await operator.replace_voter(at[index], at[index + 3], timeout_s=LONG_S)
        done.set()

    async def keep_writing() -> int:
        version = 0
        while not done.is_set():
            keys.append(f"new{version}")
            assert (await write(client, keys[-1])).written
            assert (await write(client, "counter", version)).written
            version += 1
        return version

    _, version = voters.together(replace_all(), keep_writing())

    outdated = voters.store(0)
    assert voters.states(outdated) == dict.fromkeys((3, 4, 5), "voting")
    voters.kill(0, 1, 2, 3)
    assert voters.run(write(outdated, "counter", version)).written
    results = voters.together(*(write(outdated, key, 1) for key in keys))
    assert all(result.written for result in results)


def test_four_of_seven_become_a_group_of_four_and_three_never(voters: Voters) -> None:
    """A quorum shrinks only by a decision of the majority."""
    store, at = voters.group(7), voters.addresses
    voters.run(write(store, "k"))
    voters.kill(3, 4, 5, 6)
    with pytest.raises(NoMajority):
        voters.run(voters.store(0, 1, 2).remove_voters(at[3:], timeout_s=SHORT_S))
    voters.servers[3].restart()

    voters.run(store.remove_voters(at[4:], timeout_s=LONG_S))

    status = voters.run(store.status(timeout_s=LONG_S))
    assert (len(status.voters), status.quorum) == (4, 3)
    voters.kill(0)
    assert voters.run(write(store, "k", 1)).written
    voters.kill(1)
    for index in (4, 5, 6):
        voters.servers[index].restart()
    with pytest.raises(NoMajority):  # five of the first seven run, but only two of the four
        voters.run(write(voters.store(4, 5, 6), "k", 2, SHORT_S))


def test_a_voter_that_lost_its_disk_is_replaced_at_its_address(voters: Voters) -> None:
    """It comes back only on request, with a new id and all registers."""
    store, address = voters.group(), voters.addresses[0]
    voters.run(write(store, "k"))
    voters.servers[0].ask("FLUSHALL")

    with pytest.raises(Refused, match="has lost its data"):
        voters.run(store.add_voter(address, timeout_s=LONG_S))
    for _ in range(2):
        voters.run(store.replace_voter(address, address, timeout_s=LONG_S))

    assert voters.field(0, "k", "version") == b"1"
    voters.kill(1)
    assert voters.run(write(store, "k", 1)).written


@pytest.mark.parametrize("step", ["catch-up", "decision", "fence", "copy", "end"])
def test_a_change_resumes_after_its_operator_is_killed(voters: Voters, step: str) -> None:
    """Only one voter got the step. Clients go on meanwhile, and the repeated change ends."""
    store, at = voters.group(spares=1, proxied=True), voters.addresses
    voters.run(write(store, "k"))
    voters.states(store)
    group = voters.form(0, 1, 2).group.encode()
    request = {
        "catch-up": script_sha("commit"),
        "decision": script_sha("accept"),
        "fence": group + b"\r\n$1\r\n2\r\n",
        "copy": b"data/k\r\n$46\r\n0000000002",
        "end": group + b"\r\n$1\r\n3\r\n",
    }[step]
    for proxy in voters.proxies[1:]:
        proxy.drop_request(request, times=10**6)
    command = [sys.executable, "-c", OPERATOR, voters.url(0, 1, 2).text, at[2], at[3]]
    with subprocess.Popen(command) as operator:
        try:
            wait_until(lambda: sum(proxy.dropped for proxy in voters.proxies) >= 2)
        finally:
            operator.kill()
    for proxy in voters.proxies:
        proxy._rules.clear()

    assert voters.run(write(store, "meanwhile")).written
    if step == "catch-up":
        assert 3 not in voters.states(store)
    if step == "copy":
        assert voters.states(store)[3] == "catching-up"
    voters.run(voters.store(0, 1, 2).replace_voter(at[2], at[3], timeout_s=LONG_S))
    assert voters.states(store) == dict.fromkeys((0, 1, 3), "voting")
    voters.kill(0, 2)
    assert [voters.read(store, key).version for key in ("k", "meanwhile")] == [1, 1]


def test_changes_of_operators_who_race_all_take_effect_once(voters: Voters) -> None:
    """Two configurations of one generation could have quorums that do not meet."""
    store, at = voters.group(spares=3), voters.addresses
    voters.run(write(store, "k"))

    voters.together(
        voters.store(0).replace_voter(at[0], at[3], timeout_s=LONG_S),
        voters.store(1).replace_voter(at[1], at[4], timeout_s=LONG_S),
        voters.store(2).add_voter(at[5], timeout_s=LONG_S),
        voters.store(2).add_voter(at[5], timeout_s=LONG_S),
    )

    assert voters.states(store) == dict.fromkeys((2, 3, 4, 5), "voting")
    assert voters.form(2, 3, 4, 5).generation == 7
    voters.kill(0, 1, 2)
    assert voters.run(write(store, "k", 1)).written


def test_no_change_makes_the_group_depend_on_its_new_voter(voters: Voters) -> None:
    """If that one died, two running voters of three could neither decide nor go back."""
    store, at = voters.group(spares=1), voters.addresses
    voters.kill(2)

    with pytest.raises(Refused, match="replace or remove them first"):
        voters.run(store.add_voter(at[3], timeout_s=LONG_S))
    with pytest.raises(Refused, match="replace or remove them first"):
        voters.run(store.replace_voter(at[0], at[3], timeout_s=LONG_S))

    voters.kill(3)
    assert voters.run(write(store, "k")).written


def test_a_new_voter_that_dies_in_the_change_is_replaced(voters: Voters) -> None:
    """The old one is lost too, and the operator has given up."""
    store, at = voters.group(spares=2, proxied=True), voters.addresses
    voters.run(write(store, "k"))
    voters.kill(2)
    voters.proxies[0].drop_request(b"data/k\r\n$46\r\n0000000002", times=10**6)

    async def interrupt() -> None:
        change = asyncio.create_task(store.replace_voter(at[2], at[3], timeout_s=LONG_S))
        await wait_until_async(lambda: voters.proxies[0].dropped)
        change.cancel()
        await asyncio.wait([change])

    voters.run(interrupt())
    voters.kill(3)
    voters.proxies[0]._rules.clear()
    voters.run(store.replace_voter(at[3], at[4], timeout_s=LONG_S))

    voters.kill(0)
    assert voters.run(write(store, "k", 1)).written


def test_bad_input_changes_nothing(voters: Voters) -> None:
    """Each has a code, and a message that names the mistake."""
    store, at = voters.group(7, spares=2), voters.addresses
    voters.kill(5, 6)
    voters.servers[8].ask("CONFIG", "SET", "appendfsync", "no")
    alias, wait = f"localhost:{voters.servers[0].port}", LONG_S
    large = RegisterWrite(bytes(VALUE_BYTES_MAX + 1), 0, b"12345678")
    cases: list[tuple[Coroutine[Any, Any, Any], str, str]] = [
        (form_store(voters.url(0, 1), timeout_s=wait), "invalid-option", "would have 2"),
        (form_store(voters.url(*range(8)), timeout_s=wait), "invalid-option", "would have 8"),
        (form_store(voters.url(0, 1, 7), timeout_s=wait), "refused", "is a store already"),
        (store.add_voter(at[7], timeout_s=wait), "invalid-option", "would have 8"),
        (store.add_voter("a,b", timeout_s=wait), "invalid-url", "not the address"),
        (store.replace_voter(at[5], "a:0", timeout_s=wait), "invalid-url", "not the address"),
        (store.replace_voter(at[5], at[8], timeout_s=wait), "unsafe-server", "appendfsync 'no'"),
        (store.replace_voter(at[5], at[0], timeout_s=wait), "refused", "a voter already"),
        (store.replace_voter(at[5], alias, timeout_s=wait), "invalid-option", "same server"),
        (store.replace_voter(at[8], at[7], timeout_s=wait), "not-found", "is not a voter"),
        (store.remove_voters(at[2:7], timeout_s=wait), "invalid-option", "would have 2"),
        (store.remove_voters(at[:3], timeout_s=wait), "refused", "no majority of the voters would"),
        (store.compare_and_set("k", large, timeout_s=wait), "payload-too-large", "the limit is"),
    ]

    for call, code, message in cases:
        with pytest.raises(CoordqError, match=message) as raised:
            voters.run(call)
        assert raised.value.code == code
    assert voters.form(0, 1, 2).generation == 1
