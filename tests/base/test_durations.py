"""Lengths of time, as commands read and print them."""

from __future__ import annotations

import pytest

from coordq.base.durations import format_duration, parse_duration

TEXTS = {
    0: "0ms",
    9.5: "9.5ms",
    999: "999ms",
    1000: "1s",
    9100: "9.1s",
    60_000: "1m",
    312_000: "5m12s",
    3_600_000: "1h",
    11_100_000: "3h05m",
    86_400_000: "1d",
    352_800_000: "4d02h",
}


@pytest.mark.parametrize(("ms", "text"), TEXTS.items())
def test_a_printed_duration_can_be_read_back(ms: float, text: str) -> None:
    """People copy what one command prints into the options of another."""
    assert format_duration(ms) == text
    assert parse_duration(text) == pytest.approx(ms / 1000)


def test_a_negative_duration_has_a_sign() -> None:
    """Clocks that differ can make one."""
    assert format_duration(-312_000) == "-5m12s"


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("90", 90), (" 2w ", 1_209_600), ("", None), ("1h30", None), ("5x", None), ("-1s", None)],
)
def test_a_number_needs_a_unit_unless_it_stands_alone(text: str, seconds: float | None) -> None:
    """`1h30` could mean minutes or seconds."""
    assert parse_duration(text) == seconds
