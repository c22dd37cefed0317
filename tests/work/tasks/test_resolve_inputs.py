"""Results of parents become arguments of a task: which records are read, and what they give."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordq.base.ids import new_id
from coordq.errors import InvalidArguments
from coordq.work.tasks.resolve_inputs import read_outcome, resolve
from coordq.work.tasks.result_refs import attach_inputs
from tests.raising import raises_code

A, B, C = new_id(), new_id(), new_id()
FAILED = {"type": "ValueError", "message": "no", "reason": "exception"}


def record(state: str, outcome: Any = None, *, instead: str = "") -> bytes:
    """A record as the scripts write it."""
    option = f" k={instead}" if instead else ""
    life = f"{state}5 17 1 0 1700000000000 - - -"
    tail = "" if outcome is None and state in "wdqrp" else f"\n{json.dumps(outcome)}"
    return f"{life}\ndefault fetch{option} t=9\n{{}}{tail}".encode()


def resolved(
    args: dict[str, Any], kept: dict[str, bytes], nodes: list[set[str]] | None = None
) -> Any:
    """The arguments, with results from `records`; `nodes` gets the ids that were read."""
    plain = dict(args)
    inputs = plain.pop("$from")
    resolver = resolve(attach_inputs(json.dumps(plain).encode(), inputs))
    try:
        ids = next(resolver)
        while True:
            if nodes is not None:
                nodes.append(set(ids))
            ids = resolver.send({one: kept.get(one) for one in ids})
    except StopIteration as end:
        return json.loads(end.value)


def test_results_replace_parameters_and_keep_their_order() -> None:
    """All are read in one step, each once."""
    nodes: list[set[str]] = []
    given = {"depth": 2, "$from": {"page": A, "all": [B, A, B], "title": f"{B}/title/0"}}
    kept = {A: record("s", "a"), B: record("s", {"title": ["b"]})}

    args = resolved(given, kept, nodes)

    assert args == {
        "depth": 2,
        "page": "a",
        "all": [{"title": ["b"]}, "a", {"title": ["b"]}],
        "title": "b",
    }
    assert nodes == [{A, B}]


def test_a_failed_task_is_replaced_by_its_fallback() -> None:
    """By the last one that ran; its own error stays available."""
    nodes: list[set[str]] = []
    kept = {
        A: record("f", FAILED, instead=B),
        B: record("f", {"reason": "timeout"}, instead=C),
        C: record("s", 3),
    }

    args = resolved({"$from": {"n": A, "why": f"{A}!"}}, kept, nodes)

    assert args == {"n": 3, "why": FAILED}
    assert nodes == [{A}, {B}, {C}]


def test_the_fallback_of_a_successful_task_is_not_read() -> None:
    """It was skipped, and has no result."""
    assert resolved({"$from": {"n": A}}, {A: record("s", 1, instead=B)}) == {"n": 1}


def test_results_of_a_map_are_found_by_their_ids() -> None:
    """The task that expands a map returns the ids of its tasks."""
    nodes: list[set[str]] = []
    kept = {A: record("s", [B, C]), B: record("s", "b"), C: record("c", {"reason": "skipped"})}

    args = resolved({"$from": {"parts": f"{A}*"}}, kept, nodes)

    assert args == {"parts": ["b", None]}
    assert nodes == [{A}, {B, C}]


@pytest.mark.parametrize("mark", ["", "?", "!"])
def test_a_missing_record_is_an_error(mark: str) -> None:
    """Nobody knows whether it had a result."""
    with raises_code("input-not-found", match=A) as gone:
        resolved({"$from": {"page": A + mark}}, {})

    assert (gone.value.code, gone.value.facts["id"]) == ("input-not-found", A)


def test_a_missing_fallback_is_an_error() -> None:
    """Its result would count."""
    with raises_code("input-not-found", match=B):
        resolved({"$from": {"page": A}}, {A: record("f", FAILED, instead=B)})


@pytest.mark.parametrize("state", ["f", "c", "r", "w"])
def test_an_input_without_a_result_is_refused(state: str) -> None:
    """Optional inputs are marked with a question mark."""
    kept = {A: record(state, FAILED if state in "fc" else None)}

    with pytest.raises(InvalidArguments, match=A):
        resolved({"$from": {"page": A}}, kept)

    assert resolved({"$from": {"page": f"{A}?"}}, kept) == {"page": None}


@pytest.mark.parametrize(
    "text", [b"", b"x", b"s1", b"\xff\n\n\n", b"s5 1 1 0 1 - - -\nq n\n{}\nnot json"]
)
def test_an_unrecognized_record_is_refused(text: bytes) -> None:
    """It does not crash the worker."""
    with pytest.raises(InvalidArguments):
        read_outcome(text)


def test_arguments_that_only_mention_inputs_stay_unchanged() -> None:
    """The key may be nested, or part of a text."""
    for args in ({"deep": {"$from": {"a": A}}}, {"text": '"$from"'}, {"list": ["$from"]}):
        body = json.dumps(args).encode()
        resolver = resolve(body)
        with pytest.raises(StopIteration) as end:
            next(resolver)
        assert end.value.value == body
