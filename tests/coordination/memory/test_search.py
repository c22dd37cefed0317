"""What a search of the memory must not miss, how it ranks, and what embedders may do wrong."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import pytest

import coordq
from benchmarks.state import memory_quality
from coordq import MemoryEntry
from coordq.coordination.memory._sync.api import MemoryAPI
from coordq.coordination.memory.search.embedder import BATCH, THRESHOLD, MemoryEmbedder
from coordq.coordination.memory.stores.model import MemoryRow
from coordq.coordination.memory.work_history.model import TASK_EVENT_TAG
from tests.coordination.memory.test_tiers import POSTGRES, Tiers
from tests.coordination.memory.test_tiers import store as store  # noqa: PLC0414 - a fixture
from tests.coordination.memory.test_tiers import tiers as tiers  # noqa: PLC0414 - a fixture
from tests.models import encoder
from tests.raising import raises_code
from tests.waiting import wait_until

FILLER = " ".join(f"Line {n} of the report was read." for n in range(200))


@pytest.fixture
def memory(redis_url: str, namespace: str) -> Iterator[MemoryAPI]:
    with coordq.connect(redis_url, namespace=namespace) as client:
        yield client.memory


def texts(entries: Sequence[MemoryEntry]) -> list[str]:
    return [entry.content for entry in entries]


def animals(given: Sequence[str]) -> list[list[bool]]:
    """A model that knows two words for one animal, and reads only 512 characters."""
    found = ["dog" in text[:512] or "puppy" in text[:512] for text in given]
    return [[one, not one] for one in found]


@pytest.mark.integration
@pytest.mark.parametrize("filler", [FILLER, FILLER * 20, "長" * 999], ids=range(3))
def test_the_end_of_a_long_text_is_found_by_meaning(memory: MemoryAPI, filler: str) -> None:
    """In a question and in an entry, also with more passages than are embedded."""
    memory = memory.using(embedder=animals)
    long, short = memory.add(f"{filler} dog"), memory.using("other").add("dog")
    memory.embed()

    assert [one.id for one in memory.search("puppy")] == [long.id]
    assert [one.id for one in memory.using("other").search(f"{filler} puppy")] == [short.id]


def test_a_question_is_used_whole_or_refused(memory: MemoryAPI) -> None:
    """The last line of a log is often the one that matters."""
    memory.add("quota exceeded")

    assert texts(memory.search(f"{FILLER} quota")) == ["quota exceeded"]
    with raises_code("payload-too-large", match="10,000 different words"):
        memory.search(" ".join(f"w{n}" for n in range(10_001)))


def test_failures_do_not_crowd_out_a_solution(memory: MemoryAPI) -> None:
    """They fit the blocker better, and there are more of them than a search takes at first."""
    for number in range(90):
        memory.add(f"disk full {number}", tags=[TASK_EVENT_TAG])
        memory.trace(f"t{number}", 1, "disk full", success=False, duration_ms=1)
    memory.add("Rotating the logs freed the disk")

    assert [(one.content, one.uses) for one in memory.solutions("disk full")] == [
        ("Rotating the logs freed the disk", 1)
    ]


def test_vectors_are_renewed_when_the_model_behind_a_name_changes(memory: MemoryAPI) -> None:
    """Rounding errors are no other model."""

    def model(seed: int, size: int, noise: float = 0) -> Callable[[Sequence[str]], object]:
        weights = np.random.default_rng(seed).normal(size=(2, size))
        return lambda given: np.array(animals(given)) @ weights + noise

    memory.add("dog")
    models = (model(1, 64), model(1, 64, 1e-6), model(2, 64), model(2, 96))

    for function, renewed in zip(models, (1, 0, 1, 1), strict=True):
        assert memory.using(embedder=function).embed() == renewed
        assert texts(memory.using(embedder=function).search("puppy")) == ["dog"]


@pytest.mark.parametrize("raises", [True, False])
def test_a_refused_text_harms_only_itself(
    memory: MemoryAPI, caplog: pytest.LogCaptureFixture, *, raises: bool
) -> None:
    """It is logged, found by its words, and not sent with each search."""
    seen: list[str] = []

    def strict(given: Sequence[str]) -> object:
        seen.extend(given)
        if raises and "forbidden" in given:
            raise ValueError("content policy")
        return np.where([[text == "forbidden"] for text in given], np.nan, animals(given))

    memory = memory.using(embedder=strict)
    refused = [memory.add(text) for text in ("one dog", "forbidden", "two dogs")][1]
    memory.embed()
    seen.clear()

    assert sorted(texts(memory.search("puppy"))) == ["one dog", "two dogs"]
    assert seen == ["puppy"]
    assert f"{refused.id} is found by its words only" in caplog.text
    assert texts(memory.search("forbidden")) == ["forbidden"]
    assert "because the embedder failed" in memory.stats().ranking


def test_an_outage_of_the_embedder_costs_no_entry_its_vector(memory: MemoryAPI) -> None:
    """Meanwhile searches go by words, and `embed` raises."""
    outage: list[str] = []

    def service(given: Sequence[str]) -> object:
        if outage:
            raise ConnectionError(outage[0])
        return animals(given)

    memory = memory.using(embedder=service)
    memory.embed()
    memory.add("dog")
    outage.append("no route to host")

    assert texts(memory.search("dog")) == ["dog"]
    with raises_code("invalid-embedding", match="no route to host"):
        memory.embed()
    outage.clear()
    assert texts(memory.search("puppy")) == ["dog"]


def test_an_entry_without_a_vector_competes_by_its_words(memory: MemoryAPI) -> None:
    """Else it would be behind every entry that is only vaguely similar."""
    vectors = {"invoice 4711": [1, 0], "the invoice 4711 is paid": [0, 0]}
    memory = memory.using(embedder=lambda given: [vectors.get(text, [1, 1]) for text in given])
    memory.add("the invoice 4711 is paid")
    memory.add("a bill")

    assert texts(memory.search("invoice 4711")) == ["the invoice 4711 is paid", "a bill"]


@pytest.mark.long
def test_the_model_reads_beyond_its_window_and_leaves_other_scripts_to_words(
    memory: MemoryAPI,
) -> None:
    """The default model knows English only, and finds all Russian texts alike."""
    memory = memory.using(embedder=encoder())
    long = memory.add(f"{FILLER[:3000]} The certificate of the web server has expired.")
    for text in ("Ключ лежит в сейфе", "Поезд опоздал на час", "Lunch is at noon"):
        memory.add(text)
    memory.embed()

    assert memory.search("lapsed SSL credential")[0].id == long.id
    assert texts(memory.search("где ключ")) == ["Ключ лежит в сейфе"]


@pytest.mark.integration
def test_the_ranking_by_words_beats_plain_order(redis_url: str) -> None:
    """On the tuning half; the held-out half is for the benchmark only."""
    figures = memory_quality.measure(redis_url, "easy", "tuning", None)

    assert figures["top five, by words, %"] > figures["top five, plain FTS5, %"]


@pytest.mark.long
@pytest.mark.parametrize("name", memory_quality.SETS)
def test_words_and_meaning_are_as_good_as_the_better_of_both(redis_url: str, name: str) -> None:
    """On the tuning halves, in first place and among five."""
    figures = memory_quality.measure(redis_url, name, "tuning", encoder())

    for place in ("first", "top five"):
        parts = (figures[f"{place}, {one}, %"] for one in ("plain cosine", "by words"))
        assert figures[f"{place}, by words and meaning, %"] >= max(parts)


def test_an_embedder_may_yield_its_vectors_and_know_only_ascii(memory: MemoryAPI) -> None:
    """The `embed` of a fastembed model is a generator. The fixed texts must not be refused."""

    def narrow(given: Sequence[str]) -> Iterator[list[bool]]:
        yield from animals([text.encode("ascii").decode() for text in given])

    memory.add("dog")
    memory.add("猫")

    assert texts(memory.using(embedder=narrow).search("puppy")) == ["dog"]


def test_models_that_agree_on_the_fixed_texts_are_told_apart(memory: MemoryAPI) -> None:
    """Views of the new model share its vectors. `embed` also notices a change within a view."""
    topics = [("dog", "puppy"), ("cat", "kitten")]

    def model(given: Sequence[str]) -> list[list[float]]:
        return [[0.1, *(any(map(text.count, topic)) for topic in topics)] for text in given]

    memory.add("dog")
    memory.add("cat")
    (first := memory.using(embedder=model)).embed()
    topics.reverse()

    assert texts(memory.using(embedder=model).search("puppy")) == ["dog"]
    assert memory.using(embedder=model).embed() == first.embed() == 0
    topics.reverse()
    assert first.embed() == 2
    assert texts(first.search("kitten")) == ["cat"]


@pytest.mark.integration
@pytest.mark.parametrize("store", ["sqlite", POSTGRES], indirect=True)
@pytest.mark.parametrize("warm", [0, 1000], ids=["cold", "warm"])
def test_searches_renew_vectors_and_report_the_rest(
    tiers: Tiers, warm: int, caplog: pytest.LogCaptureFixture
) -> None:
    """There are more entries than one search embeds, and no leader runs."""
    for number in range(101):
        tiers.memory.add(f"dog {number}")
    tiers.memory.using(embedder=lambda given: [[1, 2, 3]] * len(given)).embed()
    tiers.maintain(warm=warm)
    memory = tiers.memory.using(embedder=animals)

    assert memory.search("puppy")
    assert "until embed() is called" in memory.stats().ranking
    wait_until(lambda: len(memory.search("puppy", limit=200)) == 101, what="all vectors")
    assert "embed()" not in memory.stats().ranking
    assert caplog.text.count("until embed() is called") == 1


def test_an_importance_that_was_lowered_counts_before_the_store_knows(tiers: Tiers) -> None:
    """The state in Redis decides."""
    entry_id = tiers.memory.add("fact", importance=0.9).id
    tiers.maintain(warm=0)
    state = tiers.redis("HGET", "known", entry_id)
    tiers.redis("HSET", "known", entry_id, state.replace(b" 0.9 ", b" 0.1 "))

    assert tiers.found(min_importance=0.5) == {}
    assert tiers.found(min_importance=0.1) == {"fact": "cold"}


def test_an_embedder_that_is_an_object_keeps_its_threshold() -> None:
    """Only a plain function gets that of the memory."""

    class Animals:
        name, threshold = "animals", 0.9

        def embed(self, given: Sequence[str]) -> list[list[bool]]:
            return animals(given)

    choices: list[Any] = [Animals(), animals]
    embedders = [MemoryEmbedder(choice) for choice in choices]

    assert all(embedder.try_load() for embedder in embedders)
    assert [embedder.threshold for embedder in embedders] == [0.9, THRESHOLD]


def test_an_embedder_that_fails_to_load_is_tried_again_with_the_next_question() -> None:
    """Meanwhile, and for a text of which it knows nothing, a question has no vector."""
    outages = [ConnectionError("down")]

    def model(given: Sequence[str]) -> list[list[bool]]:
        if outages:
            raise outages.pop()
        return [["dog" in text, False] for text in given]

    embedder = MemoryEmbedder(model)

    vectors = [embedder.embed_query(text) for text in ("dog", "dog", "cat")]

    assert list(map(bool, vectors)) == [False, True, False]


@pytest.mark.parametrize(("limit", "value"), [("EMBED_S", 0), ("BYTES_MAX", 1)])
def test_one_call_embeds_no_further_batch_beyond_its_time_or_size(
    monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    """A search waits for it, and its vectors go to Redis in one call."""
    module = "coordq.coordination.memory.search.embedder"
    monkeypatch.setattr(f"{module}.EMBED_S", 3600)
    embedder = MemoryEmbedder(animals)
    embedder.load()
    rows = [MemoryRow(str(n), 1, "dog", "episodic", "global") for n in range(BATCH + 1)]
    assert len(embedder.embed_rows(rows)) == BATCH + 1

    monkeypatch.setattr(f"{module}.{limit}", value)
    assert len(embedder.embed_rows(rows)) == BATCH


@pytest.mark.parametrize("name", ["none", "some/model"])
def test_no_model_is_loaded_by_choosing_one(name: str) -> None:
    """The name of a model is not checked against a list, and "none" never loads."""
    embedder = MemoryEmbedder(name)

    assert (embedder.enabled, embedder.name) == (name != "none", "")
    assert embedder.enabled or not embedder.try_load()
