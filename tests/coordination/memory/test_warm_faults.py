"""The hot and warm memory under races, lost replies, failovers and damage."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

import coordq
from coordq import Client, MemoryEntry
from coordq.coordination.memory import calls
from coordq.coordination.memory import keys as memory_keys
from coordq.coordination.memory.model import new_entry
from coordq.engine import keys, scripts
from coordq.errors import Conflict, RedisFull
from tests.forms import FULL, by_form
from tests.lua_keys import lua_key
from tests.proxy import LossyProxy
from tests.raising import raises_code
from tests.replicas import SentinelGroup, cut, wait_for_replication
from tests.servers import Server


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    with coordq.connect(redis_url, namespace=namespace) as connected:
        yield connected


def texts(entries: Sequence[MemoryEntry]) -> list[str]:
    return [entry.content for entry in entries]


RACE = """
import multiprocessing, sys, coordq
memory = coordq.connect(sys.argv[1]).memory
memory.add("parent", scope="agent:parent")
memory.search()
fork = multiprocessing.get_context("fork")
start = fork.Barrier(20)

def add_all(_):
    assert memory.search("parent", scope="*")
    start.wait()
    return sum(memory.add(f"fact {number}").created for number in range(int(sys.argv[2])))

with fork.Pool(20) as pool:
    print(sum(pool.map(add_all, range(20), 1)))
"""


@pytest.mark.integration
@pytest.mark.has_long_form
def test_twenty_processes_add_the_same_facts_once(client: Client, redis_url: str) -> None:
    """They are forked from a client that has an index. Each fact is new for one of them."""
    facts = 1000 if FULL else 100
    command = [sys.executable, "-c", RACE, f"{redis_url}?ns={client.namespace}", str(facts)]

    assert int(subprocess.check_output(command, timeout=240)) == facts
    assert client.memory.scopes()["global"] == facts
    assert [one.count for one in client.memory.search(limit=1000)] == [20] * facts


def test_one_of_many_supersedes_an_entry(client: Client) -> None:
    """The others store nothing."""
    old = client.memory.add("old")
    with ThreadPoolExecutor(8) as pool:
        tries = [pool.submit(client.memory.supersede, old.id, f"new {n}") for n in range(8)]

    assert sum(isinstance(one.exception(), Conflict) for one in tries) == 7
    assert [one.id for one in client.memory.search()] == [client.memory.get(old.id).superseded_by]


@pytest.mark.has_long_form
def test_threads_that_share_an_index_see_their_own_changes(client: Client) -> None:
    """While the others add, embed, use and forget. Nothing is left of any entry."""
    memory = client.memory.using(embedder="lexical")

    def work(number: int) -> None:
        added = memory.add(f"fact {number}")
        assert added.id in {one.id for one in memory.search("fact")}
        assert memory.forget(added.id)
        assert added.id not in {one.id for one in memory.search("fact")}

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(work, range(by_form(short=12, long=100))))
    pattern = lua_key(keys.root(client.namespace, 0), "memory:entry:<entry_id>", "*")
    assert client.engine.execute(0, "KEYS", pattern) == []


@pytest.mark.integration
async def test_coroutines_see_their_own_changes(redis_url: str, namespace: str) -> None:
    """Also when other searches are cancelled at any step."""
    async with await coordq.connect_async(redis_url, namespace=namespace) as client:

        async def work(number: int) -> None:
            added = await client.memory.add(f"fact {number}")
            cancelled = asyncio.create_task(client.memory.search("fact"))
            asyncio.get_running_loop().call_later(number / 2000, cancelled.cancel)
            await asyncio.wait([cancelled])
            assert (await client.memory.search(f"fact {number}"))[0].id == added.id

        await asyncio.gather(*map(work, range(20)))


@pytest.mark.integration
@pytest.mark.parametrize(
    "name",
    ["add", "use", "forget", "read", "read_changes", "list_versions", "set_vectors", "expire"],
)
def test_a_lost_reply_has_no_second_effect(proxy: LossyProxy, namespace: str, name: str) -> None:
    """The repeated call also gives the answer of the first."""
    script = scripts.load(f"memory/{name}")
    with coordq.connect(proxy.url, namespace=namespace) as client:
        client.engine.execute(0, "SCRIPT", "LOAD", script.source)
        proxy.drop_reply(script.sha.encode())
        added = client.memory.add("fact")
        (found,) = client.memory.using(embedder="lexical").search("fact")

        assert (added.created, found.count, found.uses, client.memory.stats().warm) == (
            True,
            1,
            1,
            1,
        )
        assert (client.memory.forget(added.id), client.memory.forget(added.id)) == (True, False)
    assert proxy.dropped == 1


def test_late_calls_do_not_undo_a_forget_or_a_new_add(client: Client) -> None:
    """Neither a repeated add, a vector, nor a cold copy brings an entry back."""
    run, add = client.engine.run, calls.add(new_entry("fact"))
    old = replace(run(add).entry, tier="cold")
    run(forget := calls.forget(old.id))
    run(add)
    run(calls.set_vectors("late", {old.id: b"1234"}))

    assert client.memory.search() == run(calls.use([old], 1, count=True)) == []
    assert client.memory.add("fact").created
    run(forget)
    assert texts(client.memory.search()) == ["fact"]


def test_no_key_has_a_forgotten_text(new_server: Callable[..., Server]) -> None:
    """Not the stream either. This works on a full Redis, which refuses only adds."""
    server = new_server(rdbcompression="no")

    def everything() -> bytes:
        return b"".join(server.ask("DUMP", key) for key in server.ask("KEYS", "*"))

    with coordq.connect(server.url) as client:
        added = client.memory.add("hunter2", tags=["hunter2"], data={"a": "hunter2"})
        assert b"hunter2" in everything()
        server.config(maxmemory="1")
        with pytest.raises(RedisFull):
            client.memory.add("more")

        assert texts(client.memory.using(embedder="lexical").search("hunter2")) == ["hunter2"]
        assert client.memory.forget(added.id)
        assert client.memory.search() == []
        assert b"hunter2" not in everything()


@pytest.mark.integration
@pytest.mark.parametrize("trimmed", [False, True])
def test_an_index_catches_up_over_many_changes(client: Client, *, trimmed: bool) -> None:
    """By pages of the stream, or of versions if the stream has lost its place."""
    memory = client.memory
    gone, _ = memory.add("gone"), memory.add("changed")
    memory.search()
    memory.forget(gone.id)
    memory.add("changed", tags=["new"])
    for number in range(520):
        memory.add(f"fact {number}", tags=["new"])
    if trimmed:
        stream = lua_key(keys.root(client.namespace, 0), "memory:changes")
        client.engine.execute(0, "XTRIM", stream, "MAXLEN", 1)

    assert len(memory.search(tags=["new"], limit=1000)) == 521
    assert memory.search("gone") == []


def test_an_index_follows_a_redis_that_lost_writes(client: Client) -> None:
    """As after a failover: an entry is gone, and another has an older version again."""
    memory, execute = client.memory, client.engine.execute
    pattern = f"{keys.root(client.namespace, 0)}memory:*"
    old = memory.add("old")
    backup = {key: execute(0, "DUMP", key) for key in execute(0, "KEYS", pattern)}
    memory.supersede(old.id, "lost")
    assert texts(memory.search()) == ["lost"]
    execute(0, "DEL", *execute(0, "KEYS", pattern))
    for key, value in backup.items():
        execute(0, "RESTORE", key, 0, value)
    memory.add("later")

    assert texts(memory.search()) == ["later", "old"]


@pytest.mark.long
@pytest.mark.usefixtures("server_binary")
def test_a_failover_keeps_what_the_replica_had_and_doubles_nothing() -> None:
    """An add that the replica lacks is lost, also from the index, and can be made again."""
    facts = [f"fact {number}" for number in range(50)]
    with SentinelGroup() as group, coordq.connect(group.url, redis_timeout=120) as client:
        memory = client.memory
        for fact in facts:
            memory.add(fact)
        assert memory.forget(memory.add("fact to forget").id)
        wait_for_replication(group.master)
        cut(group.master)
        memory.add("fact too late")
        assert len(memory.search("fact", limit=100)) == len(facts) + 1

        group.fail_over()

        assert sorted(one.content for one in memory.search("fact", limit=100)) == sorted(facts)
        again = [memory.add(fact) for fact in facts]
        assert {(one.created, one.entry.count) for one in again} == {(False, 2)}
        assert memory.add("fact too late").created
        assert len(memory.search("fact", limit=100)) == memory.stats().warm == len(facts) + 1


@pytest.mark.parametrize("ttl", [None, 600])
@pytest.mark.parametrize("limit", [{"tier_max": 1}, {"bytes_max": 60}])
def test_a_full_tier_refuses_only_new_entries(client: Client, ttl: int | None, limit: Any) -> None:
    """It drops nothing, and a forget makes room."""

    def add(content: str) -> str:
        return client.engine.run(calls.add(new_entry(content), ttl=ttl, **limit)).id

    add("one")
    with raises_code("memory-full", match="hot" if ttl else "warm"):
        add("two")
    client.memory.forget(add("one"))
    add("two")

    assert texts(client.memory.search()) == ["two"]


@pytest.mark.integration
@pytest.mark.parametrize(
    "junk",
    [b"", b"\xff", b"[]", b"9" * 400, b'{"content":"\\ud800","data":{},"author":null}'],
    ids=range(5),
)
def test_a_damaged_entry_harms_itself_only(client: Client, junk: bytes) -> None:
    """The others are found, and it can be forgotten and added anew."""
    memory, execute = client.memory.using(embedder="lexical"), client.engine.execute
    root = keys.root(client.namespace, 0)
    ids = [memory.add(f"fact {number}").id for number in range(5)]
    execute(0, "HSET", memory_keys.memory_known(root), ids[0], junk)
    execute(0, "HSET", lua_key(root, "memory:entry:<entry_id>", ids[1]), "body", junk)
    execute(0, "SET", lua_key(root, "memory:entry:<entry_id>", ids[2]), junk)
    execute(
        0,
        "HSET",
        lua_key(root, "memory:entry:<entry_id>", ids[3]),
        "vector",
        junk,
        "embedder",
        "lexical",
    )
    execute(0, "HSET", memory_keys.memory_counts(root), junk, junk)
    execute(0, "HSET", memory_keys.memory_totals(root), "bytes", junk)
    execute(0, "XADD", lua_key(root, "memory:changes"), "*", junk, junk)

    assert {one.id for one in memory.search("fact")} == set(ids[3:])
    assert list(memory.namespaces()) == ["default"]
    for number, entry_id in enumerate(ids):
        memory.forget(entry_id)
        memory.add(f"fact {number}")
    assert len(memory.search("fact")) == 5
