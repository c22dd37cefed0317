"""Members that join through seeds which are down, misleading or replaced."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
from contextlib import closing
from pathlib import Path

import pytest

import coordq
from benchmarks.coordination.gossip_members import MemberProcess
from coordq.base.addresses import local_host_towards
from coordq.coordination.gossip import local_member
from coordq.coordination.gossip.key_rotation import rotate_key
from coordq.coordination.gossip.keyring import read_keyring
from coordq.coordination.gossip.local_member import LocalMember
from coordq.coordination.gossip.model import GossipMember
from coordq.engine import keys
from coordq.errors import WaitTimeout
from tests.coordination.gossip.conftest import NewMember, wait_for_event
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def test_a_program_that_starts_while_redis_is_down_gossips(
    new_member: NewMember, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That is when gossip is needed. Its members leave no threads behind."""
    monkeypatch.setenv("COORDQ_URL", f"redis://127.0.0.1:1?ns={namespace}")
    seed = new_member("a", zone="eu").node.address
    before = set(threading.enumerate())

    async def read() -> list[GossipMember]:
        async with coordq.connect_gossip_async(seed) as gossip:
            return await gossip.members(zone="eu")

    with coordq.connect_gossip(seed) as gossip:
        assert [one.name for one in gossip.members(zone="eu") + asyncio.run(read())] == ["a", "a"]
    wait_until(lambda: all(x.name != "coordq-gossip" for x in set(threading.enumerate()) - before))


def test_one_live_seed_among_many_is_enough(new_member: NewMember, namespace: str) -> None:
    """Redis may list many that have crashed."""
    seeds = [*(f"127.0.0.1:{port}" for port in range(1, 20)), new_member("a").node.address]

    with closing(LocalMember.join_as_client(namespace, seeds)) as member:
        assert member.node.member("a")


def test_a_client_finds_a_fleet_that_has_restarted_on_other_ports(
    client: coordq.Client, new_member: NewMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or a web server would see no workers after each deployment."""
    monkeypatch.setattr(local_member, "REJOIN_S", 0.2)
    root = keys.root(client.namespace, 0)
    client.engine.execute(0, "ZADD", keys.workers(root), 1, "w")

    def start(zone: str) -> LocalMember:
        member = new_member(zone, kind="worker", zone=zone)
        info = json.dumps({"gossip": member.node.address})
        client.engine.execute(0, "SET", keys.worker(root, "w"), info)
        return member

    with closing(start("old")):
        assert client.gossip.members(zone="old")
    start("new")

    wait_until(lambda: client.gossip.members(zone="new"))


def test_a_seed_on_localhost_does_not_hide_a_client_from_other_machines(namespace: str) -> None:
    """On loopback it would reach none of them, and accuse them all."""
    if (host := local_host_towards("192.0.2.1:9")) is None:
        pytest.skip("this machine has only loopback")
    other = LocalMember("a", namespace=namespace, bind="0.0.0.0:0", advertise=host, metadata={})
    seed = other.node.address.replace(host, "localhost")

    with closing(other), closing(LocalMember.join_as_client(namespace, [seed])) as member:
        assert member.node.address.startswith(f"{host}:")


def test_members_gossip_over_ipv6(namespace: str) -> None:
    """By TCP and by UDP; a seed of the other family does not disturb."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    with closing(LocalMember("a", namespace=namespace, bind="[::1]:0", metadata={})) as other:
        member = LocalMember.join_as_client(namespace, ["127.0.0.1:1", other.node.address])
        with closing(member):
            assert set(member.query(60)[0]) == {"a"}


def test_a_rotation_does_not_pass_over_a_member_that_has_gone_silent(
    new_member: NewMember, key_file: Path, namespace: str
) -> None:
    """It may be behind a partition, and would be locked out for good."""
    own, before = new_member("own"), read_keyring(key_file)
    heard = own.node.subscribe()
    with MemberProcess(before.current) as process:
        process.call("add", "far", own.node.address, namespace)
    wait_for_event(heard, "member-dead", "far")
    wait_until(lambda: len(own.members(gone=True)) == 2)

    with pytest.raises(WaitTimeout, match="far"):
        rotate_key(own, timeout_s=0.1, on_progress=print)
    assert read_keyring(key_file) == before


@pytest.mark.quick
def test_the_mark_of_a_shortened_list_is_no_capability() -> None:
    """A worker with very many cannot name them all."""
    assert GossipMember("a", "", "alive", {"capabilities": "gpu,..."}).capabilities == ("gpu",)
