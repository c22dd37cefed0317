"""A Django project on Postgres, with a worker that `manage.py coordq worker` has started."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from benchmarks.state.postgres_server import PostgresServer
from coordq import Client, connect, new_id
from coordq.errors import TaskFailed
from tests.integrations.django.support import Project, postgres_settings
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

KINDS = ("in_thread", "in_async_orm", "in_to_thread", "in_step", "in_dependency", "in_batch")
VIEWS = """
import asyncio
from django.test import RequestFactory
from shop.views import place_order, statistics

place_order(RequestFactory().post("/", {"email": "ada"}))
for _ in "ab":  # under WSGI each async view has its own event loop
    assert asyncio.run(statistics(None)).content == b'{"orders": 1}'
"""


@pytest.fixture(scope="module")
def site(
    tmp_path_factory: pytest.TempPathFactory, redis_url: str, postgres: PostgresServer
) -> Iterator[tuple[Project, Client]]:
    """The project with persistent connections, and a client of its namespace."""
    pytest.importorskip("django")
    with connect(redis_url, namespace=f"django-{new_id()}") as client:
        project = Project(
            tmp_path_factory.mktemp("django"),
            COORDQ={"URL": redis_url, "NAMESPACE": client.namespace},
            DATABASES={
                "default": postgres_settings(postgres, CONN_MAX_AGE=None),
                "other": postgres_settings(postgres),
            },
        )
        project.manage("migrate", "--run-syncdb")
        with project.worker("--threads", "1"):
            yield project, client


def run(client: Client, name: str, **args: Any) -> Any:
    return client.tasks.run(name, args, max_attempts=1, wait_timeout=60)


def sessions(client: Client) -> set[int]:
    """The Postgres sessions in which handlers of each kind ran, at their first attempt."""
    found = {run(client, name, **({"n": 1} if name == "in_batch" else {})) for name in KINDS}
    return {*found, client.bus.ask("probes", {}, timeout=60)}


@pytest.mark.long
def test_no_attempt_fails_after_postgres_has_restarted(
    site: tuple[Project, Client], postgres: PostgresServer
) -> None:
    """Every thread that runs the user's code had a connection, and all of them are dead now."""
    _, client = site
    before = sessions(client)
    assert run(client, "in_thread") in before  # it is persistent

    postgres.crash()
    postgres.start()

    assert sessions(client).isdisjoint(before)


def test_an_async_run_closes_its_connection(
    site: tuple[Project, Client], postgres: PostgresServer
) -> None:
    """Its thread ends with the run, so a connection that stayed would never be used again."""
    psycopg = pytest.importorskip("psycopg")

    pid = run(site[1], "in_async_orm")

    with psycopg.connect(postgres.url, autocommit=True) as plain:
        query = "select 1 from pg_stat_activity where pid = %s"
        wait_until(lambda: not plain.execute(query, [pid]).fetchall(), what="the session's end")


@pytest.mark.long
def test_a_query_that_hangs_delays_neither_its_timeout_nor_other_tasks(
    site: tuple[Project, Client],
) -> None:
    """By default asgiref runs the async ORM of a whole process in one thread."""
    _, client = site
    with pytest.raises(TaskFailed, match="timeout"):
        run(client, "hangs")

    assert run(client, "in_async_orm")


def test_other_processes_have_their_own_connections(site: tuple[Project, Client]) -> None:
    """Two processes on one connection read each other's rows."""
    _, client = site

    before, in_fork, after = run(client, "forks")

    assert before == after
    assert len({before, in_fork, run(client, "in_process")}) == 3


def test_a_task_that_leaves_a_transaction_open_fails(site: tuple[Project, Client]) -> None:
    """Otherwise it and all later tasks of its thread would succeed without storing anything."""
    _, client = site

    with pytest.raises(TaskFailed, match="was left open"):
        run(client, "leaves_transaction_open")

    assert run(client, "count", emails=["lost"]) == 0


def test_the_views_of_the_guide_work(site: tuple[Project, Client]) -> None:
    """They reach the Redis of Django's settings."""
    project, client = site

    project.shell(VIEWS)

    wait_until(lambda: client.tasks.list(name="confirm_order", state="succeeded"), what="the task")


WITH_A_WORKER = """
import gc
from django.test import RequestFactory, TransactionTestCase, override_settings
from coordq import get_client, new_id
from coordq.errors import TaskFailed
from coordq.integrations.django import discover_agents
from coordq.testing import run_burst
from shop.models import Order
from shop.views import place_order

gc.disable()  # it could close the worker's connections by chance

class WorkerTests(TransactionTestCase):
    def setUp(self):
        self.enterContext(override_settings(COORDQ={"URL": "fake://", "NAMESPACE": new_id()}))

    def test_an_order_is_confirmed(self):
        place_order(RequestFactory().post("/", {"email": "ada@example.com"}))
        run_burst(get_client(), *discover_agents())
        self.assertTrue(Order.objects.get().confirmed)

    def test_isolated(self):
        self.assertEqual(get_client().tasks.list(), [])
        task = get_client().tasks.enqueue("in_process")
        run_burst(get_client(), *discover_agents())
        self.assertRaisesRegex(TaskFailed, "would use your real database", task.result, 0)
"""


@pytest.mark.long
def test_a_worker_in_a_test_uses_only_the_test_database(
    tmp_path: Path, postgres: PostgresServer
) -> None:
    """The process of an isolated task would load the settings again, without the test databases.

    Django can drop its test database only if the worker has closed its connections.
    """
    pytest.importorskip("django")
    project = Project(
        tmp_path, DATABASES={"default": postgres_settings(postgres, CONN_MAX_AGE=None)}
    )
    (project.folder / "shop/tests.py").write_text(WITH_A_WORKER)

    assert "Ran 2 tests" in project.manage("test", "shop", "--noinput")
