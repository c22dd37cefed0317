"""What `client.memory` stores, finds and refuses."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

import coordq
from coordq import Client, ExpertVote, MemoryEntry
from coordq.coordination.memory._sync.api import MemoryAPI
from coordq.coordination.memory.model import ENTRY_BYTES_MAX
from coordq.coordination.memory.search.embedder import PROBES
from coordq.errors import CoordqError
from tests.models import encoder
from tests.raising import raises_code
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    with coordq.connect(redis_url, namespace=namespace) as connected:
        yield connected


def texts(entries: Sequence[MemoryEntry]) -> list[str]:
    return [entry.content for entry in entries]


@pytest.fixture
def memory(client: Client) -> MemoryAPI:
    return client.memory


def test_a_known_entry_is_counted_and_loses_nothing(memory: MemoryAPI) -> None:
    """It keeps its first text, all tags, the highest importance and the longest life."""
    first = memory.add("Café is open", importance=0.2, tags=["a b"], ttl=600)
    memory.add(" Cafe\u0301  is\nopen", importance=0.9, tags="c")
    last = memory.add("Café is  open", importance=1e-7, ttl=0.001)

    assert (first.created, last.created, last.entry) == (True, False, memory.get(first.id))
    assert (last.entry.content, last.entry.tags) == ("Café is open", ("a b", "c"))
    assert (last.entry.count, last.entry.importance, last.entry.expires_ms) == (3, 0.9, None)
    assert (memory.stats().hot, memory.stats().warm) == (0, 1)


def test_scopes_and_namespaces_are_separate_and_listed(memory: MemoryAPI) -> None:
    """An agent searches its own, its team's and everybody's entries together."""
    ada = memory.using(me="ada", team="ops")
    for scope in ("agent", "team", "global", "agent:bob"):
        assert ada.add("fact", scope=scope).created
    other = ada.using("shop").add("fact")

    assert {one.scope for one in ada.search("fact")} == {"agent:ada", "team:ops", "global"}
    assert len(memory.search("fact")) == len(ada.search(scope="agent:bob")) == 1
    assert len(memory.search(scope="*")) == len(memory.scopes()) == 4
    assert memory.namespaces() == {"default": 4, "shop": 1}
    memory.forget(other.id)
    assert memory.namespaces() == {"default": 4}


def test_filters_apply_before_the_limit(memory: MemoryAPI) -> None:
    """Many better matches do not hide the one that passes."""
    wanted = memory.add("a long note on a deploy", "working", 0.9, ["a", "b"])
    for number in range(120):
        memory.add(f"deploy {number}", tags=["a"], ttl=600)
    filters: dict[str, Any] = {"type": "working", "tags": ["a", "b"], "min_importance": 0.9}

    for name, value in filters.items():
        assert memory.search("deploy", limit=1, **{name: value})[0].id == wanted.id
    assert texts(memory.search(limit=2)) == ["deploy 119", "deploy 118"]
    assert len(memory.search("deploy", limit=115)) == 115
    assert memory.search("deploy", tiers="warm") == []


def test_the_audit_accepts_the_keys_of_the_memory(client: Client, redis_url: str) -> None:
    """They are not taken for damage."""
    client.memory.forget(client.memory.add("gone").id)
    client.memory.add("warm")
    client.memory.add("hot", "working")
    environment = {**os.environ, "COORDQ_URL": f"{redis_url}?ns={client.namespace}"}

    command = [sys.executable, "-m", "coordq", "queue", "audit"]
    assert b"memory:" not in subprocess.check_output(command, env=environment, timeout=120)


def test_only_results_count_as_used(memory: MemoryAPI) -> None:
    """Of two that fit equally, the more important one is the result."""
    best, other = memory.add("deploy one", importance=0.9), memory.add("deploy two")
    memory.search("deploy", limit=1)
    memory.search("deploy", count_use=False)

    assert (memory.get(best.id).uses, memory.get(other.id).uses) == (1, 0)


def test_a_hot_entry_expires_without_a_supervisor(memory: MemoryAPI) -> None:
    """It leaves an index that has it, and is new when it is added again."""
    added = memory.add("note", ttl=0.1)
    wait_until(lambda: not memory.search("note"), what="the end of the entry")

    with raises_code("memory-entry-not-found"):
        memory.get(added.id)
    assert memory.stats().hot == 0
    assert memory.add("note").created


def test_a_superseded_entry_returns_only_by_supersede(memory: MemoryAPI) -> None:
    """An agent that still believes the old fact cannot bring it back by adding it."""
    old = memory.add("port 80", tags=["net"])
    new = memory.supersede(old.id, "port 443")

    assert memory.add("port 80").entry.superseded_by == new.id
    assert texts(memory.search("port", tags=["net"])) == ["port 443"]
    memory.supersede(new.id, "port 80")
    assert texts(memory.search("port")) == ["port 80"]


def test_a_trace_takes_a_list_or_a_number(memory: MemoryAPI) -> None:
    """The texts of its iterations are searched too."""
    steps = [{"feedback": "too verbose", "score": 0.4}, "shorter"]
    memory.trace("a", steps, {"words": 9}, success=True, duration_ms=5)
    counted = memory.trace("b", 4, None, success=False, duration_ms=0.5)

    assert memory.search("verbose")[0].data["iterations"] == steps
    assert counted.entry.data["iteration_count"] == 4


def test_decisions_are_found_by_agreement_also_with_counts_only(memory: MemoryAPI) -> None:
    """Also those that a plain add has stored."""
    against = ExpertVote("bob", agrees=False, reason="expensive")
    memory.consensus("half", [{"agent": "ada", "agrees": True}, against])
    memory.consensus("counts", {"for": 4, "against": 1})
    memory.add("data", "expert_consensus", data={"votes_for": 9, "votes_against": 1})
    memory.add('{"decision": "json", "votes": {"for": 2}}', "expert_consensus")
    memory.add("no votes", "expert_consensus")

    agreed = {one.decision: one.agreement for one in memory.search_consensus(min_agreement=0.8)}
    assert agreed == {"counts": 0.8, "data": 0.9, "json": 1}
    assert memory.search_consensus("expensive")[0].dissent == (against,)
    assert len(memory.search_consensus()) == 5


@pytest.mark.parametrize(
    ("content", "question"),
    [
        ("Größe der Datei 🙂", "GRÖSSE"),
        ("数据库迁移失败了", "迁移"),
        ("Сбой при запуске", "СБОЙ"),
        ("فشل النشر", "النشر"),
        ("nul\0byte \\ud800 \u2028", "byte\0"),
        ("user:17 likes c++", 'NOT user:17 c++ "x (a-b*'),
        ("a ConfigMap", "config map"),
    ],
    ids=range(7),
)
def test_any_text_is_kept_and_found(memory: MemoryAPI, content: str, question: str) -> None:
    """No character is lost, or read as an operator."""
    memory.add(content)
    memory.add("something else")

    assert texts(memory.search(question)) == [content]


def test_entries_of_a_megabyte_are_found_by_their_last_word(memory: MemoryAPI) -> None:
    """They are read one in a call."""
    large = [("haystacks " * 110_000 + end)[-ENTRY_BYTES_MAX:] for end in ("needle", "thread")]
    for content in large:
        memory.add(content)

    assert texts(memory.search("needle") + memory.search("thread")) == large


def test_vectors_are_made_by_searches_shared_and_named(client: Client, redis_url: str) -> None:
    """An add embeds nothing, a second client only a sample, another embedder everything."""
    seen: list[str] = []

    def topics(given: Sequence[str]) -> list[list[bool]]:
        seen.extend(given)
        return [["lunch" in text, "lunch" not in text] for text in given]

    memory = client.memory.using(embedder=topics)
    for content in ("releases break", "lunch is free", "lunch after the deploy", "a deploy"):
        memory.add(content)
    assert seen == []
    found = texts(memory.search("deploy"))
    seen.clear()

    assert (found[0], set(found[1:])) == ("a deploy", {"releases break", "lunch after the deploy"})
    with coordq.connect(redis_url, namespace=client.namespace) as other:
        assert texts(other.memory.using(embedder=topics).search("deploy")) == found
    assert seen[:-2] == [*PROBES, "deploy"]  # then one entry for each different vector
    assert (memory.embed(), memory.using(embedder="lexical").embed()) == (0, 4)


@pytest.mark.long
def test_the_model_finds_an_entry_that_shares_no_word(memory: MemoryAPI) -> None:
    """They are less similar than routing demands. An entry on another subject is left out."""
    memory = memory.using(embedder=encoder())
    wanted = memory.add("Friday deploys fail at the cache step")
    memory.add("Lunch is at noon")
    memory.embed()

    assert [one.id for one in memory.search("why do releases break")] == [wanted.id]


def test_a_vector_does_not_make_an_entry_newer(memory: MemoryAPI) -> None:
    """Entries are embedded in any order."""
    added = [memory.add(f"fact {number}").id for number in range(8)]
    memory.using(embedder="lexical").embed()

    assert [one.id for one in memory.search()] == added[::-1]


def test_without_its_model_a_search_goes_by_words_and_says_so(
    memory: MemoryAPI, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Once in the log, and in the statistics."""
    pytest.importorskip("fastembed")
    monkeypatch.setenv("COORDQ_SEMANTIC_MODEL", "./no-such-model")
    memory = memory.using(embedder="semantic")
    memory.add("fact")

    assert texts(memory.search("fact")) == texts(memory.search("facts")) == ["fact"]
    assert caplog.text.count("memory is searched by words") == 1
    assert "cannot be loaded" in memory.stats().ranking


ENTRY, OPTION, NAME = "invalid-memory-entry", "invalid-option", "invalid-name"
TAGS = [str(number) for number in range(32)]
BAD: list[tuple[Callable[[Any], object], str, str]] = [
    (lambda m: m.add(" "), ENTRY, "content is empty"),
    (lambda m: m.add(b"x"), ENTRY, "content is bytes"),
    (lambda m: m.add("\ud800"), ENTRY, "surrogate"),
    (lambda m: m.add("é" * 600_000), "payload-too-large", "1,200,000 bytes"),
    (lambda m: m.add("x", "episodc"), OPTION, "did you mean 'episodic'"),
    (lambda m: m.add("x", importance=float("nan")), OPTION, "from 0 to 1"),
    (lambda m: m.add("x", tags=["a,b"]), OPTION, "without a comma"),
    (lambda m: m.add("x", tags=[*TAGS, "y"]), OPTION, "33 tags"),
    (lambda m: m.add("known", tags=TAGS), OPTION, "more than 32 tags"),
    (lambda m: m.add("x", tags=7), OPTION, "The tag 7"),
    (lambda m: m.add("x", tags=["a\nb"]), OPTION, "printable"),
    (lambda m: m.add("x", tags=["t" * 121]), OPTION, "1 to 120"),
    (lambda m: m.add("x", scope=7), OPTION, "use 'global'"),
    (lambda m: m.add("x", scope="agent"), OPTION, "using(me=...)"),
    (lambda m: m.add("x", data=[("a", 1)]), ENTRY, "give a dict"),
    (lambda m: m.add("x", data={"a": json.loads("[" * 51 + "]" * 51)}), ENTRY, "50 levels"),
    (lambda m: m.forget(17), NAME, "32 hexadecimal digits"),
    (lambda m: m.consensus("x", {"for": -1}), ENTRY, "give counts"),
    (lambda m: m.consensus("x", [7]), ENTRY, "give ExpertVote"),
    (lambda m: m.set_rule("r", [["failed"]]), OPTION, "give a list of events from"),
    (lambda m: m.add("x", scope="*"), OPTION, "use 'global'"),
    (lambda m: m.add("x", scope="team"), OPTION, "needs a name"),
    (lambda m: m.add("x", scope="agent:a b"), NAME, "agent name 'a b'"),
    (lambda m: m.add("x", ttl=0), "invalid-time", "give seconds"),
    (lambda m: m.add("x", data={1: 2}), ENTRY, "a key is not a string"),
    (lambda m: m.add("x", data={"a": {1}}), ENTRY, "not JSON"),
    (lambda m: m.using(""), NAME, "memory namespace"),
    (lambda m: m.using(embedder="gpt"), OPTION, "none, lexical, semantic"),
    (lambda m: m.search(5), ENTRY, "text is int"),
    (lambda m: m.search(limit=0), OPTION, "from 1 to 1,000"),
    (lambda m: m.search(tiers="cool"), OPTION, "hot, warm, cold"),
    (lambda m: m.forget("17"), NAME, "32 hexadecimal digits"),
    (lambda m: m.supersede("0" * 32, "x"), "memory-entry-not-found", "has no entry"),
    (lambda m: m.supersede(m.search()[0].id, " known"), ENTRY, "supersede itself"),
    (lambda m: m.trace("t", -1, "", success=True, duration_ms=1), ENTRY, "or their number"),
    (lambda m: m.trace("t", 1, "", "yes", 1), ENTRY, "True or False"),
    (lambda m: m.trace("t", 1, "", success=True, duration_ms=-1), ENTRY, "milliseconds"),
    (lambda m: m.consensus("x", []), ENTRY, "at least one vote"),
    (lambda m: m.consensus("x", {"yes": 1}), ENTRY, "give counts"),
    (lambda m: m.consensus("x", [("a", 0.7)]), ENTRY, "give ExpertVote"),
    (lambda m: m.consensus("x", [("a", True), ("a", False)]), ENTRY, "one vote for each"),
    (lambda m: m.search_consensus(min_agreement=80), OPTION, "min_agreement=80"),
]


@pytest.mark.parametrize(("call", "code", "message"), BAD)
def test_bad_input_is_refused(
    memory: MemoryAPI, call: Callable[[Any], object], code: str, message: str
) -> None:
    """With a code and advice, and nothing is stored."""
    memory.add("known", tags=["old"])
    with pytest.raises(CoordqError, match=re.escape(message)) as raised:
        call(memory)

    assert raised.value.code == code
    assert [(one.count, one.tags) for one in memory.search()] == [(1, ("old",))]


def test_the_limits_of_tags_and_data_are_inclusive(memory: MemoryAPI) -> None:
    """One more character or level is refused, see above."""
    added = memory.add("x", tags=["t" * 120], data={"a": json.loads("[" * 50 + "]" * 50)})

    assert memory.get(added.id).tags == ("t" * 120,)
