"""Tests of `coordq queue limit`."""

from __future__ import annotations

import shlex

import pytest

from coordq import Client
from tests.fixtures.commands import Shell
from tests.work.manual_worker import claim_task


def test_set_passes_all_options(shell: Shell, client: Client) -> None:
    """Each option reaches the limit."""
    words = "openai --rate 100/min --burst 5 --concurrency 4 --on-conflict skip --quota 50/day"

    said = shell.line("queue", "limit", "set", *shlex.split(words))

    made = client.limits.get("openai").limit
    assert said.startswith(
        "limit openai allows 100 in 60 s (up to 5 at once); 4 at once, else skip"
    )
    assert made is not None
    assert made.non_default_settings() == {
        "rate": (100, 60),
        "burst": 5,
        "concurrency": 4,
        "on_conflict": "skip",
        "quota": (50, 86_400),
    }


def test_enqueue_with_limits_and_cost(shell: Shell, client: Client) -> None:
    """They are stored with the task."""
    task_id = shell.line(
        *shlex.split("enqueue ask --limit openai:gpt-4 --limit slow --cost 2.5 --tenant acme")
    )

    spec = client.tasks.get(task_id).spec
    assert (spec.limits, spec.cost) == (("openai:gpt-4", "slow"), 2.5)


def test_limits_are_listed_and_shown(shell: Shell) -> None:
    """As a table, as fields, and as JSON."""
    shell("queue", "limit", "set", "queue:slow", "--concurrency", "2")
    shell("queue", "limit", "pause", "openai", "--duration", "2h")

    listed = shell("queue", "limit", "list").stdout
    assert "queue:slow\t2 at once\t0\t0\tnow" in listed
    assert "openai\tnothing until it is set\t0\t0\tpaused for 1h" in listed
    assert "allows\t2 at once" in shell("queue", "limit", "show", "queue:slow").stdout
    (openai, queue) = shell.json("queue", "limit", "list")
    assert (openai["limiter"], queue["limit"]["concurrency"]) == ("openai", 2)


def test_pause_and_resume(shell: Shell, client: Client) -> None:
    """A pause without a duration lasts until it is resumed."""
    assert shell.line("queue", "limit", "pause", "openai") == "limit openai is paused"
    assert client.limits.get("openai").paused_ms is None
    assert shell.line("queue", "limit", "resume", "openai") == "limit openai is resumed"
    assert client.limits.list() == []


@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        ("queue limit set openai", 2, "limits nothing"),
        ("queue limit set openai --rate 5/fortnight", 2, "not a unit of time"),
        ("queue limit set openai --concurrency two", 2, "two"),
        ("queue limit set once --concurrency 1", 2, "built-in limit"),
        ("queue limit set 'bad name' --rate 5/s", 2, "not allowed"),
        ("queue limit show nothing", 3, "no limit 'nothing'"),
        ("queue limit delete nothing", 3, "no limit 'nothing'"),
        ("queue limit pause openai --duration soon", 2, "not a duration"),
        ("enqueue ask --limit queue:default", 2, "without naming"),
        ("enqueue ask --cost lots", 2, "lots"),
        ("enqueue ask --unique k --on-duplicate throttle", 2, "unique_for"),
    ],
)
def test_bad_input_is_refused(shell: Shell, words: str, code: int, says: str) -> None:
    """The exit codes tell the reasons."""
    result = shell(*shlex.split(words))

    assert result.exit_code == code
    assert says in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ("--concurrency 1", "next start\twhen a task ends"),
        ("--rate 1/day", "next start\tin "),
        ("--quota 50/day", " of 50 units"),
        ("--rate 1/day", ", like every openai"),
    ],
)
def test_a_limit_in_use_says_what_it_allows_next(
    shell: Shell, client: Client, options: str, line: str
) -> None:
    """Whoever looks at a limit usually wants to know when the waiting tasks will start."""
    shell.line("queue", "limit", "set", "openai", *options.split())
    client.tasks.enqueue("job", limits=["openai:big"])
    claim_task(client)

    assert line in shell("queue", "limit", "show", "openai:big").stdout


def test_a_pause_needs_no_limit(shell: Shell, client: Client) -> None:
    """A provider can be paused in an outage even if nobody has set a limit for it."""
    client.limits.pause("openai")
    assert "next start\tpaused\n" in shell("queue", "limit", "show", "openai").stdout
