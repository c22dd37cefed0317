"""Tests how a store is formed and found, and which servers may vote."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordq.consensus.voter_configuration import Voter, VoterConfiguration
from coordq.engine.consensus.voter_group import form_store
from coordq.errors import (
    InvalidOption,
    InvalidURL,
    NoMajority,
    Refused,
    StoreAccessDenied,
    UnsafeServer,
)
from tests.consensus.quorum.voters import LONG_S, SHORT_S, Voters, run_script, write


def test_only_an_operator_forms_a_group_and_only_of_all_servers(voters: Voters) -> None:
    """A client that formed groups would start again from nothing after a loss of disks."""
    voters.start(3)

    with pytest.raises(NoMajority):
        voters.run(write(voters.store(0, 1, 2), "k", timeout_s=SHORT_S))
    assert [server.ask("DBSIZE") for server in voters.servers] == [0, 0, 0]
    with pytest.raises(InvalidOption, match="same server"):
        voters.form(0, 1, f"localhost:{voters.servers[0].port}")
    voters.kill(2)
    with pytest.raises(NoMajority, match="does not answer"):
        voters.run(form_store(voters.url(0, 1, 2), timeout_s=SHORT_S))
    assert not voters.run(voters.store(0, 1, 2).status(timeout_s=LONG_S)).has_majority


def test_operators_who_race_form_one_group(voters: Voters) -> None:
    """Each machine may run the command, with the addresses in its own order."""
    voters.start(3)
    orders = [(0, 1, 2), (2, 1, 0), (1, 2, 0)]

    formed = voters.together(*(form_store(voters.url(*each), timeout_s=LONG_S) for each in orders))

    assert len({each.group for each in formed}) == 1
    assert voters.states(voters.store(0)) == dict.fromkeys(range(3), "voting")


def test_forming_resumes_after_an_interruption(voters: Voters) -> None:
    """The operator died when one voter had the configuration."""
    voters.start(3)
    for server, voter_id in zip(voters.servers, "abc", strict=True):
        run_script(server, "identify", voter_id)
    first = VoterConfiguration.first(list(map(Voter, "abc", voters.addresses)))
    run_script(voters.servers[0], "configure", "a", first.group, 1, first.encoded)

    assert voters.form(2, 1, 0) == first
    assert run_script(voters.servers[2], "identify", "") == [b"c", first.encoded]


def test_voters_that_forgot_never_count_again(voters: Voters) -> None:
    """An empty majority would answer that an acknowledged write does not exist."""
    store = voters.group()
    voters.run(write(store, "k"))
    for index in (0, 1):
        voters.servers[index].ask("FLUSHALL")

    with pytest.raises(Refused, match="have lost their data"):
        voters.form(0, 1, 2)
    for client in (store, voters.store(0, 1, 2)):
        assert voters.states(client) == {0: "wrong-identity", 1: "wrong-identity", 2: "voting"}
        with pytest.raises(NoMajority):
            voters.run(client.read("k", timeout_s=SHORT_S))
    assert voters.read(store, "k", stale=True).value == b"k"


def test_a_client_stays_with_its_group(voters: Voters) -> None:
    """In a new store at the same addresses, versions start again."""
    store = voters.group()
    for server in voters.servers:
        server.ask("FLUSHALL")
    voters.form(0, 1, 2)

    with pytest.raises(NoMajority):
        voters.run(write(store, "k", timeout_s=SHORT_S))


def test_no_url_makes_the_quorum_smaller(voters: Voters) -> None:
    """Each of these URLs has its own majority among the two voters of five that are left."""
    voters.group(5)
    alias = f"localhost:{voters.servers[0].port}"
    stores = [
        voters.store(0),
        voters.store(2, 1, 0),
        voters.store(0, 0, 1),
        voters.store(alias, 0, 1),
        voters.store(alias),
    ]
    for version, store in enumerate(stores):
        assert voters.run(write(store, "k", version)).written
    voters.kill(2, 3, 4)

    for store in stores:
        status = voters.run(store.status(timeout_s=LONG_S))
        assert (len(status.voters), status.quorum, status.has_majority) == (5, 3, False)
        with pytest.raises(NoMajority):
            voters.run(write(store, "other", timeout_s=SHORT_S))


def test_two_groups_do_not_mix(voters: Voters) -> None:
    """An address in an old URL may belong to another store by now."""
    store = voters.group(spares=3)
    voters.form(3, 4, 5)
    voters.run(write(store, "k"))

    assert voters.read(voters.store(3, 0, 1), "k").version == 1
    with pytest.raises(InvalidURL, match="different stores"):
        voters.read(voters.store(0, 3), "k")
    with pytest.raises(Refused, match="different stores"):
        voters.form(0, 1, 3)
    with pytest.raises(Refused, match="another store"):
        voters.run(store.add_voter(voters.addresses[3], timeout_s=LONG_S))


@pytest.mark.parametrize(
    "command",
    [
        "CONFIG SET appendonly no",
        "CONFIG SET appendfsync everysec",
        "CONFIG SET no-appendfsync-on-rewrite yes",
        "CONFIG SET maxmemory-policy allkeys-lru",
        "replicaof 127.0.0.1 1",
    ],
)
def test_a_server_that_could_forget_does_not_vote(voters: Voters, command: str) -> None:
    """One such voter is left out, also by clients that are connected; two stop the store."""
    store, setting = voters.group(), command.removeprefix("CONFIG SET ").split()[0]
    voters.servers[0].ask(*command.split())

    with pytest.raises(UnsafeServer, match=setting):
        voters.form(0, 1, 2)
    assert voters.states(store)[0] == "unsafe"
    assert voters.run(write(store, "k")).written
    assert voters.field(0, "k", "promised") is None
    voters.servers[1].ask(*command.split())
    with pytest.raises(UnsafeServer, match=setting):
        voters.read(voters.store(0, 1, 2), "k")


def test_a_wrong_password_is_no_outage(voters: Voters) -> None:
    """The error names the cause, and not the password."""
    voters.group()
    url = voters.url(0, 1, 2)
    for server in voters.servers:
        server.ask("CONFIG", "SET", "requirepass", "right")

    for password in ("", "s3cret"):
        with pytest.raises(StoreAccessDenied, match=r"Check the user.*COORDQ_CONS") as raised:
            voters.read(voters.open(replace(url, password=password)), "k")
        assert "s3cret" not in str(raised.value)
    assert voters.run(write(voters.open(replace(url, password="right")), "k")).written
