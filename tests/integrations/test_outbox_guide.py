"""The outbox programs of the manual run as they are written, on SQLite and on Postgres."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from coordq import Client
from tests.pages import DOCS
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

RELAY = "import coordq, relay; print(relay.relay_once(coordq.connect()))"
RELAY_UNTIL_COMMIT = f"""
import sqlalchemy.orm
sqlalchemy.event.listen(sqlalchemy.orm.Session, "before_commit", lambda _: input("enqueued\\n"))
{RELAY}
"""
Start = Callable[[str], "subprocess.Popen[str]"]


@pytest.fixture(params=["sqlite", "postgres"])
def start(request: pytest.FixtureRequest, url: str, tmp_path: Path) -> Iterator[Start]:
    """Starts a program beside the files of the guide."""
    pytest.importorskip("sqlalchemy")
    env = {**os.environ, "COORDQ_URL": url}
    env.pop("DATABASE_URL", None)
    if request.param == "postgres":
        address = request.getfixturevalue("postgres").url.partition("://")[2]
        env["DATABASE_URL"] = f"postgresql+psycopg://{address}"
    shutil.copytree(DOCS / "examples/guides/outbox", tmp_path, dirs_exist_ok=True)

    def start(program: str) -> subprocess.Popen[str]:
        command, pipe = [sys.executable, "-c", program], subprocess.PIPE
        one = subprocess.Popen(command, cwd=tmp_path, env=env, stdin=pipe, stdout=pipe, text=True)
        stack.enter_context(one)
        stack.callback(one.kill)
        return one

    with ExitStack() as stack:
        yield start


def first_line(process: subprocess.Popen[str]) -> str:
    """Waits for the first line that it prints."""
    assert process.stdout is not None
    return str(process.stdout.readline().strip())


@pytest.mark.long
def test_a_relay_that_is_killed_before_its_commit_causes_no_second_task(
    start: Start, client: Client, request: pytest.FixtureRequest
) -> None:
    """Not even when the task has run meanwhile, and its record has expired."""
    shard = ShardClient(client.engine)
    assert start("import checkout").wait(60) == 0
    relay = start(RELAY_UNTIL_COMMIT)
    assert first_line(relay) == "enqueued"
    if "postgres" in request.node.name:
        assert first_line(start(RELAY)) == "0", "another relay skips the locked row"
    relay.send_signal(signal.SIGKILL)
    relay.wait(60)
    (task,) = client.tasks.list()
    shard.finish_one(shard.claim_by_id(task.id))
    shard.execute("PEXPIRE", shard.key(f"t:{task.id}"), 0)

    again = start(f"{RELAY}; {RELAY}").communicate(timeout=60)[0]

    assert (task.name, task.args) == ("send_receipt", {"order_id": 1})
    assert again.split() == ["1", "0"]
    assert [one.expired for one in client.tasks.list()] == [True]


@pytest.mark.parametrize("start", ["sqlite"], indirect=True)
def test_a_row_keeps_the_arguments_of_its_call(start: Start) -> None:
    """A loop may reuse one dict, and SQLAlchemy reads it only at the next flush."""
    program = (
        "from checkout import *\n"
        "session, args = Session(engine), {'n': 1}\n"
        "enqueue_on_commit(session, 'count', args)\n"
        "args['n'] = 2\n"
        "print(*(row.args for row in session.new))"
    )

    assert first_line(start(program)) == "{'n': 1}"
