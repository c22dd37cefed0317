"""The quick check of ordinary JSON accepts nothing that the detailed checks reject."""

from __future__ import annotations

import json
import math
from collections import UserString
from cProfile import Profile
from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest
from pydantic import BaseModel

from coordq import Agent, Client
from coordq.errors import InvalidArguments
from coordq.work.values.payload import DEPTH_MAX, is_plain_json, is_plain_json_text, why_not_json
from coordq.work.values.type_codec import NotJSONSerializable, check_json


@dataclass
class Box:
    content: Any


def nested(depth: int, width: int = 1) -> list[Any]:
    value: list[Any] = []
    for _ in range(depth - 1):
        value = [value] * width
    return value


def cyclic() -> list[Any]:
    value: list[Any] = []
    value += [value, value]
    return value


INVALID = {
    "NaN": math.nan,
    "infinity": -math.inf,
    "surrogate": "\ud800",
    "surrogate in a key": {"é": 1, "\ud800": 2},
    "long number": 2**15_000,
    "iterator": iter(()),
    "deep": nested(DEPTH_MAX),
    "repeated parts": nested(5, width=200),
    "cycle": cyclic(),
}


def test_ordinary_values_need_no_detailed_check() -> None:
    """Such values are nearly all arguments."""
    line = {"sku": "é", "größe": 2**70, "price": 0.5, "tags": ("a", ""), "sold": False, "by": None}

    assert is_plain_json({"lines": [line] * 1000, "empty": [{}, []]})


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_part_is_rejected_among_ordinary_values(name: str, *, exact: bool) -> None:
    """It is found in the fields of objects too."""
    part = INVALID[name] if exact else Box(INVALID[name])

    with pytest.raises(NotJSONSerializable):
        check_json([{"a": 1}, {"a": part}, "z"], exact=exact)


@pytest.mark.parametrize("part", [{1: 1}, {UserString("a"): 1}, {1}, b"", date.min, Box(1)])
def test_other_types_are_left_to_the_detailed_checks(part: object) -> None:
    """They need a type hint."""
    value = [{"a": 1}, part]

    assert not is_plain_json(value)
    assert why_not_json("x", value).startswith("x[1] ")
    check_json(value, exact=False)


@pytest.mark.parametrize("noise", ["", "]]}", "[[{", '\\"]', "]\\", '"'])
def test_the_depth_of_json_text_ignores_brackets_in_strings(noise: str) -> None:
    def text_of(depth: int) -> bytes:
        value: Any = 0
        for level in range(depth):
            value = [noise, value, noise] if level % 2 else {noise: value}
        return json.dumps(value).encode()

    assert is_plain_json_text(b"[%b]" % b",".join([text_of(DEPTH_MAX - 1)] * 3))
    assert not is_plain_json_text(text_of(DEPTH_MAX + 1))


class Open(BaseModel, extra="allow", ser_json_inf_nan="constants"):
    """Nothing checks its extra fields until they are written."""


agent = Agent("plain")


@agent.task
def structured(rows: list[Any], model: Open | None = None) -> None: ...


@agent.task
def simple(rows: list[Any]) -> None: ...


@pytest.mark.parametrize("task", [simple, structured])
def test_an_enqueue_checks_the_values_of_an_argument_once(client: Client, task: Any) -> None:
    profile = Profile()
    profile.runcall(task.enqueue, client, [{"n": number} for number in range(200)])

    walks = [one.callcount for one in profile.getstats() if one.code is is_plain_json.__code__]
    assert walks == [1]


@pytest.mark.parametrize(
    ("extra", "problem"), [([math.inf], "infinity"), (nested(DEPTH_MAX + 1), "nested more than")]
)
def test_what_only_the_written_json_shows_is_rejected(
    client: Client, extra: Any, problem: str
) -> None:
    with pytest.raises(InvalidArguments, match=problem):
        structured.enqueue(client, [], Open.model_validate({"extra": extra}))


def test_an_item_is_checked_again_because_it_can_be_edited(client: Client) -> None:
    item = simple.item([1])
    item[1]["rows"].append(date.min)

    with pytest.raises(InvalidArguments, match="is date"):
        client.tasks.enqueue_many([item])
