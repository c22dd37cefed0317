"""Entries move between the tiers, whatever happens between two steps of a move."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import coordq
from benchmarks.state import memory as benchmark
from coordq import errors
from coordq.base import settings
from coordq.coordination.memory.calls import set_vectors, use
from coordq.coordination.memory.model import StoredEntry
from coordq.coordination.memory.services import CHECK_S, UNUSED_S, MemoryJanitor
from coordq.coordination.memory.stores.model import pack_vector
from coordq.coordination.memory.tiers import calls
from coordq.coordination.memory.tiers._sync.cold_tier import ColdTier
from coordq.coordination.memory.tiers._sync.mover import TierMover
from coordq.coordination.memory.tiers.retention import HALF_LIFE_MS, TierLimits, warm_room
from coordq.engine import dry_run, keys, scripts
from coordq.engine.call import Call
from coordq.engine.sync_engine import Engine
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.interfaces.checks.coordination_checks import check_cold_store, check_sqlite
from coordq.interfaces.checks.inspection import Inspection
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.stepping import observed
from tests.waiting import wait_until

SETTING = "COORDQ_MEMORY_STORE"
POSTGRES = pytest.param("postgres", marks=pytest.mark.integration)
LONG_STORES = [pytest.param(store, marks=pytest.mark.long) for store in ("postgres", "redis")]
each_store = pytest.mark.parametrize("store", ["sqlite", POSTGRES, "redis"], indirect=True)


class ObservedColdTier(ColdTier):
    """Calls `before` with each call to the cold store."""

    def __init__(self, engine: Engine, before: Callable[[Any], object]) -> None:
        super().__init__(engine, epoch="7")
        self._before = before

    def blocking(self, function: Callable[..., Any], *args: object) -> Any:
        self._before(function)
        return super().blocking(function, *args)


class Tiers:
    """A client, and a leader whose steps the test controls."""

    def __init__(self, url: str, namespace: str) -> None:
        self.client = coordq.connect(url, namespace=namespace)
        self.memory, self.engine = self.client.memory, self.client.engine
        self._before: Callable[[Any], object] = id
        engine = observed(self.engine, self._step)
        self.cold = ObservedColdTier(engine, self._step)
        self.observed = engine
        self.root = f"{keys.root(namespace, 0)}memory:"

    def _step(self, step: object) -> None:
        before, self._before = self._before, id  # what it runs itself is not observed
        try:
            before(step)
        finally:
            self._before = before

    def mover(self) -> TierMover:
        """A new mover, whose steps `run` observes."""
        return TierMover(self.observed, self.cold)

    def run(self, operation: Callable[[], Any], before: Callable[[Any], object]) -> Any:
        """Runs an operation of `mover` or `cold`, and calls `before` with each step."""
        self._before = before
        try:
            return operation()
        finally:
            self._before = id

    def maintain(self, **limits: int) -> None:
        self.cold.limits = TierLimits(**limits)
        self.mover().maintain()

    def found(self, text: str = "", **options: Any) -> dict[str, str]:
        entries = self.memory.search(text, limit=100, count_use=False, **options)
        return {entry.content: entry.tier for entry in entries}

    def rows(self) -> list[str]:
        store, _ = self.cold.open()
        return [row.text for row in store.page("", 100)] if store else []

    def redis(self, name: str, key: str, *args: Any) -> Any:
        return self.engine.execute(0, name, self.root + key, *args)

    def leave_unused(self, entry_id: str, weeks: int) -> None:
        fields = self.redis("HGET", "known", entry_id).split(b" ")
        fields[4] = b"%d" % (int(fields[4]) - weeks * HALF_LIFE_MS)
        self.redis("HSET", "known", entry_id, b" ".join(fields))

    def close(self) -> None:
        self.cold.close()
        self.client.close()


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    url: str = getattr(request, "param", "sqlite")
    if url == "postgres":
        url = request.getfixturevalue("postgres").url
    elif url == "sqlite":
        url = f"sqlite://{tmp_path}"
    monkeypatch.setenv(SETTING, url)
    return url


@pytest.fixture
def tiers(store: str, redis_url: str, namespace: str) -> Iterator[Tiers]:
    assert store
    with closing(Tiers(redis_url, namespace)) as tiers:
        yield tiers


@pytest.mark.integration
@each_store
def test_importance_and_use_decide_the_tier(tiers: Tiers) -> None:
    """Of three equally old entries only the plain one gets cold; a use brings it back."""
    memory = tiers.memory
    plain, vital, used = memory.add("plain"), memory.add("vital", importance=1), memory.add("used")
    memory.search("used")
    for one in (plain, vital, used):
        tiers.leave_unused(one.id, weeks=4)
    tiers.maintain()
    assert tiers.found() == {"plain": "cold", "vital": "warm", "used": "warm"}

    memory.search("plain")
    tiers.maintain()
    assert tiers.found("plain") == {"plain": "warm"}
    assert tiers.found(tiers=["cold"]) == {}
    tiers.maintain(warm=1)
    assert memory.get(vital.id).tier == "cold"
    assert not memory.add("vital").created


class Killed(Exception):
    """Ends a leader between two steps, without any clean-up."""


def cause(event: str, tiers: Tiers, ids: list[str]) -> None:
    if event == "kill":
        raise Killed
    if event == "second leader":
        tiers.maintain()
    elif event == "add":
        for text in ("rising", "sinking", "the twin"):
            tiers.memory.add(text, importance=0, tags=["late"])
    else:
        list(map(tiers.memory.forget, ids))
        tiers.redis("DEL", "forgotten")  # as if the leader froze for longer than they last


@pytest.mark.integration
@pytest.mark.parametrize("store", ["sqlite", *LONG_STORES], indirect=True)
@pytest.mark.parametrize("event", ["kill", "forget", "add", "second leader"])
def test_anything_may_happen_before_any_step(tiers: Tiers, event: str) -> None:
    """A round promotes and archives. Nothing is lost, counted twice, or revived."""
    memory = tiers.memory
    texts = {"rising": 0.9, "sinking": 0.01, "the twin": 0.01, "twin.": 0.01}
    ids: list[str] = []

    def interfere(_step: object) -> None:
        if next(steps) == at:
            cause(event, tiers, ids)

    for at in count():
        ids[:] = [memory.add("rising", importance=0.9).id]
        tiers.maintain(warm=0)
        memory.search("rising")
        ids.extend(memory.add(text, importance=texts[text]).id for text in list(texts)[1:])
        tiers.cold.limits, steps = TierLimits(), count()
        try:
            tiers.run(tiers.mover().maintain, interfere)
        except Killed:
            assert [memory.get(one).content for one in ids] == list(texts)
        if next(steps) <= at:
            break
        tiers.maintain()
        if event == "forget":
            assert (tiers.found(), tiers.rows(), tiers.redis("HLEN", "known")) == ({}, [], 0)
            continue
        found = tiers.found(tags=["late"] if event == "add" else [])
        assert [found[text] for text in list(texts)[:3]] == ["warm", "cold", "cold"]
        assert sum(one.count for one in memory.search("twin")) == 2 + (event == "add")
        list(map(memory.forget, ids))
    assert at > 12


@pytest.mark.usefixtures("store")
def test_each_reply_may_be_lost(proxy: LossyProxy, namespace: str) -> None:
    """Every script of a round runs twice, with one effect. Then Redis loses all that it has."""
    seen, tiers = set(), Tiers(proxy.url, namespace)

    def drop(step: object) -> None:
        if isinstance(step, Call) and step.script not in seen:
            seen.add(step.script)
            script = scripts.load(step.script)
            tiers.engine.execute(0, "SCRIPT", "LOAD", script.source)
            proxy.drop_reply(script.sha.encode())

    with closing(tiers):
        memory, mover = tiers.memory, tiers.mover()
        kept = memory.add("the twin")
        tiers.cold.limits = TierLimits(warm=0)
        tiers.run(mover.maintain, drop)
        for key in ("known", "counts", "store"):
            tiers.redis("DEL", key)
        assert tiers.found() == {"the twin": "cold"}
        while tiers.run(mover.restore, drop):
            pass
        memory.search("twin")
        tiers.cold.limits = TierLimits()
        tiers.run(mover.maintain, drop)

        assert (memory.get(kept.id).count, memory.stats().warm, memory.stats().cold) == (1, 1, 0)
        assert proxy.dropped == len(seen) == 7


def test_a_replaced_leader_changes_nothing(tiers: Tiers) -> None:
    """Each script that writes checks the epoch."""
    entry = tiers.memory.add("old", importance=0).entry
    tiers.maintain()

    stale: Call[Any]
    for stale in (
        calls.bind_store("6", "", "x", "x"),
        calls.move("6", "x", "drop", [entry]),
        calls.promote("6", StoredEntry(entry)),
        calls.restore("6", 2**50, "", [entry]),
    ):
        with pytest.raises(errors.StaleEpoch):
            tiers.engine.run(stale)  # type: ignore[misc]


def test_a_forgotten_entry_is_not_restored(tiers: Tiers) -> None:
    """First its tombstone prevents that, and then the deadline of the call."""
    entry = tiers.memory.add("secret").entry
    tiers.memory.forget(entry.id)
    assert tiers.engine.run(calls.restore("7", 2**50, "", [entry])) == 0
    tiers.redis("DEL", "forgotten")
    assert tiers.engine.run(calls.restore("7", 1, "", [entry])) == 0


@pytest.mark.parametrize("store", ["redis"], indirect=True)
def test_without_a_store_nothing_is_deleted(
    tiers: Tiers, redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Entries stay warm once the cold tier is full. When the fleet gets a store, they move on."""
    for n in range(1, 5):
        tiers.memory.add(f"fact {n}", importance=n / 5)
    for _ in range(2):
        tiers.maintain(warm=1, cold=2)
    assert tiers.found() == {"fact 4": "warm", "fact 3": "cold", "fact 2": "cold", "fact 1": "warm"}
    assert [one.grade for one in check_cold_store(Inspection(tiers.client))] == ["info"]
    tiers.redis("HINCRBY", "totals", "bytes", 100 * 2**20)
    (warning,) = check_cold_store(Inspection(tiers.client))
    assert (warning.grade, "nearly full" in warning.message) == ("warn", True)
    tiers.redis("HINCRBY", "totals", "bytes", -100 * 2**20)

    monkeypatch.setenv(SETTING, f"sqlite://{tmp_path}")
    with closing(Tiers(redis_url, namespace)) as later:
        later.maintain()
        assert sorted(later.rows()) == ["fact 2", "fact 3"]
        assert [one.grade for one in check_cold_store(Inspection(later.client))] == ["ok"]


@pytest.mark.parametrize("other", ["redis", "sqlite://{}"])
def test_a_client_with_another_store_is_refused(
    tiers: Tiers, redis_url: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, other: str
) -> None:
    """It gets no partial result and moves nothing; what it forgets is forgotten all the same."""
    cold = tiers.memory.add("cold", importance=0)
    tiers.maintain()
    assert tiers.found() == {"cold": "cold"}
    (tmp_path / "b").mkdir()
    monkeypatch.setenv(SETTING, other.format(tmp_path / "b"))
    with closing(Tiers(redis_url, tiers.engine.namespace)) as wrong:
        wrong.memory.add("warm", importance=0)
        for action in (
            wrong.found,
            wrong.maintain,
            lambda: list(check_cold_store(Inspection(wrong.client))),
        ):
            with pytest.raises(errors.WrongColdStore, match=f"are in sqlite://{tmp_path}, and"):
                action()
        assert wrong.memory.forget(cold.id)
        assert wrong.found(tiers=["warm"]) == tiers.found() == {"warm": "warm"}
        assert (tiers.cold.purge(), tiers.rows()) == (0, ["cold"])
        monkeypatch.setattr("coordq.coordination.memory.tiers._sync.cold_tier.TOMBSTONE_MS", -1000)
        assert (tiers.cold.purge(), tiers.rows()) == (1, [])

        wrong.memory.adopt_cold_store()
        assert wrong.found() == {"warm": "warm"}
        assert tiers.memory.stats().cold_store == wrong.memory.stats().cold_store


@pytest.mark.integration
@pytest.mark.parametrize("store", ["postgres://ada:hunter2@127.0.0.1:1/db"], indirect=True)
def test_while_the_store_is_down_nothing_is_lost(tiers: Tiers) -> None:
    """Adding and forgetting go on, and a search says how it can."""
    pytest.importorskip("psycopg")
    tiers.memory._cold.limits = TierLimits(warm=0)
    tiers.memory.add("stays", importance=0)
    assert tiers.memory.forget(tiers.memory.add("goes").id)
    with pytest.raises(errors.ColdStoreUnreachable):
        tiers.maintain()
    with pytest.raises(errors.ColdStoreUnreachable, match=r"//127.0.0.1:1/db .* hot and warm"):
        tiers.found()

    assert tiers.found(tiers=["hot", "warm"]) == {"stays": "warm"}


@pytest.mark.integration
@pytest.mark.parametrize(
    "store",
    [
        *("mysql://a:hunter2@h/db", "memory.db", "sqlite://relative", "sqlite:", "Redis", " "),
        *("redis://:hunter2@h", "password=hunter2", "postgres://a:hunter2@h/db?nonsense=1"),
        *("postgres://a:hunter2%zz@h", "postgres://a:x@hunter2@h", "postgres://a:hunter2/x@h/db"),
        *("postgres://a:hunter2/db", "postgres://127.0.0.1:1/db&password=hunter2"),
    ],
    indirect=True,
)
def test_a_bad_setting_is_named_but_not_quoted(tiers: Tiers) -> None:
    """It may contain a password."""
    pytest.importorskip("psycopg")
    with pytest.raises(errors.CoordqError, match=f"{SETTING} .*postgres://") as raised:
        tiers.found()

    assert raised.value.code == "invalid-setting"
    assert "hunter2" not in raised.value.message


@pytest.mark.parametrize("store", ["postgres://host/db"], indirect=True)
def test_a_missing_extra_is_named(tiers: Tiers, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not an ImportError."""
    monkeypatch.delitem(
        sys.modules, "coordq.coordination.memory.stores.postgres_store", raising=False
    )
    monkeypatch.setitem(sys.modules, "psycopg", None)

    with pytest.raises(errors.InvalidSetting, match=r"Install coordq\[postgres\]"):
        tiers.found()


def test_doctor_finds_sqlite_without_full_text(
    tiers: Tiers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An authorizer makes the real SQLite refuse FTS5, as a build without it does."""
    assert list(check_sqlite(Inspection(tiers.client))) == []

    def connect(*args: Any, **options: Any) -> sqlite3.Connection:
        db = sqlite3.Connection(*args, **options)
        db.set_authorizer(lambda action, *_: int(action == sqlite3.SQLITE_CREATE_VTABLE))
        return db

    monkeypatch.setattr(sqlite3, "connect", connect)
    tiers.memory.add("fact")
    (found,) = check_sqlite(Inspection(tiers.client))

    assert (found.grade, "no full-text search" in found.message) == ("bad", True)
    with pytest.raises(errors.InvalidSetting, match="FTS5"):
        tiers.found()


@pytest.mark.integration
@pytest.mark.parametrize("url", ["embedded://{}", "fake://{}"])
def test_clients_make_room_without_a_supervisor(url: str, tmp_path: Path) -> None:
    """With the embedded server the cold tier is a private SQLite file, without any setting."""
    with closing(Tiers(url.format(tmp_path / "data"), "alone")) as tiers:
        tiers.memory._cold.limits = TierLimits(warm=2)
        for n in range(5):
            tiers.memory.add(f"fact {n}")

        assert sorted(tiers.found("fact").values()) == ["cold"] * 3 + ["warm"] * 2
    modes = [file.stat().st_mode & 0o777 for file in tmp_path.glob("data/memory-alone.sqlite")]
    assert modes == [0o600] * url.startswith("embedded")


@pytest.mark.usefixtures("store")
def test_a_full_redis_can_still_be_relieved(new_server: Callable[..., Server]) -> None:
    """Moving is what makes room."""
    with closing(Tiers(new_server().url, "full")) as tiers:
        tiers.memory.add("the twin")
        tiers.memory.add("twin")
        tiers.engine.execute(0, "CONFIG", "SET", "maxmemory", 1)
        tiers.maintain(warm=0)

        assert tiers.found()["the twin"] == "cold"


@each_store
def test_a_damaged_entry_harms_only_itself(tiers: Tiers) -> None:
    """The others of its batch move; one with a damaged vector moves without it."""
    ids = [tiers.memory.add(text).id for text in ("body", "state", "vector", "sound")]
    tiers.redis("HSET", f"entry:{ids[0]}", "body", b"\xff{")
    tiers.redis("HSET", "known", ids[1], "1 2 x")
    tiers.redis("HSET", f"entry:{ids[2]}", "embedder", "e", "vector", b"\xff" * 8)
    tiers.redis("ZADD", "review", 1, b"\xff", 1, ids[1])
    tiers.maintain(warm=0)

    assert tiers.found() == {"vector": "cold", "sound": "cold"}


@pytest.mark.parametrize("store", ["sqlite", POSTGRES], indirect=True)
def test_the_leader_embeds_again_off_its_event_loop(
    tiers: Tiers, redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the new embedder finds the misspelled word. No store is called on the loop's thread."""
    monkeypatch.setenv("COORDQ_MEMORY_EMBEDDER", "lexical")
    janitor, on_loop = MemoryJanitor(), set()

    async def lead() -> list[str]:
        async with coordq.connect_async(redis_url, namespace=namespace) as client:
            term = LeadershipTerm(client.engine, name="leader", epoch=7)
            assert await janitor.run_once(term) == UNUSED_S
            await client.memory.add("authentication", importance=0)
            await janitor.run_once(term)
            await client.memory.search("anything")  # the leader learns the clients' embedder
            await client.memory.using(embedder=lambda texts: [[1, 2]] * len(texts)).embed()
            sys.setprofile(lambda frame, *_: on_loop.add(Path(frame.f_code.co_filename).stem))
            try:
                await janitor.run_once(term)
                assert janitor.counts["embed"] == 1
                found = await client.memory.search("authenticatoin")
            finally:
                sys.setprofile(None)
            assert await janitor.run_once(term) == CHECK_S
            await janitor.stop()
            return [entry.tier for entry in found]

    assert asyncio.run(lead()) == ["cold"]
    assert on_loop & {"sqlite_store", "postgres_store", "cold_tier"} == {"cold_tier"}
    assert tiers.memory.using(embedder=lambda texts: [[1, 2]] * len(texts)).embed() == 1


def test_superseded_rows_do_not_crowd_out_others(tiers: Tiers) -> None:
    """Redis hides a superseded cold entry at once, and the leader tells the store."""
    old = tiers.memory.add("port 80", importance=0)
    tiers.maintain()
    tiers.memory.supersede(old.id, "port 443", importance=1)
    assert tiers.found("port") == {"port 443": "warm"}
    tiers.maintain()

    cold_store, _ = tiers.cold.open()
    assert cold_store is not None
    assert cold_store.get([old.id])[old.id].hidden


@pytest.mark.long
def test_a_real_supervisor_shares_the_file_of_the_embedded_server(tmp_path: Path) -> None:
    """Without any setting, and with several shards. What it moved outlives its kill -9."""
    url = f"embedded://{tmp_path}/data?shards=2"
    with closing(Tiers(url, "team")) as tiers:
        tiers.memory.add("trivia", importance=0)
        environment = settings.environment(COORDQ_URL=url, COORDQ_NAMESPACE="team")
        command = [sys.executable, "-m", "coordq", "supervisor"]
        with subprocess.Popen(command, env=environment, cwd=tmp_path) as supervisor:
            try:
                wait_until(lambda: tiers.memory.stats().cold, what="a cold entry")
            finally:
                supervisor.kill()

        assert (tiers.found("trivia"), tiers.rows()) == ({"trivia": "cold"}, ["trivia"])


@pytest.mark.long
def test_the_benchmarks_run(redis_url: str) -> None:
    """In their smallest form."""
    assert len(benchmark.adds(redis_url, (5, 20), count=5)) == 6
    assert len(benchmark.searches(redis_url, hot=3, warm=3, cold=9, count=2)) == 9
    assert set(benchmark.duplicates(redis_url, processes=1, facts=20).values()) == {0}


@pytest.mark.long
@pytest.mark.parametrize("store", [POSTGRES], indirect=True)
def test_the_benchmark_of_postgres_runs(redis_url: str, store: str) -> None:
    """It builds the indexes after the rows."""
    assert len(benchmark.searches(redis_url, hot=0, warm=0, cold=9, count=2, postgres=store)) == 3


@pytest.mark.integration
def test_rows_that_are_out_of_date_do_not_shorten_a_search(tiers: Tiers) -> None:
    """The best rows belong to entries that are warm again. Those count no use either."""
    memory, texts = tiers.memory, [f"port {n}" for n in range(40)]
    wanted = memory.add("port of the old mail server")
    list(map(memory.add, texts))
    tiers.maintain(warm=0)
    list(map(memory.add, texts))

    assert [one.id for one in memory.search("port", limit=2, tiers=["cold"])] == [wanted.id]
    assert sum(one.uses for one in memory.search(limit=50, count_use=False)) == 1


@pytest.mark.parametrize("store", ["sqlite", POSTGRES], indirect=True)
def test_an_emptied_redis_brings_nothing_back(tiers: Tiers, redis_url: str, namespace: str) -> None:
    """The store learns at once what is gone, and the leader restores before anybody adds."""
    memory = tiers.memory
    gone, old, _ = map(memory.add, ("forgotten", "port 80", "stays"))
    tiers.maintain(warm=0)
    memory.forget(gone.id)
    memory.supersede(old.id, "port 443")
    tiers.engine.execute(0, "DEL", *tiers.redis("KEYS", "*"))
    assert tiers.found() == {"stays": "cold"}

    async def lead() -> None:
        async with coordq.connect_async(redis_url, namespace=namespace) as client:
            janitor = MemoryJanitor()
            await janitor.run_once(LeadershipTerm(client.engine, name="leader", epoch=7))
            await janitor.stop()

    asyncio.run(lead())
    assert tiers.found() == {"stays": "cold"}
    assert not memory.add("port 80").created
    assert tiers.found() == {"stays": "cold", "port 80": "warm"}  # its successor was lost


def test_a_move_that_was_decided_on_an_old_state_does_nothing(tiers: Tiers) -> None:
    """The entry was used or changed since, or the fleet has another store."""
    entry = tiers.memory.add("fact").entry
    _, identity = tiers.cold.bind()
    run = tiers.engine.run

    assert not run(calls.move("", "another store", "archive", [entry]))
    assert not run(calls.move("", identity, "archive", [replace(entry, uses=1)]))
    assert run(calls.move("", identity, "archive", [entry]))
    assert not run(calls.promote("", StoredEntry(entry, b"", "")))


def test_a_tombstone_that_was_renewed_is_not_purged(tiers: Tiers) -> None:
    """The store has only the older one."""
    entry = tiers.memory.add("fact").entry
    tiers.redis("ZADD", "forgotten", 2, entry.id)

    assert not tiers.engine.run(calls.move("", "", "purge", [replace(entry, version=1)]))


@pytest.mark.parametrize("store", ["redis"], indirect=True)
def test_old_tombstones_go_without_a_store_too(tiers: Tiers) -> None:
    """They would fill Redis."""
    tiers.redis("ZADD", "forgotten", 1, "0" * 32)

    assert (tiers.cold.purge(), tiers.redis("ZCARD", "forgotten")) == (1, 0)


def test_of_two_processes_that_bind_a_store_the_first_wins(tiers: Tiers) -> None:
    """The second is told, and does not move entries to a store that nobody reads."""

    def bind_another(step: object) -> None:
        if getattr(step, "script", "") == "memory/bind_store":
            tiers.engine.run(calls.bind_store("", "", "another", "postgres://other"))

    with pytest.raises(errors.WrongColdStore, match="are in postgres://other"):
        tiers.run(tiers.cold.bind, bind_another)


def test_a_store_that_was_made_anew_under_its_name_is_refused(tiers: Tiers, store: str) -> None:
    """It would answer that the cold entries do not exist."""
    _, identity = tiers.cold.bind()
    tiers.engine.run(calls.bind_store("", identity, "the lost one", store))

    with pytest.raises(errors.WrongColdStore, match="another store of that name"):
        tiers.cold.open()


def test_a_setting_that_names_no_store_is_refused(
    tiers: Tiers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It must not be taken for Postgres."""
    monkeypatch.setenv(SETTING, "mysql://db")

    with pytest.raises(errors.InvalidSetting, match="names no store"):
        tiers.cold.open()


@pytest.mark.parametrize(
    ("tier", "redis_bytes", "is_overdue"),
    [("warm", 150, False), ("warm", 151, True), ("hot", 151, False)],
)
def test_a_client_moves_entries_when_the_warm_tier_is_far_too_large(
    tiers: Tiers, tier: Any, redis_bytes: int, *, is_overdue: bool
) -> None:
    """Adding a hot entry never waits for that."""
    tiers.cold.limits = TierLimits(warm_bytes=100)
    added = coordq.AddedEntry(
        coordq.MemoryEntry("id", "", tier=tier), created=True, _redis_bytes=redis_bytes
    )

    assert tiers.mover().is_overdue(added) == is_overdue


def test_the_leader_moves_entries_at_once_when_too_many_are_warm(tiers: Tiers) -> None:
    """Otherwise it looks once a minute."""
    tiers.cold.limits = TierLimits(warm=1)
    tiers.memory.add("one")
    assert not tiers.mover().is_due()

    tiers.memory.add("two")
    assert tiers.mover().is_due()


@pytest.mark.parametrize(
    ("embedder", "vector"),
    [("e", b"cut"), ("e\0", bytes(4)), ("e", bytes(64_004))],
    ids=["cut off", "NUL in the name", "too long"],
)
def test_an_entry_becomes_cold_without_a_vector_that_a_store_would_refuse(
    tiers: Tiers, embedder: str, vector: bytes
) -> None:
    """It would fail the whole batch, for ever."""
    entry_id = tiers.memory.add("fact").id
    tiers.redis("HSET", f"entry:{entry_id}", "embedder", embedder, "vector", vector)

    tiers.maintain(warm=0)

    store, _ = tiers.cold.open()
    assert store
    assert [(row.embedder, row.vector) for row in store.page("", 9)] == [("", b"")]


def test_a_vector_survives_the_way_to_the_store_and_back(tiers: Tiers) -> None:
    """One that comes after the text has left is not kept in Redis."""
    entry_id, vector = tiers.memory.add("fact").id, pack_vector([1, 0])
    tiers.engine.run(set_vectors("e", {entry_id: vector}))
    tiers.maintain(warm=0)
    tiers.engine.run(set_vectors("late", {entry_id: vector}))
    assert not tiers.redis("EXISTS", f"entry:{entry_id}")

    tiers.memory.search("fact")
    tiers.maintain()

    assert tiers.redis("HMGET", f"entry:{entry_id}", "embedder", "vector") == [b"e", vector]


def test_a_check_of_replays_stores_no_vectors(tiers: Tiers) -> None:
    """The checkout may have another embedder, and the store is not behind the guard of Redis."""
    tiers.memory.add("fact")
    tiers.maintain(warm=0)

    with dry_run.in_context(dry_run.DryRun()), pytest.raises(errors.Refused, match="cold store"):
        tiers.cold.embed_some(tiers.memory._embedder)


def test_only_warm_entries_can_make_room() -> None:
    """Hot ones stay until they expire, so the warm tier gets less."""
    sized = [
        (coordq.MemoryEntry("a", "", tier="warm"), 400),
        (coordq.MemoryEntry("b", "", tier="hot"), 400),
    ]

    assert warm_room(sized, used_bytes=2000, limit_bytes=10_000) == 7000 - 1000


@pytest.mark.parametrize("damaged", [-1, 2**40])
def test_an_impossible_total_counts_as_nothing(tiers: Tiers, damaged: int) -> None:
    """It must neither stop all adds, nor lift the limit."""
    tiers.redis("HSET", "totals", "bytes", damaged)

    assert tiers.engine.run(calls.tier_status()).size_bytes == 0
    assert tiers.memory.add("fact").created


def test_the_nonces_of_old_calls_are_removed(tiers: Tiers) -> None:
    """Each add leaves one."""
    tiers.redis("ZADD", "nonces", 2, "old")
    for text in ("one", "two"):
        tiers.memory.add(text)

    assert (tiers.redis("ZSCORE", "nonces", "old"), tiers.redis("ZCARD", "nonces")) == (None, 2)


def test_only_a_cold_entry_is_found_without_its_state(tiers: Tiers) -> None:
    """The store has outlived Redis then. A warm one without a state has expired, or is lost."""
    warm = coordq.MemoryEntry("0" * 32, "fact", version=1, tier="warm")
    cold = replace(warm, id="1" * 32, tier="cold")

    assert tiers.engine.run(use([warm, cold], 2, count=False)) == [cold]
