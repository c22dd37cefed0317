"""The examples of the guide to Flask run as they are written."""

from __future__ import annotations

import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from coordq import Client
from coordq.base import settings
from tests.pages import DOCS, read_page

pytestmark = pytest.mark.integration

PROGRAM = """
import threading
import time
from flask import g
from coordq import Context, get_client
from coordq.testing import run_burst
from coordq.work.worker.child.startup.loader import load
from sqlalchemy import text
from store import create_app
from store_tasks import get_session

(agent,) = load(["store_tasks.py"])
app, both, errors = create_app(), threading.Barrier(2), []
client = get_client()

@agent.task
def remember(n: int) -> int:
    g.n = n
    both.wait(60)
    return g.n

@agent.task(max_attempts=1)
async def fail() -> None:
    agent.middleware[0].app.teardown_appcontext_funcs.append(errors.append)
    raise KeyError

@agent.task(timeout=0.5, max_attempts=1)
def slow(ctx: Context) -> None:
    get_session().execute(text("insert into orders values ('first half')"))
    while not ctx.cancelled:
        time.sleep(0.1)
    get_session().execute(text("insert into orders values ('second half')"))
    get_session().commit()

placed = app.test_client().post("/orders", data={"email": "ada"}).json["task"]
pair = [remember.enqueue(client, n) for n in (1, 2)]
run_burst(client, agent)
assert client.tasks.result(placed, timeout=60) == 1
assert [one.result(60) for one in pair] == [1, 2]
assert agent.middleware[0].app.extensions["engine"].pool.checkedout() == 0

fail.enqueue(client)
run_burst(client, agent)
assert [type(one) for one in errors if one] == [KeyError]

slow.enqueue(client)
run_burst(client, agent)
"""
THREAD_BOUND = """
import functools, sqlite3
from flask import g
from coordq.testing import InlineRunner
from store import create_app
from store_tasks import agent, app_context

@create_app().teardown_appcontext
def close(error):
    if "db" in g:
        g.db.close()

{decorator}

@agent.task
@with_app_context
def connect() -> None:
    g.db = sqlite3.connect(":memory:")

with InlineRunner():
    assert connect.delay().describe().state == "succeeded"
"""
APP_FIXTURE = """
import pytest
from sqlalchemy import create_engine, text
from store import create_app

@pytest.fixture
def app():
    app = create_app()
    app.extensions["engine"] = create_engine("sqlite:///test")
    with app.extensions["engine"].begin() as connection:
        connection.execute(text("create table orders (email)"))
    return app

"""


def snippet(function: str) -> str:
    """The block of code in the guide that defines a function."""
    page = read_page("guides/web-frameworks")
    (code,) = re.findall(rf"```python\n(def {function}\(.*?)```", page, re.DOTALL)
    return str(code)


@pytest.mark.long
def test_each_task_has_its_own_application_context(
    tmp_path: Path, client: Client, url: str
) -> None:
    """Concurrent tasks do not share `g`, and teardown returns connections and sees errors."""
    pytest.importorskip("flask")
    pytest.importorskip("sqlalchemy")
    shutil.copytree(DOCS / "examples/guides/flask_store", tmp_path, dirs_exist_ok=True)
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        database.execute("create table orders (email)")
    variables = settings.environment(COORDQ_URL=url, FLASK_DATABASE_URL="sqlite:///db")

    subprocess.run(
        [sys.executable, "-c", PROGRAM], cwd=tmp_path, env=variables, check=True, timeout=120
    )
    task = client.tasks.enqueue("add_order", {"email": "bob"})
    worker = [sys.executable, "-m", "coordq", "worker", "store_tasks.py", "--burst"]
    subprocess.run(worker, cwd=tmp_path, env=variables, check=True, timeout=120)

    assert task.result(60) == 4  # with both rows of the task that timed out


@pytest.mark.long
def test_tasks_in_a_test_get_the_application_of_that_test(tmp_path: Path) -> None:
    """A second application would miss what the test has set, and might use the real database."""
    pytest.importorskip("flask")
    pytest.importorskip("sqlalchemy")
    shutil.copytree(DOCS / "examples/guides/flask_store", tmp_path, dirs_exist_ok=True)
    example = snippet("test_an_order_is_saved")
    (tmp_path / "test_store.py").write_text(APP_FIXTURE + example)
    variables = settings.environment(FLASK_DATABASE_URL="sqlite:///real")

    subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, env=variables, check=True, timeout=120
    )

    assert not (tmp_path / "real").exists()


def test_the_decorator_tears_down_in_the_thread_of_the_task(tmp_path: Path) -> None:
    """Flask's tutorial keeps a `sqlite3` connection in `g`, which no other thread may close."""
    pytest.importorskip("flask")
    pytest.importorskip("sqlalchemy")
    shutil.copytree(DOCS / "examples/guides/flask_store", tmp_path, dirs_exist_ok=True)
    decorator = snippet("with_app_context")
    command = [sys.executable, "-c", THREAD_BOUND.format(decorator=decorator)]
    variables = settings.environment(FLASK_DATABASE_URL="sqlite://")

    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=120)
