"""Files that people write are read within limits."""

from __future__ import annotations

import pytest

from coordq.base.file_reader import DEPTH_MAX, DIGITS_MAX, as_value, parse


def nested(levels: int) -> str:
    return "[" * levels + "1" + "]" * levels


REFUSED = [
    (".yaml", nested(DEPTH_MAX + 1), "line 1: it is nested more than 100 levels"),
    (".yaml", "1" * (DIGITS_MAX + 1), "line 1: a number has more than 200 digits"),
    (".json", "1" + "0" * DIGITS_MAX, "a number has more than 200 digits"),
    (".toml", "a." * (DEPTH_MAX + 1) + "a = 1", "it is nested more than 100 levels"),
]


@pytest.mark.parametrize(("suffix", "text", "words"), REFUSED, ids=[row[2] for row in REFUSED])
def test_a_file_beyond_a_limit_is_refused(suffix: str, text: str, words: str) -> None:
    """The code that uses its values would otherwise end with a traceback."""
    with pytest.raises(ValueError, match=words):
        parse(text, suffix)


@pytest.mark.parametrize(
    ("suffix", "text"),
    [
        (".yaml", nested(DEPTH_MAX)),
        (".yaml", "1" * DIGITS_MAX),
        (".json", "9" * DIGITS_MAX),
    ],
    ids=["depth", "digits in YAML", "digits in JSON"],
)
def test_a_file_at_a_limit_is_read(suffix: str, text: str) -> None:
    """The messages name the largest value that is allowed."""
    assert parse(text, suffix)


@pytest.mark.parametrize("text", ["12e4567", "x" * (DIGITS_MAX + 1)], ids=["commit", "long"])
def test_text_that_is_no_finite_number_stays_text(text: str) -> None:
    """The hash of a commit may look like one."""
    assert as_value(parse(text, ".yaml")) == text
