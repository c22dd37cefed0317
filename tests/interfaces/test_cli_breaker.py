"""Tests of `coordq fleet breaker`."""

from __future__ import annotations

import shlex

import pytest

from coordq import Client
from coordq.fleet.breakers.calls import CallReport, record_calls
from tests.fixtures.commands import Shell


@pytest.fixture
def failing(client: Client) -> str:
    """A subject with an open circuit breaker."""
    client.engine.run(record_calls("openai", CallReport(calls=6, failures=5)))
    return "openai"


def test_breakers_are_listed_and_shown(shell: Shell, failing: str) -> None:
    """As a table, as fields, and as JSON."""
    rows = shell("fleet", "breaker", "list").stdout.splitlines()
    shown = shell("fleet", "breaker", "show", failing).stdout

    assert rows[1] == "openai\topen\t0\t0\t0\t1\t5 of 6 calls failed in 60 s"
    assert "state\topen\n" in shown
    assert "all calls\t6, 5 failed, 0 refused\n" in shown
    assert "opens at (default)\t5 failures and 50% of 5 calls in 1m; 30s open, 3 probes" in shown
    assert shell.json("fleet", "breaker", "list")[0]["total"]["failures"] == 5
    assert shell.json("fleet", "breaker", "show", failing)["state"] == "open"


def test_breakers_are_opened_and_reset(shell: Shell, client: Client) -> None:
    """The reason is stored."""
    assert "until it is reset" in shell.line(
        "fleet", "breaker", "open", "openai", "--reason", "it moves"
    )
    seen = client.breakers.get("openai")
    assert (seen.forced, seen.reason.endswith(": it moves")) == ("open", True)
    assert "\topen, forced\t" in shell("fleet", "breaker", "list").stdout

    assert "works automatically" in shell.line("fleet", "breaker", "reset", "openai")
    assert client.breakers.get("openai").forced == ""


def test_changes_are_events(shell: Shell, failing: str) -> None:
    """They are in `coordq task events`."""
    shell("fleet", "breaker", "reset", failing)

    story = [line.split("\t")[1:3] for line in shell("task", "events").stdout.splitlines()]

    assert story == [["breaker-opened", "openai"], ["breaker-closed", "openai"]]


@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        ("show nothing", 3, "no breaker for 'nothing'"),
        ("reset nothing", 3, "no breaker for 'nothing'"),
        ("open 'bad name'", 2, "not allowed"),
        ("open https://x/", 2, "not allowed"),
    ],
)
def test_bad_input_is_refused(
    shell: Shell, words: str, code: int, says: str, client: Client
) -> None:
    """Nothing is changed."""
    result = shell("fleet", "breaker", *shlex.split(words))

    assert result.exit_code == code, result.output
    assert says in result.stderr
    assert "Traceback" not in result.stderr
    assert client.breakers.list() == ()


def test_a_forced_breaker_has_no_trial(shell: Shell, failing: str) -> None:
    """It stays open until an operator says otherwise, so a countdown would mislead."""
    assert "next trial in" in shell("fleet", "breaker", "show", failing).stdout
    shell("fleet", "breaker", "open", failing)
    assert "trial" not in shell("fleet", "breaker", "show", failing).stdout


def test_a_breaker_that_was_never_open_shows_its_own_thresholds(
    shell: Shell, client: Client
) -> None:
    """An operator can check a setting before any failure has put it to use."""
    client.breakers.set("openai", failures=9)

    shown = shell("fleet", "breaker", "show", "openai").stdout

    assert "opens at\t9 failures" in shown
    assert "trial" not in shown
    assert "since" not in shown
