"""Tests of `coordq route`."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordq.client.client import Client
from tests.interfaces.conftest import Shell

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


@pytest.fixture
def labelled(tmp_path: Path) -> str:
    """Texts with their expected routes, one of which is wrong."""
    path = tmp_path / "labelled.yaml"
    path.write_text(
        ROUTES
        + "requests: {billing: [refund the charge, my parcel], shipping: [find the parcel]}\n"
        "unmatched: [sing]\n"
    )
    return str(path)


def test_route_without_a_command_name(shell: Shell, file: str) -> None:
    """`to` is only necessary for texts that are names of commands."""
    assert shell.line("route", "please refund the charge", "--routes", file) == "billing"
    assert shell.line("route", "--routes", file, "please refund the charge") == "billing"
    assert shell.line("route", "to", "please refund the charge", "--routes", file) == "billing"
    assert shell("route", "to", "list", "--routes", file).exit_code == 3


def test_routes_of_a_file_need_no_redis(shell: Shell, file: str) -> None:
    """The address of Redis is wrong."""
    done = shell("route", "refund", "--routes", file, "--url", "redis://127.0.0.1:1/0")

    assert (done.exit_code, done.stdout) == (0, "billing\n")


def test_registered_agents_are_routes(shell: Shell, client: Client, file: str) -> None:
    """With --agents, they are used in addition to a file."""
    client.agents.register("zoe", interests="songs to sing")

    assert shell.line("route", "sing a song") == "zoe"
    assert shell("route", "sing a song", "--routes", file).exit_code == 3
    assert shell.line("route", "sing a song", "--routes", file, "--agents") == "zoe"
    assert shell("route", "list").stdout == "route\ttexts\nzoe\tsongs to sing\n"
    assert [one["route"] for one in shell.json("route", "list", "--routes", file)] == [
        "billing",
        "shipping",
    ]


def test_text_without_a_match(shell: Shell, file: str) -> None:
    """The exit code is 3, unless there is a fallback."""
    done = shell("route", "sing", "--routes", file)

    assert (done.exit_code, done.stdout) == (3, "")
    assert "Nothing matches" in done.stderr
    assert shell.line("route", "sing", "--routes", file, "--fallback", "support") == "support"


def test_explain(shell: Shell, file: str) -> None:
    """As sentences, and as JSON."""
    lines = shell("route", "refund the parcel", "--routes", file, "--explain").stdout.splitlines()

    assert lines[0].endswith("reaches its threshold")
    assert len(lines) == 4
    told = shell.json("route", "refund the parcel", "--routes", file)
    assert (told["route"], told["cached"]) == ("shipping", "no")
    assert {one["route"] for one in told["candidates"]} == {"billing", "shipping"}


def test_accuracy_is_measured(shell: Shell, labelled: str) -> None:
    """--min-accuracy sets the exit code."""
    done = shell("route", "test", labelled, "--min-accuracy", "0.9")

    assert done.exit_code == 1
    assert "correct\t3 (75.0%)" in done.stdout
    assert "my parcel\tbilling\tshipping\t" in done.stdout
    assert "The accuracy is 75.0%, less than 90.0%." in done.stderr
    assert shell("route", "test", labelled, "--min-accuracy", "0.7").exit_code == 0
    assert shell.json("route", "test", labelled)["right"] == 3


def test_calibrate(shell: Shell, labelled: str) -> None:
    """For routes and for cached decisions."""
    told = shell.json("route", "calibrate", labelled, "--false-rate", "0")

    assert told["threshold"]["wrong"] == 0
    done = shell("route", "calibrate", labelled)
    assert done.stdout.startswith("embedder\tlexical\nthreshold\t")


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["route", ""], "empty"),
        (["route", "text", "--routes", "missing.yaml"], "cannot be read"),
        (["route", "text", "--routes", "FILE", "--top", "0"], "from 1 to 16"),
        (["route", "text", "--routes", "FILE", "--embedder", "bert"], "no embedder 'bert'"),
        (["route", "text", "--routes", "FILE", "--threshold", "7"], "from -1 to 1"),
        (["route", "text", "--routes", "FILE", "--fallback", "no name"], "not allowed"),
        (["route", "test", "FILE"], "texts by route"),
        (["route", "calibrate", "LABELLED", "--false-rate", "2"], "a share"),
        (["route", "test", "LABELLED", "--routes", "OTHER"], "does not exist"),
        (["route", "text", "--tpo", "2"], "--top"),
    ],
)
def test_bad_input_is_refused(
    shell: Shell, file: str, labelled: str, words: list[str], told: str
) -> None:
    """The exit code is 2, without a traceback."""
    other = Path(file).with_name("other.yaml")
    other.write_text("routes: {else: [something else]}")
    names = {"FILE": file, "LABELLED": labelled, "OTHER": str(other)}

    done = shell(*(names.get(word, word) for word in words))

    assert done.exit_code == 2
    assert told in done.stderr
    assert "Traceback" not in done.stderr
