"""The Redis user of a judge, its streams, and its journal."""

from __future__ import annotations

import asyncio
import json
import shlex
from contextlib import closing
from pathlib import Path

import pytest
import redis
from click.testing import CliRunner

from coordq import errors
from coordq.base import clock
from coordq.coordination.verdicts import keys as verdict_keys
from coordq.coordination.verdicts import streams as judge_streams
from coordq.coordination.verdicts.judges.acl import judge_acl
from coordq.coordination.verdicts.judges.journal import JudgeJournal
from coordq.coordination.verdicts.streams import SIGNED, JudgeStreams
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine, open_async_engine
from coordq.engine.redis_url import parse
from coordq.interfaces.cli.root import cli
from tests.clusters import Cluster
from tests.servers import Server


def stream(namespace: str, name: str, group: str = "default") -> str:
    return verdict_keys.judge_stream(keys.root(namespace, 0), group, name)


def test_the_user_of_a_judge_can_do_nothing_else(each_binary: Path) -> None:
    """It appends to its own stream and reads those of its group."""
    own, other, root = stream("main", "ann"), stream("main", "anna"), keys.root("main", 0)
    requests = verdict_keys.verdict_requests(root, "default")
    foreign = (f"{root}events", stream("main", "ann", "default:x"), stream("other", "ann"))
    with Server(each_binary) as server:
        printed = CliRunner().invoke(cli, ["acl", "judge", "ann", "--json", "--url", server.url])
        user = json.loads(printed.stdout)
        server.ask(*user["command"])
        with redis.Redis.from_url(
            server.url, username=user["user"], password=user["password"]
        ) as ann:
            ann.xadd(own, {"m": "1"})
            assert ann.xread({own: 0, other: 0, requests: 0})
            for words in [
                *(f"XADD {key} MAXLEN 0 * m 1" for key in (other, requests, *foreign)),
                *(f"XREAD STREAMS {key} 0" for key in foreign),
                *(f"DEL {other}", f"XTRIM {other} MAXLEN 0", f"SET {own} x", f"GET {root}t:1"),
                *("EVAL return 0", f"EVALSHA {'0' * 40} 0", "FCALL f 0", "SCRIPT FLUSH", "SCAN 0"),
                "SELECT 1",
                *("PUBLISH a b", "FLUSHALL", "CONFIG GET *", "CLIENT KILL ID 1", "ACL SETUSER x"),
            ]:
                with pytest.raises(redis.exceptions.NoPermissionError):
                    ann.execute_command(*words.split())
    assert user["password"] not in " ".join(user["command"])


def test_the_user_is_for_one_database_and_an_open_server_is_reported(each_binary: Path) -> None:
    """In other databases nobody would trim its stream; without a login it could do anything."""
    with Server(each_binary) as server:
        url = f"redis://127.0.0.1:{server.port}/3"
        printed = CliRunner().invoke(cli, ["acl", "judge", "ann", "--url", url])
        server.ask(*shlex.split(printed.stdout))
        login = printed.stderr.split("COORDQ_URL='")[1].partition("?")[0]
        with redis.Redis.from_url(login.replace("HOST:PORT", f"127.0.0.1:{server.port}")) as ann:
            ann.xadd(stream("main", "ann"), {"m": "1"})
            with pytest.raises(redis.exceptions.NoPermissionError):
                ann.select(4)
    assert login.endswith("/3")
    assert "has no password" in printed.stderr


async def read_until_bob_is_heard(streams: JudgeStreams) -> list[str]:
    """Returns the senders of all that was read until a new message of bob arrives."""
    senders, message = [], str(clock.monotonic()).encode()
    async with asyncio.timeout(60):
        while True:
            await streams.append("bob", [(SIGNED, message)])
            batch = await streams.read()
            senders += [sender for sender, _, _ in batch]
            if ("bob", SIGNED, message) in batch:
                return senders


def test_a_judge_finds_its_streams_in_a_cluster(cluster: Cluster, namespace: str) -> None:
    """They share a hash slot, and its user may ask which node has it."""
    acl = judge_acl("bob", namespace=namespace, group="default", password="x")
    for node in cluster.primaries:
        node.ask(*acl)

    async def talk() -> list[str]:
        address = parse(cluster.url.replace("://", f"://{acl[2]}:x@"), namespace=namespace)
        async with AsyncEngine(address, redis_timeout_s=30, name="test") as engine:
            engine.durability.ignore()  # as in a judge
            streams = JudgeStreams(engine, "default")
            streams.follow(["ann", "bob"])
            return await read_until_bob_is_heard(streams)

    assert set(asyncio.run(talk())) == {"bob"}


@pytest.mark.integration
def test_a_reader_stops_reading_who_misbehaves(
    redis_server: Server, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A flood, a huge entry and a key of another type; then a worker trims what is left."""
    flood, huge, soon = (
        stream(namespace, "flood"),
        stream(namespace, "huge"),
        clock.now_ms() + 10**6,
    )
    fill = (
        "for i = 1, 11000 do redis.call('XADD', KEYS[1], ARGV[1] .. '-' .. i, unpack(ARGV, 2)) end"
    )
    redis_server.ask("EVAL", fill, 1, flood, soon, *["m", "x"] * 64)
    redis_server.ask("XADD", huge, soon, "m", bytes(judge_streams.ENTRY_BYTES_MAX + 1))
    redis_server.ask("SET", stream(namespace, "text"), "x")
    redis_server.ask("XADD", stream(namespace, "last"), f"{2**64 - 1}-{2**64 - 1}", "m", "x")

    async def talk() -> list[str]:
        async with await open_async_engine(redis_server.url, namespace=namespace) as engine:
            streams = JudgeStreams(engine, "default")
            streams.follow(["flood", "huge", "text", "last", "bob"])
            senders = [one for _ in range(30) for one in await read_until_bob_is_heard(streams)]
            await engine.execute(0, "XADD", huge, "*", "m", bytes(judge_streams.STREAM_BYTES_MAX))
            await streams.trim()
            return senders

    assert "huge" not in asyncio.run(talk())
    assert all(f"judge {name} is not read" in caplog.text for name in ("flood", "huge", "text"))
    assert redis_server.ask("XLEN", flood) <= judge_streams.STREAM_ENTRIES_MAX + 100
    assert redis_server.ask("TTL", flood) > 0
    assert not redis_server.ask("EXISTS", huge, stream(namespace, "text"))


def test_a_large_flood_is_not_downloaded_again_every_two_seconds(
    redis_server: Server, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    """With ids in the future it is there after each pause, at no cost to its writer."""
    key, soon = stream(namespace, "flood"), clock.now_ms() + 10**6
    for number in range(48):
        redis_server.ask("XADD", key, soon + number, *[b"m", bytes(4096)] * 64)

    async def talk() -> None:
        async with await open_async_engine(redis_server.url, namespace=namespace) as engine:
            streams = JudgeStreams(engine, "default")
            streams.follow(["flood"])
            for _ in range(3):
                await streams.read()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(judge_streams, "ALLOWANCE_PER_S", 0)
        asyncio.run(talk())
    assert "judge flood is not read for 4 s" in caplog.text


@pytest.mark.integration
def test_a_reader_goes_back_when_ids_do(redis_server: Server, namespace: str) -> None:
    """After a failover, the new server may lack entries and have an earlier clock."""

    async def talk() -> list[str]:
        async with await open_async_engine(redis_server.url, namespace=namespace) as engine:
            streams = JudgeStreams(engine, "default")
            streams.follow(["bob"])
            await engine.execute(
                0, "XADD", stream(namespace, "bob"), clock.now_ms() + 10**7, "m", 1
            )
            await read_until_bob_is_heard(streams)
            await engine.execute(0, "DEL", stream(namespace, "bob"))
            return await read_until_bob_is_heard(streams)

    assert "bob" in asyncio.run(talk())


def test_the_journal_remembers_how_far_it_has_forgotten(tmp_path: Path) -> None:
    """Otherwise a clock that is set back would let a judge sign an old decision anew."""

    async def restart() -> tuple[object, ...]:
        with closing(JudgeJournal(tmp_path / "journal")) as journal:
            for row in (("old", 100, b"a"), ("new", 900, b"c"), ("new", 900, b"b")):
                journal.add(*row)
            assert await journal.read("new") == [b"c", b"b"]
            await journal.delete_expired(500)
        with closing(JudgeJournal(tmp_path / "journal")) as journal:
            return journal.deleted_until_ms, await journal.read("old"), await journal.read("new")

    assert asyncio.run(restart()) == (100, [], [b"c", b"b"])


def test_the_journal_keeps_first_results_until_they_expire(tmp_path: Path) -> None:
    """They are written with the vote, so a restart gives a worker no second chance."""

    async def restart() -> list[bytes]:
        with closing(JudgeJournal(tmp_path / "journal")) as journal:
            await journal.first_result("old", b"1", 50)
            await journal.first_result("new", b"1", 900)
            journal.add("decision", 100, b"vote")
            await journal.commit()
        with closing(JudgeJournal(tmp_path / "journal")) as journal:
            await journal.delete_expired(500)
            return [await journal.first_result(one, b"2", 900) for one in ("old", "new")]

    assert asyncio.run(restart()) == [b"2", b"1"]


def test_a_damaged_journal_is_not_replaced(tmp_path: Path) -> None:
    """A judge that does not know what it has signed must not start."""
    (tmp_path / "journal").write_bytes(b"junk" * 1000)

    with pytest.raises(errors.InvalidSetting, match="cannot be used"):
        JudgeJournal(tmp_path / "journal")


@pytest.mark.parametrize(("count", "size", "entries"), [(64, 1, 1), (65, 1, 2), (2, 256 * 1024, 2)])
async def test_an_honest_judge_splits_what_readers_would_refuse(
    redis_url: str, namespace: str, count: int, size: int, entries: int
) -> None:
    """All its messages arrive."""
    async with await open_async_engine(redis_url, namespace=namespace) as engine:
        await JudgeStreams(engine, "default").append("ann", [(SIGNED, bytes(size))] * count)

        stored = await engine.execute(0, "XRANGE", stream(namespace, "ann"), "-", "+")

    assert (len(stored), sum(len(fields) for _, fields in stored)) == (entries, 2 * count)


@pytest.mark.parametrize("fields", [["m", "1"] * 65, ["m", "x" * 100]], ids=["many", "large"])
async def test_a_judge_that_writes_too_large_an_entry_is_not_read(
    redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch, fields: list[str]
) -> None:
    """The others still are."""
    monkeypatch.setattr(judge_streams, "ENTRY_BYTES_MAX", 100 if len(fields) == 2 else 1000)
    monkeypatch.setattr(judge_streams, "LOOK_BACK_MS", 600_000)
    async with await open_async_engine(redis_url, namespace=namespace) as engine:
        streams = JudgeStreams(engine, "default")
        streams.follow(["ann", "bob"])
        await engine.execute(0, "XADD", stream(namespace, "ann"), "*", *fields)
        await streams.append("bob", [(SIGNED, b"vote")])

        assert await streams.read() == [("bob", SIGNED, b"vote")]


async def test_a_key_of_another_type_or_size_is_skipped_and_then_deleted(
    redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One such key fails every read. In place of the requests it is an error."""
    monkeypatch.setattr(judge_streams, "STREAM_BYTES_MAX", 50_000)
    requests = verdict_keys.verdict_requests(keys.root(namespace, 0), "default")
    async with await open_async_engine(redis_url, namespace=namespace) as engine:
        streams = JudgeStreams(engine, "default")
        streams.follow(["ann", "bob", "cy"])
        await engine.execute(0, "SET", stream(namespace, "ann"), "no stream")
        assert await streams.read() == []
        await engine.execute(0, "SET", requests, "no stream")
        with pytest.raises(errors.UnrecognizedData):
            await streams.read()
        for judge, size in (("bob", 100_000), ("cy", 1)):
            await streams.append(judge, [(SIGNED, bytes(size))])

        await streams.trim()

        left = await engine.execute(0, "KEYS", stream(namespace, "*"))
        assert left == [stream(namespace, "cy").encode()]


async def test_a_worker_that_was_idle_skips_what_judges_wrote_meanwhile(
    redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those votes are for the decisions of other workers, and would use up the allowance."""
    async with await open_async_engine(redis_url, namespace=namespace) as engine:
        streams = JudgeStreams(engine, "default")
        streams.follow(["ann"])
        monkeypatch.setattr(judge_streams, "LOOK_BACK_MS", clock.redis_now_ms() - 600_000)
        await engine.execute(0, "XADD", stream(namespace, "ann"), "9000000-0", "m", "read")
        assert await streams.read() == [("ann", SIGNED, b"read")]
        await engine.execute(0, "XADD", stream(namespace, "ann"), "9000001-0", "m", "old")
        await streams.append("ann", [(SIGNED, b"new")])
        monkeypatch.setattr(judge_streams, "LOOK_BACK_MS", 600_000)

        streams.skip_to_now()

        assert await streams.read() == [("ann", SIGNED, b"new")]
