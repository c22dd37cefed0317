"""The options of `coordq worker --rq` become settings. No worker is started."""

from __future__ import annotations

from typing import Any

import click
import pytest

from coordq.interfaces.cli.rq.worker_options import take_rq_settings
from coordq.interfaces.cli.work.worker import worker_command


def parse(words: str) -> tuple[Any, dict[str, Any]]:
    """Returns the settings for RQ, and the other options."""
    with worker_command.make_context("worker", words.split()) as context:
        options = dict(context.params)
        return take_rq_settings(options, options["targets"]), options


@pytest.mark.parametrize(
    ("words", "field", "value"),
    [
        ("", "queues", ("high", "low")),
        ("", "result_ttl_s", 500),
        ("", "attempts", 3),
        ("--rq-fair", "fair", True),
        ("-S json", "serializer", "json"),
        ("--job-class=a.B", "job_class", "a.B"),
        ("--queue-class a.B", "queue_class", "a.B"),
        ("-w a.B", "worker_class", "a.B"),
        ("--exception-handler a --rq-exception-handler b", "exception_handlers", ("a", "b")),
        ("--with-scheduler --results-ttl 7", "result_ttl_s", 7),
        ("--app shop", "flask", "shop"),
    ],
)
def test_an_option_of_rq_keeps_its_meaning(words: str, field: str, value: object) -> None:
    """People keep the command line that they gave to `rq worker`."""
    settings, _ = parse(f"--rq high,low {words}")

    assert getattr(settings, field) == value


@pytest.mark.parametrize(
    ("words", "name", "value"),
    [
        ("", "concurrency", 1),
        ("", "drain_timeout", 86400),
        ("--drain-timeout 30s", "drain_timeout", 30),
        ("--num-workers 3", "processes", 3),
        ("--quiet", "log_level", "warning"),
        ("-v", "log_level", "debug"),
    ],
)
def test_the_other_options_are_adapted(words: str, name: str, value: object) -> None:
    """As in RQ, a process runs one job, and finishes it before it ends."""
    _, options = parse(f"--rq high {words}")

    assert options[name] == value


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("--rq-fair", "needs --rq"),
        ("--with-scheduler", "needs --rq"),
        ("--rq high low", "by commas"),
        ("--rq high --threads 2", "use --processes"),
        ("--rq=high --max-jobs 2", "--max-tasks-per-child"),
    ],
)
def test_an_option_without_effect_is_refused(words: str, advice: str) -> None:
    """The message says what to write instead."""
    with pytest.raises(click.UsageError, match=advice):
        parse(words)
