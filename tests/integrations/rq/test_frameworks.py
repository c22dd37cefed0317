"""Real django-rq and Flask-RQ projects run with one command, and with their own settings."""

from __future__ import annotations

import json
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from rq import Callback, Queue
from rq.command import send_stop_job_command

from benchmarks.state.postgres_server import PostgresServer
from coordq.engine.redis_url import parse
from coordq.errors import InvalidSetting
from coordq.integrations.rq.connection import url_of
from tests.integrations.rq.support import (
    RQWorkerProcess,
    callbacks,
    failure_of,
    in_application,
    result_of,
    wait_for_run,
    wait_for_status,
)
from tests.redis_users import add_user
from tests.replicas import SentinelGroup
from tests.servers import Server

WORKER = (sys.executable, "-m", "coordq", "rq", "worker")


class ProjectWorker(RQWorkerProcess):
    """A worker that is not told where Redis is."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        super().__init__(folder, "")
        self._arguments = [*arguments, "--lease", "60s"]


@pytest.fixture(autouse=True)
def _no_url(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COORDQ_URL", raising=False)


@pytest.fixture
def database(postgres: PostgresServer) -> Iterator[Any]:
    """A connection to Postgres, with the empty table `orders`."""
    with pytest.importorskip("psycopg").connect(postgres.url, autocommit=True) as opened:
        opened.execute("CREATE TABLE orders (name text)")
        yield opened
        opened.execute("DROP TABLE orders")


def configure_shop(monkeypatch: pytest.MonkeyPatch, **settings: object) -> None:
    pytest.importorskip("django")  # django_rq can only be imported with settings
    monkeypatch.setenv("SHOP_SETTINGS", json.dumps(settings))


def databases(database: Any, *, pool: bool) -> dict[str, object]:
    place = {"HOST": database.info.host, "USER": database.info.user, "NAME": database.info.dbname}
    options = {"pool": {"min_size": 1, "max_size": 1}} if pool else {}
    return {"default": {"ENGINE": "django.db.backends.postgresql", "OPTIONS": options, **place}}


def orders(database: Any) -> list[str]:
    return sorted(name for (name,) in database.execute("SELECT name FROM orders"))


@pytest.mark.long
@pytest.mark.parametrize("pool", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_django_project_runs_with_its_settings(
    rq_server: Server,
    connection: redis.Redis,
    database: Any,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    *,
    pool: bool,
) -> None:
    """A job that is stopped in a transaction takes no later job's rows with it."""
    shared = {"SERIALIZER": "rq.serializers.JSONSerializer"}
    queues = {
        "high": {"URL": rq_server.url, **shared},
        "default": {"HOST": "127.0.0.1", "PORT": rq_server.port, **shared},
    }
    configure_shop(monkeypatch, RQ_QUEUES=queues, DATABASES=databases(database, pool=pool))
    high, default = (Queue(name, connection, serializer="json") for name in queues)
    stopped = high.enqueue("shop.tasks.long_import")
    bad, good = default.enqueue("jobs.fail"), default.enqueue("shop.tasks.order", "book")

    with ProjectWorker(tmp_path, "high", "default", "--django", "shop.settings"):
        wait_for_run(stopped)
        send_stop_job_command(connection, stopped.id, serializer="json")

        assert result_of(good) == "book!"
        assert orders(database) == ["book", "fork", "fork", "fork"]
        assert callbacks(bad) == ["handler ValueError"]


@pytest.mark.long
@pytest.mark.parametrize("has_own", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_project_is_told_that_its_own_rqworker_is_not_run(
    rq_server: Server, tmp_path: Path, *, has_own: bool
) -> None:
    """NetBox schedules its housekeeping in that command."""
    commands = tmp_path / "core/management/commands"
    commands.mkdir(parents=True)
    (commands / ("rqworker.py" if has_own else "other.py")).touch()
    queues = {"default": {"URL": rq_server.url}}
    settings = f"INSTALLED_APPS = ['core', 'django_rq']\nRQ_QUEUES = {queues}\nSECRET_KEY = 'x'"
    (tmp_path / "conf.py").write_text(settings)
    pytest.importorskip("django")

    command = [*WORKER, "default", "--django", "conf", "--burst"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)

    assert ("the app core has its own command `rqworker`" in done.stderr) is has_own


@pytest.mark.long
def test_a_project_that_sets_django_up_by_itself_loses_no_rows(
    rq_server: Server, queue: Queue, database: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The connection that was opened during the setup must not reach the horses."""
    configure_shop(monkeypatch, RQ_QUEUES={}, DATABASES=databases(database, pool=False))
    stopped, good = (
        queue.enqueue("shop.tasks.long_import"),
        queue.enqueue("shop.tasks.order", "pen"),
    )

    with RQWorkerProcess(tmp_path, rq_server.url, "default", "--preload", "shop.setup_django"):
        wait_for_run(stopped)
        send_stop_job_command(queue.connection, stopped.id)

        assert (result_of(good), orders(database)) == ("pen", ["pen"])


@pytest.mark.long
def test_a_django_project_finds_its_master_through_sentinels(
    server_binary: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """`--settings` is how `manage.py` calls the option."""
    with SentinelGroup(server_binary, down_after_ms=600_000) as group:
        address = parse(group.url)
        place = {"SENTINELS": address.hosts, "MASTER_NAME": address.service, "DB": 2}
        configure_shop(monkeypatch, RQ_QUEUES={"default": place}, RQ={})
        master = redis.Sentinel(address.hosts).master_for(address.service, db=2)
        job = Queue(connection=master).enqueue("jobs.add", 1, 2)

        with master, ProjectWorker(tmp_path, "default", "--settings", "shop.settings"):
            assert result_of(job) == 3


@pytest.mark.long
def test_horses_share_no_connection_of_sqlalchemy(
    rq_server: Server,
    queue: Queue,
    postgres: PostgresServer,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    """A preloaded module may leave a connection in the pool of its engine."""
    pytest.importorskip("sqlalchemy")
    url = postgres.url.replace("postgres", "postgresql+psycopg", 1)
    (tmp_path / "models.py").write_text(
        "import sqlalchemy\n"
        f"engine = sqlalchemy.create_engine({url!r})\n"
        "def backend():\n"
        "    with engine.connect() as connection:\n"
        "        return connection.exec_driver_sql('SELECT pg_backend_pid()').scalar()\n"
        "backend()\n"
    )
    monkeypatch.chdir(tmp_path)
    jobs = [queue.enqueue("models.backend") for _ in range(2)]

    with RQWorkerProcess(tmp_path, rq_server.url, "default", "--preload", "models"):
        assert result_of(jobs[0]) != result_of(jobs[1])


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        pytest.param(
            "default,other",
            "Start one worker for 'default' and another for 'other'",
            marks=pytest.mark.integration,
        ),
        pytest.param("other --url {url}", "Leave out --url and COORDQ_URL", marks=pytest.mark.long),
        pytest.param("defualt", "did you mean 'default'?", marks=pytest.mark.long),
        pytest.param("default,json", "differ in QUEUE_CLASS or SERIALIZER", marks=pytest.mark.long),
        pytest.param(
            "default --settings shop.none", "shop.none cannot be loaded", marks=pytest.mark.long
        ),
    ],
)
def test_queues_that_one_worker_cannot_serve_are_refused(
    rq_server: Server, monkeypatch: pytest.MonkeyPatch, arguments: str, words: str
) -> None:
    """The worker would wait for ever on a Redis that does not have the jobs."""
    here = {"HOST": "127.0.0.1", "PORT": rq_server.port}
    queues = {"default": here, "other": here | {"DB": 1}, "json": here | {"SERIALIZER": "json"}}
    configure_shop(monkeypatch, RQ_QUEUES=queues)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
    command = in_application(*WORKER, *arguments.format(url=rq_server.url).split())

    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)

    assert done.returncode == 2
    assert words in " ".join(done.stderr.split())
    assert "Traceback" not in done.stderr


@pytest.mark.long
def test_a_project_is_checked_in_the_namespace_of_its_worker(
    rq_server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its Redis user may use no other."""
    url = add_user(rq_server, "writer", "shop", "--rq")
    configure_shop(monkeypatch, RQ_QUEUES={"default": {"URL": url}})
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
    command = in_application(*WORKER, "default", "--namespace", "shop", "--burst")

    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)

    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_a_flask_project_runs_in_its_context(
    rq_server: Server, queue: Queue, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """As in Flask-RQ, each job loads the application, and all callbacks have its context."""
    pytest.importorskip("flask_rq")
    monkeypatch.setenv("FLASK_APP", "blog")
    monkeypatch.setenv("FLASK_RQ_CONNECTION", rq_server.url)
    note_app = Callback("blog.note_app")
    stopped = queue.enqueue("blog.publish", on_stopped=note_app)
    bad, good = queue.enqueue("jobs.fail", on_failure=note_app), queue.enqueue("blog.describe")

    with ProjectWorker(tmp_path, "default"):
        wait_for_run(stopped)
        send_stop_job_command(queue.connection, stopped.id)

        assert result_of(good) == ("blog", True)
        assert "ValueError" in failure_of(bad)
        wait_for_status(stopped, "stopped")
        assert callbacks(stopped) == callbacks(bad) == ["blog"]


@pytest.mark.parametrize(
    ("client", "url"),
    [
        (redis.Redis(), "redis://localhost:6379/0"),
        (redis.Redis.from_url("redis://", db=None), "redis://localhost:6379/0"),
        (redis.Redis("::1", 7, 2, "p@/w", username="me"), "redis://me:p%40%2Fw@[::1]:7/2"),
        (redis.Redis(unix_socket_path="/run/r.sock", db=3), "unix:///run/r.sock?db=3"),
        (
            redis.Redis.from_url("rediss://a", ssl_cert_reqs=None, ssl_check_hostname=False),
            "rediss://a:6379/0?ssl_cert_reqs=none&ssl_check_hostname=False",
        ),
        (
            redis.Redis.from_url("rediss://a?ssl_ca_certs=ca.pem", ssl_cert_reqs=ssl.CERT_REQUIRED),
            "rediss://a:6379/0?ssl_cert_reqs=required&ssl_ca_certs=ca.pem",
        ),
        (
            redis.Sentinel([("a", 1), ("b", 2)], db=4, password="pw").master_for("main"),
            "redis+sentinel://:pw@a:1,b:2/main/4",
        ),
        (
            redis.Sentinel([("a", 1)], sentinel_kwargs={"password": "s"}, ssl=True).master_for("m"),
            "rediss+sentinel://a:1/m/0?ssl_cert_reqs=required&sentinel_password=s&sentinel_ssl=false",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_each_way_to_name_a_redis_becomes_a_url(client: redis.Redis, url: str) -> None:
    """These are the clients that django-rq and Flask-RQ make of their settings."""
    assert url_of(client) == url


def test_a_client_that_no_url_describes_is_refused() -> None:
    """The worker would connect without its credentials."""
    client = redis.Redis(credential_provider=redis.UsernamePasswordCredentialProvider("a", "b"))

    with pytest.raises(InvalidSetting, match="Give --url"):
        url_of(client)
