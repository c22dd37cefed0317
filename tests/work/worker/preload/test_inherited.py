"""What an import has opened or started works in the forks of `--preload`, or is named."""

from __future__ import annotations

import gzip
import os
import subprocess
import sys
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from benchmarks.state.postgres_server import PostgresServer
from coordq import Client
from tests.fixtures.processes import NewWorker
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration

NAMES = ("plain", "isolated") * 2
REGISTER = """
agent.task(name="plain", max_attempts=1)(probe)
agent.task(name="isolated", max_attempts=1, isolation="process")(probe)
"""
HELPERS = """
import asyncio, multiprocessing, time
from concurrent.futures import ProcessPoolExecutor
from subprocess import PIPE, Popen
import coordq

agent = coordq.Agent("tester")
processes = ProcessPoolExecutor(2)
loop = asyncio.new_event_loop()

def probe(number: int) -> int:
    loop.run_until_complete(loop.run_in_executor(processes, time.sleep, 0.05))
    return processes.submit(int, number).result()
"""
LIBRARIES = """
import logging.handlers, os, queue, random, socket, tempfile, threading
from concurrent.futures import ThreadPoolExecutor
import coordq, numpy.random, redis, urllib3

agent = coordq.Agent("tester")
socket.setdefaulttimeout(60)
folder = tempfile.TemporaryDirectory()
source = open(__file__)
notes = open(__file__ + ".notes", "a")
notes.write("import ")
pool = ThreadPoolExecutor(1)
pool.submit(int).result()
records = queue.Queue()
logging.handlers.QueueListener(records, logging.FileHandler(__file__ + ".log")).start()
logging.getLogger("app").addHandler(logging.handlers.QueueHandler(records))
threading.Thread(target=threading.Event().wait, name="refresher", daemon=True).start()
cache = redis.Redis.from_url(os.environ["COORDQ_URL"])
cache.ping()
http = urllib3.PoolManager(retries=False)
http.request("POST", os.environ["COLLECTOR"], body=b"")
client = coordq.connect()
client.tasks.enqueue("other", queue="other")

def probe() -> list:
    assert os.path.isdir(folder.name) and source.read() and pool.submit(int).result() == 0
    notes.write("task ")
    logging.getLogger("app").info("logged")
    records.join()
    return [
        random.random(),
        numpy.random.random(),
        cache.client_id(),
        http.request("POST", os.environ["COLLECTOR"], body=b"").headers["Connection-Id"],
        client.tasks.enqueue("other", queue="other").id,
    ]
"""
DJANGO_SETTINGS = """
import os
SECRET_KEY = "test"
INSTALLED_APPS = ["coordq.integrations.django"]
server = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}
DATABASES = {
    "default": {**server, "CONN_MAX_AGE": None},
    "pooled": {**server, "OPTIONS": {"pool": {"min_size": 1}}},
}
"""
DATABASES = """
import coordq, sqlalchemy
from django.db import connections

agent = coordq.Agent("tester")
engine = sqlalchemy.create_engine("postgresql+psycopg:///postgres")
QUERY = "select pg_backend_pid()"

def probe() -> list:
    with engine.connect() as connection:
        sessions = [connection.exec_driver_sql(QUERY).scalar()]
    return sessions + [one.cursor().execute(QUERY).fetchone()[0] for one in connections.all()]

probe()
"""
EXPORTERS = """
import os, coordq, sentry_sdk
from coordq.integrations.sentry import SentryMiddleware
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider, export

dsn = os.environ["COLLECTOR"].replace("//", "//key@") + "/1"
sentry_sdk.init(dsn, default_integrations=False, shutdown_timeout=600)
provider = TracerProvider()
provider.add_span_processor(export.BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
agent = coordq.Agent("tester", middleware=[SentryMiddleware()])

def probe(who: str = "") -> str:
    who = who or str(os.getpid())
    sentry_sdk.capture_message(f"event of {who}.")
    trace.get_tracer("app").start_span(f"span of {who}.").end()
    provider.force_flush()
    sentry_sdk.flush()
    sentry_sdk.capture_message("for a thread that is waiting by now")
    sentry_sdk.flush()
    return who

probe("the import")
"""


@pytest.fixture
def posted(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[bytes]]:
    """The bodies that the server at $COLLECTOR has received. It keeps its connections open."""
    bodies: list[bytes] = []

    class Collector(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def handle(self) -> None:
            self.connection_id = os.urandom(8).hex()
            super().handle()

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            is_compressed = self.headers["Content-Encoding"] == "gzip"
            bodies.append(gzip.decompress(body) if is_compressed else body)
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.send_header("Connection-Id", self.connection_id)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Collector) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("COLLECTOR", f"http://127.0.0.1:{server.server_port}")
        yield bodies
        server.shutdown()


def probes(client: Client) -> list[Any]:
    return [client.tasks.enqueue(name).result(timeout=60) for name in NAMES]


@pytest.mark.usefixtures("posted")
def test_forks_share_no_connection_file_position_or_random_numbers(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Each of these would give wrong answers or hang, without any error."""
    pytest.importorskip("numpy")
    pytest.importorskip("urllib3")
    (tmp_path / "tester.py").write_text(LIBRARIES + REGISTER)
    worker = new_worker(preload=True, max_tasks=1, lease_s=600)

    for values in zip(*probes(client), strict=True):
        assert len(set(values)) == len(NAMES)

    assert worker.stop() == 0
    assert set((tmp_path / "tester.py.notes").read_text().split()[1:]) == {"task"}
    assert (tmp_path / "tester.py.log").read_text() == "logged\n" * len(NAMES)
    assert worker.log().count("do not have: refresher.") == 1
    assert os.environ["COLLECTOR"].removeprefix("http://") in worker.log()


@pytest.mark.long
def test_each_fork_of_a_django_worker_has_its_own_database_sessions(
    postgres: PostgresServer, client: Client, redis_url: str, tmp_path: Path
) -> None:
    """The import has used them all. The worker starts as `manage.py` would start it."""
    for module in ("django", "psycopg_pool", "sqlalchemy"):
        pytest.importorskip(module)
    (tmp_path / "project.py").write_text(DJANGO_SETTINGS)
    (tmp_path / "tester.py").write_text(DATABASES + REGISTER)
    handles = [client.tasks.enqueue(name) for name in NAMES]
    environment = os.environ | {
        "DJANGO_SETTINGS_MODULE": "project",
        "COORDQ_URL": redis_url,
        "COORDQ_NAMESPACE": client.namespace,
        "COORDQ_WORKER_PRELOAD": "1",
        "PGHOST": postgres.url.partition("host=")[2],
        "PGUSER": "coordq",
    }
    command = [sys.executable, "-m", "django", "coordq", "worker", "tester.py", "--burst"]
    command += ["--max-tasks-per-child", "1", "--lease", "10m"]

    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )

    assert done.returncode == 0, done.stderr
    assert done.stderr.count("has imported the application") == 1
    assert "left connections open" not in done.stderr
    assert len({pid for handle in handles for pid in handle.result(timeout=60)}) == 3 * len(NAMES)


@pytest.mark.long
def test_database_connection_that_nothing_would_open_again_is_refused(
    postgres: PostgresServer, tmp_path: Path, redis_url: str, namespace: str
) -> None:
    """Every task that uses it would become a dead letter."""
    worker = WorkerProcess(tmp_path, redis_url, namespace, preload=True)
    connect = f"import psycopg\ndb = psycopg.connect({postgres.url!r})"
    worker.file.write_text(worker.file.read_text() + connect)
    worker.ready_text = "leaves a psycopg.Connection open"
    with worker:
        assert worker.wait() == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("code", "said"),
    [
        ("helper = multiprocessing.Pool(1)", "a Pool of multiprocessing"),
        ("processes.submit(int).result()", "a ProcessPoolExecutor"),
        ("helper = Popen(['cat'], stdin=PIPE, stdout=PIPE)", "the program cat"),
    ],
)
def test_helper_process_that_answers_through_a_pipe_is_refused(
    tmp_path: Path, redis_url: str, namespace: str, *, code: str, said: str
) -> None:
    """A task would get the answer for another one, or none."""
    worker = WorkerProcess(tmp_path, redis_url, namespace, preload=True)
    worker.file.write_text(HELPERS + REGISTER + code)
    worker.ready_text = f"the import has started {said}"
    with worker:
        assert worker.wait() == 1


@pytest.mark.long
def test_each_fork_has_its_own_process_pool_and_event_loop(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Both open their pipes when they are created, long before their first use."""
    (tmp_path / "tester.py").write_text(HELPERS + REGISTER)
    new_worker(preload=True, processes=2, concurrency=1, lease_s=600)

    handles = [client.tasks.enqueue(name, {"number": n}) for n, name in enumerate(NAMES * 3)]

    assert [handle.result(timeout=60) for handle in handles] == list(range(len(handles)))


@pytest.mark.long
def test_sentry_and_opentelemetry_export_from_each_fork(
    new_worker: NewWorker,
    client: Client,
    tmp_path: Path,
    *,
    posted: list[bytes],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Their threads and connections were in use before the fork."""
    pytest.importorskip("sentry_sdk")
    pytest.importorskip("opentelemetry.exporter.otlp.proto.http")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", os.environ["COLLECTOR"])
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "600")
    (tmp_path / "tester.py").write_text(EXPORTERS + REGISTER)
    worker = new_worker(preload=True, max_tasks=1, lease_s=600)

    senders = ["the import", *probes(client)]

    assert worker.stop() == 0
    for text in (f"{kind} of {who}." for kind in ("event", "span") for who in senders):
        assert sum(text.encode() in body for body in posted) == 1, text
    assert "has started threads" not in worker.log()
