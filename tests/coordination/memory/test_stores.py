"""The conformance suite of memory stores: SQLite and a real Postgres behave alike."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from benchmarks.state.postgres_server import PostgresServer
from coordq.coordination.memory.stores.model import (
    TOMBSTONE_US,
    MemoryRow,
    RowFilter,
    pack_vector,
    rank_by_cosine,
    split_vector,
)
from coordq.coordination.memory.stores.model import MemoryStoreProtocol as Store
from coordq.coordination.memory.stores.sqlite_store import SQLiteStore
from coordq.errors import ColdStoreUnreachable

if TYPE_CHECKING:
    from coordq.coordination.memory.stores.postgres_store import PostgresStore

pytestmark = pytest.mark.integration


ALL = RowFilter()
EAST, NORTH = pack_vector([1, 0]), pack_vector([0, 1])


def postgres_store(url: str, namespace: str) -> PostgresStore:
    """Imports psycopg, which the quick tests do not have, only when it is needed."""
    from coordq.coordination.memory.stores.postgres_store import PostgresStore

    return PostgresStore(url, namespace)


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.integration)])
def connect(
    request: pytest.FixtureRequest, tmp_path: Path, namespace: str
) -> Iterator[Callable[[], Store]]:
    url = request.getfixturevalue("postgres").url if request.param == "postgres" else ""

    def connect() -> Store:
        store = postgres_store(url, namespace) if url else SQLiteStore(tmp_path / "cold.db")
        stack.callback(store.close)
        return store

    with ExitStack() as stack:
        yield connect


@pytest.fixture
def store(connect: Callable[[], Store]) -> Store:
    return connect()


def row(name: str, text: str = "deploy", **fields: Any) -> MemoryRow:
    return replace(MemoryRow(name, 1, text, "episodic", "global"), **fields)


def ids(hits: list[tuple[MemoryRow, float]]) -> list[str]:
    return [found.id for found, _ in hits]


def test_rows_come_back_as_they_were_put(connect: Callable[[], Store]) -> None:
    """Neither NUL nor a megabyte of different words fits the plain types of Postgres."""
    rows = [
        row("a", "nul \0 '%s' {s} 🙂", tags=("a,b", '"'), record='{"x": "\0"}', hidden=True),
        row("b", " ".join(f"w{n}" for n in range(145_000)), agreement=0.1, importance=0.7),
        row("c", embedder="e", vector=pack_vector([0.3, -2, 5]), version=2**60),
    ]
    connect().put([*rows, *rows])
    other = connect()

    assert other.get("abcd") == {one.id: one for one in rows}
    assert other.page("a", 1) == rows[1:2]
    assert len(other.page("", 10)) == 3
    assert ids(other.match("w17", ALL, 5)) == ids(other.match("w144999", ALL, 5)) == ["b"]


def test_late_writes_change_nothing(store: Store) -> None:
    """A frozen leader's put or forget may arrive at any time."""
    store.put([row("a", "new", version=5), row("b"), row("c", version=9)])
    store.forget({"b": 3, "c": 3, "d": 3})
    store.forget({"b": 1})
    store.put([row("a", "old", version=4), row("b", version=3), row("d", version=4)])

    assert {one.id: one.version for one in store.page("", 9)} == {"a": 5, "c": 9, "d": 4}
    assert ids(store.match("old deploy", ALL, 9)) == ["c", "d"]


def test_tombstones_end(store: Store) -> None:
    """The table of forgotten ids does not grow for ever."""
    store.forget({"a": 1})
    store.forget({"b": 2 + TOMBSTONE_US})
    store.put([row("a"), row("b")])

    assert list(store.get("ab")) == ["a"]


def test_a_forget_wins_each_race_with_a_put(connect: Callable[[], Store]) -> None:
    """The connections also race to create the store, and get the same."""
    one, other = connect(), connect()
    with ThreadPoolExecutor(1) as pool:
        for name in map(str, range(20)):
            put = pool.submit(one.put, [row(name)])
            other.forget({name: 1})
            put.result()

    assert one.page("", 99) == []
    assert one.identity() == other.identity()


def test_words_are_found_in_any_form(store: Store) -> None:
    """Stems, accents, scripts without spaces and tags match; nothing is read as query syntax."""
    store.put([row("a", "Deploys failed: Café user:17 is down"), row("b", "数据库连接失败")])
    store.put([row("c", "x", tags=("billing",)), row("d", "Сбой")])
    wanted = {"failing": "a", "CAFE": "a", "user:17": "a", "down": "a", "连接": "b", "СБОЙ": "d"}
    wanted |= {"billing": "c", 'c++ "y': "", "NOT": "", "* & !(": "", "'; --\0": ""}

    assert {text: "".join(ids(store.match(text, ALL, 5))) for text in wanted} == wanted


def test_words_of_any_script_are_found_in_their_own_entry_only(store: Store) -> None:
    """A vowel sign does not end a word, and one Chinese or Korean character may be a word."""
    cases = {
        "我们的狗在哪里": "他喜欢狗",
        "物": "荷物がまだです",
        "집": "집이 멀다",
        "𠮷": "𠮷田さん",
        "किताब": "यह किताब नई है",
        "बात": "बात करो",
        "புத்தகம்": "இது புத்தகம்",
        "ข้าว": "ฉันกินข้าวแล้ว",
        "ເມືອງ": "ໄປເມືອງຫຼວງ",
        "ឆ្មា": "ខ្ញុំមានឆ្មាមួយ",
        "ကြောင်": "ငါ့မှာကြောင်ရှိတယ်",
        "كتب": "كَتَبَ الولد",
        "ספר": "בֵּית־סֵפֶר",
        "ΟΔΟΣ": "η οδός",
        "ｶﾒﾗ": "カメラを返す",
    }
    store.put(row(question, text) for question, text in cases.items())

    assert {one: ids(store.match(one, ALL, 5)) for one in cases} == {one: [one] for one in cases}


def test_each_word_of_a_long_question_counts(store: Store) -> None:
    """Postgres allows 1,664 columns and a limited depth of expressions."""
    store.put([row("a", "needle")])

    assert ids(store.match(" ".join(f"w{n}" for n in range(9_999)) + " needle", ALL, 5)) == ["a"]


def test_a_row_is_as_near_as_its_best_passage(store: Store) -> None:
    """Rows with many near passages do not take the places of others."""
    long = row("long", embedder="e", vector=pack_vector([[0, 1]] * 31 + [[1, 0]]))
    store.put([long, row("short", embedder="e", vector=pack_vector([1, 1]))])

    assert store.get(["long"]) == {"long": long}
    for vector in (EAST, NORTH):
        hits = store.nearest(vector, "e", ALL, 2)
        assert [(one.id, round(cosine, 2)) for one, cosine in hits] == [
            ("long", 1),
            ("short", 0.71),
        ]


def test_rare_words_count_more(store: Store) -> None:
    """Else the one entry about the subject drowns in those that share a common word."""
    store.put([row("both", "deploy cache"), row("rare", "cache step")])
    store.put(row(str(n), "deploy step", version=2) for n in range(20))

    assert ids(store.match("the deploy cache", ALL, 2)) == ["both", "rare"]


def test_filters_apply_before_the_limit(store: Store) -> None:
    """The one row that passes is found behind hundreds of better ones, by each kind of search."""
    store.put(
        row(str(n), version=2, tags=("x", "yy"), embedder="e", vector=EAST) for n in range(300)
    )
    wanted = MemoryRow("a", 1, "deploy it", "semantic", "team:a", "n", ("x", "y"), 0.7, 0.0)
    wanted = replace(wanted, embedder="e", vector=NORTH)
    store.put([wanted, replace(wanted, id="hidden", version=3, hidden=True)])

    for where in (
        RowFilter(types=("semantic", "working")),
        RowFilter(scopes=("team:a",)),
        RowFilter(namespace="n"),
        RowFilter(tags=("x", "y")),
        RowFilter(min_importance=0.7),
        RowFilter(min_agreement=0),
        RowFilter(without_tags=("other", "yy")),
    ):
        assert ids(store.match("deploy", where, 2)) == ids(store.match("", where, 2)) == ["a"]
        assert ids(store.nearest(EAST, "e", where, 2)) == ["a"]


def test_nearest_follows_the_writes_of_others(connect: Callable[[], Store]) -> None:
    """The answer is that of comparing all vectors, also after the reader has cached some."""
    writer, reader = connect(), connect()
    vectors = np.random.default_rng(1).normal(size=(80, 24))
    rows = [row(str(n), embedder="e", vector=pack_vector(one)) for n, one in enumerate(vectors)]
    exact = np.argsort(-(vectors @ vectors[0]) / np.linalg.norm(vectors, axis=1))
    writer.put(rows[:40])
    ((same, cosine),) = reader.nearest(rows[0].vector, "e", ALL, 1)
    assert (same, round(cosine, 4)) == (rows[0], 1)
    writer.put(rows[40:])
    writer.forget({"0": 1})

    assert ids(reader.nearest(rows[0].vector, "e", ALL, 5)) == [str(n) for n in exact[1:6]]


def test_vectors_of_different_embedders_are_never_compared(store: Store) -> None:
    """They are listed to be embedded again, and a put without a vector keeps the new one."""
    longer = pack_vector([1, 2, 3])
    store.put([row("a", embedder="old", vector=EAST), row("b"), row("c")])
    assert store.nearest(EAST, "new", ALL, 5) == []
    assert {one.id for one in store.unembedded("new", 5)} == {"a", "b", "c"}
    store.set_vectors("new", {"a": longer, "b": EAST, "c": b"", "gone": longer})
    store.put([row("a", version=2)])

    assert ids(store.nearest(longer, "new", ALL, 5)) == ["a"]
    assert store.unembedded("new", 5) == []
    assert store.nearest(EAST, "old", ALL, 5) == []


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.forks
def test_a_forked_child_has_its_own_connection(store: Store) -> None:
    """Sharing one would corrupt the file, or mix up the replies."""
    store.put([row("a")])
    if (pid := os.fork()) == 0:
        try:
            store.put([row("b")])
            store.close()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)

    assert sorted(store.get("ab")) == ["a", "b"]


def test_postgres_is_used_again_after_a_crash(postgres: PostgresServer, namespace: str) -> None:
    """The error has no password, and a connection from before the crash is replaced silently."""
    url = postgres.url.replace("@", ":hunter2@")
    with closing(postgres_store(url, namespace)) as store:
        store.put([row("a")])
        postgres.crash()
        try:
            with pytest.raises(ColdStoreUnreachable, match="cannot be used") as raised:
                postgres_store(url, namespace).get("a")
        finally:
            postgres.start()

        assert "hunter2" not in repr(vars(raised.value))
        assert list(store.get("a")) == ["a"]


def test_a_frozen_postgres_ends_in_an_error(postgres: PostgresServer, namespace: str) -> None:
    """Its kernel still answers, so no timeout of TCP would."""
    with closing(postgres_store(postgres.url, namespace)) as store:
        store.put([row("a")])
        assert store._connection is not None
        store._connection.timeout_s, pid = 0.1, store._connection.info.backend_pid
        os.kill(pid, signal.SIGSTOP)
        try:
            with pytest.raises(ColdStoreUnreachable, match="no answer within"):
                store.get("a")
        finally:
            os.kill(pid, signal.SIGCONT)

        assert list(store.get("a")) == ["a"]


def test_a_single_kana_or_emoji_is_a_word(store: Store) -> None:
    """A longer word is still not found by one of its kana."""
    store.put([row("a", "右のめが痛い"), row("b", "launched🚀today")])

    found = [ids(store.match(question, ALL, 5)) for question in ("め", "🚀", "あめ")]
    assert found == [["a"], ["b"], []]


def test_a_word_is_found_however_it_is_typed(store: Store) -> None:
    """In both directions: the question or the entry may have the article or the special letter."""
    pairs = [("مدرسة", "بالمدرسه"), ("التزام", "والالتزام"), ("کیک", "كيك"), ("۴۷۱۱", "4711")]
    pairs += [("sicak", "sıcak"), ("Wroclaw", "Wrocław"), ("Tromso", "TROMSØ"), ("Dong", "Đồng")]  # noqa: RUF001 - Turkish
    pairs += [("oeuvre", "Œuvre"), ("Fahrplan", "Fahr\xadplan"), ("क्षमा", "क्\u200dषमा")]
    store.put(row(f"{n}{side}", pair[side]) for n, pair in enumerate(pairs) for side in (0, 1))

    for n, pair in enumerate(pairs):
        for question in pair:
            assert sorted(ids(store.match(question, ALL, 5))) == [f"{n}0", f"{n}1"], question


def test_a_stop_word_counts_where_it_is_a_name(store: Store) -> None:
    """The first word of a sentence is capitalized anyway."""
    store.put(row(text, text) for text in ("IT", "May", "Will", "US", "I"))
    wanted = {"call IT support": "IT", "sales in may": "May", "ask Will first": "Will"}
    wanted |= {"US taxes": "US", "Will it help us? It did, I think": ""}

    assert {text: "".join(ids(store.match(text, ALL, 5))) for text in wanted} == wanted


def test_a_vector_is_kept_only_while_the_text_is_the_same(store: Store) -> None:
    """A row with a new text waits for the embedder again."""
    store.put([row("a", embedder="e", vector=EAST)])
    store.put([row("a", version=2)])
    assert store.unembedded("e", 9) == []

    store.put([row("a", "rollback", version=3, embedder="e")])
    assert [(one.id, one.vector) for one in store.unembedded("e", 9)] == [("a", b"")]


def test_damaged_and_empty_vectors_are_near_nothing(store: Store) -> None:
    """They harm no other row of the search."""
    rows = [row("good", embedder="e", vector=EAST), row("cut", vector=EAST[:4])]
    rows.append(row("nan", vector=np.array([np.nan, 0], "<f4").tobytes()))
    store.put(rows[:1])

    assert ids(rank_by_cosine(rows, EAST)) == ["good"]
    assert store.nearest(bytes(8), "e", ALL, 9) == []


@pytest.mark.parametrize("numbers", [[0, 0], [1, 1, 0]])
def test_numbers_that_are_not_several_whole_vectors_are_taken_for_one(numbers: list[int]) -> None:
    """Splitting them would cut a number in half."""
    packed = np.array(numbers, "<f4").tobytes()

    assert split_vector(packed) == [packed]
