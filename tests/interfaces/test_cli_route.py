"""Tests of `coordq agent route`."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordq import Client
from tests.fixtures.commands import Shell

ROUTES = """
routes:
  billing: [refund a wrong charge, invoices and payments]
  shipping: [where is my parcel]
"""


@pytest.fixture
def file(tmp_path: Path) -> str:
    """A file with routes."""
    path = tmp_path / "routes.yaml"
    path.write_text(ROUTES)
    return str(path)


def test_routes_of_a_file_need_no_redis(shell: Shell, file: str) -> None:
    """The address of Redis is wrong."""
    done = shell("agent", "route", "refund", "--routes", file, "--url", "redis://127.0.0.1:1/0")

    assert (done.exit_code, done.stdout) == (0, "billing\n")


def test_registered_agents_are_routes(shell: Shell, client: Client, file: str) -> None:
    """A file is used instead of them."""
    client.agents.register("zoe", interests="songs to sing")

    assert shell.line("agent", "route", "sing a song") == "zoe"
    assert shell("agent", "route", "sing a song", "--routes", file).exit_code == 3


def test_text_without_a_match(shell: Shell, file: str) -> None:
    """The exit code is 3, unless there is a fallback."""
    done = shell("agent", "route", "sing", "--routes", file)

    assert (done.exit_code, done.stdout) == (3, "")
    assert "Nothing matches" in done.stderr
    assert (
        shell.line("agent", "route", "sing", "--routes", file, "--fallback", "support") == "support"
    )


def test_explain(shell: Shell, file: str) -> None:
    """As sentences, and as JSON."""
    lines = shell(
        "agent", "route", "refund the parcel", "--routes", file, "--explain"
    ).stdout.splitlines()

    assert lines[0].endswith("reaches its threshold")
    assert len(lines) == 4
    told = shell.json("agent", "route", "refund the parcel", "--routes", file)
    assert (told["route"], told["cached"]) == ("shipping", "no")
    assert {one["route"] for one in told["candidates"]} == {"billing", "shipping"}


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["route", ""], "empty"),
        (["route", "text", "--routes", "missing.yaml"], "cannot be read"),
        (["route", "text", "--routes", "FILE", "--top", "0"], "from 1 to 16"),
        (["route", "text", "--routes", "FILE", "--embedder", "bert"], "no embedder 'bert'"),
        (["route", "text", "--routes", "FILE", "--threshold", "7"], "from -1 to 1"),
        (["route", "text", "--routes", "FILE", "--fallback", "no name"], "not allowed"),
        (["route", "text", "--tpo", "2"], "--top"),
    ],
)
def test_bad_input_is_refused(shell: Shell, file: str, words: list[str], told: str) -> None:
    """The exit code is 2, without a traceback."""
    names = {"FILE": file}

    done = shell("agent", *(names.get(word, word) for word in words))

    assert done.exit_code == 2
    assert told in done.stderr
    assert "Traceback" not in done.stderr
