"""The options of `coordq rq worker` become settings. No worker is started."""

from __future__ import annotations

from typing import Any

import click
import pytest

from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.rq.worker import _redis_url, rq_worker, take_rq_settings


def parse(words: str) -> tuple[Any, dict[str, Any]]:
    """Returns the settings for RQ, and the other options."""
    with rq_worker.make_context("worker", words.split()) as context:
        options = dict(context.params)
        return take_rq_settings(options), options


@pytest.mark.parametrize(
    ("words", "field", "value"),
    [
        ("", "queues", ("high", "low")),
        ("a,b", "queues", ("high", "low", "a", "b")),
        ("", "result_ttl_s", 500),
        ("", "attempts", 3),
        ("--fair", "fair", True),
        ("-S json", "serializer", "json"),
        ("--job-class=a.B", "job_class", "a.B"),
        ("--queue-class a.B", "queue_class", "a.B"),
        ("-w a.B", "worker_class", "a.B"),
        ("--exception-handler a --exception-handler b", "exception_handlers", ("a", "b")),
        ("--with-scheduler --results-ttl 7", "result_ttl_s", 7),
        ("--app shop", "flask", "shop"),
    ],
)
def test_an_option_of_rq_keeps_its_meaning(words: str, field: str, value: object) -> None:
    """People keep the command line that they gave to `rq worker`."""
    settings, _ = parse(f"high low {words}")

    assert getattr(settings, field) == value


def test_without_queues_the_default_one_is_served() -> None:
    """RQ's own examples start its worker without arguments."""
    settings, _ = parse("--burst")

    assert settings.queues == ("default",)


@pytest.mark.parametrize(
    ("words", "name", "value"),
    [
        ("", "drain_timeout", 86400),
        ("--drain-timeout 30s", "drain_timeout", 30),
        ("--num-workers 3", "processes", 3),
        ("--quiet", "log_level", "warning"),
        ("-v", "log_level", "debug"),
    ],
)
def test_the_other_options_are_adapted(words: str, name: str, value: object) -> None:
    """As in RQ, a process finishes its job before it ends."""
    _, options = parse(f"high {words}")

    assert options[name] == value


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("high --threads 2", "use --processes"),
        ("high -c settings", "--preload"),
        ("high --max-jobs=2", "--max-tasks-per-child"),
    ],
)
def test_an_option_without_effect_is_refused(words: str, advice: str) -> None:
    """The message says what to write instead."""
    with pytest.raises(click.UsageError, match=advice):
        parse(words)


@pytest.mark.parametrize(
    ("option", "variable", "url"),
    [
        ("redis://option", "redis://variable", "redis://option"),
        (None, "redis://variable", "redis://variable"),
        (None, "", ""),
        (None, None, "redis://rq"),
    ],
)
def test_the_url_of_rq_counts_only_without_one_of_coordq(
    monkeypatch: pytest.MonkeyPatch, option: str | None, variable: str | None, url: str
) -> None:
    """An empty variable is a mistake, which the worker reports."""
    monkeypatch.setenv("RQ_REDIS_URL", "redis://rq")
    if variable is not None:
        monkeypatch.setenv("COORDQ_URL", variable)
    settings, _ = parse("high")

    assert _redis_url(GlobalOptions(url=option), settings) == url
