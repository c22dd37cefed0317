"""What Redis, the log and the hooks get of the error of a failed attempt."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.testing import InProcessWorker
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

LATER = coordq.Backoff.fixed(600)
AT_ONCE = coordq.Backoff.fixed(0)


def connect(depth: int = 20) -> None:
    if depth:
        connect(depth - 1)
    raise ConnectionError("partner is down")


def query() -> None:
    """Fails as a database library does: with a chained error and a long message."""
    try:
        connect()
    except ConnectionError as error:
        raise RuntimeError("query failed: " + "größe\n" * 500) from error


def fail_in_group() -> None:
    try:
        query()
    except RuntimeError as error:
        raise ExceptionGroup("several", [error, error]) from None


def retry_from_error() -> None:
    try:
        connect()
    except ConnectionError as error:
        raise coordq.Retry(after=0) from error


class Recorder(coordq.Middleware):
    def __init__(self) -> None:
        self.errors: list[Any] = []

    def on_error(self, ctx: coordq.Context, *, error: Any, will_retry: bool) -> None:
        self.errors.append(error)


def stored_bytes(client: Client, server: Server, task_id: str) -> int:
    keys = server.ask("KEYS", f"*{task_id}*")
    return sum(client.engine.execute(0, "MEMORY", "USAGE", key, "SAMPLES", 0) for key in keys)


@pytest.mark.parametrize("fail", [query, fail_in_group])
@pytest.mark.parametrize(("in_step", "max_bytes"), [(False, 1600), (True, 3200)])
def test_a_waiting_retry_stores_a_short_error(
    *,
    client: Client,
    redis_server: Server,
    caplog: pytest.LogCaptureFixture,
    fail: Callable[[], None],
    in_step: bool,
    max_bytes: int,
) -> None:
    """During an outage, a whole backlog stores one. The log and the hooks get everything."""
    recorder = Recorder()
    agent = coordq.Agent("app", middleware=[recorder])

    @agent.task(backoff=LATER)
    def job(ctx: coordq.SyncContext) -> None:
        if in_step:
            ctx.step.options(backoff=LATER)("call", fail)
        fail()

    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("job")
        error = wait_until(lambda: handle.describe().error or {})

    assert stored_bytes(client, redis_server, handle.id) < max_bytes
    assert error["message"].startswith(("query failed: größe", "several"))
    assert ", in query\n    raise RuntimeError" in error["traceback"]
    assert "partner is down" in caplog.text
    assert len(recorder.errors[0]["traceback"]) > 2000


def test_a_repeated_error_is_stored_once(client: Client, redis_server: Server) -> None:
    """The history still has it for each attempt."""
    agent = coordq.Agent("app")

    @agent.task(backoff=AT_ONCE)
    def job(ctx: coordq.SyncContext) -> None:
        if ctx.attempt == 9:
            raise coordq.Reject("enough")
        raise ValueError(("a" if ctx.attempt < 8 else "b") * 200)

    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("job")
        wait_until(lambda: handle.describe().state == "failed")

    messages = [error.message for error in client.history.get(handle.id).errors]
    assert messages == ["a" * 200] * 7 + ["b" * 200, "enough"]
    (key,) = redis_server.ask("KEYS", f"*earlier-runs:{handle.id}")
    assert client.engine.execute(0, "GET", key).count(b"a" * 200) == 1


@pytest.mark.parametrize("is_full", [False, True])
def test_a_dead_letter_keeps_its_traceback_while_there_is_room(
    new_server: Callable[..., Server], *, is_full: bool
) -> None:
    """That holds for tasks and for messages."""
    server = new_server()
    agent = coordq.Agent("app")

    def fail() -> None:
        server.config(maxmemory="1" if is_full else "0")
        query()

    @agent.task(max_attempts=1)
    def job() -> None:
        fail()

    @agent.on("news", max_deliveries=1)
    def listener() -> None:
        fail()

    with coordq.connect(server.url) as client, InProcessWorker(client, agent):
        wait_until(client.bus.groups)
        client.bus.publish("news", {})
        (message,) = wait_until(client.bus.dead_letters.list)
        server.config(maxmemory="0")
        handle = client.tasks.enqueue("job")
        error = wait_until(lambda: handle.describe().error or {})
        server.config(maxmemory="0")

    for traceback in (message.traceback, error["traceback"]):
        assert traceback
        assert ("partner is down" in traceback) != is_full
        assert (len(traceback) < 700) == is_full


@pytest.mark.parametrize("in_step", [False, True])
def test_retry_from_an_error_reports_that_error(
    client: Client, caplog: pytest.LogCaptureFixture, *, in_step: bool
) -> None:
    """Otherwise all causes would look alike, and form one group of dead letters."""
    recorder = Recorder()
    agent = coordq.Agent("app", middleware=[recorder])

    @agent.task(max_attempts=2)
    def job(ctx: coordq.SyncContext) -> None:
        if in_step:
            ctx.step.options(max_attempts=2)("call", retry_from_error)
        retry_from_error()

    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("job")
        wait_until(lambda: handle.describe().state == "failed")

    for error in (handle.describe().error or {}, *recorder.errors):
        assert (error["type"], error["message"]) == ("ConnectionError", "partner is down")
        assert "in connect" in error["traceback"]
    assert [error.exc_info[0] for error in recorder.errors] == [ConnectionError] * 2
    assert caplog.text.count("in connect") >= 2


@pytest.mark.parametrize(("reason", "message"), [("", "partner is down"), ("later", "later")])
def test_retry_without_from_reports_its_reason_or_the_handled_error(
    client: Client, reason: str, message: str
) -> None:
    """Celery's `self.retry()` needs no `from`, so its users leave it out."""
    agent = coordq.Agent("app")

    @agent.task(max_attempts=1)
    def job() -> None:
        try:
            connect()
        except ConnectionError:
            raise coordq.Retry(reason=reason)  # noqa: B904 - the subject of the test

    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("job")
        error = wait_until(lambda: handle.describe().error or {})

    assert error["message"] == message


def test_a_listener_reports_the_cause_of_its_retry(client: Client) -> None:
    """Its dead letter names the error."""
    agent = coordq.Agent("app")

    @agent.on("news", max_deliveries=2)
    def listener() -> None:
        retry_from_error()

    with InProcessWorker(client, agent):
        wait_until(client.bus.groups)
        client.bus.publish("news", {})
        (message,) = wait_until(client.bus.dead_letters.list)

    assert "ConnectionError: partner is down" in message.reason


def test_reject_from_an_error_keeps_its_reason_and_the_traceback(client: Client) -> None:
    """The reason is what the handler wants its caller to read."""
    agent = coordq.Agent("app")

    @agent.task
    def job() -> None:
        try:
            connect()
        except ConnectionError as error:
            raise coordq.Reject("no partner") from error

    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("job")
        error = wait_until(lambda: handle.describe().error or {})

    assert (error["type"], error["message"]) == ("Reject", "no partner")
    assert "ConnectionError: partner is down" in error["traceback"]


def test_a_claim_may_repeat_a_failure_that_was_shortened(client: Client) -> None:
    """The repeat has the whole message, and Redis only its start."""
    client.tasks.enqueue("job", backoff=LATER)
    claimed = client.tasks.claim(me="ann", names=["job"])
    assert claimed is not None

    assert [claimed.fail("x" * 1000) for _ in range(2)] == [True, True]
