"""A task of a committed transaction reaches Redis, whatever fails after the commit."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from benchmarks.state.postgres_server import PostgresServer
from coordq import Client, connect
from tests.integrations.django.support import Project, postgres_settings
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

IMPORTS = """
import os, signal
from django.db import transaction
from coordq.integrations.django.models import UnsentTask
from shop.models import Order
from shop.tasks import confirm_order
"""
KILLED_AFTER_COMMIT = """
with transaction.atomic():
    transaction.on_commit(lambda: os.kill(os.getpid(), signal.SIGKILL))
    for _ in range(120):
        confirm_order.delay(Order.objects.create(email="ada").pk)
"""
OUTAGE = """
with transaction.atomic():
    handles = [confirm_order.delay(Order.objects.create(email="ada").pk) for _ in range(3)]
    os.kill({pid}, signal.SIGKILL)
print("ids:", *(handle.id for handle in handles))
"""
REPLAYED = """
import coordq
from coordq.testing import run_burst

agent, ids, client = coordq.Agent("refunds"), [], coordq.get_client()

@agent.task
def refund(ctx: coordq.SyncContext) -> None:
    with transaction.atomic():
        ids.append(confirm_order.delay(1).id)
    ctx.wait_approval("clerk")

handle = refund.delay()
run_burst(client, agent)
client.tasks.approve(handle.id)
run_burst(client, agent)
handle.result(30)
print("found:", len(ids), len(set(ids)), len(client.tasks.list(state="ready")))
"""
WITHOUT_AUTOCOMMIT = """
import coordq
from coordq.testing import run_burst

agent = coordq.Agent("manual")

def order(commit: bool) -> None:
    Order.objects.create(email="ada")
    if commit:
        transaction.commit()

@agent.task
def store(ctx: coordq.SyncContext, before: bool, inside: bool) -> None:
    transaction.set_autocommit(False)
    order(before)
    ctx.step("order", order, inside)
    ctx.checkpoint("ordered")

tasks = [store.delay(True, True), store.delay(False, True), store.delay(True, False)]
run_burst(coordq.get_client(), agent)
for task in (handle.describe() for handle in tasks):
    print("found:", task.state, task.attempt, task.error)
"""
MAKE_DUE = "print('rows:', UnsentTask.objects.update(due_ms=0))"
FIRST_ROW = {
    "id": "1kbu95m9400bn0msmj9k00",
    "namespace": "main",
    "task": '{"id": "1kbu95m930048jlgbt3800", "template": {"spec_line": '
    '"default confirm_order m=5 T=acme I=ab0351606b208d3b6fa14d0c+", "delay": "0", '
    '"on_full": "wait", "reject_duplicate": false, "force": false, "on_duplicate": ""}, '
    '"args": "{\\"order_id\\":1}", "parents": [], "delay_ms": 0}',
    "due_ms": 0,
}


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    with connect(redis_url, namespace=namespace) as client:
        yield client


def on_sqlite(folder: Path, url: str) -> Project:
    pytest.importorskip("django")
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / "shop.db")}
    settings = {"URL": url, "REDIS_TIMEOUT": 1}
    return Project(folder, COORDQ=settings, DATABASES={"default": database})


def test_two_workers_run_each_task_of_a_killed_process_once(
    tmp_path: Path, redis_url: str, client: Client, postgres: PostgresServer
) -> None:
    """The process dies between its commit and the first send. There is more than a page of rows."""
    pytest.importorskip("django")
    psycopg = pytest.importorskip("psycopg")
    read_only = {"options": "-c default_transaction_read_only=on"}
    project = Project(
        tmp_path,
        COORDQ={"URL": redis_url, "NAMESPACE": client.namespace},
        DATABASES={
            "replica": postgres_settings(postgres, NAME="outbox", OPTIONS=read_only),
            "default": postgres_settings(postgres, NAME="outbox"),
        },
    )
    with psycopg.connect(postgres.url, autocommit=True) as plain:
        plain.execute("create database outbox")
    project.manage("migrate", "--run-syncdb")
    program = KILLED_AFTER_COMMIT.replace("with ", "with transaction.atomic('replica'), ")
    project.shell(IMPORTS + program, code=-signal.SIGKILL)
    assert client.tasks.list() == []

    with (
        project.worker(),
        project.worker(),
        psycopg.connect(postgres.url, dbname="outbox", autocommit=True) as plain,
    ):

        def count(rows: str) -> int:
            return int(plain.execute(f"select count(*) from {rows}").fetchone()[0])  # noqa: S608 - our own text

        assert count("coordq_unsenttask") + len(client.tasks.list(limit=200)) >= 120
        plain.execute("update coordq_unsenttask set due_ms = 0")
        wait_until(lambda: count("shop_order where confirmed") == 120, what="the confirmations")
        wait_until(lambda: not count("coordq_unsenttask"), what="an empty outbox")
        wait_until(lambda: not client.tasks.list(state="running"), what="the last results")

    tasks = client.tasks.list(limit=200)
    assert len(tasks) == 120
    assert {(task.state, task.attempt) for task in tasks} == {("succeeded", 1)}


@pytest.mark.long
def test_an_order_gets_its_task_after_an_outage_of_redis(
    tmp_path: Path, new_server: Callable[..., Server]
) -> None:
    """The view succeeds, and its IDs stay valid. A burst worker sends the rows before it ends."""
    server = new_server()
    project = on_sqlite(tmp_path, server.url)
    project.manage("migrate", "--run-syncdb")

    output = project.shell(IMPORTS + OUTAGE.format(pid=server.pid) + MAKE_DUE)
    server.restart()
    project.manage("coordq", "worker", "--burst", "--concurrency", "1", "--processes", "1")

    assert "rows: 3" in output
    task_ids = output.partition("ids:")[2].split()[:3]
    with connect(server.url) as client:
        assert [client.tasks.get(task_id).result for task_id in task_ids] == ["ada"] * 3


@pytest.mark.long
def test_a_replay_does_not_repeat_the_task_of_a_transaction(
    tmp_path: Path, new_server: Callable[..., Server]
) -> None:
    """It gets the same ID too, even before its commit."""
    project = on_sqlite(tmp_path, new_server().url)
    project.manage("migrate", "--run-syncdb")

    assert "found: 2 1 1" in project.shell(IMPORTS + REPLAYED)


@pytest.mark.long
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_without_autocommit_a_step_works_between_transactions(
    tmp_path: Path, new_server: Callable[..., Server], request: pytest.FixtureRequest, database: str
) -> None:
    url = new_server().url
    project = on_sqlite(tmp_path / "sqlite", url)
    if database == "postgres":
        postgres = request.getfixturevalue("postgres")
        with pytest.importorskip("psycopg").connect(postgres.url, autocommit=True) as plain:
            plain.execute("create database manual")
        databases = {"default": postgres_settings(postgres, NAME="manual")}
        project = Project(tmp_path, COORDQ={"URL": url}, DATABASES=databases)
    project.manage("migrate", "--run-syncdb")

    _, committed, before, inside = project.shell(IMPORTS + WITHOUT_AUTOCOMMIT).split("found: ")

    assert committed.startswith("succeeded 1")
    assert before.startswith("failed 1")
    assert "ctx.step cannot be called inside a database transaction" in before
    assert inside.startswith("failed 1")
    assert "A step has left a database transaction open" in inside


@pytest.mark.long
def test_without_enqueue_on_commit_a_worker_still_sends_earlier_rows(
    tmp_path: Path, new_server: Callable[..., Server]
) -> None:
    url = new_server().url
    project = on_sqlite(tmp_path, url)
    project.manage("migrate", "--run-syncdb")
    project.shell(IMPORTS + KILLED_AFTER_COMMIT.replace("120", "1"), code=-signal.SIGKILL)
    project.shell(IMPORTS + MAKE_DUE)
    path = project.folder / "mysite/settings.json"
    path.write_text(path.read_text().replace('"URL"', '"ENQUEUE_ON_COMMIT": false, "URL"'))

    project.manage("coordq", "worker", "--burst", "--processes", "1")

    with connect(url) as client:
        assert [task.state for task in client.tasks.list()] == ["succeeded"]


@pytest.mark.long
def test_before_the_migration_a_failed_send_raises_and_the_deployment_check_fails(
    tmp_path: Path, new_server: Callable[..., Server]
) -> None:
    server = new_server()
    project = on_sqlite(tmp_path, server.url)
    assert "coordq.E003" in project.manage("check", "--deploy", code=1)
    project.manage("migrate", "--run-syncdb")
    project.manage("check", "--deploy")
    project.manage("migrate", "coordq", "zero")

    output = project.shell(IMPORTS + OUTAGE.format(pid=server.pid), code=1)

    assert output.count("could not be enqueued after its transaction had committed") == 3
    assert "run `manage.py migrate`" in output


@pytest.mark.long
def test_a_row_that_the_first_release_with_an_outbox_wrote_is_sent(
    tmp_path: Path, new_server: Callable[..., Server]
) -> None:
    """If this fails, fix the reader. Rows stay in users' databases through an upgrade."""
    url = new_server().url
    project = on_sqlite(tmp_path, url)
    project.manage("migrate", "--run-syncdb")
    project.shell(IMPORTS + f"Order.objects.create(); UnsentTask.objects.create(**{FIRST_ROW})")

    project.manage("coordq", "worker", "--burst", "--processes", "1")

    with connect(url) as client:
        assert [(task.state, task.spec.tenant) for task in client.tasks.list()] == [
            ("succeeded", "acme")
        ]
