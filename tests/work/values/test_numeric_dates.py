"""A date that is written as digits is that date or an error, and never a day in 1970."""

from __future__ import annotations

import json
from datetime import date, datetime, time, timedelta
from typing import Any

import pytest
from pydantic import BaseModel

from coordq import Agent, Client
from coordq.errors import InvalidArguments, InvalidOption
from coordq.interfaces.cli.param_types import _past_time, _time
from coordq.testing import run_burst
from tests.fixtures.commands import Shell

agent = Agent("dates")


class Trip(BaseModel):
    start: datetime


@agent.task
def book(
    *,
    when: datetime | None = None,
    day: date | None = None,
    hour: time | None = None,
    length: timedelta | None = None,
    trips: list[Trip] | None = None,
    either: int | datetime | None = None,
) -> None: ...


WRONG: list[dict[str, Any]] = [
    {"when": 20310301},
    {"when": "20310301"},
    {"when": 203103010930},
    {"when": "2031"},
    {"day": 86400},
    {"hour": 930},
    {"trips": [{"start": 20310301}]},
]


@pytest.mark.parametrize("args", WRONG, ids=json.dumps)
def test_the_sender_and_the_worker_reject_digits(args: dict[str, Any]) -> None:
    with pytest.raises(InvalidArguments, match=r"should be a \w+ such as"):
        book.item(**args)
    with pytest.raises(InvalidArguments, match=r"should be a \w+ such as"):
        book.handler.bind_json(json.dumps(args).encode())


def test_the_catalog_rejects_digits(client: Client, shell: Shell) -> None:
    """The dashboard's form and the servers for HTTP, MCP and A2A ask the catalog."""
    run_burst(client, agent)

    for args in WRONG:
        with pytest.raises(InvalidArguments, match="such as"):
            client.catalog.check_arguments("book", args)
    assert "2031-03-01T09:30" in shell("enqueue", "book", "when=20310301").stderr


@pytest.mark.parametrize(
    ("name", "value", "read"),
    [
        ("when", 1_930_000_000, "2031-02-27 23:06:40+00:00"),
        ("when", 1_930_000_000_000, "2031-02-27 23:06:40+00:00"),
        ("when", 0, "1970-01-01 00:00:00+00:00"),
        ("length", 90, "0:01:30"),
        ("either", 20310301, "20310301"),
    ],
)
def test_timestamps_and_seconds_are_accepted(name: str, value: int, read: str) -> None:
    assert str(book.handler.bind_json(json.dumps({name: value}).encode())[name]) == read


def test_digits_do_not_start_a_task_at_once(client: Client) -> None:
    with pytest.raises(InvalidOption, match="before 1974"):
        client.tasks.enqueue("book", at=20310301)


def test_options_of_commands_read_digits_as_a_date() -> None:
    assert _time("20310301") == _past_time("20310301") == _time("2031-03-01")
    assert _time("203103010930") == _time("2031-03-01T09:30")
