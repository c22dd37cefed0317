"""The quick check of ordinary JSON accepts nothing that the detailed checks reject."""

from __future__ import annotations

import math
from collections import UserString
from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest

from coordq.work.values.payload import DEPTH_MAX, is_plain_json, why_not_json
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
