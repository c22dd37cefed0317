"""Versions of an entry: what `supersede` keeps, what `forget` reaches, and what comes back."""

from __future__ import annotations

import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from coordq import errors
from coordq.coordination.memory import calls
from coordq.coordination.memory.model import new_entry
from coordq.engine import scripts
from tests.coordination.memory.test_tiers import POSTGRES, SETTING, Tiers, each_store
from tests.coordination.memory.test_tiers import store as store  # noqa: PLC0414 - a fixture
from tests.coordination.memory.test_tiers import tiers as tiers  # noqa: PLC0414 - a fixture
from tests.proxy import LossyProxy
from tests.raising import raises_code

pytestmark = pytest.mark.integration


def versions(tiers: Tiers, amount: int, scope: str = "global") -> list[str]:
    """Adds a chain of versions; returns their ids, oldest first."""
    ids = [tiers.memory.add("version 0", scope=scope).id]
    for number in range(1, amount):
        ids.append(tiers.memory.supersede(ids[-1], f"version {number}").id)
    return ids


def expire(tiers: Tiers, entry_id: str) -> None:
    """Sets the end of a hot entry to the past, without removing anything."""
    fields = tiers.redis("HGET", "known", entry_id).split(b" ")
    fields[5] = b"1"
    tiers.redis("HSET", "known", entry_id, b" ".join(fields))
    tiers.redis("ZADD", "hot", 1, entry_id)


def is_empty(tiers: Tiers) -> bool:
    """Whether neither Redis nor the store has anything of an entry."""
    left = (f"{tiers.root}{key}" for key in ("earlier", "indexed", "counts", "known"))
    held = tiers.engine.execute(0, "EXISTS", *left) or tiers.redis("KEYS", "entry:*")
    return not held and not tiers.rows()


def test_a_new_version_differs_only_in_what_was_given(tiers: Tiers) -> None:
    """A correction must not lose the data, nor make a passing note permanent."""
    memory = tiers.memory.using("shop")
    old = memory.using(me="ada").add("a", "working", 0.9, "t", "team:x", data={"n": 1}, ttl=9000)
    kept = ["type", "importance", "tags", "scope", "namespace", "data", "author", "expires_ms"]

    new = tiers.memory.supersede(old.id, "b").entry
    assert [getattr(new, one) for one in kept] == [getattr(old.entry, one) for one in kept]
    new = memory.using(me="bob").supersede(new.id, data={}, type="semantic", ttl=math.inf).entry
    assert (new.content, new.data, new.author, new.expires_ms) == ("b", {}, "bob", None)
    assert memory.supersede(new.id, type="working").entry.tier == "hot"


@each_store
def test_forgetting_reaches_earlier_versions_in_every_tier(tiers: Tiers) -> None:
    """There are more than one script removes, and the later versions stay."""
    ids = versions(tiers, 60)
    for number in range(55):
        tiers.memory.supersede(tiers.memory.add(f"guess {number}").id, "version 30")
    tiers.maintain()
    ids.append(tiers.memory.supersede(ids[-1], "latest").id)
    tiers.memory.supersede(ids[-1], "version 30")  # no circle arises from going back

    assert tiers.memory.forget(ids[2])
    assert sum(tiers.memory.scopes().values()) == 61 + 55 - 3
    assert tiers.found() == {"version 30": "warm"}
    assert tiers.memory.forget(ids[30])
    assert is_empty(tiers)


def test_a_forget_that_stops_half_way_can_be_repeated(tiers: Tiers) -> None:
    """Meanwhile the entry is still found, and no earlier version is."""
    ids = versions(tiers, 30)
    assert tiers.engine.run(calls.forget(ids[-1]))[0] < 0

    assert tiers.found() == {"version 29": "warm"}
    assert tiers.memory.forget(ids[-1])
    assert is_empty(tiers)


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("amount", [2, 30])
def test_a_lost_reply_leaves_no_row(proxy: LossyProxy, namespace: str, amount: int) -> None:
    """The reply does not name what was erased, so the store still learns of all of it."""
    with closing(Tiers(proxy.url, namespace)) as tiers:
        ids, script = versions(tiers, amount), scripts.load("memory/forget")
        tiers.maintain(warm=0)
        tiers.engine.execute(0, "SCRIPT", "LOAD", script.source)
        proxy.drop_reply(script.sha.encode())

        assert tiers.memory.forget(ids[-1])
        assert (proxy.dropped, is_empty(tiers)) == (1, True)


def test_forgetting_and_superseding_at_once_hide_nothing(tiers: Tiers) -> None:
    """Either the new version came in time and stays alone, or nothing is left."""
    ids = versions(tiers, 60)

    def supersede() -> None:
        with suppress(errors.NotFound):
            tiers.memory.supersede(ids[-1], "late")

    with ThreadPoolExecutor(3) as pool:
        forgets = [pool.submit(tiers.memory.forget, ids[-1]) for _ in range(2)]
        pool.submit(supersede).result()

    assert sorted(one.result() for one in forgets) == [False, True]
    left = tiers.memory.list(superseded=True).entries
    assert [(one.content, one.superseded_by) for one in left] in ([], [("late", None)])


@pytest.mark.quick
@each_store
@pytest.mark.parametrize("cold_before", [True, False])
def test_a_fact_returns_when_its_successor_expires(tiers: Tiers, *, cold_before: bool) -> None:
    """The next search finds it, also in the store, without a leader or an add."""
    usual = tiers.memory.add("open until six")
    tiers.maintain(warm=0 if cold_before else 10)
    today = tiers.memory.supersede(usual.id, "open until noon", ttl=600)
    tiers.maintain()
    assert tiers.found("open") == {"open until noon": "hot"}
    expire(tiers, today.id)

    assert tiers.found("open") == {"open until six": "cold"}


def test_forgetting_an_expired_successor_leaves_the_fact(tiers: Tiers) -> None:
    """The result does not depend on whether somebody has removed the expired entry yet."""
    today = tiers.memory.supersede(tiers.memory.add("usual").id, "today", ttl=600)
    expire(tiers, today.id)

    assert not tiers.memory.forget(today.id)
    assert tiers.found() == {"usual": "warm"}


def test_a_fact_stays_hidden_while_a_later_version_exists(tiers: Tiers) -> None:
    """The version between them expires; it had superseded more than one script relinks."""
    for number in range(60):
        old = tiers.memory.add(f"guess {number}")
        passing = tiers.memory.supersede(old.id, "passing", ttl=600)
    last = tiers.memory.supersede(passing.id, "last", ttl=math.inf)
    expire(tiers, passing.id)

    assert tiers.found() == {"last": "warm"}
    assert tiers.memory.get(old.id).superseded_by == last.id
    tiers.memory.forget(last.id)
    assert is_empty(tiers)


def test_a_fact_can_be_superseded_again_after_its_successor_expired(tiers: Tiers) -> None:
    """Also behind many other expired entries that nobody has removed yet."""
    old = tiers.memory.add("usual")
    ids = [tiers.memory.add(f"note {number}", ttl=600).id for number in range(30)]
    passing = tiers.memory.supersede(old.id, "passing", ttl=600)
    for one in (*ids, passing.id):
        expire(tiers, one)
    tiers.redis("ZADD", "hot", 2, passing.id)

    tiers.memory.supersede(old.id, "new")
    assert tiers.found() == {"new": "warm"}


@pytest.mark.quick
@each_store
def test_a_scope_is_forgotten_in_every_tier(tiers: Tiers) -> None:
    """Other scopes, also with a longer name, and other namespaces keep their entries."""
    memory, scope = tiers.memory, "agent:eve"
    versions(tiers, 3, scope)
    others = [memory.add("x", scope=f"{scope}2"), memory.using("shop").add("x", scope=scope)]
    tiers.maintain(warm=0)
    memory.add("warm", scope=scope)
    memory.add("hot", "working", scope=scope)

    assert [memory.using(me="eve").forget_scope("agent"), memory.forget_scope(scope)] == [5, 0]
    assert all(memory.forget(one.id) for one in others)
    assert is_empty(tiers)


@pytest.mark.parametrize("store", ["sqlite", POSTGRES], indirect=True)
def test_a_scope_is_forgotten_after_redis_was_emptied(tiers: Tiers) -> None:
    """Only the store knows the entries then."""
    versions(tiers, 3, "team:a")
    tiers.maintain(warm=0)
    tiers.engine.execute(0, "DEL", *tiers.redis("KEYS", "*"))

    assert tiers.memory.forget_scope("team:a") == 3
    assert is_empty(tiers)


def test_forgetting_a_scope_says_when_rows_are_left(
    tiers: Tiers, redis_url: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Searches no longer find them, and a second call with the right store deletes them."""
    versions(tiers, 2, "team:a")
    tiers.maintain(warm=0)
    assert len(tiers.found(scope="*")) == 1
    monkeypatch.setenv(SETTING, f"sqlite://{tmp_path}/other")
    with (
        closing(Tiers(redis_url, tiers.engine.namespace)) as wrong,
        pytest.raises(errors.WrongColdStore),
    ):
        wrong.memory.forget_scope("team:a")

    assert (tiers.found(scope="*"), len(tiers.rows())) == ({}, 2)
    tiers.memory.forget_scope("team:a")
    assert is_empty(tiers)


@each_store
def test_tags_and_importance_are_changed_in_place(tiers: Tiers) -> None:
    """Unlike an add, that can remove a tag and lower the importance, also of a cold entry."""
    memory = tiers.memory
    old = memory.add("fact", importance=0.9, tags=["draft", "db"], data={"n": 1})
    tiers.maintain(warm=0)

    memory.supersede(old.id, tags=["db"])
    new = memory.supersede(old.id, importance=0.2).entry

    assert (new.id, new.tags, new.importance, new.count) == (old.id, ("db",), 0.2, 1)
    assert tiers.found(tags="db") == {"fact": "warm"}
    assert tiers.found(tags="draft") == tiers.found(min_importance=0.5) == {}
    assert memory.supersede(old.id, tags=[]).entry.tags == ()


def test_two_changes_in_place_both_count(tiers: Tiers) -> None:
    """Both callers read the entry before either writes. Its row is not updated, as in an outage."""
    other = tiers.memory.add("another fact", tags=["draft"]).entry
    old = tiers.memory.add("fact", tags=["draft"]).entry
    tiers.maintain(warm=0)

    tiers.engine.run(calls.supersede(old, replace(old, tags=("final",)), None, ["importance"]))
    tiers.engine.run(calls.supersede(old, replace(old, importance=0.1), None, ["tags"]))

    assert [(one.id, one.importance) for one in tiers.memory.search(tags="final")] == [
        (old.id, 0.1)
    ]
    assert [one.id for one in tiers.memory.search("fact", tags="draft", limit=1)] == [other.id]


def test_a_time_to_live_is_changed_in_place(tiers: Tiers) -> None:
    """A lasting entry may have a row in the store, which would outlive it, so it gets none."""
    memory, old = tiers.memory, tiers.memory.add("note", ttl=9000).entry

    assert memory.supersede(old.id, tags="a").entry.expires_ms == old.expires_ms
    assert (memory.supersede(old.id, ttl=600).entry.expires_ms or math.inf) < (old.expires_ms or 0)
    assert memory.supersede(old.id, ttl=math.inf).entry.tier == "warm"
    with pytest.raises(errors.InvalidInput, match="get a ttl"):
        memory.supersede(old.id, ttl=600)


def test_forgetting_a_scope_does_not_publish_an_earlier_version(tiers: Tiers) -> None:
    """The address was global by mistake. That version is erased too, and counted."""
    memory = tiers.memory
    memory.supersede(memory.add("5 Elm Street").id, scope="agent:eve")
    memory.supersede(memory.add("a tip", scope="agent:eve").id, scope="global")

    assert memory.forget_scope("agent:eve") == 3
    assert [one.content for one in memory.list("*", superseded=True).entries] == ["a tip"]


def test_superseding_twice_with_one_text_is_no_conflict(tiers: Tiers) -> None:
    """An agent may repeat the call."""
    old, new = versions(tiers, 2)

    assert tiers.memory.supersede(old, "version 1").id == new
    assert tiers.found() == {"version 1": "warm"}


def test_an_entry_that_was_forgotten_meanwhile_is_not_superseded(tiers: Tiers) -> None:
    """The new version would bring back what was to be forgotten."""
    old = tiers.memory.add("old").entry
    tiers.memory.forget(old.id)

    with raises_code("memory-entry-not-found"):
        tiers.engine.run(calls.supersede(old, new_entry("new"), None, ()))
    assert is_empty(tiers)


def test_a_link_that_is_out_of_date_neither_erases_nor_revives_an_entry(tiers: Tiers) -> None:
    """The state of an entry decides what has superseded it."""
    old, new = versions(tiers, 2)
    lasting, passing = tiers.memory.add("lasting").id, tiers.memory.add("passing", ttl=600).id
    for successor in (lasting, passing):
        tiers.redis("ZADD", "earlier", 0, f"{successor} {old}", 0, f"{successor} {'0' * 32}")

    tiers.memory.forget(lasting)
    expire(tiers, passing)
    tiers.engine.run(calls.expire())

    assert tiers.memory.get(old).superseded_by == new
    assert tiers.redis("ZCARD", "earlier") == 1


def test_an_expired_entry_that_is_added_again_supersedes_nothing(tiers: Tiers) -> None:
    """Also when more have expired than one add removes."""
    fact = tiers.memory.add("fact").id
    passing = tiers.memory.supersede(fact, "passing", ttl=600).id
    expire(tiers, passing)
    tiers.redis("ZREM", "hot", passing)

    assert tiers.memory.add("passing").created
    assert tiers.found() == {"fact": "warm", "passing": "warm"}


def test_an_import_keeps_a_successor_and_makes_none_that_is_missing(tiers: Tiers) -> None:
    """An entry must not be hidden behind nothing, or behind itself."""
    old, new = versions(tiers, 2)
    other, own = tiers.memory.add("other").id, new_entry("own")

    for entry, successor in (
        (tiers.memory.get(old), other),
        (tiers.memory.get(new), "0" * 32),
        (own, own.id),
    ):
        tiers.engine.run(calls.import_entry(replace(entry, superseded_by=successor), "supersede"))

    assert [tiers.memory.get(one).superseded_by for one in (old, new, own.id)] == [new, None, None]


def test_an_import_replaces_only_an_entry_whose_text_is_lost(tiers: Tiers) -> None:
    """One that has become warm meanwhile keeps its counters."""
    entry = tiers.memory.add("fact").entry

    assert tiers.engine.run(calls.import_entry(replace(entry, count=9), "replace")) == "warm"
    assert tiers.memory.get(entry.id).count == 1
