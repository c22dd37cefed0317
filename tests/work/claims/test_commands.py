"""`coordq task claim`, `beat` and `finish`."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from coordq import Client
from tests.fixtures.commands import Shell

AGENT = r"""
set -eu
coordq() { "$PYTHON" -m coordq "$@"; }
field() { printf '%s\n' "$task" | sed -n "s/.*\"$1\": *\"\([^\"]*\)\".*/\1/p"; }
silent=$(coordq task claim --me silent --capability text --lease 100ms)
task=$(coordq task claim --me shell --capability text --wait 1m --lease 10m --json)
coordq task beat "$(field token)" --done 1 --total 2 --json > /dev/null
coordq task finish "$silent" --text late --json || echo "exit code $?"
echo "\"$(field word)\"" | tr a-z A-Z | coordq task finish "$(field token)" --result @- --json
"""


@pytest.fixture
def shell(redis_url: str, namespace: str) -> Shell:
    """Runs commands in this process."""
    return Shell(redis_url, namespace)


@pytest.mark.long
def test_a_shell_script_takes_over_from_a_silent_agent(client: Client, url: str) -> None:
    """Each step is a process of its own, and no worker or supervisor runs."""
    handle = client.tasks.enqueue("shout", {"word": "hello"}, capabilities=["text"])
    environment = {**os.environ, "COORDQ_URL": url, "PYTHON": sys.executable}

    done = subprocess.run(
        ["/bin/sh", "-c", AGENT],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )

    assert done.returncode == 0, done.stderr
    refusal, outcome = done.stdout.split("\n", 1)
    assert (refusal, json.loads(done.stderr)["error"]["code"]) == ("exit code 5", "stale-claim")
    assert json.loads(outcome) == {"id": handle.id, "outcome": "succeeded"}
    assert handle.result(60) == "HELLO"


def test_finish_also_releases_and_fails(client: Client, shell: Shell) -> None:
    """Each may be repeated."""
    handle = client.tasks.enqueue("a")
    for outcome, words in {
        "released": "--release",
        "retrying": "--error no --delay 0s",
        "failed": "--error never --no-retry",
    }.items():
        token = shell.line("task", "claim", "a", "--me", "sh", "--wait", "1m")
        for _ in range(2):
            assert shell.json("task", "finish", token, *words.split())["outcome"] == outcome

    assert (handle.describe().state, handle.describe().attempt) == ("failed", 2)
    assert shell("task", "claim", "--me", "sh").exit_code == 3
    assert shell.json("agent", "stats")[0]["failed"] == 2


@pytest.mark.integration
@pytest.mark.parametrize(
    ("first", "repeat", "other"),
    [
        ('--result {"a":1,"b":2}', '--result {"b":2,"a":1}', '--result {"a":true,"b":2}'),
        ("--error full", "--error full", "--error empty"),
        ("--error full --no-retry", "--error full --no-retry", "--error empty --no-retry"),
        ("--error full", "--error full", "--release"),
        ("--release", "--release", "--error full"),
    ],
)
def test_finish_refuses_another_outcome(
    client: Client, shell: Shell, first: str, repeat: str, other: str
) -> None:
    """It must not report what is not stored, also if an earlier attempt had that error."""
    handle = client.tasks.enqueue("a")
    shell.line(
        "task",
        "finish",
        shell.line("task", "claim", "--me", "sh"),
        "--error",
        "full",
        "--delay",
        "0s",
    )
    token = shell.line("task", "claim", "--me", "sh", "--wait", "1m")
    said = shell.line("task", "finish", token, *first.split())
    version = handle.describe().version

    refused = shell("task", "finish", token, *other.split())

    assert (refused.exit_code, "has already ended" in refused.stderr) == (5, True)
    assert (shell.line("task", "finish", token, *repeat.split()), handle.describe().version) == (
        said,
        version,
    )


def test_beat_reports_progress_and_learns_of_a_cancel(client: Client, shell: Shell) -> None:
    """A message alone keeps the numbers; the audit finds nothing wrong with the claim."""
    handle = client.tasks.enqueue("a")
    token = shell.line("task", "claim", "--me", "sh")
    shell.json("task", "beat", token, "--done", "1", "--total", "4")
    shell.json("task", "beat", token, "--message", "reading")
    assert (handle.describe().progress or {}).items() >= {
        ("fraction", 0.25),
        ("message", "reading"),
    }
    assert shell("queue", "audit").exit_code == 0
    handle.cancel()

    refused = shell("task", "beat", token, "--json")
    assert (refused.exit_code, json.loads(refused.stderr)["error"]["code"]) == (1, "task-cancelled")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--text a --release", "only one"),
        ("--no-retry", "needs --error"),
        ("--delay 1s", "needs --error"),
        ("--release --cost 1", "no --cost"),
        ("--result hello", "use --text"),
        ("", "not the token"),
    ],
)
def test_finish_refuses_what_makes_no_sense(shell: Shell, words: str, message: str) -> None:
    """Before anything is changed."""
    refused = shell("task", "finish", "token", *words.split())

    assert (refused.exit_code, message in refused.stderr) == (2, True)
