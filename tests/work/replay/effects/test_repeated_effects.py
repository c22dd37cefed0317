"""A replay is held before it repeats a write outside steps, and runs on if the write is new."""

from __future__ import annotations

import asyncio
import http.client
import inspect
import os
import signal
import smtplib
import sqlite3
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

import coordq
from benchmarks.state.postgres_server import PostgresServer
from coordq import Agent, Backoff, Client, Context, Middleware, SyncContext
from coordq.errors import Refused
from coordq.testing import InProcessWorker, check_replay, run_burst
from coordq.work.handlers import drain
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until

NO_DELAY = Backoff.fixed(0)


@pytest.fixture
def agent() -> Agent:
    return Agent("shop")


def post(path: str, **headers: str) -> None:
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(f"{os.environ['SERVICE']}/{path}", b"{}", headers)  # noqa: S310
    urllib.request.urlopen(request).close()  # noqa: S310


def run_job(client: Client, agent: Agent) -> Any:
    """Runs the task `job` and answers its requests, until it ends or is held."""
    handle = client.tasks.enqueue("job", {})
    continue_job(client, agent)
    return handle


def continue_job(client: Client, agent: Agent) -> None:
    run_burst(client, agent)
    while requests := client.tasks.approvals():
        client.tasks.approve(requests[0].task_id, request=requests[0].id)
        run_burst(client, agent)


def problem_of(handle: Any) -> str:
    task = handle.describe()
    assert (task.held, (task.error or {}).get("code")) == (True, "effect-repeated"), task
    return str(task.error["problem"])


def test_a_replay_is_held_before_it_repeats_a_request(
    client: Client, agent: Agent, received: list[str]
) -> None:
    """Neither catching the hold nor a `finally` block gets a request out."""

    @agent.task
    def job(ctx: SyncContext) -> None:
        with suppress(BaseException):
            post("secret")
        post("second")
        ctx.wait_approval("go")

    handle = run_job(client, agent)

    assert received == ["POST /secret", "POST /second"]
    line = inspect.getsourcelines(job)[1] + 3
    assert "posts to 127.0.0.1, called from " in problem_of(handle)
    assert f"test_repeated_effects.py:{line}, outside a step" in problem_of(handle)
    why = client.tasks.why(handle.id)
    assert why.startswith("It is held, because its replay would repeat an effect.")
    assert all(cure in why for cure in ("ctx.step", "# coordq: replay-safe", "coordq resume"))
    assert not any(word in why for word in ("secret", "journal", "deploy", "files"))


def test_a_resume_allows_only_the_effect_that_it_has_shown(
    client: Client, agent: Agent, received: list[str]
) -> None:
    @agent.task
    def job(ctx: SyncContext) -> None:
        post("greeting")
        post("refund")
        ctx.wait_approval("first")
        ctx.wait_approval("second")

    handle = run_job(client, agent)
    client.tasks.resume(handle.id)
    run_burst(client, agent)

    assert received == ["POST /greeting", "POST /refund", "POST /greeting"]
    assert problem_of(handle)
    client.tasks.resume(handle.id)
    continue_job(client, agent)
    assert handle.describe().state == "succeeded"


async def post_on_the_loop() -> None:
    async with httpx.AsyncClient() as http:
        await http.post(os.environ["SERVICE"])


async def post_in_a_branch() -> None:
    await asyncio.gather(post_on_the_loop(), asyncio.sleep(0))


async def post_without_a_line() -> None:
    await asyncio.to_thread(httpx.post, os.environ["SERVICE"])


async def post_in_a_pool() -> None:
    with ThreadPoolExecutor() as pool:
        await asyncio.wrap_future(pool.submit(post, ""))


@pytest.mark.parametrize(
    "effect", [post_on_the_loop, post_in_a_branch, post_without_a_line, post_in_a_pool]
)
def test_an_async_handler_is_held_wherever_it_posts(
    client: Client, agent: Agent, received: list[str], effect: Callable[[], Any]
) -> None:
    @agent.task
    async def job(ctx: Context) -> None:
        await effect()
        await ctx.wait_approval("go")

    assert "posts to 127.0.0.1" in problem_of(run_job(client, agent))
    assert received == ["POST /"]


def test_a_shared_connection_does_not_send_the_prevented_request_later(
    client: Client, agent: Agent, received: list[str]
) -> None:
    with closing(http.client.HTTPConnection(os.environ["SERVICE"][len("http://") :])) as shared:

        @agent.task
        def job(ctx: SyncContext) -> None:
            shared.request("DELETE", "/order")
            shared.getresponse().read()
            ctx.wait_approval("go")

        assert "sends a DELETE request" in problem_of(run_job(client, agent))
        shared.request("GET", "/order")
        shared.getresponse().read()

    assert received == ["DELETE /order", "GET /order"]


@pytest.mark.parametrize(
    ("body", "state"),
    [
        ({"query": "# Closes it\nmutation { close }"}, "scheduled"),
        ({"query": "fragment F on Issue { id }\nmutation { close { ...F } }"}, "scheduled"),
        ({"extensions": {"persistedQuery": {"sha256Hash": "ab"}}}, "scheduled"),
        ({"query": "# No mutation\nquery { gene { id } variant { mutation } }"}, "succeeded"),
    ],
)
@pytest.mark.usefixtures("received")
def test_a_graphql_request_is_held_unless_it_is_a_query(
    client: Client, agent: Agent, body: object, state: str
) -> None:
    @agent.task
    def job(ctx: SyncContext) -> None:
        httpx.post(f"{os.environ['SERVICE']}/graphql", json=body)
        ctx.wait_approval("go")

    assert run_job(client, agent).describe().state == state


def test_a_mail_is_held(client: Client, agent: Agent) -> None:
    @agent.task
    def job(ctx: SyncContext) -> None:
        with suppress(smtplib.SMTPServerDisconnected):
            smtplib.SMTP(local_hostname="test").sendmail("a@example.com", "b@example.com", "Hi")
        ctx.wait_approval("go")

    assert "sends a mail" in problem_of(run_job(client, agent))


@pytest.mark.parametrize(
    ("statement", "is_held"),
    [
        ("insert into sales (n) values (1)", True),
        ('update sales set "n" = ("sales"."n" + 1)', True),
        ("update sales set n = 1", False),
        ("insert or replace into sales values (7, 1)", False),
        ("select 'insert into sales'", False),
    ],
)
def test_sql_is_held_only_if_its_repeat_adds_something(
    client: Client,
    agent: Agent,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    statement: str,
    *,
    is_held: bool,
) -> None:
    monkeypatch.chdir(tmp_path)

    def execute(database: str, sql: str) -> Any:
        with closing(sqlite3.connect(database)) as connection, connection:
            connection.execute("create table if not exists sales (id integer primary key, n)")
            connection.execute("insert or ignore into sales values (0, 0)")
            return connection.cursor().execute(sql).fetchall()

    @agent.task
    def job(ctx: SyncContext) -> None:
        execute(":memory:", statement)
        with ctx.workspace() as folder:
            execute(str(folder / "scratch.db"), statement)
        execute("shop.db", statement)
        ctx.wait_approval("go")

    handle = run_job(client, agent)

    assert handle.describe().state == ("scheduled" if is_held else "succeeded")
    if is_held:
        line = inspect.getsourcelines(job)[1] + 5
        assert f":{line}, outside a step" in problem_of(handle)
        assert execute("shop.db", "select sum(n) from sales") == [(1,)]


def test_calls_that_are_safe_to_repeat_pass(client: Client, received: list[str]) -> None:
    class Audit(Middleware):
        def before_run(self, ctx: Any, args: Any) -> None:
            post("audit")

    agent = Agent("shop", middleware=[Audit()])

    @agent.task
    def job(ctx: SyncContext) -> None:
        post("pay", idempotency_key=ctx.idempotency_key)
        post("v1/search")
        post("v1/chat/completions")
        post("v1/messages", anthropic_version="2023-06-01")
        post("v1beta/models/gemini:generateContent")
        post("", x_amz_target="secretsmanager.GetSecretValue")
        post("status")  # coordq: replay-safe
        ctx.client.tasks.enqueue("other", queue="elsewhere")
        ctx.step("notify", post, "step")
        ctx.wait_approval("go")

    assert run_job(client, agent).describe().state == "succeeded"
    assert (len(received), received.count("POST /step")) == (17, 1)


@pytest.mark.parametrize(
    ("path", "state", "warnings"),
    [
        ("v1/chat/completions", "succeeded", 1),
        ("v1/images/generations", "succeeded", 1),
        ("v1/audio/speech", "succeeded", 1),
        ("api/chat", "succeeded", 1),
        ("v1/moderations", "succeeded", 0),
        ("v1/responses/input_tokens", "succeeded", 0),
        ("v1/messages", "scheduled", 0),
        ("surveys/7/responses", "scheduled", 0),
    ],
)
@pytest.mark.usefixtures("received")
def test_a_model_call_passes_and_the_log_says_if_it_is_paid_again(
    client: Client, agent: Agent, path: str, state: str, warnings: int
) -> None:
    @agent.task
    def job(ctx: SyncContext) -> None:
        for _ in range(2):
            post(path)
        ctx.wait_approval("go")
        post("v1/embeddings")  # No earlier run has got here.

    task = run_job(client, agent).describe()

    lines = [line for line in client.tasks.logs(task.id) if "warning" in line]
    assert (task.state, len(lines)) == (state, warnings)
    assert all(f"/{path}) outside a step, so this replay pays again" in line for line in lines)


@pytest.mark.parametrize(
    ("key", "state"),
    [("order-7", "succeeded"), ("6f1c0f0e-8d0b-4c6e-9a55-0c2f3b7f1a10", "scheduled")],
)
@pytest.mark.usefixtures("received")
def test_a_key_that_an_sdk_makes_up_is_no_protection(
    client: Client, agent: Agent, key: str, state: str
) -> None:
    openai = pytest.importorskip("openai")

    @agent.task
    def job(ctx: SyncContext) -> None:
        with openai.OpenAI(base_url=os.environ["SERVICE"], api_key="none") as sdk:
            sdk.post("/refunds", cast_to=object, options={"headers": {"Idempotency-Key": key}})
        ctx.wait_approval("go")

    assert run_job(client, agent).describe().state == state


@pytest.mark.parametrize("error", [OSError("503"), coordq.Snooze(0.001), coordq.Reject("no")])
def test_a_retry_may_repeat_what_follows_the_last_step(
    client: Client, agent: Agent, received: list[str], error: Exception
) -> None:
    @agent.task(backoff=NO_DELAY)
    def job(ctx: SyncContext) -> None:
        ctx.step("draft", dict)
        post("hook")
        if len(received) < 3:
            raise error

    handle = client.tasks.enqueue("job", {})
    with InProcessWorker(client, agent):
        while wait_until(lambda: (state := handle.describe().state).ended and state) == "failed":
            client.dead_letters.requeue(handle.id)

    assert (handle.describe().state, len(received)) == ("succeeded", 3)


def test_a_task_without_a_journal_is_never_held(
    client: Client, agent: Agent, received: list[str]
) -> None:
    @agent.task(backoff=NO_DELAY)
    def job(ctx: SyncContext) -> None:
        post("hook")
        if ctx.attempt == 1:
            raise OSError
        ctx.step("draft", dict)

    handle = client.tasks.enqueue("job", {})
    with InProcessWorker(client, agent):
        handle.result(60)

    assert len(received) == 2


def test_the_retry_of_a_step_does_not_repeat_what_precedes_it(
    client: Client, agent: Agent, received: list[str]
) -> None:
    @agent.task(backoff=NO_DELAY)
    def job(ctx: SyncContext) -> None:
        post("refund")
        ctx.step("flaky", lambda: 1 / (ctx.attempt - 1))

    handle = client.tasks.enqueue("job", {})
    with InProcessWorker(client, agent):
        wait_until(lambda: handle.describe().held)

    assert received == ["POST /refund"]


@pytest.mark.parametrize(("order", "state"), [("ab", "scheduled"), ("ba", "succeeded")])
def test_an_effect_after_an_approval_happens_once(
    client: Client, agent: Agent, received: list[str], order: str, state: str
) -> None:
    """It is new in the run that gets its answer, and a repeat if the other answer comes later."""

    @agent.task
    async def job(ctx: Context) -> None:
        async def send() -> None:
            await ctx.wait_approval("a")
            post("mail")

        await asyncio.gather(send(), ctx.wait_approval("b"))

    handle = client.tasks.enqueue("job", {})
    run_burst(client, agent)
    for key in order:
        client.tasks.approve(handle.id, key=key)
        run_burst(client, agent)

    assert (handle.describe().state, received) == (state, ["POST /mail"])


@pytest.mark.parametrize("before", ["step", "wait_approval"])
def test_a_run_that_was_cut_off_in_the_next_step_is_held(
    client: Client, agent: Agent, received: list[str], before: str
) -> None:
    """That step has stored nothing."""
    started = []

    async def hang() -> None:
        started.append(True)
        await asyncio.Event().wait()

    @agent.task
    async def job(ctx: Context) -> None:
        await (ctx.step("first", dict) if before == "step" else ctx.wait_approval("first"))
        post("refund")
        await ctx.step("hang", hang)

    handle = client.tasks.enqueue("job", {})
    with InProcessWorker(client, agent, drain_timeout=0):
        if before == "wait_approval":
            wait_until(client.tasks.approvals)
            client.tasks.approve(handle.id)
        wait_until(lambda: started)
    run_burst(client, agent)

    assert problem_of(handle)
    assert received == ["POST /refund"]


def test_a_hand_over_after_parallel_steps_is_held(
    client: Client, agent: Agent, received: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drain, "HAND_OVER_AFTER", 0)

    @agent.task
    async def job(ctx: Context) -> None:
        await asyncio.gather(ctx.step("a", dict), ctx.step("b", dict))
        post("refund")
        await asyncio.to_thread(wait_until, lambda: ctx.draining)
        await ctx.step("c", dict)

    handle = client.tasks.enqueue("job", {})
    with InProcessWorker(client, agent, drain_timeout=3600):
        wait_until(lambda: received)
    run_burst(client, agent)

    assert problem_of(handle)
    assert received == ["POST /refund"]


def test_a_loop_continues_from_its_checkpoint(
    client: Client, agent: Agent, received: list[str]
) -> None:
    paused = []

    @agent.task
    async def job(ctx: Context) -> None:
        await ctx.step("load", dict)
        for item in range(ctx.state or 0, 2):
            post(f"item-{item}")
            await ctx.checkpoint(item + 1)
            if item == 0:
                paused.append(True)
                await asyncio.Event().wait()

    handle = client.tasks.enqueue("job", {})
    with InProcessWorker(client, agent, drain_timeout=0):
        wait_until(lambda: paused)
    run_burst(client, agent)

    assert (handle.describe().state, received) == ("succeeded", ["POST /item-0", "POST /item-1"])


def test_neither_a_check_nor_a_cancel_repeats_the_effect(
    client: Client, agent: Agent, received: list[str]
) -> None:
    @agent.task
    def job(ctx: SyncContext) -> None:
        post("refund")
        ctx.step("record", dict)
        ctx.wait_approval("go")

    handle = run_job(client, agent)
    with pytest.raises(Refused, match=r"posts to 127\.0\.0\.1"):
        check_replay(client.tasks.journal(handle.id), agent)
    client.tasks.cancel(handle.id)
    run_burst(client, agent)

    assert received == ["POST /refund"]


KILLED = """
import os, time, urllib.request
import coordq

agent = coordq.Agent("shop")

def hang():
    urllib.request.urlopen(os.environ["SERVICE"]).close()
    time.sleep(600)

@agent.task(isolation="process")
def job(ctx: coordq.SyncContext) -> None:
    ctx.step("decide", dict)
    urllib.request.urlopen(os.environ["SERVICE"] + "/refund", b"{}").close()
    ctx.step("hang", hang)
"""


@pytest.mark.integration
def test_a_killed_worker_does_not_refund_twice(
    client: Client, new_worker: NewWorker, received: list[str], tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(KILLED)
    targets = (str(tmp_path / "shop.py"),)
    worker = new_worker(targets=targets, beat_s=0.5, lease_s=3)
    handle = client.tasks.enqueue("job", {})
    wait_until(lambda: "GET /" in received)

    worker.signal_all(signal.SIGKILL)
    new_worker(targets=targets)
    wait_until(lambda: handle.describe().held)

    assert "shop.py:14 posts to 127.0.0.1 outside a step" in problem_of(handle)
    assert received == ["POST /refund", "GET /"]


WITH_DJANGO = """
import os
import django, psycopg
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
import coordq

options = psycopg.conninfo.conninfo_to_dict(os.environ["DATABASE"])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname")}
apps = ["coordq.integrations.django", "django.contrib.contenttypes"]
settings.configure(INSTALLED_APPS=apps, DATABASES={"default": database | {"OPTIONS": options}})
django.setup()
call_command("migrate", verbosity=0)
from django.contrib.contenttypes.models import ContentType

agent = coordq.Agent("shop")

@agent.task
def mail() -> None:
    pass

@agent.task
def job(ctx: coordq.SyncContext) -> None:
    with transaction.atomic():
        mail.delay()
        if ContentType.objects.filter(app_label=ctx.task_id).exists():
            mail.delay()  # Only the replay sends this one, through the outbox.
    ContentType.objects.create(app_label=ctx.task_id, model="order")
    ctx.sleep(0.01)
"""


@pytest.mark.integration
def test_a_row_of_django_is_held_and_that_of_the_outbox_is_not(
    client: Client,
    new_worker: NewWorker,
    postgres: PostgresServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pytest.importorskip("django")
    monkeypatch.setenv("DATABASE", postgres.url)
    (tmp_path / "shop.py").write_text(WITH_DJANGO)
    new_worker(targets=(str(tmp_path / "shop.py"),))

    handle = client.tasks.enqueue("job", {})
    wait_until(lambda: (task := handle.describe()).held or task.state.ended)

    assert "shop.py:29 runs an SQL INSERT outside a step" in problem_of(handle)
    assert len(client.tasks.list(name="mail")) == 2
