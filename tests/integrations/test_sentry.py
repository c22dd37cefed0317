"""A worker with the real sentry-sdk sends its events to an endpoint on loopback."""

from __future__ import annotations

import gzip
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from sentry_sdk.envelope import Envelope

from coordq import Client
from coordq.errors import TaskFailed
from tests.fixtures.processes import NewWorker

AGENT = """
import asyncio, logging, os, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from pydantic import SecretStr
from coordq import Agent, Backoff, Middleware
from coordq.integrations.sentry import SentryMiddleware

sentry_sdk.init(
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
    auto_enabling_integrations=False,
    shutdown_timeout=60,
)
agent = Agent("shop", middleware=[SentryMiddleware()])
eager = Agent("eager", middleware=[SentryMiddleware(report_retries=True)])

def work(ctx):
    sentry_sdk.set_tag("own", ctx.task_id)
    logging.getLogger("app").info(ctx.task_id)
    raise ValueError(ctx.name)

@agent.task
async def on_loop(ctx) -> None:
    await asyncio.sleep(0)
    work(ctx)

@agent.task
def in_thread(ctx) -> None:
    work(ctx)

@agent.task(isolation="process")
def isolated(ctx) -> None:
    work(ctx)

@agent.task(isolation="process")
def crashing() -> None:
    os._exit(3)

@agent.task(timeout=0.05)
async def slow() -> None:
    await asyncio.Event().wait()

def leak(pin: SecretStr, password: str) -> None:
    url = "https://bank.example/?pin=" + pin.get_secret_value()
    logging.getLogger("app").info("GET %s", url)
    raise ValueError(url, password)

agent.task(name="leak")(leak)
agent.task(name="leak_isolated", isolation="process")(leak)

class Broken(Middleware):
    def on_end(self, task):
        raise ValueError(task.args)

tracked = Agent("tracked", middleware=[SentryMiddleware(), Broken()])

@tracked.task
def login(password: str) -> None: ...

async def flaky(ctx) -> None:
    assert ctx.attempt > 1

agent.task(name="unreported")(flaky)
eager.task(name="reported")(flaky)

@eager.task(max_attempts=2, backoff=Backoff.fixed(0))
async def saga(ctx) -> None:
    try:
        await ctx.step("book", work, ctx)
    finally:
        await ctx.step("undo", flaky, ctx)
"""


@pytest.fixture
def events(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """The events that have arrived at the address in SENTRY_DSN."""
    received: list[Any] = []

    class Endpoint(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
            if event := Envelope.deserialize(body).get_event():
                received.append(event)
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Endpoint) as server:
        monkeypatch.setenv("SENTRY_DSN", f"http://key@127.0.0.1:{server.server_port}/1")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        Thread(target=server.serve_forever, daemon=True).start()
        yield received
        server.shutdown()


@pytest.mark.long
def test_each_failure_is_one_event_with_its_own_scope(
    events: list[Any], new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Wherever the handler runs and however it fails; retries only on request."""
    (tmp_path / "shop.py").write_text(AGENT)
    raising = ("on_loop", "in_thread", "isolated")
    ids = {
        name: client.tasks.enqueue(name, max_attempts=1).id
        for name in (*raising, "crashing", "slow")
    }
    client.tasks.enqueue("reported")
    client.tasks.enqueue("unreported")
    worker = new_worker(targets=(str(tmp_path / "shop.py"),))
    worker.wait_for("failed on attempt 1", times=7)
    worker.stop()
    by_name = {event.get("transaction"): event for event in events}

    assert sorted(event["transaction"] for event in events) == sorted([*ids, "reported"])
    for name in raising:
        event = by_name[name]
        crumbs = [one for one in event["breadcrumbs"]["values"] if one["category"] == "app"]
        (exception,) = event["exception"]["values"]
        assert event["tags"]["coordq.task_id"] == event["tags"]["own"] == ids[name]
        assert [one["message"] for one in crumbs] == [ids[name]]
        assert [one["function"] for one in exception["stacktrace"]["frames"]] == [name, "work"]
        assert exception["mechanism"]["handled"] is False
    assert by_name["slow"]["fingerprint"] == ["coordq", "slow", "TimedOut"]
    assert by_name["crashing"]["tags"]["coordq.reason"] == "crashed"
    assert "own" not in by_name["crashing"]["tags"]
    assert by_name["reported"]["level"] == "warning"
    assert "redis://" not in str(events)  # coordq's own frames hold the address with its password


def test_the_events_of_steps_name_the_step_and_its_attempt(
    events: list[Any], new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The last run gets the error from the journal, and Sentry still learns where it arose."""
    (tmp_path / "shop.py").write_text(AGENT)
    handle = client.tasks.enqueue("saga")
    worker = new_worker(targets=(str(tmp_path / "shop.py"),))
    with pytest.raises(TaskFailed):
        handle.result(60)
    worker.stop()
    by_step = {(e["tags"]["coordq.step"], e["tags"]["coordq.step_attempt"]): e for e in events}

    assert {step: event["level"] for step, event in by_step.items()} == {
        ("book#1", "1"): "warning",
        ("undo#1", "1"): "warning",
        ("book#1", "2"): "error",
    }
    assert "in work" in by_step["book#1", "2"]["contexts"]["step"]["traceback"]


def test_secret_arguments_reach_neither_sentry_nor_the_log(
    events: list[Any], new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """They are in the message, in a breadcrumb and in the variables of a frame."""
    (tmp_path / "shop.py").write_text(AGENT)
    for name in ("leak", "leak_isolated"):
        client.tasks.enqueue(name, {"pin": "hunter1", "password": "hunter2"}, max_attempts=1)
    worker = new_worker(targets=(str(tmp_path / "shop.py"),))
    worker.wait_for("failed on attempt 1", times=2)
    worker.stop()

    assert len(events) == 2
    for text in (*map(str, events), worker.log()):
        assert "pin=**********" in text
        assert "hunter" not in text


@pytest.mark.long
def test_a_broken_end_hook_is_reported_long_before_its_last_attempt(
    events: list[Any], new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The secrets of the task that has ended are masked."""
    (tmp_path / "shop.py").write_text(AGENT)
    client.tasks.enqueue("login", {"password": "hunter2"})
    worker = new_worker(targets=(str(tmp_path / "shop.py"),), lease_s=600)
    worker.wait_for("failed on attempt 2")
    worker.stop()

    assert [event["transaction"] for event in events] == ["coordq.on_end"]
    assert "hunter" not in str(events)
