"""Both sides of each bound on what one request may bring."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.errors import PayloadTooLarge
from coordq.interfaces.policy.flow_tasks import EXPANDED_BYTES_MAX, expanded_sizes, find_entries
from coordq.interfaces.policy.nesting import PATH_BYTES_MAX, check_nesting

THOUSAND = {"map": {"over": [0] * 1000}}
OVER_RESULT = {"map": {"over": "other"}}
KILOBYTE = {"text": "x" * 1000}


def sizes(tasks: dict[str, Any], defaults: object = None) -> list[int]:
    return expanded_sizes(find_entries({"tasks": tasks}), defaults)


def test_json_is_bounded_in_its_depth_and_in_the_length_of_its_paths() -> None:
    """The check of a long key above a long list would take gigabytes."""
    deepest: Any = 0
    for level in range(200):
        deepest = [deepest] if level % 2 else {"in": deepest}
    # Each level adds eight bytes, so the list and its 1,023 values leave room for eight more.
    long_paths = {"k" * (PATH_BYTES_MAX // 1024 - 16): [0] * 1023}

    for fitting in (deepest, long_paths | {"": 0}):
        check_nesting(fitting)
    for too_much in ([deepest], long_paths | {"x": 0}):
        with pytest.raises(PayloadTooLarge):
            check_nesting(too_much)


def test_each_task_that_a_flow_names_is_found_with_its_arguments() -> None:
    """One that is missed would not be checked. What has the wrong form is left to the parser."""
    tasks = {
        "bare": None,
        "wrong": 5,
        "wait": {"timer": 1},
        "main": {
            "task": "scan",
            "args": {"a": 1},
            "fallback": ["bare", "spare", {"task": "own", "args": {"b": 2}}, {"x": 1}, 5],
        },
        "into": {"args": {"a": 1}, "map": {"over": [2, {"c": 3}], "into": "b"}},
        "spread": {"map": {"over": [{"c": 3}, 4]}, "fallback": {"task": "fed", "inputs": {}}},
    }
    data = {"tasks": tasks, "on_success": "cheer", "on_failure": {"args": {}}}

    assert [(entry.name, *entry.arguments()) for entry in find_entries(data)] == [
        ("bare", {}),
        (None, {}),
        ("scan", {"a": 1}),
        ("spare", {"a": 1}),
        ("own", {"b": 2}),
        ("into", {"a": 1, "b": 2}, {"a": 1, "b": {"c": 3}}),
        ("spread", {"c": 3}, {}),
        ("fed", {}),
        ("cheer", {}),
    ]


@pytest.mark.parametrize(
    ("tasks", "others", "kilobytes"),
    [
        ({"a": {"args": KILOBYTE}}, {}, 1.3),
        ({"a": {}}, {"defaults": KILOBYTE}, 1.3),
        ({"a": {**THOUSAND, "args": KILOBYTE}}, {}, 1270),
        ({"a": {"map": {"over": []}, "args": KILOBYTE}}, {}, 1.3),
        ({"a": {**OVER_RESULT, "args": KILOBYTE}}, {}, 12_700),
        ({"a": {**THOUSAND, "args": KILOBYTE, "fallback": "spare"}}, {}, 1290),
        ({"m": THOUSAND, "a": {"after": "m"}}, {}, 100),
        ({"m": THOUSAND, "a": {"inputs": {"all": ["m? | m!"]}}}, {}, 200),
        ({"m": OVER_RESULT, "a": {"synthesize": "m"}}, {}, 1000),
        ({"m": {}, "a": {**THOUSAND, "after": ["m"]}}, {}, 360),
        ({"m": {"map": {"over": [0] * 10}}, "a": {**OVER_RESULT, "inputs": {"x": "m"}}}, {}, 5100),
    ],
    ids=lambda value: f"{value!s:.50}",
)
def test_the_size_of_a_node_counts_its_copies_and_its_edges(
    tasks: dict[str, Any], others: dict[str, Any], kilobytes: float
) -> None:
    """A short request can expand to more than Redis holds."""
    assert sizes(tasks, **others)[-1] / 1000 == pytest.approx(kilobytes, rel=0.06)


def test_a_flow_is_accepted_up_to_each_bound() -> None:
    """An empty map counts as a task."""
    wide: dict[str, Any] = {"a": {"map": {"over": [0] * 9999}}}
    sizes(wide | {"b": {}})
    with pytest.raises(PayloadTooLarge, match="10,000 tasks"):
        sizes(wide | {"b": {}, "c": {"map": {"over": []}}})

    def padded(length: int) -> dict[str, Any]:
        return {"a": {**OVER_RESULT, "args": {"text": "x" * 1400}}, "b": {"args": "x" * length}}

    room = EXPANDED_BYTES_MAX - sum(sizes(padded(0)))
    sizes(padded(room))
    with pytest.raises(PayloadTooLarge, match=r"With tasks\.b"):
        sizes(padded(room + 1))
