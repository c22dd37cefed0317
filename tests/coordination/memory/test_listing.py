"""Listing with a cursor, and export and import as JSON lines."""

from __future__ import annotations

import json
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from coordq import ExpertVote, errors
from coordq.coordination.memory._sync.listing import read_page
from coordq.coordination.memory.stores.model import MemoryRow, RowFilter
from coordq.engine import scripts
from tests.coordination.memory.test_tiers import Tiers, each_store
from tests.coordination.memory.test_tiers import store as store  # noqa: PLC0414 - a fixture
from tests.coordination.memory.test_tiers import tiers as tiers  # noqa: PLC0414 - a fixture
from tests.proxy import LossyProxy
from tests.raising import raises_code


@each_store
def test_each_entry_is_on_one_page(tiers: Tiers) -> None:
    """Between the pages entries move, and the entry of the cursor is forgotten."""
    memory, seen, cursor = tiers.memory, [], None
    ids = [memory.add(f"fact {n}", ttl=None if n % 9 else 600).id for n in range(120)]
    memory.add("other scope", scope="team:a")
    memory.using("shop").add("other namespace")
    tiers.maintain(warm=60)

    for _ in range(3):
        page = memory.list(limit=40, cursor=cursor)
        seen += [(one.id, one.uses) for one in page.entries]
        cursor = page.next_cursor
        memory.forget(page.entries[-1].id)
        tiers.maintain(warm=0)

    assert (seen, cursor) == ([(one, 0) for one in sorted(ids)], None)


@pytest.mark.integration
def test_filters_apply_before_the_size_of_a_page(tiers: Tiers) -> None:
    """More rows than one read takes do not pass."""
    memory = tiers.memory
    wanted = sorted(memory.add(f"fact {n}", tags=["a"] * (n < 3)).id for n in range(130))
    old = memory.add("old", "semantic")
    new = memory.supersede(old.id, "new")
    tiers.maintain(warm=1)

    assert [one.id for one in memory.list(type="episodic", limit=1000).entries] == wanted
    assert len(memory.list(tags="a", limit=3).entries) == 3
    assert [one.id for one in memory.list(type="semantic").entries] == [new.id]
    assert len(memory.list(type="semantic", superseded=True).entries) == 2


@pytest.mark.integration
def test_an_entry_that_moves_during_a_page_is_listed(tiers: Tiers) -> None:
    """It becomes cold before each of the steps in turn."""

    def move(_step: object) -> None:
        if next(steps) == at:
            tiers.maintain(warm=0)

    for at in count():
        entry, steps = tiers.memory.add(f"fact {at}"), count()
        page = tiers.run(lambda: read_page(tiers.observed, tiers.cold, RowFilter(), "", 5), move)
        assert [one.id for one in page.entries] == [entry.id]
        tiers.memory.forget(entry.id)
        if next(steps) <= at:
            break
    assert at > 3


@pytest.mark.integration
@each_store
def test_a_round_trip_keeps_everything(tiers: Tiers, redis_url: str) -> None:
    """Into another fleet, and into the same one after its entries were forgotten."""
    memory = tiers.memory.using(me="ada")
    first = memory.add("Größe\u2028\x00 1", "semantic", 1e-7, ["a b"], data={"n": [1.5, None]})
    memory.add(first.entry.content, "semantic", data=first.entry.data)
    memory.search("größe")
    memory.supersede(memory.supersede(first.id, "second").id, "third", ttl=600)
    memory.using("shop").consensus("go", [ExpertVote("bob", agrees=False)], scope="agent")
    tiers.maintain(warm=0)
    lines = list(memory.export(all_namespaces=True))
    assert (len(lines), len(list(memory.export()))) == (4, 3)
    exported = next(one for one in map(json.loads, lines) if one["id"] == first.id)
    assert memory.get(first.id).to_json() | exported == memory.get(first.id).to_json()
    assert memory.get(first.id).to_json().keys() - exported.keys() == {"tier", "version"}
    assert memory.import_(lines) == {"imported": 0, "known": 4, "expired": 0}

    memory.forget_scope("global")
    memory.using("shop").forget_scope("agent")
    with closing(Tiers(redis_url, f"{tiers.engine.namespace}-b")) as other:
        for target in (tiers, other):
            assert target.memory.import_(lines)["imported"] == 4
            target.maintain(warm=0)
            assert list(target.memory.export(all_namespaces=True)) == lines
            assert target.found() == {"third": "hot"}
            target.memory.forget(target.memory.search()[0].id)
            assert target.memory.namespaces() == {"shop": 1}


def test_no_imported_entry_is_hidden_by_one_that_is_gone(tiers: Tiers) -> None:
    """The ids of these lines are not digests, as after an edit."""
    a, b, c, d, missing = (letter * 32 for letter in "abcde")
    lines = [
        {"id": a, "content": "first", "superseded_by": b},
        {"id": b, "content": "expired", "superseded_by": c, "expires_ms": 1},
        {"id": c, "content": "last"},
        {"id": d, "content": "alone", "superseded_by": missing},
    ]

    counts = tiers.memory.import_(map(json.dumps, lines))

    assert counts == {"imported": 3, "known": 0, "expired": 1}
    assert tiers.found().keys() == {"last", "alone"}


def test_an_import_replaces_a_lost_store(tiers: Tiers, tmp_path: Path) -> None:
    """Redis still knows the ids of the cold entries, but nobody has their texts."""
    tiers.memory.add("fact")
    tiers.maintain(warm=0)
    lines = list(tiers.memory.export())
    tiers.cold.close()
    tiers.memory.close()
    for file in tmp_path.glob("memory-*"):
        file.unlink()
    tiers.memory.adopt_cold_store()

    assert tiers.memory.import_(lines)["imported"] == 1
    assert list(tiers.memory.export()) == lines


@pytest.mark.usefixtures("store")
def test_a_lost_reply_imports_once(proxy: LossyProxy, namespace: str) -> None:
    """The repeat neither counts another add, nor reports the entry as known."""
    with closing(Tiers(proxy.url, namespace)) as tiers:
        script = scripts.load("memory/import")
        tiers.engine.execute(0, "SCRIPT", "LOAD", script.source)
        proxy.drop_reply(script.sha.encode())

        assert tiers.memory.import_(['{"content": "a", "count": 5}'])["imported"] == 1
        assert (proxy.dropped, tiers.memory.list().entries[0].count) == (1, 5)


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("{", "Line 3"),
        (b"\xff", "line 3 is not UTF-8"),
        ("[]", "JSON object"),
        ({"content": "a"}, "line 3 is dict, not a string"),
        ("{}", "content is empty"),
        ('{"content": "a", "tag": "b"}', "did you mean"),
        ('{"content": "a", "uses": -1}', "uses"),
        ('{"content": "a", "scope": "x"}', "scope"),
        ('{"content": "a", "superseded_by": "x y"}', "not the id"),
        (json.dumps({"content": "a", "id": "0" * 32, "superseded_by": "0" * 32}), "own successor"),
    ],
)
def test_a_bad_line_stops_the_whole_import(tiers: Tiers, line: Any, text: str) -> None:
    """The good line before it is not stored."""
    with pytest.raises(errors.InvalidInput, match=text) as raised:
        tiers.memory.import_(['{"content": "good"}', "\n", line])

    assert (raised.value.code, tiers.memory.namespaces()) == ("invalid-memory-entry", {})


@pytest.mark.integration
@each_store
def test_a_later_export_brings_its_corrections(tiers: Tiers) -> None:
    """Else the old and the new version would both be current."""
    memory = tiers.memory
    first = memory.add("lives in Rome")
    earlier = list(memory.export())
    last = memory.supersede(memory.supersede(first.id, "lives in Bern").id, "lives in Oslo")
    later = list(memory.export())
    memory.forget(last.id)
    memory.import_(earlier)
    tiers.maintain(warm=0)

    assert memory.import_(later) == {"imported": 2, "known": 1, "expired": 0}
    assert list(tiers.found("lives")) == ["lives in Oslo"]


@pytest.mark.parametrize("lines", [Path("memory.jsonl"), "memory.jsonl", None], ids=range(3))
def test_an_import_needs_lines(tiers: Tiers, lines: Any) -> None:
    """The message says what to pass instead of a path."""
    with pytest.raises(errors.InvalidInput, match="give an open file"):
        tiers.memory.import_(lines)


def test_an_import_stops_where_the_memory_is_full(tiers: Tiers) -> None:
    """The entry must not be counted as imported."""
    tiers.redis("HSET", "totals", "bytes", 2**30)

    with raises_code("memory-full"):
        tiers.memory.import_(['{"content": "fact"}'])


def test_a_damaged_row_is_left_out_of_a_list(tiers: Tiers) -> None:
    """The entries around it are listed."""
    fact = tiers.memory.add("fact")
    store, _ = tiers.cold.bind()
    assert store
    store.put([MemoryRow("0" * 32, 1, "bad", "episodic", "global", "default", record="{")])

    assert [entry.id for entry in tiers.memory.list().entries] == [fact.id]
