"""The limits of the small parsers and checks, each tested on both sides."""

from __future__ import annotations

import io
import json
from typing import Any

import pytest

from coordq.base import ids
from coordq.base.addresses import parse_bind, parse_member_address, parse_seeds
from coordq.base.confidence_interval import wilson_interval
from coordq.base.json_fields import parse_object, read_json
from coordq.base.names import check_key, check_name
from coordq.base.number_validation import has_long_number
from coordq.base.terminal import write_lines
from coordq.base.untrusted_data import count_or_zero, has_shape
from coordq.base.wording import join_names
from coordq.errors import InvalidInput, InvalidOption


def test_a_range_of_ports_includes_its_last_port() -> None:
    """A machine with as many workers as ports needs all of them."""
    assert parse_bind("h:65534-65535") == ("h", range(65534, 65536))
    assert parse_bind("[::]:0") == ("[::]", range(1))
    for text in ("h", "h:2-1", "h:1-0", "h:1-65536"):
        with pytest.raises(InvalidOption):
            parse_bind(text)


def test_a_member_has_one_real_host_and_port() -> None:
    """What is fine to listen on may be impossible to reach."""
    assert parse_seeds("a, b:1,c:65535") == ("a:7946", "b:1", "c:65535")
    for text in ("h:0", "h:65536", "h:1-2", "0.0.0.0:1", "7946"):
        with pytest.raises(InvalidOption):
            parse_member_address(text)


def test_the_id_of_a_child_never_changes() -> None:
    """After an upgrade, a handler that runs again must find the children that it has spawned."""
    assert ids.child_id("0123456789abcdefghijkl", "key") == "0123456789acitv8rl07sl"


def test_json_is_read_up_to_300_levels() -> None:
    """Deeper values would overflow the stack of recursive code."""
    assert read_json("[[]," + "[" * 299 + "]" * 300)
    with pytest.raises(ValueError, match="nested"):
        read_json("[" * 301 + "]" * 301)


@pytest.mark.parametrize(
    ("stored", "read"), [(2**64 - 1, 2**64 - 1), (2**64, 0), (-1e30, 0), (float("nan"), 0)]
)
def test_numbers_in_reports_fit_into_64_bits(stored: float, read: int) -> None:
    """One absurd report must not break the sums over all workers."""
    assert parse_object(json.dumps({"a": [stored]})) == {"a": [read]}


@pytest.mark.parametrize("offset", [0, 1, 2149, 2151])
def test_a_long_number_is_found_at_any_offset(offset: int) -> None:
    """A number that slips through is stored, and no worker can read it."""
    assert has_long_number(b" " * offset + b"1" * 4301 + b"}")


@pytest.mark.parametrize(
    ("shape", "good", "bad"),
    [
        (int, -(2**63), -(2**63) - 1),
        (int, 1, True),
        (float, 1, float("nan")),
        ([int], [], [1, "2"]),
        ({str: int}, {"a": 1}, {"a": 1, "b": None}),
        ({"a": (int, None)}, {"a": None, "b": ""}, {}),
    ],
)
def test_a_shape_applies_to_every_part(shape: Any, good: Any, bad: Any) -> None:
    """Readers rely on the shape instead of checking each value."""
    assert has_shape(good, shape)
    assert not has_shape(bad, shape)


def test_a_counter_out_of_range_is_zero() -> None:
    """Such a number may be shown as a date."""
    assert [count_or_zero(number) for number in (-1, 2**47, 2**47 + 1)] == [0, 2**47, 0]


def test_names_and_keys_may_have_their_documented_length() -> None:
    """The error messages promise these lengths."""
    for kind, length in (("task", 100), ("namespace", 32)):
        check_name(kind, "a" * length)
        with pytest.raises(InvalidInput):
            check_name(kind, "a" * (length + 1))
    check_key("a" * 200)
    with pytest.raises(InvalidInput):
        check_key("a" * 201)


def test_a_confidence_interval_has_the_textbook_bounds() -> None:
    """A small error in the formula would still give plausible numbers."""
    assert wilson_interval(8, 10) == pytest.approx((0.4902, 0.9433), abs=0.0001)


def test_only_names_beyond_the_limit_are_counted() -> None:
    """No message ends with "and 0 more"."""
    assert join_names(["a", "b"], 2) == "a, b"
    assert join_names(["a", "b", "c"], 2) == "a, b and 1 more"


def test_only_characters_that_a_stream_lacks_are_escaped() -> None:
    """Output in an old locale stays readable, and JSON stays valid."""
    written = io.BytesIO()
    with io.TextIOWrapper(written, encoding="latin-1") as stream:
        write_lines(["ü€"], stream)
        assert written.getvalue().decode("latin-1") == "ü\\u20ac\n"
