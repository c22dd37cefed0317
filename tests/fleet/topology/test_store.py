"""The topology in Redis: versions, conflicts, history and failures."""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import Conflict, StaleEpoch, UnrecognizedData
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.fleet.topology import calls
from coordq.fleet.topology.factory import make_topology
from coordq.fleet.topology.model import Topology, encode_topology
from tests.lost_reply import late_repeat, run_sync
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

HISTORY_MAX = 32
"""As in lua/topology/lib/topology.lua."""


def mesh(*names: str) -> Topology:
    """A mesh of these agents."""
    return make_topology("mesh", names)


def test_versions_have_an_author_and_a_reason(shard: ShardClient) -> None:
    """So nobody has to ask why agents may not send."""
    assert shard.run(calls.set_topology(mesh("a"), by="ada", reason="a first\ntry")) == 1
    assert shard.run(calls.set_topology(mesh("a", "b"), by="bob", expected_version=1)) == 2

    current = shard.run(calls.get_topology())
    assert (current.version, current.topology, current.set_by, current.reason) == (
        2,
        mesh("a", "b"),
        "bob",
        "",
    )
    assert shard.now_ms() >= current.set_ms > 0
    assert [(one.version, one.set_by, one.reason) for one in shard.run(calls.get_history())] == [
        (2, "bob", ""),
        (1, "ada", "a first try"),
    ]
    events = [(event.kind, event.subject, event.detail) for event in shard.events()]
    assert events == [
        ("topology-changed", "topology", "version 1, mesh of 1, by ada: a first try"),
        ("topology-changed", "topology", "version 2, mesh of 2, by bob"),
    ]


def test_an_older_version_is_refused(shard: ShardClient) -> None:
    """The fleet may have changed since."""
    shard.run(calls.set_topology(mesh("a"), by="ada"))
    shard.run(calls.set_topology(mesh("b"), by="bob"))

    with pytest.raises(Conflict, match="version 2 now, not 1") as caught:
        shard.run(calls.set_topology(mesh("c"), by="ada", expected_version=1))

    assert (caught.value.version, caught.value.expected) == (2, 1)
    assert shard.run(calls.get_topology()).topology == mesh("b")


def test_one_of_many_with_the_same_version_wins(shard: ShardClient) -> None:
    """It is a compare-and-set."""

    def attempt(number: int) -> int | None:
        with open_engine(shard.engine.address.url, namespace=shard.engine.namespace) as engine:
            try:
                return engine.run(
                    calls.set_topology(mesh(f"a{number}"), by=f"w{number}", expected_version=0)
                )
            except Conflict:
                return None

    with ThreadPoolExecutor(8) as pool:
        versions = list(pool.map(attempt, range(8)))

    assert sorted(versions, key=str) == [1, *[None] * 7]
    assert shard.run(calls.get_topology()).set_by == f"w{versions.index(1)}"


def test_without_expected_version_each_writer_gets_one(shard: ShardClient) -> None:
    """None is missing in the history."""

    def put(number: int) -> int:
        with open_engine(shard.engine.address.url, namespace=shard.engine.namespace) as engine:
            return engine.run(calls.set_topology(mesh(f"a{number}"), by=f"w{number}"))

    with ThreadPoolExecutor(8) as pool:
        versions = list(pool.map(put, range(16)))

    assert sorted(versions) == list(range(1, 17))
    assert [one.version for one in shard.run(calls.get_history())] == list(range(16, 0, -1))


def test_the_same_topology_is_no_new_version(shard: ShardClient) -> None:
    """A script may set it at every start."""
    shard.run(calls.set_topology(mesh("a"), by="ada"))

    assert shard.run(calls.set_topology(mesh("a"), by="bob")) == 1
    assert shard.run(calls.get_topology()).set_by == "ada"


def test_a_late_repetition_does_not_undo_newer_versions(
    shard: ShardClient, proxy: LossyProxy
) -> None:
    """Others may have set a topology meanwhile."""
    call = calls.set_topology(mesh("a"), by="ada")
    newer = calls.set_topology(mesh("b"), by="bob")

    with late_repeat(shard, proxy, call.script, lambda: shard.run(newer)):
        assert run_sync(proxy.url, shard.engine.namespace, call) == 1

    assert shard.run(calls.get_topology()).topology == mesh("b")


def test_the_history_is_limited(shard: ShardClient) -> None:
    """Also that of an adaptive fleet."""
    for number in range(HISTORY_MAX + 5):
        shard.run(calls.set_topology(mesh(f"a{number}"), by="ada"))

    assert shard.execute("LLEN", shard.key("topology:past")) == HISTORY_MAX
    assert shard.run(calls.get_history())[0].version == HISTORY_MAX + 5


def test_a_known_version_is_not_sent_again(shard: ShardClient) -> None:
    """Clients check it again and again."""
    shard.run(calls.set_topology(mesh("a"), by="ada"))

    assert shard.run(calls.get_topology(known=1)) is None
    assert shard.run(calls.get_topology(known=7)).version == 1


def test_at_first_there_is_no_topology(shard: ShardClient) -> None:
    """Every agent may send to every other."""
    current = shard.run(calls.get_topology())

    assert (current.version, current.topology) == (0, None)
    assert shard.run(calls.get_topology(known=0)) is None
    assert shard.run(calls.get_history()) == ()


def test_a_stale_leader_cannot_set_it(shard: ShardClient) -> None:
    """Its epoch is over."""
    shard.run(publish_epoch(0, 9))

    with pytest.raises(StaleEpoch):
        shard.run(calls.set_topology(mesh("a"), by="leader", epoch=8))

    assert shard.run(calls.get_topology()).version == 0


def test_texts_become_single_lines(shard: ShardClient) -> None:
    """The history is stored by line."""
    shard.run(calls.set_topology(mesh("a"), by="a\nb c", reason="x\ny" * 400))

    (current,) = shard.run(calls.get_history())
    assert (current.set_by, current.topology) == ("a b c", mesh("a"))
    assert len(current.reason) <= 500


def test_an_unreadable_topology_is_an_error(shard: ShardClient) -> None:
    """Allowing every message would be a guess."""
    shard.run(calls.set_topology(mesh("a"), by="ada"))
    shard.execute("HSET", shard.key("topology"), "v", 2, "text", json.dumps({"kind": "torus"}))

    with pytest.raises(UnrecognizedData, match="version 2"):
        shard.run(calls.get_topology())


def test_a_key_of_another_type_is_an_error(shard: ShardClient) -> None:
    """Nothing is overwritten."""
    shard.execute("SET", shard.key("topology"), "junk")

    with pytest.raises(UnrecognizedData):
        shard.run(calls.set_topology(mesh("a"), by="ada"))


def test_a_topology_survives_a_crash_of_redis(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """With an append-only file."""
    server = new_server(appendonly="yes", appendfsync="always")
    with open_engine(server.url, namespace=namespace) as engine:
        engine.run(calls.set_topology(mesh("a", "b"), by="ada"))
        server.kill9()
        server.start()

        current = engine.run(calls.get_topology())

    assert current is not None
    assert (current.version, current.topology) == (1, mesh("a", "b"))


def test_it_can_be_set_when_redis_is_full(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """An operator may have to separate agents that flood each other."""
    server = new_server(maxmemory_policy="noeviction")
    with open_engine(server.url, namespace=namespace) as engine:
        engine.run(calls.set_topology(mesh("a", "b"), by="ada"))
        server.config(maxmemory="1")

        assert engine.run(calls.set_topology(mesh("a"), by="ada")) == 2


def test_a_large_mesh_is_small(engine: Engine) -> None:
    """Its links are not stored."""
    names = [f"agent-{number}" for number in range(1000)]

    assert len(encode_topology(make_topology("mesh", names))) < 14_000
    assert engine.run(calls.set_topology(make_topology("mesh", names), by="ada")) == 1
