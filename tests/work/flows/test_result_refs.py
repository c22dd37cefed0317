"""References to results in arguments."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.base.ids import child_id, is_id, new_id, shard_of
from coordq.errors import InvalidArguments
from coordq.work.tasks.result_refs import (
    MARKS,
    ParentOutcome,
    Ref,
    fill,
    ids_in,
    listed_ids,
    read,
    split_inputs,
)

pytestmark = pytest.mark.integration

A, B, C, D, NOBODY = (letter * 22 for letter in "abcde")
DONE = {
    A: ParentOutcome("succeeded", {"files": ["x", {"a/b|c~d": 1}]}),
    B: ParentOutcome("failed", error={"reason": "error", "message": "no"}),
    C: ParentOutcome("succeeded", [A, B]),
    D: ParentOutcome("succeeded"),
}


@pytest.mark.parametrize(
    ("spelled", "value"),
    [
        (A, {"files": ["x", {"a/b|c~d": 1}]}),
        (f"{A}/files/0", "x"),
        (f"{A}/files/1/a~1b~2c~0d", 1),
        (f"{A}?/files/7", None),
        (f"{A}!", None),
        (f"{B}?", None),
        (f"{B}!", {"reason": "error", "message": "no"}),
        (f"{B}!/message", "no"),
        (f"{C}*", [{"files": ["x", {"a/b|c~d": 1}]}, None]),
        (f"{C}*/files/0", ["x", None]),
        (f"{B}*", []),
        (f"{A}=", {"ok": {"files": ["x", {"a/b|c~d": 1}]}}),
        (f"{A}=/ok/files/0", "x"),
        (f"{A}=/error", None),
        (f"{B}=", {"error": {"reason": "error", "message": "no"}}),
        (f"{B}=/ok/files", None),
        (f"{D}=", {"ok": None}),
        (f"{NOBODY}=", {"error": {"reason": "unknown"}}),
        (f"{C}*=/error/reason", [None, "error"]),
        (f"{C}*=", [{"ok": DONE[A].result}, {"error": DONE[B].error}]),
        (f"{B}*=", [{"error": {"reason": "error", "message": "no"}}]),
        (f"{B}|{A}/files/0|{C}", "x"),
        (f"{B}|{B}?", None),
        ([f"{A}/files/0", f"{B}?", f"{B}|{C}/1"], ["x", None, B]),
        ([], []),
    ],
)
def test_references_are_replaced(spelled: Any, value: Any) -> None:
    """Other arguments stay."""
    assert fill({"y": 1}, {"x": spelled}, DONE) == {"y": 1, "x": value}


@pytest.mark.parametrize(
    ("spelled", "words"),
    [
        (B, f"task {B} is failed and has no result"),
        (f"{A}/file", "has nothing at 'file'"),
        (f"{A}/files/2", "has nothing at 'files/2'"),
        (f"{A}/files/x", "has nothing at 'files/x'"),
        (f"{A}/files/-1", "has nothing at 'files/-1'"),
        (f"{A}*", "is not a list of tasks"),
        (f"{A}*=", "is not a list of tasks"),
        (f"{A}=*", "is not an input"),
        (f"{C}*/files/9", "has nothing at 'files/9'"),
        (NOBODY, "is unknown and has no result"),
        (f"{A}%", "is not an input"),
        ("x", "is not an input"),
        (f"{A}|", "is not an input"),
        (3, "is not an input"),
        ({"a": 1}, "is not an input"),
        ([A, [A]], "is not an input"),
    ],
)
def test_missing_results_are_refused(spelled: Any, words: str) -> None:
    """A handler must not take them for empty ones."""
    with pytest.raises(InvalidArguments) as caught:
        fill({}, {"x": spelled}, DONE)

    assert words in str(caught.value)


def test_inputs_must_be_a_mapping() -> None:
    """A record may be damaged."""
    with pytest.raises(InvalidArguments, match=r"\$from is list"):
        split_inputs(b'{ "$from":[]}')


def test_every_task_is_needed_once() -> None:
    """Tasks listed in a result are known after that result."""
    inputs = {"x": [A, f"{A}/files"], "y": f"{B}|{A}", "z": f"{C}*"}

    assert ids_in(inputs) == [A, B, C]
    assert listed_ids(inputs, DONE) == [A, B]
    assert listed_ids(inputs, {}) == []


NODES = st.lists(st.text(max_size=5), max_size=4).map(tuple)


@given(st.sampled_from(MARKS), NODES)
def test_references_are_parsed_as_they_were_written(mark: str, path: tuple[str, ...]) -> None:
    """Fields can have any name."""
    ref = Ref(A, mark, path)

    assert read(str(ref)) == (ref,)
    assert read(f"{ref}|{ref}") == (ref, ref)


@given(st.text(max_size=30), st.text(max_size=30), st.integers(0, 1023))
def test_ids_of_children_are_derived(one: str, other: str, shard: int) -> None:
    """From the id of the parent, on the same shard."""
    parent = new_id(shard)
    first = child_id(parent, one)

    assert is_id(first)
    assert shard_of(first) == shard
    assert first[:9] == parent[:9]
    assert (first == child_id(parent, other)) == (one == other)


@pytest.mark.parametrize("result", [[7], ["no id"], [A, None]], ids=str)
def test_a_list_of_other_values_names_no_tasks(result: list[Any]) -> None:
    """They would be looked up as ids."""
    with pytest.raises(InvalidArguments, match="not a list of tasks"):
        listed_ids({"all": f"{A}*"}, {A: ParentOutcome("succeeded", result)})
